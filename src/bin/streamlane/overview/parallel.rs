//! Reads several topics at a time, so that their round trips overlap.

use std::{
    panic::resume_unwind,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
};

use crate::exit::Result;

/// Each thread has its own connections. More threads would delay the server's other clients for longer.
const MAX_THREADS: usize = 8;

/// Calls `read` for each topic, and returns the results in the same order. Starts no further call after an error.
pub(super) fn read_topics<T: Send>(
    names: &[String],
    read: impl Fn(&str) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut results = Vec::new();
        loop {
            let index = next.fetch_add(1, Relaxed);
            let Some(name) = names.get(index) else {
                return results;
            };

            let result = read(name);
            if result.is_err() {
                next.store(names.len(), Relaxed);
            }
            results.push((index, result));
        }
    };

    let mut results = thread::scope(|scope| {
        // If a thread cannot be started, the others read its share.
        let spawn = |_| {
            thread::Builder::new()
                .name("status".into())
                .spawn_scoped(scope, work)
                .ok()
        };
        let helpers: Vec<_> = (1..MAX_THREADS.min(names.len()))
            .filter_map(spawn)
            .collect();

        let mut results = work();
        for helper in helpers {
            results.extend(helper.join().unwrap_or_else(|panic| resume_unwind(panic)));
        }
        results
    });

    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use streamlane::testing::eventually;

    use super::*;
    use crate::exit::CliError;

    fn names() -> Vec<String> {
        (0..50).map(|n| n.to_string()).collect()
    }

    #[test]
    fn reads_overlap_and_results_keep_their_order() {
        let started = AtomicUsize::new(0);
        let results = read_topics(&names(), |name| {
            started.fetch_add(1, Relaxed);
            let have_all_started = || started.load(Relaxed) >= MAX_THREADS;
            assert!(eventually(Duration::from_mins(1), have_all_started));
            Ok(name.to_owned())
        });
        assert_eq!(results.unwrap(), names());
    }

    #[test]
    fn an_outage_costs_each_thread_one_read() {
        let started = AtomicUsize::new(0);
        let results = read_topics::<()>(&names(), |_| {
            started.fetch_add(1, Relaxed);
            Err(CliError::failed("unreachable"))
        });
        results.unwrap_err();
        assert!(started.into_inner() <= MAX_THREADS);
    }
}
