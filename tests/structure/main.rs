//! Checks of the public API, the guide and the layers.
#![allow(clippy::disallowed_methods, clippy::unwrap_used)]

mod api;
mod docs;
mod layers;
mod log_events;
#[path = "../support/harness/not_run.rs"]
#[allow(unreachable_pub, reason = "other binaries export it")]
mod not_run;
mod source_tree;
mod write_paths;
