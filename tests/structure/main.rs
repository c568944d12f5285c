//! Checks of the public API, the guide and the layers.
#![allow(clippy::disallowed_methods, clippy::unwrap_used)]

mod api;
mod docs;
mod layers;
mod log_events;
mod source_tree;
mod write_paths;
