//! What a member of a group reads next: what it was given before and has not finished, then what is new.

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
    group::{Group, SUSPECT},
    look::Depth,
    plan::Source,
    scripts::ACK,
    take::{Taken, take_over},
};

/// How many own fields a letter about a broken item has, the times and the error included.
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
                // Where the other question was refused this one may have had its answer.
                let outcome = if looks { Outcome::Unknown } else { e.outcome() };
                lane.progress.debts.unasked(outcome);
                let key = String::from_utf8_lossy(lane.reader.key()).into_owned();
                Err(ACK.saying_what_to_grant(e, &[&key]))
            }
            // now for what is new
            Ok(Brought::Nothing) if was_given_before => Self::try_read(lane),
            brought => brought,
        }
    }

    /// Over a new connection: looks how far the group is, and whether the server lets itself be asked.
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
                "look at the group",
                "not connected",
            ));
        };
        let of = (progress.lane, key, &*progress.hand);
        let looked = progress
            .plan
            .look(connection, (commands, inbox), of, Depth::All);
        let allowed = match looked {
            // The keeper says what to grant.
            Err(e) if e.server_class() == Some(ServerClass::NoPermission) => false,
            looked => looked.map(|()| true)?,
        };
        progress.looks.allowed = Some(allowed);
        Ok(())
    }

    /// Tells whoever asked of what was found missing meanwhile.
    pub(super) fn tell_of_missed(lane: &Lane<Self>) {
        if let Some(gap) = lane.progress.hand.missed() {
            lane.tell(&gap);
        }
    }

    /// Asks for what was given to us before, if there may be any, else for what is new, with the
    /// acknowledgements that are owed in front, and the question whether anything is missing.
    pub(super) fn request(lane: &mut Lane<Self>, due: Option<Duration>) -> Result<()> {
        if !lane.progress.has_acked || lane.progress.behind || !lane.progress.debts.are_few() {
            // What is finished is not to be among what is pending.
            Self::pay_now(lane)?;
        }
        if lane.progress.behind && !lane.reader.is_given_before() {
            lane.progress.behind = false;
            lane.reader.begin_with_given();
        }
        if lane.reader.is_given_before() {
            Self::look_at_given(lane)?;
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

    /// Of what is pending under our name: how often it was given to somebody, as far as the next read goes.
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
                "look at what is pending",
                "not connected",
            ));
        };
        let found: Vec<(String, String, u64, u32)> = connection.ask(&cmd, slack)?;
        let given = found
            .iter()
            .filter_map(|(id, _, _, times)| Some((StreamId::parse(id.as_bytes())?, *times)));
        lane.progress.given.clear();
        lane.progress.given.extend(given);
        let suspect = lane
            .progress
            .given
            .iter()
            .position(|(_, times)| *times >= SUSPECT);
        lane.reader.at_most(match suspect {
            Some(0) => 1,
            Some(innocent) => innocent as u32,
            None => u32::MAX,
        });
        Ok(())
    }

    /// Where partitions are claimed: takes over what others have of this one, once it is ours.
    pub(super) fn acquire(lane: &mut Lane<Self>) -> Result<()> {
        let claimed = lane.progress.plan.lease.is_some() && lane.progress.source != Source::Retries;
        if lane.progress.acquired || !claimed || lane.reader.is_outstanding() {
            return Ok(());
        }
        let (key, plan) = (lane.reader.key().to_vec(), Arc::clone(&lane.progress.plan));
        let source = lane.progress.source;
        let Some(connection) = lane.reader.connection() else {
            return Err(Error::new(ErrorKind::Io, "take over", "not connected"));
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
                "{lane}: took over {} messages that others had not finished",
                all.entries
            );
        }
        Self::tell_of_gone(lane, &all.gone);
        lane.progress.behind = true;
        taken?;
        lane.progress.acquired = true;
        Ok(())
    }

    /// Of the retry stream: has what is due moved into it. Says when the next will be.
    pub(super) fn move_due(lane: &mut Lane<Self>) -> Result<Option<Duration>> {
        if lane.progress.source != Source::Retries || lane.reader.is_outstanding() {
            return Ok(None);
        }
        let (plan, slack) = (Arc::clone(&lane.progress.plan), lane.plan.read.slack);
        let keys = &plan.keys;
        let most = lane.plan.parking.keep.0.to_string();
        // A letter about an item that nobody can read, as far as it is the same for all of them.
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
            limit: None,
        };
        let Some(connection) = lane.reader.connection() else {
            return Err(Error::new(
                ErrorKind::Io,
                "move what is due",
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
                    "{lane}: the item {item:?} of {} cannot be moved: {why}{}",
                    keys.bucket,
                    HeldBack(held)
                );
            }
        }
        Ok(moved.next)
    }
}
