//! Tests of the `health` module: `lag` sampling, the health `rules`, the `http` endpoints, and probes
//! beside `stuck_code`.

mod http;
mod lag;
mod rules;
mod stuck_code;
