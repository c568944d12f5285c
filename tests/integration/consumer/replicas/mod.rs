//! Consumers act only on messages that a failover keeps.
//!
//! The only replica of a primary stays in sync for 30 s while its link is frozen. The tests thaw it sooner.

mod availability;
mod cost;
mod delivery;
mod deployment;
mod effects;
mod markers;
mod permissions;
mod requests;

use std::{thread, time::Duration};

use streamlane::{config::ConsumerSettings, consumer::ConsumerBuilder, *};

use self::deployment::{Deployment, Topology};
use crate::support::{instance::Instance, *};

/// How long a test waits for a delivery or a reply that must not happen.
const QUIET_TIME: Duration = ms(300);

const ORDERED_AND_QUEUE: [(&str, Mode); 2] =
    [("ordered", Mode::ORDERED), ("work queue", Mode::WORK_QUEUE)];

/// Runs all rows at once, because they mostly wait. Each thread has the name of its row.
#[track_caller]
fn check_rows<N: ToString, R: Send>(
    rows: impl IntoIterator<Item = (N, R)>,
    check: impl Fn(R) + Sync,
) {
    let check = &check;
    let failed: Vec<_> = thread::scope(|s| {
        let spawn = |(name, row): (N, R)| {
            let thread = thread::Builder::new().name(name.to_string());
            (name, thread.spawn_scoped(s, move || check(row)).unwrap())
        };
        let threads: Vec<_> = rows.into_iter().map(spawn).collect();
        let results = threads.into_iter();
        results
            .filter_map(|(name, thread)| thread.join().is_err().then(|| name.to_string()))
            .collect()
    });
    assert!(failed.is_empty(), "{} failed: {failed:?}", failed.len());
}

/// Sets a `poll_interval`, which requires the default `block_timeout`.
fn without_blocking(builder: ConsumerBuilder, interval: Duration) -> ConsumerBuilder {
    let default = ConsumerSettings::new("t").block_timeout;
    builder.block_timeout(default).poll_interval(interval)
}

/// Records the calls of a handler, and holds those whose body is `hold`.
#[derive(Clone, Default)]
struct Calls {
    /// The body and the attempt of each call.
    seen: Seen<(String, u32)>,
    gate: HandlerGate,
}

impl Calls {
    fn handler(&self) -> impl Fn(&Message<'_>) -> HandlerResult + Send + Sync + use<> {
        let calls = self.clone();
        move |m| {
            calls.seen.push((body_text(m), m.attempt()));
            if m.body() == b"hold" {
                calls.gate.enter(m)?;
            }
            Ok(())
        }
    }

    /// Returns the attempt of each call for `body`.
    fn attempts(&self, body: &str) -> Vec<u32> {
        let calls = self.seen.all().into_iter().filter(|(b, _)| b == body);
        calls.map(|(_, attempt)| attempt).collect()
    }

    #[track_caller]
    fn wait_for(&self, body: &str) {
        wait_until(&format!("the delivery of {body:?}"), || {
            !self.attempts(body).is_empty()
        });
    }

    /// Returns whether `body` is delivered within [`QUIET_TIME`].
    fn receives(&self, body: &str) -> bool {
        testing::eventually(QUIET_TIME, || !self.attempts(body).is_empty())
    }
}
