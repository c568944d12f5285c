//! Temporary clusters, a scripted server, and a checker for lost, duplicated and reordered messages.
//!
//! - `cluster`, `replicas` and `stub` start servers, and `engine` identifies one.
//! - `cutter` is a proxy that closes a connection at each command in turn, and `tap` is one that shows its bytes.
//! - `event_log` records events, `checker` compares them, and `report` holds the findings.
//! - `not_run` records the checks that lack a tool or a server feature.

// Each binary uses a subset.
#![allow(dead_code, unreachable_pub, unused_imports)]
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod checker;
mod cluster;
mod cutter;
mod engine;
mod event_log;
#[path = "../../../src/testing/listener.rs"]
mod listener;
mod not_run;
pub mod replicas;
mod report;
mod stub;
mod tap;

use streamlane::testing::Reply;

pub use self::{
    checker::Checker,
    cluster::PrivateCluster,
    cutter::{CutPlan, Cutter, Demotion, Moment, Sequel},
    engine::Engine,
    event_log::{Event, Kind, Line, Recorder, now_ns},
    not_run::{not_installed, not_run},
    report::{Counts, Duplicate, MessageRef, Overlap, Owner, Reorder, Report, Rules},
    stub::{ReceivedCommand, Stub, StubResponse},
    tap::{Hook, no_hook, tap, tap_in_chunks},
};
