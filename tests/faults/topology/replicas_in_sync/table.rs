//! Runs the cases of a table in parallel.

use std::{fmt::Debug, thread};

use parking_lot::Mutex;

use crate::{support::number_from_env, topology::serial_guard};

/// Each case runs up to six servers under load.
const MAX_PARALLEL_CASES: usize = 3;

/// Returns `all` cases if `STREAMLANE_ALL_FAILOVERS` is 1, and otherwise the `sample`.
pub(super) fn select<C: Copy>(sample: &[C], all: impl Iterator<Item = C>) -> Vec<C> {
    if number_from_env("STREAMLANE_ALL_FAILOVERS") == Some(1) {
        all.collect()
    } else {
        sample.to_vec()
    }
}

/// Runs every case, even after a failure, and then panics with the names of the failed cases.
pub(super) fn run_cases<C: Copy + Debug + Sync>(cases: &[C], run: fn(C)) {
    let remaining = Mutex::new(cases.iter());
    let failed = Mutex::new(Vec::new());
    let next_case = || remaining.lock().next();
    thread::scope(|s| {
        for _ in 0..MAX_PARALLEL_CASES {
            s.spawn(|| {
                let _serial = serial_guard();
                while let Some(case) = next_case() {
                    // A panic message includes the thread's name.
                    let name = format!("{case:?}");
                    let builder = thread::Builder::new().name(name.clone());
                    let running = builder.spawn_scoped(s, move || run(*case)).unwrap();
                    if running.join().is_err() {
                        failed.lock().push(name);
                    }
                }
            });
        }
    });

    let failed = failed.into_inner();
    assert!(failed.is_empty(), "failed cases: {failed:#?}");
}
