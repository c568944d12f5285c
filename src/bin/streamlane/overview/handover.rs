//! Distinguishes a handover from a partition that stays unassigned.
//!
//! A released partition has no owner until the next one polls the leases. Redis does not store the time of the release,
//! so only a later sample shows the difference.

use std::{collections::BTreeSet, mem, time::Duration};

use streamlane::{
    admin::{
        Admin,
        consumers::{ConsumerProgress, PartitionProgress},
    },
    health::Cause,
};

use super::{Overview, TopicStatus, live_members};
use crate::clock;

/// Enough for an instance that gets no wake-up, and polls the leases twice a second.
const MAX_WAIT: Duration = Duration::from_secs(3);
/// Far below `MAX_WAIT`, so that the wait ends soon after the handover.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The partitions for which a wait has found no owner, by topic and consumer. Another wait would only delay each sample.
#[derive(Default)]
pub(crate) struct Unassigned(BTreeSet<(String, String, u32)>);

impl Unassigned {
    pub(crate) fn of(overview: &Overview) -> Self {
        let waited_for = overview.consumers().filter(|c| may_be_in_handover(c));
        Self(waited_for.flat_map(released).collect())
    }
}

/// Reads the consumers with released partitions again, until each of those has had an owner or [`MAX_WAIT`] has passed.
pub(super) fn wait(admin: &Admin, topics: &mut [TopicStatus], previous: &Unassigned) {
    let started_ns = clock::now_ns();
    let consumers = topics.iter_mut().flat_map(|topic| &mut topic.consumers);
    let is_new = |c: &ConsumerProgress| released(c).any(|p| !previous.0.contains(&p));
    let mut waiting: Vec<_> = consumers
        .filter(|c| may_be_in_handover(c) && is_new(c))
        .collect();

    while !waiting.is_empty() {
        clock::sleep(POLL_INTERVAL);
        waiting.retain_mut(|progress| {
            if Duration::from_nanos(clock::now_ns() - started_ns) > MAX_WAIT {
                return false;
            }

            // After an error, the earlier sample is still a valid result.
            let Ok(later) = admin.progress(&progress.topic, &progress.consumer) else {
                return false;
            };
            update_released(progress, later);
            may_be_in_handover(progress)
        });
    }
}

/// Returns whether a partition has no owner although an instance is running.
fn may_be_in_handover(progress: &ConsumerProgress) -> bool {
    progress.partitions.iter().any(is_released) && !live_members(progress).is_empty()
}

fn released(c: &ConsumerProgress) -> impl Iterator<Item = (String, String, u32)> {
    let partitions = c.partitions.iter().filter(|p| is_released(p));
    partitions.map(|p| (c.topic.clone(), c.consumer.clone(), p.partition))
}

fn is_released(p: &PartitionProgress) -> bool {
    p.owner.is_none() && p.causes.contains(&Cause::Unassigned)
}

/// Replaces `progress` with a later sample. A partition that only the later one shows as released keeps its earlier
/// state, because it belongs to the next step of the deployment.
fn update_released(progress: &mut ConsumerProgress, later: ConsumerProgress) {
    let earlier = mem::replace(progress, later);
    let has_instances = !progress.members.is_empty();
    for (p, earlier) in progress.partitions.iter_mut().zip(earlier.partitions) {
        if has_instances && is_released(p) && !is_released(&earlier) {
            *p = earlier;
        }
    }
}
