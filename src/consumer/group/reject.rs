//! Rejects a failed message: one script acknowledges it and writes a dead letter or a delayed
//! retry.

use std::time::Duration;

use super::{
    ack_tracker::{AckTracker, DeliveryInfo},
    acks::AckResult,
    retry_metadata::RetryMetadata,
    shared::LaneSource,
};
use crate::{
    commands::is_group_missing,
    consumer::lane::{FailureHistory, Flow, Lane, StoredDeadLetter, dead_letter_fields},
    error::{Error, ErrorKind, Outcome, Result},
    message::{IndexEntry, Message},
    net::{Connection, ShortReplyReader},
    resp,
    runtime::{clock, log},
    scripts::{DEAD_LETTER_AND_ACK, EvalMode, RETRY_AND_ACK, Script, with_eval_fallback},
    wire::{DeadLetterMetadata, DeadLetterReason, MAX_FIELDS},
};

/// The result of rejecting an entry.
pub(super) enum RejectResult {
    /// The retry or dead letter is stored. `Some` for a dead letter.
    Done(Option<StoredDeadLetter>),
    /// This member no longer owns the entry.
    NotOwner,
}

/// A prepared call of the dead-letter or retry script.
struct RejectRequest {
    script: &'static Script,
    keys: Vec<String>,
    args: Vec<Vec<u8>>,
}

impl Lane<AckTracker> {
    /// Makes one attempt to dead-letter a message.
    pub(super) fn try_dead_letter(
        &mut self,
        index: usize,
        reason: DeadLetterReason,
        failures: &FailureHistory<'_>,
    ) -> Result<RejectResult> {
        let record = self.reader.records()[index];
        let info = self.tracker.info(index, &record);
        let DeliveryInfo { entry, origin, .. } = info;
        let plan = &self.tracker.shared;
        let message = Message::new(self.reader.bytes(), &record, &self.context);
        let (fields, payload) = dead_letter_fields(&message, &record);
        let letter = DeadLetterMetadata {
            topic: &self.context.topic,
            partition: origin.partition,
            first: origin.first,
            last: entry,
            attempts: origin.attempts.saturating_add(failures.attempts),
            deliveries: info.deliveries(failures),
            error: failures.error,
            consumer: &self.context.consumer,
            reason,
            omitted: (record.pairs as usize).saturating_sub(MAX_FIELDS),
            payload: payload.as_deref(),
        };
        let (max, age) = self.config.retry.retention;
        let until = clock::now().duration_since(failures.until);
        let since = clock::unix_ms(clock::wall()).saturating_sub(info.failed_since_ms(failures));
        let text = |n: u128| n.to_string().into_bytes();
        let mut args = vec![
            entry.to_string().into_bytes(),
            text(u128::from(max)),
            text(age.as_millis()),
            text(u128::from(since)),
            text(until.as_millis()),
            text(letter.metadata_count() as u128),
        ];
        for (name, value) in letter.pairs() {
            args.push(name.into());
            args.push(value.into_bytes());
        }
        args.extend(fields.into_iter().flat_map(|(n, v)| [n, v]));
        let keys = vec![plan.keys.dead_letters.clone()];
        let script = &DEAD_LETTER_AND_ACK;
        self.send_reject(&RejectRequest { script, keys, args })
    }

    /// Makes one attempt to schedule a delayed retry.
    pub(super) fn try_retry(
        &mut self,
        index: usize,
        delay: Duration,
        failures: &FailureHistory<'_>,
    ) -> Result<RejectResult> {
        let record = self.reader.records()[index];
        let info = self.tracker.info(index, &record);
        let DeliveryInfo { entry, origin, .. } = info;
        let origin = RetryMetadata {
            since_ms: info.failed_since_ms(failures),
            attempts: origin.attempts.saturating_add(1),
            deliveries: info.deliveries(failures),
            ..origin
        };
        let plan = &self.tracker.shared;
        // The prefix prevents collisions between IDs of the retry stream and of the partition.
        let prefix = match self.tracker.source {
            LaneSource::Retries => "r",
            LaneSource::Partition(_) => "",
        };
        let item = format!("{prefix}{}-{}-{entry}", origin.partition, origin.attempts);
        let mut args = vec![
            entry.to_string().into_bytes(),
            item.into_bytes(),
            delay.as_millis().to_string().into_bytes(),
        ];
        for (name, value) in origin.pairs() {
            args.push(name.into());
            args.push(value.into_bytes());
        }
        args.extend(
            self.fields_of(&record)
                .into_iter()
                .flat_map(|(n, v)| [n, v]),
        );
        let keys = vec![plan.keys.delay_queue.clone(), plan.keys.items.clone()];
        let script = &RETRY_AND_ACK;
        self.send_reject(&RejectRequest { script, keys, args })
    }

    /// Copies the message's fields, up to the script argument limit.
    fn fields_of(&self, record: &IndexEntry) -> Vec<(Vec<u8>, Vec<u8>)> {
        let message = Message::new(self.reader.bytes(), record, &self.context);
        let own = |(name, value): (&[u8], &[u8])| (name.to_vec(), value.to_vec());
        message.fields().take(MAX_FIELDS).map(own).collect()
    }

    fn send_reject(&mut self, request: &RejectRequest) -> Result<RejectResult> {
        self.connect()?;
        let Self {
            tracker: progress,
            reader,
            replies: inbox,
            config: plan,
            ..
        } = self;
        let (Some(connection), key) = reader.connection_and_key() else {
            return Err(Error::new(
                ErrorKind::Io,
                "store a retry or dead letter",
                "not connected",
            ));
        };
        let timeout = plan.read.slack;
        let reply = with_eval_fallback(|form| {
            progress.exchange((connection, inbox), form, request, key, timeout)
        });
        reply.map_err(|e| {
            let keys: Vec<&str> = request.keys.iter().map(String::as_str).collect();
            let e = request.script.with_acl_hint(e, &keys);
            let about_entry = matches!(e.server_code(), Some("NOGROUP" | "UNCLAIMED" | "CLAIMED"));
            let error_key = if about_entry { key } else { keys[0].as_bytes() };
            plan.target.add_context(e.with_key(error_key))
        })
    }
}

impl AckTracker {
    fn exchange(
        &self,
        (connection, replies): (&mut Connection, &mut ShortReplyReader),
        form: EvalMode,
        request: &RejectRequest,
        stream: &[u8],
        timeout: Duration,
    ) -> Result<RejectResult> {
        let RejectRequest { script, keys, args } = request;
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        let mut out = Vec::with_capacity(args.iter().map(|a| a.len() + 16).sum::<usize>() + 512);
        let source_key = (self.source, stream);
        self.shared
            .begin_script((script, form), &mut out, source_key, &keys, args.len());
        for arg in args {
            resp::arg(&mut out, arg);
        }
        let mut commit_result = None;
        replies.exchange(connection, &out, 1, timeout, |_, reply| {
            commit_result = match reply {
                b"x" => Some(RejectResult::NotOwner),
                b"d" => Some(RejectResult::Done(None)),
                written => StoredDeadLetter::parse(written)
                    .map(|written| RejectResult::Done(Some(written))),
            };
        })?;
        commit_result.ok_or_else(|| {
            let description = "unexpected script reply";
            Error::new(
                ErrorKind::Protocol,
                "store a retry or dead letter",
                description,
            )
        })
    }
}

impl AckTracker {
    /// Calls `attempt` until the retry or dead letter is stored, the entry is lost or the lane is
    /// interrupted.
    pub(super) fn reject(
        lane: &mut Lane<Self>,
        index: usize,
        mut attempt: impl FnMut(&mut Lane<Self>) -> Result<RejectResult>,
        on_stored: impl FnOnce(&mut Lane<Self>, Option<StoredDeadLetter>),
    ) -> Flow {
        let Lane {
            tracker: progress,
            reader,
            ..
        } = lane;
        progress.buffer_acks(reader.records(), index);
        let mut may_be_done = false;
        loop {
            match lane.poll_signals() {
                Flow::Continue => {}
                other => return other,
            }
            match attempt(lane) {
                Ok(commit_result) => {
                    lane.mark_recovered();
                    lane.tracker.acked_end = index + 1;
                    match commit_result {
                        RejectResult::Done(letter) => {
                            lane.tracker.count_deleted(1);
                            on_stored(lane, letter);
                        }
                        RejectResult::NotOwner if may_be_done => log::info!(
                            "reply lost: the failed message was either stored as a retry or \
                             dead letter, or claimed by another member \
                             (event=reject_unconfirmed {lane})"
                        ),
                        RejectResult::NotOwner => {
                            let late = AckResult {
                                acked: 0,
                                late: 1,
                                first_late: Some(lane.reader.records()[index].id),
                            };
                            Self::record_acks(lane, late);
                        }
                    }
                    return Flow::Continue;
                }
                Err(e) => {
                    may_be_done |= e.outcome() != Outcome::NotApplied;
                    lane.tracker.check_lease_error(&e);
                    if is_group_missing(&e) {
                        // The recreated group redelivers the entry.
                        lane.tracker.acked_end = index + 1;
                        return Flow::Continue;
                    }
                    lane.back_off(&e);
                }
            }
        }
    }
}
