//! Measures allocations between two barriers at which all measured threads are paused.

use std::{
    sync::{Arc, Condvar, Mutex},
    time::Duration,
};

use crate::counting::{AllocCount, between, sample};

/// Long enough for 100,000 messages on a slow machine.
const WAIT_TIMEOUT: Duration = Duration::from_mins(2);

/// A barrier that blocks the measured threads until a sample is taken.
pub struct Window {
    threads: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    arrived: usize,
    samples: u32,
}

impl Window {
    pub fn new(threads: usize) -> Self {
        Self {
            threads,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// Blocks the calling thread until the next sample is taken.
    pub fn wait_for_sample(&self) {
        let mut state = self.state.lock().unwrap();
        state.arrived += 1;
        let seen = state.samples;
        self.changed.notify_all();
        drop(self.changed.wait_while(state, |s| s.samples == seen));
    }

    /// Waits for all threads to reach the barrier, samples those in `names`, then releases them.
    pub fn sample(&self, names: &[&str]) -> Vec<AllocCount> {
        let state = self.state.lock().unwrap();
        let missing = |s: &mut State| s.arrived < self.threads;
        let waited = self
            .changed
            .wait_timeout_while(state, WAIT_TIMEOUT, missing);
        let (mut state, late) = waited.unwrap();
        let counts = sample(names);
        let arrived = std::mem::take(&mut state.arrived);
        state.samples += 1;
        self.changed.notify_all();
        drop(state);

        assert!(
            !late.timed_out(),
            "only {arrived} of {} threads reached the barrier",
            self.threads
        );
        counts
    }

    /// Returns the allocations of the named threads between the next two barriers.
    pub fn measure(&self, names: &[&str]) -> Vec<AllocCount> {
        let before = self.sample(names);
        between(&before, self.sample(names))
    }
}

/// Pauses a lane at the barrier after its warm-up and again `length` messages later.
pub struct Pacer {
    window: Arc<Window>,
    seen: usize,
    next: usize,
    length: usize,
    left: u32,
}

impl Pacer {
    pub fn new(window: &Arc<Window>, warm_up: usize, length: usize) -> Self {
        Self {
            window: Arc::clone(window),
            seen: 0,
            next: warm_up,
            length,
            left: 2,
        }
    }

    pub fn advance(&mut self, messages: usize) {
        self.seen += messages;
        if self.left > 0 && self.seen >= self.next {
            self.next = self.seen + self.length;
            self.left -= 1;
            self.window.wait_for_sample();
        }
    }
}
