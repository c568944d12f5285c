//! Whether each partition of a live reader is loaded.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use super::failed_keys::{FailedKeys, FailedMessage};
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
    state: Mutex<State>,
    /// Saves the lanes a lock for each batch.
    has_failed_keys: AtomicBool,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The partitions that are not loaded completely.
    partitions: BTreeMap<u32, Partition>,
    /// The partitions that cannot continue until a failed message succeeds.
    held: BTreeMap<u32, FailedMessage>,
    failed: FailedKeys,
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
    /// The lane has exited during the load, or at a failed message.
    Stopped,
}

impl LoadStatus {
    /// The first `loading` partitions have messages to load.
    pub(super) fn new(loading: usize) -> Self {
        let partitions = (0..loading as u32).map(|p| (p, Partition::default()));
        Self {
            state: Mutex::new(State {
                partitions: partitions.collect(),
                ..State::default()
            }),
            ..Self::default()
        }
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.has_failed_keys
            .store(!state.failed.is_empty(), Relaxed);
        drop(state);
        self.changed.notify_all();
    }

    pub(super) fn is_loading(&self, partition: u32) -> bool {
        let partitions = &self.state.lock().partitions;
        partitions
            .get(&partition)
            .is_some_and(|p| p.stage == Stage::Loading)
    }

    /// Begins another load that delivers every key. Its result replaces that of the last.
    pub(super) fn restart(&self, partition: u32) {
        self.update(|state| {
            state.partitions.insert(partition, Partition::default());
            state.held.remove(&partition);
            state.failed.forget_untracked(partition);
        });
    }

    /// Marks a partition as loading until its next result.
    pub(super) fn resume(&self, partition: u32) {
        self.update(|state| _ = state.partitions.insert(partition, Partition::default()));
    }

    /// Records the result of a load. `problem` is why the handler has not received every message.
    pub(super) fn finish(&self, partition: u32, problem: Option<String>) {
        let stage = Stage::Finished;
        self.update(|State { partitions, .. }| {
            match problem {
                Some(problem) => partitions.insert(partition, Partition { stage, problem }),
                None => partitions.remove(&partition),
            };
        });
    }

    /// Does nothing unless the partition is loading or held.
    pub(super) fn stop(&self, partition: u32) {
        let is_loading = self.is_loading(partition);
        self.update(|state| {
            if is_loading || state.held.contains_key(&partition) {
                state.partitions.entry(partition).or_default().stage = Stage::Stopped;
            }
        });
    }

    /// Sets or clears the failed message at which a partition waits or stops.
    pub(super) fn set_held(&self, partition: u32, message: Option<FailedMessage>) {
        self.update(|State { held, .. }| {
            match message {
                Some(message) => held.insert(partition, message),
                None => held.remove(&partition),
            };
        });
    }

    /// A lane sees the failures of another before it delivers their keys, because `KnownKeys` orders those batches.
    #[inline]
    pub(super) fn has_failed_keys(&self) -> bool {
        self.has_failed_keys.load(Relaxed)
    }

    pub(super) fn update_failed_keys(&self, change: impl FnOnce(&mut FailedKeys)) {
        self.update(|state| change(&mut state.failed));
    }

    /// See [`FailedKeys::needs_reload`].
    #[inline]
    pub(super) fn needs_reload(&self, partition: u32) -> bool {
        self.has_failed_keys() && self.state.lock().failed.needs_reload(partition)
    }

    /// Returns whether all partitions are loaded. Fails if waiting for the lanes would not change that.
    pub(crate) fn check(&self) -> Result<bool> {
        self.state.lock().result()
    }

    /// Returns whether [`check`](Self::check) would return `true`. Does not allocate.
    pub(super) fn is_loaded(&self) -> bool {
        let state = self.state.lock();
        state.partitions.is_empty() && state.held.is_empty() && state.failed.is_empty()
    }

    /// Describes a failed message that keeps a partition from continuing.
    pub(crate) fn describe_held(&self) -> Option<String> {
        self.state.lock().held.values().next().map(<_>::to_string)
    }

    /// Blocks until [`check`](Self::check) would return `true` or fail, for at most `timeout`.
    pub(crate) fn wait(&self, timeout: Duration) -> Result<()> {
        let deadline = Deadline::after(timeout);
        let mut state = self.state.lock();
        while !state.result()? {
            if deadline.remaining().is_zero() {
                return Err(state.timeout_error(timeout));
            }
            self.changed.wait_for(&mut state, deadline.remaining());
        }
        Ok(())
    }
}

impl State {
    fn in_stage(&self, stage: Stage) -> Vec<u32> {
        let matching = self.partitions.iter().filter(|(_, p)| p.stage == stage);
        matching.map(|(number, _)| *number).collect()
    }

    /// Reports a missing message only after all others are handled, so that the caller can decide to continue without it.
    fn result(&self) -> Result<bool> {
        let partitions = &self.partitions;
        if let Some((number, _)) = partitions.iter().find(|(_, p)| p.stage == Stage::Stopped) {
            let message = match self.held.get(number) {
                Some(held) => format!("a partition has stopped; {held}; start a new reader"),
                None => format!("partition {number} has stopped before it had every message"),
            };
            return Err(Error::new(ErrorKind::Stopped, OPERATION, message));
        }
        if !self.held.is_empty() || partitions.values().any(|p| p.stage == Stage::Loading) {
            return Ok(false);
        }

        let incomplete = partitions.first_key_value().map(|(first, partition)| {
            format!(
                "partitions {} are incomplete; in partition {first}, {}",
                Ranges(&self.in_stage(Stage::Finished)),
                partition.problem,
            )
        });
        match incomplete.or_else(|| self.failed.describe()) {
            Some(message) => Err(Error::new(ErrorKind::Incomplete, OPERATION, message)),
            None => Ok(true),
        }
    }

    fn timeout_error(&self, timeout: Duration) -> Error {
        let message = match self.held.values().next() {
            Some(held) => {
                format!("not loaded after {timeout:?}; {held}; fix the cause, and a retry succeeds")
            }
            None => format!(
                "partitions {} are still loading after {timeout:?}; wait longer, or see `Streams::health` for an outage",
                Ranges(&self.in_stage(Stage::Loading)),
            ),
        };
        Error::new(ErrorKind::Timeout, OPERATION, message)
    }
}
