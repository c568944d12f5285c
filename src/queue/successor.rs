//! Rejects a failed message: one script acknowledges it and writes a dead letter or a delayed
//! retry.

use std::time::Duration;

use crate::{
    Message, Result,
    batch::Record,
    clock,
    consume::{Failures, Flow, Lane, Written, letter_fields},
    error::{Error, ErrorKind, Outcome},
    log,
    net::{
        Connection, Inbox, resp,
        script::{Form, Script, by_hash_first},
    },
    wire::{DeadLetterReason, Letter, MOST_FIELDS},
};

use super::{
    acks::Settled,
    birth,
    group::{Group, Known},
    origin::Origin,
    plan::Source,
    scripts::{PARK, RETRY},
};

/// The result of rejecting an entry.
pub(super) enum Fate {
    /// The retry or dead letter is stored. `Some` for a dead letter.
    Done(Option<Written>),
    /// This member no longer owns the entry.
    Anothers,
}

/// A prepared call of the dead-letter or retry script.
struct Successor {
    script: &'static Script,
    keys: Vec<String>,
    args: Vec<Vec<u8>>,
}

impl Lane<Group> {
    /// Makes one attempt to dead-letter a message.
    pub(super) fn try_park(
        &mut self,
        index: usize,
        reason: DeadLetterReason,
        failures: &Failures<'_>,
    ) -> Result<Fate> {
        let record = self.reader.records()[index];
        let known = self.progress.known(index, &record);
        let Known { entry, origin, .. } = known;
        let plan = &self.progress.plan;
        let message = Message::new(self.reader.bytes(), &record, &self.context);
        let (fields, payload) = letter_fields(&message, &record);
        let letter = Letter {
            topic: &self.context.topic,
            partition: origin.partition,
            first: origin.first,
            last: entry,
            attempts: origin.attempts.saturating_add(failures.attempts),
            deliveries: known.deliveries(failures),
            error: failures.error,
            consumer: &self.context.consumer,
            reason,
            omitted: (record.pairs as usize).saturating_sub(MOST_FIELDS),
            payload: payload.as_deref(),
        };
        let (most, age) = self.plan.parking.keep;
        let until = clock::now().duration_since(failures.until);
        let since = clock::unix_ms(clock::wall()).saturating_sub(known.failed_since_ms(failures));
        let text = |n: u128| n.to_string().into_bytes();
        let mut args = vec![
            entry.to_string().into_bytes(),
            text(u128::from(most)),
            text(age.as_millis()),
            text(u128::from(since)),
            text(until.as_millis()),
            text(letter.own() as u128),
        ];
        for (name, value) in letter.pairs() {
            args.push(name.into());
            args.push(value.into_bytes());
        }
        args.extend(fields.into_iter().flat_map(|(n, v)| [n, v]));
        let keys = vec![plan.keys.letters.clone()];
        let script = &PARK;
        self.write(&Successor { script, keys, args })
    }

    /// Makes one attempt to schedule a delayed retry.
    pub(super) fn try_retry(
        &mut self,
        index: usize,
        pause: Duration,
        failures: &Failures<'_>,
    ) -> Result<Fate> {
        let record = self.reader.records()[index];
        let known = self.progress.known(index, &record);
        let Known { entry, origin, .. } = known;
        let origin = Origin {
            since_ms: known.failed_since_ms(failures),
            attempts: origin.attempts.saturating_add(1),
            deliveries: known.deliveries(failures),
            ..origin
        };
        let plan = &self.progress.plan;
        // The prefix prevents collisions between IDs of the retry stream and of the partition.
        let of = match self.progress.source {
            Source::Retries => "r",
            Source::Partition(_) => "",
        };
        let item = format!("{of}{}-{}-{entry}", origin.partition, origin.attempts);
        let mut args = vec![
            entry.to_string().into_bytes(),
            item.into_bytes(),
            pause.as_millis().to_string().into_bytes(),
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
        let keys = vec![plan.keys.bucket.clone(), plan.keys.items.clone()];
        let script = &RETRY;
        self.write(&Successor { script, keys, args })
    }

    /// Copies the message's fields, up to the script argument limit.
    fn fields_of(&self, record: &Record) -> Vec<(Vec<u8>, Vec<u8>)> {
        let message = Message::new(self.reader.bytes(), record, &self.context);
        let own = |(name, value): (&[u8], &[u8])| (name.to_vec(), value.to_vec());
        message.fields().take(MOST_FIELDS).map(own).collect()
    }

    fn write(&mut self, successor: &Successor) -> Result<Fate> {
        self.connect()?;
        let Self {
            progress,
            reader,
            inbox,
            plan,
            ..
        } = self;
        let (Some(connection), key) = reader.connection_to() else {
            return Err(Error::new(
                ErrorKind::Io,
                "store a retry or dead letter",
                "not connected",
            ));
        };
        let patience = plan.read.slack;
        let answer = by_hash_first(|form| {
            progress.exchange((connection, inbox), form, successor, key, patience)
        });
        answer.map_err(|e| {
            let keys: Vec<&str> = successor.keys.iter().map(String::as_str).collect();
            let e = successor.script.saying_what_to_grant(e, &keys);
            let about_entry = matches!(e.server_code(), Some("NOGROUP" | "UNCLAIMED" | "CLAIMED"));
            let about = if about_entry { key } else { keys[0].as_bytes() };
            plan.target.about(e.on_key(about))
        })
    }
}

impl Group {
    fn exchange(
        &self,
        (connection, inbox): (&mut Connection, &mut Inbox),
        form: Form,
        successor: &Successor,
        stream: &[u8],
        patience: Duration,
    ) -> Result<Fate> {
        let Successor { script, keys, args } = successor;
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        let mut out = Vec::with_capacity(args.iter().map(|a| a.len() + 16).sum::<usize>() + 512);
        let of = (self.source, stream);
        self.plan
            .begin((script, form), &mut out, of, &keys, args.len());
        for arg in args {
            resp::arg(&mut out, arg);
        }
        let mut fate = None;
        inbox.exchange(connection, &out, 1, patience, |_, answer| {
            fate = match answer {
                b"x" => Some(Fate::Anothers),
                b"d" => Some(Fate::Done(None)),
                written => Written::parse(written).map(|written| Fate::Done(Some(written))),
            };
        })?;
        fate.ok_or_else(|| {
            let what = "unexpected script reply";
            Error::new(ErrorKind::Protocol, "store a retry or dead letter", what)
        })
    }
}

impl Group {
    /// Calls `attempt` until the retry or dead letter is stored, the entry is lost or the lane is
    /// interrupted.
    pub(super) fn succeed(
        lane: &mut Lane<Self>,
        index: usize,
        mut attempt: impl FnMut(&mut Lane<Self>) -> Result<Fate>,
        told: impl FnOnce(&mut Lane<Self>, Option<Written>),
    ) -> Flow {
        let Lane {
            progress, reader, ..
        } = lane;
        progress.owe(reader.records(), index);
        let mut may_be_done = false;
        loop {
            match lane.heed_signals() {
                Flow::On => {}
                away => return away,
            }
            match attempt(lane) {
                Ok(fate) => {
                    lane.reads_again();
                    lane.progress.settled = index + 1;
                    match fate {
                        Fate::Done(letter) => {
                            lane.progress.count_deleted(1);
                            told(lane, letter);
                        }
                        Fate::Anothers if may_be_done => log::info!(
                            "reply lost: the failed message was either stored as a retry or \
                             dead letter, or claimed by another member \
                             (event=reject_unconfirmed {lane})"
                        ),
                        Fate::Anothers => {
                            let late = Settled {
                                acked: 0,
                                late: 1,
                                first_late: Some(lane.reader.records()[index].id),
                            };
                            Self::heed_settled(lane, late);
                        }
                    }
                    return Flow::On;
                }
                Err(e) => {
                    may_be_done |= e.outcome() != Outcome::NotApplied;
                    lane.progress.heed_refusal(&e);
                    if birth::is_gone(&e) {
                        // The recreated group redelivers the entry.
                        lane.progress.settled = index + 1;
                        return Flow::On;
                    }
                    lane.wait_out(&e);
                }
            }
        }
    }
}
