//! Tests of the `health` module: `lag` sampling, the health `rules`, the `http` endpoints, probes
//! beside `stuck_code`, and the guide's `alerts`.

mod alerts;
mod http;
mod lag;
mod rules;
mod stuck_code;
