//! `ack_delete`: deletes the entries that all consumers of the topic have processed.

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use super::client::{ReclaimerClient, ignore_missing};
use crate::{
    commands::{self, TrimOptions, TrimStrategy, has_holes, is_group_missing, trim},
    config::AckDelete,
    consumer::{
        group::{context::GroupContext, discovery::ConsumerDiscovery, in_flight::InFlight},
        lane::LaneId,
    },
    error::Result,
    metrics::TrimReason,
    net::STOP,
    retention::{LowWatermark, low_watermark, readers},
    runtime::{LogThrottle, clock, log},
    wire::{PartitionStream, StreamId},
};

/// Warn only after this many blocked deletions in a row, because a starting consumer blocks
/// deletion briefly.
const BLOCKED_WARNING_THRESHOLD: u32 = 5;

#[derive(Default)]
pub(super) struct AckDeleter {
    /// Set once the server rejects `XTRIM ... ACKED`.
    acked_unsupported: bool,
    /// Lanes with entries to delete once the other readers have processed them.
    undeleted: BTreeSet<u32>,
    /// Consecutive attempts in which the low watermark was unknown.
    blocked_rounds: u32,
    /// The scan for other consumers that is in progress.
    discovery: Option<ConsumerDiscovery>,
    next_discovery: Option<Instant>,
    discovery_throttle: LogThrottle,
    blocked_throttle: LogThrottle,
}

impl AckDeleter {
    /// Records that a lane may have acknowledged entries.
    pub(super) fn on_progress(&mut self, group: &GroupContext, lane: LaneId) {
        if group.env.settings.ack_delete != AckDelete::None && !group.deletes_on_ack() {
            self.undeleted.extend(lane.partition());
        }
    }

    /// Starts a scan for other consumers, if one is due and `lanes` may have entries to delete.
    pub(super) fn start_discovery(&mut self, group: &GroupContext, lanes: &[Arc<InFlight>]) {
        let may_delete = group.env.settings.ack_delete == AckDelete::Immediate
            || lanes
                .iter()
                .filter_map(|in_flight| in_flight.lane().partition())
                .any(|p| self.undeleted.contains(&p));
        if may_delete && self.discovery.is_none() && Some(clock::now()) >= self.next_discovery {
            self.discovery = Some(ConsumerDiscovery::new(group));
        }
    }

    /// Continues the scan for other consumers. Once it is complete, deletes the entries that all have processed.
    pub(super) fn continue_discovery(&mut self, client: &mut ReclaimerClient) -> Result<()> {
        let Some(mut discovery) = self.discovery.take_if(|d| clock::now() >= d.search.next) else {
            return Ok(());
        };
        let group = Arc::clone(client.group());
        let complete = match discovery.step(client.connection()?, &group) {
            Err(e) if e.is_connection_reusable() => {
                group.set_deletes_on_ack(false);
                log::warn_throttled!(
                    self.discovery_throttle,
                    "ack_delete deletes nothing because the scan for other consumers failed: {e} \
                     (event=ack_delete_suspended topic={} consumer={}); grant +scan, or set ack_delete to none{suppressed}",
                    group.env.topic,
                    group.env.name
                );
                return Ok(());
            }
            complete => complete?,
        };
        if !complete {
            self.discovery = Some(discovery);
            return Ok(());
        }
        self.next_discovery = Some(clock::now() + discovery.search.cooldown());
        let joined = group.lanes.all();
        let lanes: Vec<_> = joined
            .iter()
            .filter_map(|in_flight| Some((in_flight.lane().partition()?, in_flight.stream())))
            .collect();
        for (lane, stream) in &lanes {
            if self.undeleted.contains(lane) {
                self.delete_processed(client, *lane, stream, &discovery)?;
            }
        }
        if group.env.settings.ack_delete != AckDelete::Immediate {
            return Ok(());
        }
        // Another group may exist only on partition 0, which this instance may not own.
        let first = lanes.first().filter(|(lane, ..)| *lane > 0);
        let first = first.map(|(lane, stream)| {
            group
                .env
                .key_names
                .first_stream(&group.env.topic, *lane, stream)
        });
        let streams = lanes.iter().map(|(_, stream)| *stream);
        let streams = streams.chain(first.as_ref().map(String::as_bytes));
        let other = discovery.other_consumer(client.connection()?, &group, streams);
        let Some(other) = ignore_missing(other)? else {
            return Ok(());
        };
        if !group.set_deletes_on_ack(other.is_none()) {
            // Entries acknowledged up to now were not deleted.
            self.undeleted.extend(lanes.iter().map(|(lane, ..)| lane));
        }
        if let Some(other) = other {
            log::warn_throttled!(
                self.discovery_throttle,
                "ack_delete immediate acts as all_groups because the topic has another consumer \
                 (event=ack_delete_deferred topic={} consumer={} other={}); set ack_delete to all_groups, or \
                 remove an unused consumer with `streamlane consumers delete`{suppressed}",
                group.env.topic,
                group.env.name,
                other.escape_debug()
            );
        }
        Ok(())
    }

    /// Deletes the entries that all readers have processed.
    fn delete_processed(
        &mut self,
        client: &mut ReclaimerClient,
        lane: u32,
        stream: &[u8],
        discovery: &ConsumerDiscovery,
    ) -> Result<()> {
        let group = Arc::clone(client.group());
        let location = PartitionStream {
            topic: &group.env.topic,
            partition: lane,
            key: stream,
        };
        let all = readers(
            client.connection()?,
            &group.env.key_names,
            location,
            &discovery.consumers,
            group.env.timeout,
        );
        let low = match all {
            Err(e) if e.is_connection_reusable() => LowWatermark::Unknown(e.to_string()),
            all => low_watermark(&all?),
        };
        let low = match low {
            LowWatermark::At(low) => discovery
                .delivered
                .get(&lane)
                .map_or(low, |id| low.min(*id)),
            LowWatermark::Unknown(reason) => {
                self.blocked_rounds += 1;
                if self.blocked_rounds > BLOCKED_WARNING_THRESHOLD {
                    log::warn_throttled!(
                        self.blocked_throttle,
                        "cannot delete acknowledged messages (ack_delete all_groups), so the \
                         stream keeps growing: {reason} (event=ack_delete_blocked {} key={}){suppressed}",
                        client,
                        stream.escape_ascii()
                    );
                }
                return Ok(());
            }
        };
        self.blocked_rounds = 0;
        let delivered = group
            .checkpoint(LaneId::Partition(lane))
            .map(|checkpoint| checkpoint.delivered);
        if delivered.is_none_or(|delivered| low >= delivered) {
            self.undeleted.remove(&lane);
        }
        let n_deleted = match self.delete_before(client, stream, low.next()) {
            Err(e) if e.is_connection_reusable() && is_group_missing(&e) => 0,
            done => done?,
        };
        let trims = group.env.trims.for_partition(&group.env.topic, lane);
        trims.add(TrimReason::Ack, n_deleted);
        Ok(())
    }

    /// Deletes the entries before `id` and returns their number.
    fn delete_before(
        &mut self,
        client: &mut ReclaimerClient,
        stream: &[u8],
        id: StreamId,
    ) -> Result<u64> {
        let timeout = client.group().env.timeout;
        if !self.acked_unsupported && !has_holes(client.connection()?, stream, id, timeout)? {
            // With ACKED (Redis 8.2 and later), the server also protects unacknowledged entries.
            match commands::xtrim_acked(stream, id).run(client.connection()?, timeout) {
                Err(e) if e.is_connection_reusable() && e.server_code() == Some("ERR") => {
                    self.acked_unsupported = true;
                }
                done => return done,
            }
        }
        let exact = true;
        let options = TrimOptions { exact, timeout };
        let interrupt = Arc::clone(client.interrupt());
        let mut should_continue = |_| interrupt.bits() & STOP == 0;
        let strategy = TrimStrategy::MinId(id);
        trim(
            client.connection()?,
            stream,
            strategy,
            options,
            &mut should_continue,
        )
    }
}
