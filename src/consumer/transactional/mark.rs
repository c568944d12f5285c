//! The high-water mark of a transactional handler: the partition's progress, stored in the transaction that applies the
//! effects.
//!
//! Every write requires that the mark is unchanged since this lane's last write. If it has changed, or after any
//! connection error, the lane *claims* the mark again and resumes there. This one rule settles lost replies, stops a former
//! owner and repeats the commits that a failover has lost. The position only follows the mark.
//!
//! The mark is in the cluster slot of the source and of all effects, so a failover rolls them back together.

use std::{collections::HashSet, fmt, sync::Arc};

use crate::{
    base::{Escaped, clock, log, random},
    consumer::{
        lane::{Control, Interruption, LaneContext, LaneExit},
        partition::ReadPosition,
        positions::{MarkChange, Offsets},
    },
    error::{Error, ErrorKind, Outcome, Result},
    net::{
        commands::{Request, hget, history_id},
        scripts::scripts,
    },
    publisher::Encoder,
    state::{
        BatchResult, BatchTransaction, Command, Condition, PendingReply, Rejection, Reply,
        TransactionScope,
    },
    wire::{StreamId, decimal, hash_of},
};

scripts! {
    DETECT_ERRORS = "detect_errors", "allow-oom", [];
}

/// How often an idle lane checks that a failover has not rolled its mark back.
/// Each check costs a request per lane, and a longer interval delays the repeat of lost commits.
const CHECK_INTERVAL_MS: u64 = 1000;

/// The field `mark` of the mark's hash. The field `error` is set if the partition must not continue. Then `first` is the
/// first message of the last commit, and `rejected` has a line for each [`Rejection`].
///
/// Stored as `<id> <replay> <reset> <owner> [<ordinal>]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Mark {
    /// All messages up to this ID are processed.
    pub(super) id: StreamId,
    pub(super) ordinal: Option<u64>,
    /// The last applied entry of the retry stream.
    pub(crate) replay: StreamId,
    /// The hash of the last applied reset marker.
    reset: u64,
    /// Random for each claim.
    owner: u64,
}

impl Mark {
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let mut words = str::from_utf8(text).ok()?.split(' ');
        let mut next_id = || StreamId::parse(words.next()?.as_bytes());
        let (id, replay) = (next_id()?, next_id()?);
        Some(Self {
            id,
            replay,
            reset: words.next()?.parse().ok()?,
            owner: words.next()?.parse().ok()?,
            ordinal: words
                .next()
                .and_then(|n| decimal::parse_count(n.as_bytes())),
        })
    }

    fn position(self) -> ReadPosition {
        let Self { id, ordinal, .. } = self;
        ReadPosition { id, ordinal }
    }

    /// Returns a copy in which the messages up to `position` are processed.
    pub(super) fn at(self, position: ReadPosition) -> Self {
        Self {
            id: position.id,
            ordinal: position.ordinal,
            ..self
        }
    }

    /// Returns where a lane resumes that has found this mark and the stored `position`. `may_be_outdated` is set if a
    /// handler without transactions has owned the partition since the mark was written.
    fn resume(self, position: ReadPosition, may_be_outdated: bool) -> Self {
        // Only that handler has moved the position past the mark.
        let is_outdated = may_be_outdated && self.id < position.id;
        let may_add_ordinal = self.id == position.id && position.ordinal.is_some();
        if is_outdated || may_add_ordinal {
            return self.at(position);
        }

        // A failover can roll back effects that the position has passed, so the mark takes precedence.
        self
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.id;
        let replay = self.replay;
        write!(f, "{id} {replay} {} {}", self.reset, self.owner)?;
        self.ordinal.map_or(Ok(()), |n| write!(f, " {n}"))
    }
}

/// Returns the ID up to which the server has a partition's effects.
pub(crate) fn read_mark(key: &str) -> Request<StreamId> {
    hget::<Vec<u8>>(key, "mark").map(|text| {
        let mark = text.and_then(|text| Mark::parse(&text));
        mark.unwrap_or_default().id
    })
}

/// A lane's access to its mark.
pub(crate) struct MarkStore {
    scope: TransactionScope,
    key: String,
    /// `None` if the mark must be claimed.
    transaction: Option<BatchTransaction>,
    /// The output topics, while there is no transaction.
    topics: Vec<Arc<Encoder>>,
    mark: Mark,
    /// The stored fields after this lane's last write.
    expected: Reply,
    checked_ms: u64,
    /// The mark's message and replay when a transaction last cost the claim.
    failed_at: Option<(StreamId, StreamId)>,
}

impl MarkStore {
    pub(super) fn new(scope: &TransactionScope, control: &Control) -> Self {
        let env = control.env();
        Self {
            key: env
                .key_names
                .mark(&env.topic, &env.name, control.partition()),
            scope: scope.clone(),
            transaction: None,
            topics: Vec::new(),
            mark: Mark::default(),
            expected: Reply::Nil,
            checked_ms: 0,
            failed_at: None,
        }
    }

    pub(crate) fn mark(&self) -> Mark {
        self.mark
    }

    pub(crate) fn is_claimed(&self) -> bool {
        self.transaction.is_some()
    }

    /// Fails unless the mark is claimed.
    pub(crate) fn transaction(&mut self) -> Result<&mut BatchTransaction> {
        let changed = || mark_changed(&self.key);
        self.transaction.as_mut().ok_or_else(changed)
    }

    /// Releases the claim, and closes its connection.
    pub(crate) fn release(&mut self) {
        if let Some(transaction) = self.transaction.take() {
            self.topics = transaction.into_topics();
        }
    }

    /// Releases the claim, which makes the lane report `e` and read again after a new claim.
    #[cold]
    pub(crate) fn interrupt(&mut self, control: &Control, e: &Error) {
        self.release();
        control.interrupt(Interruption::MarkLost(e.clone().into()));
    }

    /// Like [`interrupt`](Self::interrupt), for the failure of a handler's transaction. A failover causes one such failure,
    /// so the lane reports a second one at the same mark immediately.
    #[cold]
    pub(super) fn fail_transaction(&mut self, control: &Control, e: &Error) {
        let at = (self.mark.id, self.mark.replay);
        if self.is_claimed() && self.failed_at.replace(at) == Some(at) {
            self.release();
            control.interrupt(Interruption::TransactionFailing(e.clone().into()));
        } else {
            self.interrupt(control, e);
        }
    }

    /// Takes the mark over, applies a pending reset to it, and moves the position and the cursor there. Call it after
    /// the position is loaded and before a reset is committed. Blocks for a few round trips.
    pub(crate) fn claim(&mut self, cx: &mut LaneContext<'_>, offsets: &mut Offsets) -> Result<()> {
        self.release();
        let topics = self.topics.clone();
        self.transaction = Some(BatchTransaction::connect(&self.scope, topics)?);
        let claimed = self.try_claim(cx, offsets);
        claimed.inspect_err(|_| self.release())
    }

    fn try_claim(&mut self, cx: &mut LaneContext<'_>, offsets: &mut Offsets) -> Result<()> {
        let control = cx.control;
        self.check_server(cx)?;
        let read = self.read_command();
        self.expected = self.transaction()?.call(&read)?;

        // Between the read and the write, so that a former owner cannot claim the mark after its successor.
        offsets.store_has_mark(cx, offsets.has_mark())?;
        let field = |i: usize| self.expected.items().get(i).and_then(Reply::text);
        let stored = field(0).and_then(Mark::parse);
        let error = field(1).map(|text| Escaped(String::from_utf8_lossy(text)).to_string());

        let Some(mut mark) = self.choose_start(stored, control, offsets)? else {
            let key = &self.key;
            let target = match self.mark.id {
                StreamId::MIN => "its last applied message".into(),
                id => format!("message {id}"),
            };
            let reason = format!(
                "the high-water mark {key} is missing or corrupt; reset the partition to {target}, and restart"
            );
            self.stop(control, reason);
            return Ok(());
        };

        if let Some(error) = error
            && stored.unwrap_or_default().reset == mark.reset
        {
            offsets.resume_at(cx, mark.position())?;
            self.mark = mark;
            self.stop_for_repair(control, &error);
            return Ok(());
        }

        mark.owner = u64::from_ne_bytes(random::bytes());
        let env = control.env();
        let served = control.resources().replier().map(|_| {
            let key = env.key_names.replies(&env.topic).served();
            Command::new("HSET").key(key).arg(&*env.name).arg("")
        });
        let commands: Vec<_> = served.into_iter().chain([self.clear_command()]).collect();
        self.write(mark, &commands)?;
        if !offsets.has_mark() {
            offsets.store_has_mark(cx, true)?;
        }

        log::debug!("resuming at the high-water mark ({control} id={})", mark.id);
        offsets.resume_at(cx, mark.position())
    }

    /// Fails if a failover has separated the lane's two connections. Messages from one server must not take effect on
    /// another.
    fn check_server(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        let timeout = cx.control.env().timeout;
        let source = history_id(cx.io.connection("load position")?, timeout)?;
        let (c, _) = self.transaction()?.connection();
        if !history_id(c, timeout)?.has_changed_from(source) {
            return Ok(());
        }
        cx.io.disconnect();
        let reason = "the server changed in a failover";
        Err(Error::new(ErrorKind::Connect, "load position", reason).with_key(&self.key))
    }

    /// Returns the mark to resume at, or `None` if it is lost.
    fn choose_start(
        &mut self,
        mut stored: Option<Mark>,
        control: &Control,
        offsets: &Offsets,
    ) -> Result<Option<Mark>> {
        let id = offsets.position().id;
        let ordinal = offsets.position().ordinal;
        let position = ReadPosition { id, ordinal };
        if let Some(marker) = offsets.pending_reset() {
            // A failover can restore a marker that was applied. Without a time, two resets can have equal markers.
            let reset = match marker.reset.issued {
                Some(_) => hash_of(&marker.value),
                None => u64::from_ne_bytes(random::bytes()),
            };
            let mark = stored.unwrap_or_default();
            if mark.reset != reset {
                let mark = Mark { reset, ..mark };
                if stored.is_none() || !offsets.is_forward_reset() {
                    return Ok(Some(mark.at(position)));
                }

                // Beyond the target of a forward reset, the mark takes precedence as usual.
                let target = marker.start();
                stored = Some(if mark.id < target.id {
                    mark.at(target)
                } else {
                    mark
                });
            }
        }

        let Some(mark) = stored else {
            let (c, deadline) = self.transaction()?.connection();
            let server = history_id(c, deadline.remaining())?;
            let history = control.history();
            let start = match history.lost_mark_origin(server) {
                Some(id) => ReadPosition { id, ordinal: None },
                None if offsets.has_mark() => return Ok(None),
                None => position,
            };
            history.set_mark_origin(server, start.id);
            return Ok(Some(Mark::default().at(start)));
        };

        // Since another lane wrote the mark, a handler without transactions has owned the partition.
        let may_be_outdated = !offsets.has_mark() && mark.owner != self.mark.owner;
        Ok(Some(mark.resume(position, may_be_outdated)))
    }

    /// Moves the mark to a position that has passed only messages without effects, and periodically checks it. The
    /// position can be lower only if `is_rewound`.
    pub(crate) fn follow(
        &mut self,
        control: &Control,
        offsets: &Offsets,
        is_rewound: bool,
    ) -> Result<()> {
        let id = offsets.position().id;
        let ordinal = offsets.position().ordinal;
        let result = if id < self.mark.id && !is_rewound {
            Err(mark_changed(&self.key))
        } else if id != self.mark.id || self.mark.ordinal.is_none() && ordinal.is_some() {
            self.write(self.mark.at(ReadPosition { id, ordinal }), &[])
        } else if clock::coarse_ms() >= self.checked_ms + CHECK_INTERVAL_MS {
            self.check()
        } else {
            Ok(())
        };

        result.inspect_err(|e| self.interrupt(control, e))
    }

    /// Call before a write that depends on the earlier commits, such as the removal of a replay. The connection for that
    /// write must be open already, so that it cannot reach a newer server.
    pub(crate) fn confirm(&mut self, control: &Control) -> Result<()> {
        self.write(self.mark, &[])
            .inspect_err(|e| self.interrupt(control, e))
    }

    /// Moves the mark to `position` with `store`, which stores a dead letter in the same step. It returns `None` if it has
    /// done neither.
    pub(crate) fn move_with<T>(
        &mut self,
        control: &Control,
        position: ReadPosition,
        store: impl FnOnce(&MarkChange) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        let mark = self.mark.at(position);
        let stored = store(&MarkChange {
            key: self.key.clone(),
            from: self.mark.to_string(),
            to: mark.to_string(),
        });

        match &stored {
            Ok(Some(_)) => self.record_write(mark),
            // The cause may be a changed mark. After a lost reply, the next attempt accepts either value.
            Err(e) if e.outcome() == Outcome::NotApplied => self.confirm(control)?,
            _ => {}
        }
        stored
    }

    /// Fails if the mark has changed.
    fn check(&mut self) -> Result<()> {
        let read = self.read_command();
        if self.transaction()?.call(&read)? != self.expected {
            return Err(mark_changed(&self.key));
        }
        self.checked_ms = clock::coarse_ms();
        Ok(())
    }

    fn read_command(&self) -> Command {
        let read = Command::new("HMGET").key(&self.key);
        read.arg("mark").arg("error")
    }

    /// Commits `mark` alone, after `before`.
    fn write(&mut self, mark: Mark, before: &[Command]) -> Result<()> {
        match self.execute(mark, Vec::new(), before, Vec::new())? {
            BatchResult::Committed(_) => self.transaction()?.wait_until_durable(),
            _ => Err(mark_changed(&self.key)),
        }
    }

    /// Commits the completed messages, whose first and last IDs are `ids`, together with `mark` and their dead `letters`. Returns the
    /// reply to `letters`, or `None` if `conditions` or one of their reads no longer hold.
    ///
    /// # Errors
    ///
    /// Nothing was applied if the mark is still claimed.
    pub(super) fn commit(
        &mut self,
        control: &Control,
        mark: Mark,
        conditions: Vec<Condition>,
        letters: Option<Command>,
        ids: (StreamId, StreamId),
    ) -> Result<Option<Reply>> {
        let confirmed = if letters.is_some() || self.transaction()?.can_fail_partly() {
            self.commit_and_detect(control, mark, conditions, letters, ids)
        } else {
            self.commit_whole(mark, conditions)
        };
        confirmed?.inspect_err(|e| self.fail_transaction(control, e))
    }

    /// Commits effects that cannot fail inside `EXEC`, and so need no scripts. Has the results of [`Self::commit_and_detect`].
    fn commit_whole(
        &mut self,
        mark: Mark,
        conditions: Vec<Condition>,
    ) -> Result<Result<Option<Reply>>> {
        let replies = self.transaction()?.take_replies();
        let seals: Vec<_> = replies.iter().map(PendingReply::seal).collect();
        let appends = replies.into_iter().map(PendingReply::into_append).collect();
        match self.execute(mark, conditions, &seals, appends) {
            Ok(BatchResult::Conflict) => Ok(self.check().map(|()| None)),
            Ok(_) => Ok(self
                .finish(&Reply::Nil, Vec::new())
                .map(|()| Some(Reply::Nil))),
            Err(e) => lose_claim_unless_refused(e),
        }
    }

    /// The outer error is a refusal of the transaction, and the inner one costs the claim.
    fn commit_and_detect(
        &mut self,
        control: &Control,
        mark: Mark,
        conditions: Vec<Condition>,
        letters: Option<Command>,
        (first, last): (StreamId, StreamId),
    ) -> Result<Result<Option<Reply>>> {
        let detect = self.detect_errors(None);
        let unnamed = format!("Redis rejected a command of a message from {first} to {last}");
        let mut withheld = self
            .transaction()
            .map_or_default(BatchTransaction::take_replies);
        let after = letters
            .into_iter()
            .chain([self.detect_errors(Some((&unnamed, first)))])
            .chain(withheld.iter().map(|reply| reply.in_commit(&self.key)))
            .collect();

        let seals = withheld.iter().map(PendingReply::seal);
        let before: Vec<_> = seals.chain([detect]).collect();

        let mut result = self.execute(mark, conditions, &before, after);
        if !withheld.is_empty()
            && let Ok(BatchResult::Committed(replies) | BatchResult::PartlyFailed(replies, ..)) =
                &mut result
        {
            let end = replies.len() - 1;
            let mut added = replies.drain(end - withheld.len()..end);
            withheld.retain(|_| added.next() != Some(Reply::Int(0)));
        }

        Ok(match result {
            // The replies are those of the dead letters, if there are any, of `detect`, and of the write of the mark.
            Ok(BatchResult::Committed(replies)) => match &replies[..] {
                [Reply::Failed(reply), _, _] => {
                    let reason = describe_dead_letters(reply, (first, last));
                    self.store_error(control, &reason, &[], withheld);
                    Ok(Some(Reply::Nil))
                }
                [letters, detected, _] => self
                    .finish(detected, withheld)
                    .map(|()| Some(letters.clone())),
                _ => self
                    .finish(&replies[0], withheld)
                    .map(|()| Some(Reply::Nil)),
            },
            // A changed mark is also a conflict, but then the lane must claim it again instead of retrying.
            Ok(BatchResult::Conflict) => self.check().map(|()| None),
            Ok(BatchResult::PartlyFailed(replies, rejections, e)) => {
                let mut reason = describe_rejections(&rejections, &e);
                if let [Reply::Failed(reply), _, _] = &replies[..] {
                    reason = format!("{reason}; {}", describe_dead_letters(reply, (first, last)));
                }
                self.store_error(control, &reason, &rejections, withheld);
                Ok(Some(Reply::Nil))
            }
            Err(e) => lose_claim_unless_refused(e)?,
        })
    }

    /// Builds the call that precedes a handler's commands, or the one that follows them, which takes the description
    /// of a failure and the first message. [`Self::finish`] takes the reply to the second.
    fn detect_errors(&self, failure: Option<(&str, StreamId)>) -> Command {
        let eval = Command::new("EVAL").arg(DETECT_ERRORS.text).arg(1);
        let call = eval.key(&self.key);
        match failure {
            Some((description, first)) => call.arg(description).arg(first),
            None => call,
        }
    }

    fn finish(&mut self, detected: &Reply, withheld: Vec<PendingReply>) -> Result<()> {
        if *detected == Reply::Int(1) {
            // The error was inside a script, which has handled it.
            let clear = self.clear_command();
            self.transaction()?.call(&clear)?;
        }
        self.send_replies(withheld, &[])?;
        self.transaction()?.wait_until_durable()
    }

    /// Appends the replies that a commit has withheld. Blocks for a round trip each. Fails if the connection breaks.
    fn send_replies(
        &mut self,
        withheld: Vec<PendingReply>,
        rejections: &[Rejection],
    ) -> Result<()> {
        for reply in withheld {
            match self.transaction()?.call(&reply.after_commit(rejections)) {
                Err(e) if BatchTransaction::is_broken_by(&e) => return Err(e),
                // The caller has chosen the key, which can have another type.
                _ => {}
            }
        }
        Ok(())
    }

    fn execute(
        &mut self,
        mark: Mark,
        mut conditions: Vec<Condition>,
        before: &[Command],
        mut after: Vec<Command>,
    ) -> Result<BatchResult> {
        conditions.push(Condition::unchanged(
            self.read_command(),
            self.expected.clone(),
        ));
        let set = Command::new("HSET").key(&self.key).arg("mark");
        after.push(set.arg(mark.to_string()));

        let result = self.transaction()?.commit(conditions, before, &after)?;
        if !matches!(result, BatchResult::Conflict) {
            self.record_write(mark);
        }
        Ok(result)
    }

    fn record_write(&mut self, mark: Mark) {
        self.expected = Reply::Array(vec![Reply::Text(mark.to_string().into()), Reply::Nil]);
        self.mark = mark;
        self.checked_ms = clock::coarse_ms();
    }

    /// Stops the partition, also under its next owners, and sends the `withheld` replies.
    #[cold]
    fn store_error(
        &mut self,
        control: &Control,
        reason: &str,
        rejections: &[Rejection],
        withheld: Vec<PendingReply>,
    ) {
        let lines: Vec<_> = rejections.iter().map(Rejection::to_string).collect();
        let set = Command::new("HSET").key(&self.key).arg("error").arg(reason);
        let set = set.arg("rejected").arg(lines.join("\n"));
        if let Err(e) = self.transaction().and_then(|t| t.call(&set)) {
            log::debug!("cannot store why the partition stops: {e}");
        } else if let Err(e) = self.send_replies(withheld, rejections) {
            log::debug!("cannot send the replies of a partial commit: {e}");
        }
        self.stop_for_repair(control, &Escaped(reason).to_string());
    }

    fn stop_for_repair(&mut self, control: &Control, reason: &str) {
        let env = control.env();
        let commands = &env.key_names.commands;
        let status = commands.build("status {T} {C}", &env.topic, &env.name);
        let id = self.mark.id;
        let remedy = format!(
            "the messages up to {id} are not delivered again; run `{status}` for the missing effects and their repair"
        );
        self.stop(control, format!("{reason}; {remedy}"));
    }

    fn stop(&mut self, control: &Control, reason: String) {
        self.release();
        control.interrupt(Interruption::Exit(LaneExit::ByPolicy(reason)));
    }

    /// Builds the command that deletes the record of a partial commit.
    fn clear_command(&self) -> Command {
        let clear = Command::new("HDEL").key(&self.key);
        clear.arg("error").arg("first").arg("rejected")
    }
}

#[cold]
fn lose_claim_unless_refused<T>(e: Error) -> Result<Result<T>> {
    if e.is_retryable() || BatchTransaction::is_broken_by(&e) {
        Ok(Err(e))
    } else {
        Err(e)
    }
}

/// Names the first rejected command, whose error is `e`, and counts the affected messages.
#[cold]
fn describe_rejections(rejections: &[Rejection], e: &Error) -> String {
    let reply = e.server_reply().unwrap_or_default();
    let name = e.operation();
    let key = e.key().unwrap_or_default();
    let id = rejections.first().map_or_default(|r| r.message);
    let messages: HashSet<_> = rejections.iter().map(|r| r.message).collect();
    format!(
        "{} message(s) lack effects: Redis rejected {name} {key} of message {id}: {reply}",
        messages.len()
    )
}

#[cold]
fn describe_dead_letters(reply: &impl fmt::Display, (first, last): (StreamId, StreamId)) -> String {
    format!(
        "Redis rejected the dead letters of the messages from {first} to {last}: {reply}; first copy these \
         messages with `streamlane tail`, because the failed ones are not delivered again"
    )
}

#[cold]
fn mark_changed(key: &str) -> Error {
    let reason = "the high-water mark was changed by another owner or a failover";
    Error::new(ErrorKind::Conflict, "commit a transaction", reason).with_key(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_form_is_stable() {
        for text in ["5-1 3-0 7 9", "5-1 3-0 7 9 12"] {
            let mark = Mark::parse(text.as_bytes()).unwrap();
            assert_eq!(mark.id, StreamId::new(5, 1));
            assert_eq!((mark.reset, mark.owner), (7, 9));
            assert_eq!(mark.to_string(), text);
        }
    }

    #[test]
    fn ordinal_that_could_overflow_is_unknown() {
        let mark = Mark::parse(b"5-1 3-0 7 9 18446744073709551615").unwrap();
        assert_eq!((mark.id, mark.ordinal), (StreamId::new(5, 1), None));
    }

    #[test]
    fn mark_takes_precedence_over_the_position_unless_it_has_missed_a_commit() {
        let id = |ms| StreamId::new(ms, 0);
        // The mark is at 10, with the ordinal 1.
        for ((stored, ordinal), may_be_outdated, expected) in [
            ((5, Some(7)), false, (10, Some(1))),
            ((20, Some(7)), false, (10, Some(1))),
            // A handler without transactions counts only if it got further.
            ((5, Some(7)), true, (10, Some(1))),
            ((20, Some(7)), true, (20, Some(7))),
            // At the same ID, a known ordinal is kept.
            ((10, Some(7)), false, (10, Some(7))),
            ((10, None), false, (10, Some(1))),
        ] {
            let mark = Mark {
                id: id(10),
                ordinal: Some(1),
                ..Mark::default()
            };
            let position = ReadPosition {
                id: id(stored),
                ordinal,
            };
            let start = mark.resume(position, may_be_outdated);
            let found = (start.id.ms(), start.ordinal);
            assert_eq!(found, expected, "{mark} {stored} {may_be_outdated}");
        }
    }
}
