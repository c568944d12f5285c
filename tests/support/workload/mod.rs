//! Fixtures shared by the multi-process tests. Each test binary defines its own `PARTITIONS`.
#![allow(dead_code)]

pub mod load;
pub mod worker;

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use streamlane::{Settings, Streams, config::TopicSettings};

use crate::{MAX_PARALLEL_TESTS, PARTITIONS};

pub const TOPIC: &str = "orders";
pub const CONSUMER: &str = "billing";

/// Timeout for operations that are normally fast. Generous to allow for slow machines.
pub const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// Allowance for scheduling delays on an overloaded machine.
pub const SLACK: Duration = Duration::from_millis(400);

/// Blocks until fewer than `MAX_PARALLEL_TESTS` tests are running. These tests generate load and
/// check deadlines, so they must not saturate the CPU.
pub fn serial_guard() -> MutexGuard<'static, ()> {
    static SLOTS: [Mutex<()>; MAX_PARALLEL_TESTS] = [const { Mutex::new(()) }; _];
    let mut slots = SLOTS.iter().cycle();
    slots
        .find_map(|slot| slot.try_lock_for(Duration::from_millis(50)))
        .unwrap()
}

pub fn positions_key() -> String {
    format!("re:p:{{{TOPIC}}}:{CONSUMER}")
}

pub fn ownership_key() -> String {
    format!("re:o:{{{TOPIC}}}:{CONSUMER}")
}

/// Connects with trimming effectively disabled, so that a missing message is a real loss.
pub fn open(url: &str) -> Streams {
    Streams::open(settings(url)).unwrap()
}

pub fn settings(url: &str) -> Settings {
    let settings = Settings::default().url(url);
    settings.with_topic(TOPIC, untrimmed())
}

pub fn untrimmed() -> TopicSettings {
    let topic = TopicSettings::default().partitions(PARTITIONS);
    topic.max_len(100_000_000)
}
