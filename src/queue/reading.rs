//! Group reads: first this member's pending entries, then new ones.

use std::{sync::Arc, time::Duration};

use crate::{
    LaneState, Result, StreamId, clock,
    consume::{Brought, Lane},
    error::{Error, ErrorKind, Outcome, ServerClass},
    log,
    net::script::Form,
    publish::bucket::Due,
    quiet::HeldBack,
    wire::DeadLetterReason,
};

use super::{
    acks::Settled,
    group::{Group, isolation_threshold},
    look::Depth,
    plan::Source,
    scripts::ACK,
    take::{Taken, take_over},
};

/// The number of metadata fields in the dead letter of a corrupt retry item, including the
/// timestamps and error.
const LETTER_PAIRS: &str = "12";

impl Group {
    pub(super) fn try_read(lane: &mut Lane<Self>) -> Result<Brought> {
        lane.connect()?;
        if lane.progress.hand.has_strays() {
            lane.progress.acquired = false;
        }
        Self::acquire(lane)?;
        let due = Self::move_due(lane)?;
        if lane.progress.hand.has_more() {
            lane.progress.behind = true;
        }
        if !lane.reader.is_outstanding() {
            Self::look_at_first(lane)?;
            Self::request(lane, due)?;
        }
        let Lane {
            progress, reader, ..
        } = lane;
        let was_given_before = reader.is_given_before();
        let (pays, looks) = (progress.debts.is_asked(), progress.looks.asked);
        let before = usize::from(pays) + usize::from(looks);
        let (mut settled, debts) = (Settled::default(), &mut progress.debts);
        let (plan, of) = (&progress.plan, (progress.lane, &*progress.hand));
        let brought = reader.receive(before, None, |nth, answer| {
            if !pays || nth > 0 {
                return plan.heed_look(of, answer);
            }
            settled = debts.settle(answer)?;
            Ok(())
        });
        Self::heed_settled(lane, settled);
        Self::tell_of_missed(lane);
        match brought {
            Err(e) if before > 0 && e.operation() == "acknowledge" => {
                // If the gap check was the command that failed, the acknowledgement may have
                // succeeded.
                let outcome = if looks { Outcome::Unknown } else { e.outcome() };
                lane.progress.debts.unasked(outcome);
                let key = String::from_utf8_lossy(lane.reader.key()).into_owned();
                Err(ACK.saying_what_to_grant(e, &[&key]))
            }
            // No pending entries remain, so read new ones.
            Ok(Brought::Nothing) if was_given_before => Self::try_read(lane),
            brought => brought,
        }
    }

    /// Writes a checkpoint once per connection, which also tests the ACL permissions for gap
    /// checks.
    fn look_at_first(lane: &mut Lane<Self>) -> Result<()> {
        if lane.progress.looks.allowed.is_some() {
            return Ok(());
        }
        let Lane {
            progress,
            reader,
            inbox,
            commands,
            ..
        } = lane;
        let (Some(connection), key) = reader.connection_to() else {
            return Err(Error::new(
                ErrorKind::Io,
                "check the group",
                "not connected",
            ));
        };
        let of = (progress.lane, key, &*progress.hand);
        let looked = progress
            .plan
            .look(connection, (commands, inbox), of, Depth::All);
        let allowed = match looked {
            // The reclaimer logs the missing permissions.
            Err(e) if e.server_class() == Some(ServerClass::NoPermission) => false,
            looked => looked.map(|()| true)?,
        };
        progress.looks.allowed = Some(allowed);
        Ok(())
    }

    /// Passes any detected gap to the `on_gap` hook.
    pub(super) fn tell_of_missed(lane: &Lane<Self>) {
        if let Some(gap) = lane.progress.hand.missed() {
            lane.tell(&gap);
        }
    }

    /// Sends a read for pending or new entries, preceded by buffered acknowledgements and a gap
    /// check if one is due.
    pub(super) fn request(lane: &mut Lane<Self>, due: Option<Duration>) -> Result<()> {
        if !lane.progress.has_acked || lane.progress.behind || !lane.progress.debts.are_few() {
            // Acknowledge first, so that processed entries are not reread as pending.
            Self::pay_now(lane)?;
        }
        if lane.progress.behind && !lane.reader.is_given_before() {
            lane.progress.behind = false;
            lane.reader.begin_with_given();
        }
        if lane.reader.is_given_before() {
            Self::look_at_given(lane)?;
            Self::discount_next_read(lane)?;
        } else {
            lane.reader.at_most(u32::MAX);
        }
        lane.reader.wait_at_most(due.unwrap_or(Duration::MAX));
        lane.commands.clear();
        let Lane {
            progress,
            reader,
            commands,
            ..
        } = lane;
        if !progress.debts.is_empty() {
            let (plan, of) = (&progress.plan, (progress.source, reader.key()));
            progress.debts.render(plan, Form::Known, commands, of);
            progress.next_ack_ms = clock::coarse_ms() + plan.ack_ms();
        }
        let size = reader.bytes().len() / reader.records().len().max(1);
        if progress.looks.next(size) {
            let (plan, of) = (&progress.plan, (reader.key(), &*progress.hand));
            plan.ask_to_look(Form::Known, commands, of, Depth::Gaps);
        }
        let brief = lane.monitor.state() != LaneState::Running;
        lane.reader.request(&lane.commands, brief)
    }

    /// Loads the delivery counts of the next pending entries, and limits the read to isolate
    /// suspected poison messages.
    pub(super) fn look_at_given(lane: &mut Lane<Self>) -> Result<()> {
        let (key, after) = (lane.reader.key().to_vec(), lane.reader.cursor());
        let most = lane.plan.read.batch_size;
        let member = &lane.progress.plan.member;
        let mut cmd = redis::cmd("XPENDING");
        cmd.arg(&key)
            .arg(&*member.group)
            .arg(after.next().to_string())
            .arg("+");
        cmd.arg(most).arg(&*member.name);
        let slack = lane.plan.read.slack;
        let Some(connection) = lane.reader.connection() else {
            return Err(Error::new(
                ErrorKind::Io,
                "list pending entries",
                "not connected",
            ));
        };
        let found: Vec<(String, String, u64, u32)> = connection.ask(&cmd, slack)?;
        let given = found
            .iter()
            .filter_map(|(id, _, _, times)| Some((StreamId::parse(id.as_bytes())?, *times)));
        lane.progress.given.clear();
        // The count is 0 if it was decremented for a read that Redis never ran.
        lane.progress
            .given
            .extend(given.map(|(id, n)| (id, n.max(1))));
        let suspect = lane
            .progress
            .given
            .iter()
            .position(|(_, times)| *times >= isolation_threshold(&lane.plan));
        lane.reader.at_most(match suspect {
            Some(0) => 1,
            Some(innocent) => innocent as u32,
            None => u32::MAX,
        });
        Ok(())
    }

    /// After acquiring a partition's lease, claims all other members' pending entries in it.
    pub(super) fn acquire(lane: &mut Lane<Self>) -> Result<()> {
        let claimed = lane.progress.plan.lease.is_some() && lane.progress.source != Source::Retries;
        if lane.progress.acquired || !claimed || lane.reader.is_outstanding() {
            return Ok(());
        }
        let (key, plan) = (lane.reader.key().to_vec(), Arc::clone(&lane.progress.plan));
        let source = lane.progress.source;
        let Some(connection) = lane.reader.connection() else {
            return Err(Error::new(
                ErrorKind::Io,
                "claim pending messages",
                "not connected",
            ));
        };
        let mut all = Taken::default();
        let taken = take_over(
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
        Self::tell_of_gone(lane, &all.gone);
        lane.progress.behind = true;
        taken?;
        lane.progress.acquired = true;
        Ok(())
    }

    /// Moves due retries into the retry stream. Returns the time until the next one is due.
    pub(super) fn move_due(lane: &mut Lane<Self>) -> Result<Option<Duration>> {
        if lane.progress.source != Source::Retries || lane.reader.is_outstanding() {
            return Ok(None);
        }
        let (plan, slack) = (Arc::clone(&lane.progress.plan), lane.plan.read.slack);
        let keys = &plan.keys;
        let most = lane.plan.parking.keep.0.to_string();
        // The constant part of the dead letter for a corrupt item.
        let letter = [
            ["MAXLEN", "~"],
            [&most, "*"],
            ["!", LETTER_PAIRS],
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
        let due = Due {
            bucket: keys.bucket.as_bytes(),
            items: keys.items.as_bytes(),
            letters: Some((keys.letters.as_bytes(), &letter)),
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
        if let Some(e) = moved.refused {
            return Err(e.on_key(keys.retries.as_bytes()));
        }
        for (item, why) in &moved.put_off {
            if let Some(held) = lane.progress.quiet_gone.permit() {
                log::error!(
                    "cannot move a due retry to the retry stream: {why} \
                     (event=retry_move_failed {lane} item={item:?} key={}){}",
                    keys.bucket,
                    HeldBack(held)
                );
            }
        }
        Ok(moved.next)
    }
}
