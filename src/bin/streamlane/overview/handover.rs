//! Distinguishes a handover from a partition that stays unassigned.
//!
//! A released partition has no owner until the next one polls the leases. Redis does not store the time of the release,
//! so only a later sample shows the difference.

use std::time::Duration;

use streamlane::{
    admin::{
        Admin,
        consumers::{ConsumerProgress, PartitionProgress},
    },
    health::Cause,
};

use super::TopicStatus;
use crate::clock;

/// Instances poll the leases twice a second.
const MAX_WAIT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Reads the consumers with released partitions again, until each of those has had an owner or [`MAX_WAIT`] has passed.
pub(super) fn wait(admin: &Admin, topics: &mut [TopicStatus]) {
    let started_ns = clock::now_ns();
    let consumers = topics.iter_mut().flat_map(|topic| &mut topic.consumers);
    let mut waiting: Vec<_> = consumers.filter(|c| may_be_in_handover(c)).collect();

    while !waiting.is_empty() && Duration::from_nanos(clock::now_ns() - started_ns) < MAX_WAIT {
        clock::sleep(POLL_INTERVAL);
        for progress in &mut waiting {
            // The first sample is still a valid result.
            let Ok(later) = admin.progress(&progress.topic, &progress.consumer) else {
                return;
            };
            update_released(progress, later);
        }
        waiting.retain(|progress| may_be_in_handover(progress));
    }
}

/// Returns whether a partition has no owner although an instance is running.
fn may_be_in_handover(progress: &ConsumerProgress) -> bool {
    let is_silent = |member| progress.silent.iter().any(|(silent, _)| silent == member);
    progress.partitions.iter().any(is_released) && !progress.members.iter().all(is_silent)
}

fn is_released(p: &PartitionProgress) -> bool {
    p.owner.is_none() && p.causes.contains(&Cause::Unassigned)
}

/// Keeps the other partitions, because the next step of a deployment may have released them since.
fn update_released(progress: &mut ConsumerProgress, later: ConsumerProgress) {
    progress.members = later.members;
    progress.silent = later.silent;
    for (p, later) in progress.partitions.iter_mut().zip(later.partitions) {
        if is_released(p) {
            *p = later;
        }
    }
}
