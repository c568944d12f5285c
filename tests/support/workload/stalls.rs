//! Measures how long the machine keeps a ready thread waiting, so that time limits can exclude it.
//!
//! On an idle machine that is nothing, and the limits apply in full.

use std::{sync::Once, thread, time::Duration};

use parking_lot::Mutex;

use crate::support::{
    event_logs::Logs,
    harness::{Duplicate, Report, Rules, now_ns},
};

const INTERVAL_NS: u64 = 10_000_000;
/// Timers are this late even on an idle machine.
const TOLERANCE_NS: u64 = 1_000_000;
/// The most that one measurement excludes. Otherwise, any delay would pass on a starved machine.
const MAX_EXCLUDED_NS: u64 = 3_000_000_000;

/// The start and end of each stall.
static STALLS: Mutex<Vec<(u64, u64)>> = Mutex::new(Vec::new());

/// Measures from now until the process ends.
pub fn watch() {
    static STARTED: Once = Once::new();

    STARTED.call_once(|| {
        thread::spawn(|| {
            let mut now = now_ns();
            loop {
                let due = now + INTERVAL_NS + TOLERANCE_NS;
                thread::sleep(Duration::from_nanos(INTERVAL_NS));
                now = now_ns();
                if now > due {
                    STALLS.lock().push((due, now));
                }
            }
        });
    });
}

/// Returns the time between two readings of [`now_ns`], without up to 3 s of stalls.
pub fn running_time(from: u64, to: u64) -> Duration {
    let overlap = |&(start, end): &(u64, u64)| end.min(to).saturating_sub(start.max(from));
    let stalled: u64 = STALLS.lock().iter().map(overlap).sum();
    Duration::from_nanos(to.saturating_sub(from + stalled.min(MAX_EXCLUDED_NS)))
}

pub fn running_time_since(from: u64) -> Duration {
    running_time(from, now_ns())
}

/// Returns the running time in which the first owner could have committed the message.
pub fn time_to_commit(duplicate: &Duplicate) -> Duration {
    let end = duplicate.first_ns + duplicate.exposure.as_nanos() as u64;
    running_time(duplicate.first_ns, end)
}

/// Checks the default rules, but allows the duplicates that had at most `window` to be committed.
#[track_caller]
pub fn check_with_window(logs: &Logs, window: Duration) -> Report {
    let report = logs.check(Rules {
        duplicate_window: Duration::MAX,
        ..Rules::default()
    });
    for duplicate in &report.duplicates {
        assert!(time_to_commit(duplicate) <= window, "{duplicate}");
    }
    report
}
