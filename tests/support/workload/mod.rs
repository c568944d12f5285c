//! Fixtures shared by the multi-process tests.
//!
//! `load` publishes, `worker` consumes in a child process, and `slots` limits the number of parallel tests.
//! `stalls` adapts time limits to a busy machine.
#![allow(dead_code)]

pub mod load;
pub mod restarts;
pub mod slots;
pub mod stalls;
pub mod worker;

use std::time::Duration;

use streamlane::{Settings, Streams, config::TopicSettings};

pub const TOPIC: &str = "orders";
pub const CONSUMER: &str = "billing";

/// Timeout for operations that are normally fast. Generous to allow for slow machines.
pub const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// Allowance for scheduling delays on an overloaded machine.
pub const SLACK: Duration = Duration::from_millis(400);

pub fn positions_key() -> String {
    format!("re:p:{{{TOPIC}}}:{CONSUMER}")
}

pub fn ownership_key() -> String {
    format!("re:o:{{{TOPIC}}}:{CONSUMER}")
}

/// Connects with trimming effectively disabled, so that a missing message is a real loss.
pub fn open(url: &str, partitions: u32) -> Streams {
    Streams::open(settings(url, partitions)).unwrap()
}

pub fn settings(url: &str, partitions: u32) -> Settings {
    let settings = Settings::default().url(url);
    settings.with_topic(TOPIC, untrimmed(partitions))
}

pub fn untrimmed(partitions: u32) -> TopicSettings {
    let topic = TopicSettings::default().partitions(partitions);
    topic.max_len(100_000_000)
}
