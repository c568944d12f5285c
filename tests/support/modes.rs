//! Runs a test in each delivery mode.

use std::thread;

use streamlane::{
    StreamId,
    config::Delivery::{self, LeasedQueue, Ordered, WorkQueue},
    testing::PrivateServer,
};

use super::{pending_count, queue::xinfo_field, run_command, stored_position, stream_key};

pub const ALL_MODES: &[Delivery] = &[Ordered, WorkQueue, LeasedQueue];
pub const LEASED_MODES: &[Delivery] = &[Ordered, LeasedQueue];
pub const QUEUE_MODES: &[Delivery] = &[WorkQueue, LeasedQueue];

/// Runs `test` for all `modes` in parallel, each with its own topic name.
///
/// The topic is `name` plus the mode's initial, so that it fits into a thread name.
pub fn for_modes(name: &str, modes: &[Delivery], test: impl Fn(Delivery, &str) + Sync) {
    thread::scope(|scope| {
        for &mode in modes {
            let mode_name = format!("{mode:?}");
            let (topic, test) = (format!("{name}-{}", &mode_name[..1]), &test);
            let thread = thread::Builder::new().name(mode_name);
            thread
                .spawn_scoped(scope, move || test(mode, &topic))
                .unwrap();
        }
    });
}

/// Returns the number of lanes of a consumer. Queues have an extra lane for retries.
pub fn total_lanes(mode: Delivery, partitions: usize) -> usize {
    partitions + usize::from(mode != Ordered)
}

/// Returns whether consumer `c` has committed or acknowledged a partition exactly up to `id`.
pub fn is_committed(
    server: &PrivateServer,
    mode: Delivery,
    topic: &str,
    partition: u32,
    id: StreamId,
) -> bool {
    if mode == Ordered {
        return stored_position(server, topic, "c", partition) == Some(id);
    }
    let key = stream_key(topic, partition);
    let groups = run_command(server, &["XINFO", "GROUPS", &key]);
    xinfo_field(&groups.items()[0], "last-delivered-id").text() == id.to_string()
        && pending_count(server, &key) == 0
}
