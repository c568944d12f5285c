//! Tests of the `health` module: `lag` sampling, the health `rules` and the `http` endpoints.

mod http;
mod lag;
mod rules;
