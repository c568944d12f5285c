//! Group reads: first this member's pending entries, then new ones.

use std::{sync::Arc, time::Duration};

use super::{
    ack_tracker::{AckTracker, isolation_threshold},
    acks::AckResult,
    checkpoint::CheckScope,
    shared::LaneSource,
    xclaim::{ClaimedEntries, claim_pending},
};
use crate::{
    consumer::lane::{FetchResult, Lane},
    delay::DelayQueue,
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    metrics::LaneState,
    runtime::{Suppressed, clock, log},
    scripts::{ACK, EvalMode},
    wire::{DeadLetterReason, StreamId},
};

/// The number of metadata fields in the dead letter of a corrupt retry item, including the
/// timestamps and error.
const DEAD_LETTER_FIELDS: &str = "12";

impl AckTracker {
    pub(super) fn try_read(lane: &mut Lane<Self>) -> Result<FetchResult> {
        lane.connect()?;
        if lane.tracker.in_flight.take_strays() {
            lane.tracker.acquired = false;
        }
        Self::claim_partition_pending(lane)?;
        let due = Self::move_due(lane)?;
        if lane.tracker.in_flight.take_claimed() {
            lane.tracker.must_read_pending = true;
        }
        if !lane.reader.is_outstanding() {
            Self::initial_check(lane)?;
            Self::request(lane, due)?;
        }
        let Lane {
            tracker: progress,
            reader,
            ..
        } = lane;
        let was_reading_pending = reader.is_reading_pending();
        let (sent_acks, sent_check) = (progress.acks.is_in_flight(), progress.gap_checks.sent);
        let before = usize::from(sent_acks) + usize::from(sent_check);
        let (mut acked, acks) = (AckResult::default(), &mut progress.acks);
        let (plan, args) = (&progress.shared, (progress.lane, &*progress.in_flight));
        let fetched = reader.receive(before, None, |nth, reply| {
            if !sent_acks || nth > 0 {
                return plan.apply_check(args, reply);
            }
            acked = acks.apply_reply(reply)?;
            Ok(())
        });
        Self::record_acks(lane, acked);
        Self::report_gap(lane);
        match fetched {
            Err(e) if before > 0 && e.operation() == "acknowledge" => {
                // If the gap check was the command that failed, the acknowledgement may have
                // succeeded.
                let outcome = if sent_check {
                    Outcome::Unknown
                } else {
                    e.outcome()
                };
                lane.tracker.acks.abort_request(outcome);
                let key = String::from_utf8_lossy(lane.reader.key()).into_owned();
                Err(ACK.with_acl_hint(e, &[&key]))
            }
            // No pending entries remain, so read new ones.
            Ok(FetchResult::Empty) if was_reading_pending => Self::try_read(lane),
            fetched => fetched,
        }
    }

    /// Writes a checkpoint once per connection, which also tests the ACL permissions for gap
    /// checks.
    fn initial_check(lane: &mut Lane<Self>) -> Result<()> {
        if lane.tracker.gap_checks.allowed.is_some() {
            return Ok(());
        }
        let Lane {
            tracker: progress,
            reader,
            replies: inbox,
            commands,
            ..
        } = lane;
        let (Some(connection), key) = reader.connection_and_key() else {
            return Err(Error::new(
                ErrorKind::Io,
                "check the group",
                "not connected",
            ));
        };
        let args = (progress.lane, key, &*progress.in_flight);
        let checked = progress
            .shared
            .check(connection, (commands, inbox), args, CheckScope::All);
        let allowed = match checked {
            // The reclaimer logs the missing permissions.
            Err(e) if e.server_error_kind() == Some(ServerErrorKind::NoPermission) => false,
            checked => checked.map(|()| true)?,
        };
        progress.gap_checks.allowed = Some(allowed);
        Ok(())
    }

    /// Passes any detected gap to the `on_gap` hook.
    pub(super) fn report_gap(lane: &Lane<Self>) {
        if let Some(gap) = lane.tracker.in_flight.take_gap() {
            lane.call_gap_hook(&gap);
        }
    }

    /// Sends a read for pending or new entries, preceded by buffered acknowledgements and a gap
    /// check if one is due.
    pub(super) fn request(lane: &mut Lane<Self>, due: Option<Duration>) -> Result<()> {
        if !lane.tracker.has_acked
            || lane.tracker.must_read_pending
            || !lane.tracker.acks.fits_one_request()
        {
            // Acknowledge first, so that processed entries are not reread as pending.
            Self::flush_acks(lane)?;
        }
        if lane.tracker.must_read_pending && !lane.reader.is_reading_pending() {
            lane.tracker.must_read_pending = false;
            lane.reader.reread_pending();
        }
        if lane.reader.is_reading_pending() {
            Self::load_delivery_counts(lane)?;
            Self::discount_next_read(lane)?;
        } else {
            lane.reader.set_max_count(u32::MAX);
        }
        lane.reader.set_max_block(due.unwrap_or(Duration::MAX));
        lane.commands.clear();
        let Lane {
            tracker: progress,
            reader,
            commands,
            ..
        } = lane;
        if !progress.acks.is_empty() {
            let (plan, args) = (&progress.shared, (progress.source, reader.key()));
            progress
                .acks
                .render(plan, EvalMode::EvalSha, commands, args);
            progress.next_ack_ms = clock::coarse_ms() + plan.ack_ms();
        }
        let size = reader.bytes().len() / reader.records().len().max(1);
        if progress.gap_checks.next(size) {
            let (plan, args) = (&progress.shared, (reader.key(), &*progress.in_flight));
            plan.encode_check(EvalMode::EvalSha, commands, args, CheckScope::Gaps);
        }
        let brief = lane.stats.state() != LaneState::Running;
        lane.reader.request(&lane.commands, brief)
    }

    /// Loads the delivery counts of the next pending entries, and limits the read to isolate
    /// suspected poison messages.
    pub(super) fn load_delivery_counts(lane: &mut Lane<Self>) -> Result<()> {
        let (key, after) = (lane.reader.key().to_vec(), lane.reader.cursor());
        let max = lane.config.read.batch_size;
        let member = &lane.tracker.shared.member;
        let mut cmd = redis::cmd("XPENDING");
        cmd.arg(&key)
            .arg(&*member.group)
            .arg(after.next().to_string())
            .arg("+");
        cmd.arg(max).arg(&*member.name);
        let slack = lane.config.read.slack;
        let Some(connection) = lane.reader.connection() else {
            return Err(Error::new(
                ErrorKind::Io,
                "list pending entries",
                "not connected",
            ));
        };
        let found: Vec<(String, String, u64, u32)> = connection.query(&cmd, slack)?;
        let counts = found
            .iter()
            .filter_map(|(id, _, _, times)| Some((StreamId::parse(id.as_bytes())?, *times)));
        lane.tracker.pending_counts.clear();
        // The count is 0 if it was decremented for a read that Redis never ran.
        lane.tracker
            .pending_counts
            .extend(counts.map(|(id, n)| (id, n.max(1))));
        let suspect = lane
            .tracker
            .pending_counts
            .iter()
            .position(|(_, times)| *times >= isolation_threshold(&lane.config));
        lane.reader.set_max_count(match suspect {
            Some(0) => 1,
            Some(index) => index as u32,
            None => u32::MAX,
        });
        Ok(())
    }

    /// After acquiring a partition's lease, claims all other members' pending entries in it.
    pub(super) fn claim_partition_pending(lane: &mut Lane<Self>) -> Result<()> {
        let leased =
            lane.tracker.shared.lease.is_some() && lane.tracker.source != LaneSource::Retries;
        if lane.tracker.acquired || !leased || lane.reader.is_outstanding() {
            return Ok(());
        }
        let (key, plan) = (lane.reader.key().to_vec(), Arc::clone(&lane.tracker.shared));
        let source = lane.tracker.source;
        let Some(connection) = lane.reader.connection() else {
            return Err(Error::new(
                ErrorKind::Io,
                "claim pending messages",
                "not connected",
            ));
        };
        let mut all = ClaimedEntries::default();
        let taken = claim_pending(
            connection,
            &plan,
            (source, &key),
            ("", usize::MAX),
            &mut all,
        );
        if all.entries > 0 {
            log::info!(
                "claimed pending messages of previous owners (event=pending_claimed {lane} \
                 count={})",
                all.entries
            );
        }
        Self::report_deleted(lane, &all.deleted);
        lane.tracker.must_read_pending = true;
        taken?;
        lane.tracker.acquired = true;
        Ok(())
    }

    /// Moves due retries into the retry stream. Returns the time until the next one is due.
    pub(super) fn move_due(lane: &mut Lane<Self>) -> Result<Option<Duration>> {
        if lane.tracker.source != LaneSource::Retries || lane.reader.is_outstanding() {
            return Ok(None);
        }
        let (plan, slack) = (Arc::clone(&lane.tracker.shared), lane.config.read.slack);
        let keys = &plan.keys;
        let max = lane.config.retry.retention.0.to_string();
        // The constant part of the dead letter for a corrupt item.
        let letter = [
            ["MAXLEN", "~"],
            [&max, "*"],
            ["!", DEAD_LETTER_FIELDS],
            ["!topic", &lane.context.topic],
            ["!partition", "0"],
            ["!first", "0-0"],
            ["!last", "0-0"],
            ["!attempts", "0"],
            ["!deliveries", "0"],
            ["!consumer", &lane.context.consumer],
            ["!reason", DeadLetterReason::Malformed.as_str()],
        ];
        let letter: Vec<&[u8]> = letter.as_flattened().iter().map(|t| t.as_bytes()).collect();
        let due = DelayQueue {
            queue: keys.delay_queue.as_bytes(),
            items: keys.items.as_bytes(),
            dead_letters: Some((keys.dead_letters.as_bytes(), &letter)),
            targets: &[&keys.retries],
            allow_oom: true,
            limit: None,
        };
        let Some(connection) = lane.reader.connection() else {
            return Err(Error::new(
                ErrorKind::Io,
                "move due retries",
                "not connected",
            ));
        };
        let moved = due.publish(connection, slack)?;
        if let Some(e) = moved.error {
            return Err(e.with_key(keys.retries.as_bytes()));
        }
        for (item, reason) in &moved.postponed {
            if let Some(suppressed) = lane.tracker.deleted_throttle.permit() {
                log::error!(
                    "cannot move a due retry to the retry stream: {reason} \
                     (event=retry_move_failed {lane} item={item:?} key={}){}",
                    keys.delay_queue,
                    Suppressed(suppressed)
                );
            }
        }
        Ok(moved.next)
    }
}
