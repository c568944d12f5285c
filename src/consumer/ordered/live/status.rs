//! Whether each partition of a live reader is loaded.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    base::{
        Deadline,
        lock::{Condvar, Mutex},
    },
    error::{Error, ErrorKind, Result},
    topic::Ranges,
};

const OPERATION: &str = "load";

/// Shared by the lanes, which report their progress, and the handle.
#[derive(Default)]
pub(crate) struct LoadStatus {
    /// The partitions that are not loaded completely.
    partitions: Mutex<BTreeMap<u32, Partition>>,
    changed: Condvar,
}

#[derive(Default)]
struct Partition {
    stage: Stage,
    /// Why a finished load is incomplete.
    problem: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Stage {
    #[default]
    Loading,
    Finished,
    /// The lane has exited during the load.
    Stopped,
}

impl LoadStatus {
    /// The first `loading` partitions have messages to load.
    pub(super) fn new(loading: usize) -> Self {
        let partitions = (0..loading as u32).map(|p| (p, Partition::default()));
        Self {
            partitions: Mutex::new(partitions.collect()),
            changed: Condvar::default(),
        }
    }

    pub(super) fn is_loading(&self, partition: u32) -> bool {
        let partitions = self.partitions.lock();
        partitions
            .get(&partition)
            .is_some_and(|p| p.stage == Stage::Loading)
    }

    /// Begins another load, whose result replaces that of the last.
    pub(super) fn restart(&self, partition: u32) {
        self.partitions
            .lock()
            .insert(partition, Partition::default());
    }

    /// Records the result of a load. `problem` is why the handler has not received every message.
    pub(super) fn finish(&self, partition: u32, problem: Option<String>) {
        let stage = Stage::Finished;
        match problem {
            Some(problem) => self
                .partitions
                .lock()
                .insert(partition, Partition { stage, problem }),
            None => self.partitions.lock().remove(&partition),
        };
        self.changed.notify_all();
    }

    /// Does nothing unless the partition is loading.
    pub(super) fn stop(&self, partition: u32) {
        if let Some(state) = self.partitions.lock().get_mut(&partition)
            && state.stage == Stage::Loading
        {
            state.stage = Stage::Stopped;
        }
        self.changed.notify_all();
    }

    /// Returns whether all partitions are loaded. Fails if they never will be.
    pub(crate) fn check(&self) -> Result<bool> {
        result_of(&self.partitions.lock())
    }

    /// Blocks until [`check`](Self::check) would return `true` or fail, for at most `timeout`.
    pub(crate) fn wait(&self, timeout: Duration) -> Result<()> {
        let deadline = Deadline::after(timeout);
        let mut partitions = self.partitions.lock();
        while !result_of(&partitions)? {
            if deadline.remaining().is_zero() {
                let loading = Ranges(&in_stage(&partitions, Stage::Loading)).to_string();
                let message = format!(
                    "partitions {loading} are still loading after {timeout:?}; wait longer, or see \
                     `Streams::health` for an outage"
                );
                return Err(Error::new(ErrorKind::Timeout, OPERATION, message));
            }
            self.changed.wait_for(&mut partitions, deadline.remaining());
        }
        Ok(())
    }
}

fn in_stage(partitions: &BTreeMap<u32, Partition>, stage: Stage) -> Vec<u32> {
    let matching = partitions.iter().filter(|(_, p)| p.stage == stage);
    matching.map(|(number, _)| *number).collect()
}

/// Reports a missing message only after all others are handled, so that the caller can decide to continue without it.
fn result_of(partitions: &BTreeMap<u32, Partition>) -> Result<bool> {
    if let Some((number, _)) = partitions.iter().find(|(_, p)| p.stage == Stage::Stopped) {
        let message = format!("partition {number} has stopped before it was loaded");
        return Err(Error::new(ErrorKind::Stopped, OPERATION, message));
    }
    if partitions.values().any(|p| p.stage == Stage::Loading) {
        return Ok(false);
    }

    let Some((first, Partition { problem, .. })) = partitions.first_key_value() else {
        return Ok(true);
    };
    let message = format!(
        "partitions {} are incomplete; in partition {first}, {problem}",
        Ranges(&in_stage(partitions, Stage::Finished)),
    );
    Err(Error::new(ErrorKind::Incomplete, OPERATION, message))
}
