//! Tests of the `health` module.

mod http;
mod lag;
mod rules;
