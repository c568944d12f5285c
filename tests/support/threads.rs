//! Inspects and stops the threads of the test process.

use std::{
    collections::BTreeSet,
    fs,
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

/// Returns the directories of this process's threads, some of which may have exited.
fn thread_dirs() -> BTreeSet<PathBuf> {
    // Linux can omit running threads from a listing during which another thread exits.
    let listings = (0..4).flat_map(|_| fs::read_dir("/proc/self/task").unwrap());
    listings.flatten().map(|task| task.path()).collect()
}

/// Returns the count and total CPU time of threads whose name ends in `-{topic}`. Linux truncates
/// thread names to 15 bytes.
pub fn lane_threads(topic: &str) -> (usize, Duration) {
    let mut n = 0;
    let mut used = Duration::ZERO;
    for task in thread_dirs() {
        // The thread may have exited since the directory was listed.
        let Ok(name) = fs::read_to_string(task.join("comm")) else {
            continue;
        };
        if name.trim_end().ends_with(&format!("-{topic}")) {
            let stat = fs::read_to_string(task.join("schedstat")).unwrap_or_default();
            let ns = stat.split(' ').next().and_then(|ns| ns.parse().ok());
            n += 1;
            used += Duration::from_nanos(ns.unwrap_or(0));
        }
    }

    (n, used)
}

/// Sets a stop flag on drop, so that helper threads also exit when a test panics.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// The names of this process's threads.
pub fn thread_names() -> Vec<String> {
    thread_dirs()
        .into_iter()
        .filter_map(|task| fs::read_to_string(task.join("comm")).ok())
        .map(|name| name.trim().to_owned())
        .collect()
}
