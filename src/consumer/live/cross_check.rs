//! Orders the scans of a reader's lanes, because a deletion can be in another partition than the value that it hides.
//!
//! Upkeep removes such a value from its index, and later the deletion from the other. A scan can therefore miss the
//! deletion of a value that another lane has delivered. By the end of that scan, the value's index has changed its
//! `removals`. Every other lane then checks for that, and scans again to find its missing keys.

use std::{collections::BTreeSet, time::Duration};

use crate::base::lock::{Condvar, Mutex};

/// What the other lanes must do after a scan.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) enum FollowUp {
    #[default]
    None,
    /// Scan again if values were removed from their index.
    Check,
    /// Scan again, because the reader has lost or forgotten messages that may hide theirs, or that theirs may hide.
    Rescan,
}

pub(super) struct CrossCheck {
    state: Mutex<State>,
    /// Signals the end of the first loads, and of each scan.
    ended: Condvar,
}

/// All numbers count the scans that have had a follow-up.
#[derive(Default)]
struct State {
    scans: u64,
    /// Up to the last scan with [`FollowUp::Rescan`].
    rescan_at: u64,
    /// Up to the end of the first loads.
    loaded_at: u64,
    /// By partition, the scans that its lane has followed up.
    checked: Vec<u64>,
    /// Checks wait for these first loads, so that each lane needs only one.
    loading: BTreeSet<u32>,
}

impl State {
    fn checked(&mut self, partition: u32) -> &mut u64 {
        let len = self.checked.len().max(partition as usize + 1);
        self.checked.resize(len, 0);
        &mut self.checked[partition as usize]
    }

    /// Returns whether a lane has yet to end its first load, or a rescan that can restore keys.
    fn has_loads(&self) -> bool {
        !self.loading.is_empty() || self.checked.iter().any(|checked| *checked < self.rescan_at)
    }
}

impl CrossCheck {
    pub(super) fn new(partitions: usize) -> Self {
        Self {
            state: Mutex::new(State {
                checked: vec![0; partitions],
                loading: (0..partitions as u32).collect(),
                ..State::default()
            }),
            ended: Condvar::default(),
        }
    }

    /// Returns what a lane must do, and the number to pass to [`finish`](Self::finish). Call it before reading the head.
    pub(super) fn due(&self, partition: u32) -> (FollowUp, u64) {
        let mut state = self.state.lock();
        let checked = *state.checked(partition);
        let due = if checked == state.scans || !state.loading.is_empty() {
            FollowUp::None
        } else if checked < state.rescan_at {
            FollowUp::Rescan
        } else {
            FollowUp::Check
        };
        (due, state.scans)
    }

    /// Ends a check or a scan that began after this number of `scans`.
    pub(super) fn finish(&self, partition: u32, scans: u64, follow_up: FollowUp) {
        let mut state = self.state.lock();
        let has_follow_up = follow_up != FollowUp::None;
        // A lane does not follow up its own scan.
        *state.checked(partition) = scans + u64::from(has_follow_up && scans == state.scans);
        state.scans += u64::from(has_follow_up);
        if follow_up == FollowUp::Rescan {
            state.rescan_at = state.scans;
        }
        self.ended.notify_all();
    }

    /// Does nothing unless this was the first load of a partition that the reader had at its start.
    pub(super) fn end_load(&self, partition: u32) {
        let mut state = self.state.lock();
        if state.loading.remove(&partition) && state.loading.is_empty() {
            state.loaded_at = state.scans;
            self.ended.notify_all();
        }
    }

    /// Blocks for at most `timeout` while any first load or rescan is due.
    pub(super) fn wait_for_loads(&self, timeout: Duration) {
        let mut state = self.state.lock();
        if state.has_loads() {
            self.ended.wait_for(&mut state, timeout);
        }
    }

    /// Returns whether a lane has followed up the first loads of all others, and no rescan is due.
    pub(super) fn covers_loads(&self, partition: u32) -> bool {
        let mut state = self.state.lock();
        !state.has_loads() && *state.checked(partition) >= state.loaded_at
    }

    /// Returns whether every lane has followed up every scan.
    pub(super) fn is_settled(&self) -> bool {
        let state = self.state.lock();
        state.checked.iter().all(|checked| *checked == state.scans)
    }
}
