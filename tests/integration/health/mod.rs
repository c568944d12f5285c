//! Tests of the `health` module.

#[cfg(feature = "http")]
mod http;
mod lag;
mod rules;
