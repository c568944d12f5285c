//! The scheduler thread, which publishes due messages for all topics in use.
//!
//! An expiring lease selects one process per delay queue. Publishing is a single script, so
//! overlapping lease holders are harmless. An empty queue costs about one `EXISTS` per second.

use std::{
    iter, mem,
    sync::Arc,
    time::{Duration, Instant},
};

use redis::{Value, cmd};

use crate::{
    Result,
    backoff::jittered,
    clock,
    error::{Error, ErrorKind, ServerClass},
    log,
    net::{Connection, Deadline, Inbox, Lines, STOP, resp, script::by_hash_first},
    quiet::{HeldBack, Quiet},
    wire::{
        Keys,
        topic::{TopicRecord, field},
    },
};

use super::{
    super::{
        AllCounts, StreamKeys, Subject, counts::Count, ensure::MOST_PARTITIONS,
        idempotency::RELEASE,
    },
    BucketKeys, Due, LEASE, MOVE, Moved,
    delays::{ADDED, GRACE, Shared, Topic},
};

/// Poll interval before jitter.
const LOOK: Duration = Duration::from_millis(800);

/// The lease is acquired when an item is due within this time. Must exceed the poll interval.
const SOON: Duration = Duration::from_secs(2);

/// How long a queue is skipped after a `NOPERM` error.
const REST: Duration = Duration::from_mins(1);

/// ACL permissions for polling and leasing, in addition to those of [`MOVE`].
const MOVER_RIGHTS: &str = "+exists +get +set +pexpire +del";

pub(super) struct Mover {
    shared: Arc<Shared>,
    watched: Vec<Watched>,
    commands: Vec<u8>,
    inbox: Inbox,
    quiet: Quiet,
}

/// A topic and its delay queues: one if partitions are co-located, otherwise one per partition.
struct Watched {
    topic: Arc<Topic>,
    buckets: Vec<Bucket>,
    streams: StreamKeys,
    quiet: Quiet,
    /// Whether the last operation on the topic's server succeeded.
    done: bool,
}

struct Bucket {
    keys: BucketKeys,
    /// Whether the queue had items at the last poll.
    filled: bool,
    /// Whether this process held the lease at the last poll.
    held: bool,
    /// The next due time, if it is soon and the lease is held.
    next: Option<Instant>,
    rests: Option<Instant>,
}

impl Bucket {
    fn new(keys: &Keys, tag: &str) -> Self {
        Self {
            keys: BucketKeys::new(keys, tag),
            filled: false,
            held: false,
            next: None,
            rests: None,
        }
    }

    fn is_due(&self, now: Instant) -> bool {
        self.held && self.next.is_some_and(|next| next <= now)
    }

    /// Suspends polling and returns `true` if `e` is a permission error.
    fn rest_after(&mut self, e: &Error) -> bool {
        let refused = e.server_class() == Some(ServerClass::NoPermission);
        if refused {
            self.rests = Some(clock::now() + REST);
            self.filled = false;
        }
        refused
    }

    fn let_go(&mut self) {
        self.held = false;
        self.next = None;
    }
}

/// The error to log for one poll: the first that merits a warning, otherwise the first.
#[derive(Default)]
struct Refused(Option<(Error, bool)>);

impl Refused {
    fn add(&mut self, e: Error, matters: bool) {
        if self.0.as_ref().is_none_or(|(_, told)| matters && !told) {
            self.0 = Some((e, matters));
        }
    }
}

impl Watched {
    /// Returns whether this process has scheduled a message on the topic.
    fn is_delayed_here(&self, counts: &AllCounts) -> bool {
        let counts = counts.lock();
        let counts = counts.get(&self.topic.name);
        counts.is_some_and(|c| c.get(Count::Scheduled) > 0)
    }

    /// Adds streams and queues for newly discovered partitions.
    fn keep_up(&mut self, keys: &Keys, partitions: u32) {
        let Topic { name, settings, .. } = &*self.topic;
        let known = self.streams.len() as u32;
        if known < partitions {
            let subject = Subject {
                keys,
                name,
                settings,
            };
            self.streams.extend(subject.streams(known..partitions));
        }
        if settings.co_locate_partitions {
            if self.buckets.is_empty() {
                self.buckets.push(Bucket::new(keys, name));
            }
        } else {
            let more = &self.streams[self.buckets.len()..];
            let tags = more.iter().map(|key| String::from_utf8_lossy(key));
            let buckets = tags.map(|tag| Bucket::new(keys, &tag));
            self.buckets.extend(buckets);
        }
    }
}

impl Mover {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            watched: Vec::new(),
            commands: Vec::new(),
            inbox: Inbox::default(),
            quiet: Quiet::default(),
        }
    }

    pub(super) fn run(&mut self) {
        let shared = Arc::clone(&self.shared);
        let (terms, interrupt) = (&shared.terms, &shared.interrupt);
        let mut lines = Lines::new(&terms.client_name, interrupt, terms.timeout);
        // Delay the first poll so that short-lived processes do not take leases.
        let mut look_at = clock::now() + jittered(LOOK);
        loop {
            let next = self.next().map_or(look_at, |next| next.min(look_at));
            interrupt.sleep(next.saturating_duration_since(clock::now()), STOP | ADDED);
            let bits = interrupt.bits();
            if bits & STOP != 0 {
                self.hand_back(&mut lines);
                return;
            }
            interrupt.clear(ADDED); // Clear before polling so that no wakeup is lost.
            let added = bits & ADDED != 0;
            let mut done = Ok(());
            if added || clock::now() >= look_at {
                look_at = clock::now() + jittered(LOOK);
                done = self.look(&mut lines, added);
            }
            if self.buckets().any(|b| b.is_due(clock::now())) {
                done = done.and(self.at_each_server(&mut lines, Self::move_due));
            }
            if let Err(e) = done {
                self.failed(&e, true);
            }
        }
    }

    fn buckets(&mut self) -> impl Iterator<Item = &mut Bucket> {
        self.watched.iter_mut().flat_map(|w| &mut w.buckets)
    }

    /// The earliest due time among the leased queues.
    fn next(&mut self) -> Option<Instant> {
        self.buckets().filter_map(|b| b.next).min()
    }

    /// Calls `f` for each server with its topics. A failure resets the lease state of that server's
    /// queues only.
    fn at_each_server(
        &mut self,
        lines: &mut Lines,
        mut f: impl FnMut(&mut Self, &mut Connection, &mut [Watched]) -> Result<()>,
    ) -> Result<()> {
        let mut watched = mem::take(&mut self.watched);
        for w in &mut watched {
            w.done = false;
        }
        let done = lines.each(
            &mut watched,
            |w| &w.topic.home,
            |c, here| {
                f(self, c, here)?;
                for w in here {
                    w.done = true;
                }
                Ok(())
            },
        );
        let failed = watched.iter_mut().filter(|w| !w.done);
        failed.flat_map(|w| &mut w.buckets).for_each(Bucket::let_go);
        self.watched = watched;
        done
    }

    /// Refreshes the watched topics and returns those no longer in use.
    fn collect(&mut self) -> Vec<Watched> {
        let mut topics = self.shared.topics.lock();
        topics.retain(|_, t| t.partitions.strong_count() > 0);
        let is_unused = |w: &mut Watched| {
            let topic = topics.get(&w.topic.name);
            topic.is_none_or(|t| !Arc::ptr_eq(t, &w.topic))
        };
        let unused = self.watched.extract_if(.., is_unused).collect();
        for topic in topics.values() {
            if !self.watched.iter().any(|w| Arc::ptr_eq(topic, &w.topic)) {
                self.watched.push(Watched {
                    topic: Arc::clone(topic),
                    buckets: Vec::new(),
                    streams: Vec::new(),
                    quiet: Quiet::default(),
                    done: false,
                });
            }
        }
        drop(topics);
        for w in &mut self.watched {
            let partitions = w.topic.partitions.upgrade().map_or(0, |p| p.seen());
            w.keep_up(&self.shared.terms.keys, partitions);
        }
        unused
    }

    /// Polls all queues and updates their leases and due times.
    fn look(&mut self, lines: &mut Lines, added: bool) -> Result<()> {
        let (unused, terms) = (self.collect(), &self.shared.terms);
        for w in &unused {
            for b in w.buckets.iter().filter(|b| b.held) {
                let c = lines.to(&w.topic.home)?;
                give_back(c, &b.keys, &self.shared.token, terms.timeout)?;
            }
        }
        if self.watched.is_empty() {
            lines.clear();
        }
        let now = clock::now();
        for b in self.buckets() {
            b.rests = b.rests.filter(|until| *until > now && !added);
        }
        self.at_each_server(lines, |mover, c, here| {
            let mut refused = Refused::default();
            mover.ask_which_are_filled(c, here, &mut refused)?;
            if here.iter().flat_map(|w| &w.buckets).any(|b| b.filled) {
                mover.claim(c, here, &mut refused)?;
            }
            // An error on one queue must not affect the others.
            if let Refused(Some((e, matters))) = refused {
                mover.failed(&e, matters);
            }
            Ok(())
        })
    }

    /// Does not allocate in steady state.
    fn ask_which_are_filled(
        &mut self,
        c: &mut Connection,
        here: &mut [Watched],
        refused: &mut Refused,
    ) -> Result<()> {
        let by = Deadline::after(self.shared.terms.timeout);
        self.commands.clear();
        let buckets = here.iter().flat_map(|w| &w.buckets);
        for b in buckets.filter(|b| b.rests.is_none()) {
            resp::whole(&mut self.commands, &[b"EXISTS", b.keys.bucket.as_bytes()]);
        }
        if self.commands.is_empty() {
            return Ok(());
        }
        self.inbox.clear();
        c.send(&self.commands, by.wait())?;
        let counts = &self.shared.terms.counts;
        for w in here {
            let mut without_rights = None;
            for b in &mut w.buckets {
                b.filled = false;
                if b.rests.is_some() {
                    continue;
                }
                let head = self.inbox.next(c, by)?;
                let text = self.inbox.bytes_of(head);
                if let resp::Head::Error(_) = head {
                    let e = Error::server("poll delayed messages", text).on_key(&b.keys.bucket);
                    c.heed(&e);
                    if b.rest_after(&e) {
                        without_rights.get_or_insert(e);
                    } else {
                        refused.add(e, true);
                    }
                } else {
                    b.filled = text != b"0";
                }
                if !b.filled {
                    b.let_go();
                }
            }
            if let Some(e) = without_rights {
                // Missing permissions only merit a warning if this process schedules messages.
                let matters = w.is_delayed_here(counts);
                if matters {
                    record_error(counts, &w.topic, &e);
                }
                refused.add(e, matters);
            }
        }
        Ok(())
    }

    /// Acquires or renews the lease on each queue with an item due soon, unless another process
    /// holds it.
    fn claim(&self, c: &mut Connection, here: &mut [Watched], refused: &mut Refused) -> Result<()> {
        let (terms, token) = (&self.shared.terms, &*self.shared.token);
        let mut cmds = vec![cmd("TIME")];
        for w in &*here {
            for b in w.buckets.iter().filter(|b| b.filled) {
                let mut head = cmd("ZRANGE");
                head.arg(&b.keys.bucket).arg(0).arg(0).arg("WITHSCORES");
                let mut lease = cmd("GET");
                lease.arg(&b.keys.lease);
                let mut partitions = cmd("HGET");
                let meta = terms.keys.topic_meta(&w.topic.name);
                partitions.arg(meta).arg(field::PARTITIONS);
                cmds.extend([head, lease, partitions]);
            }
        }
        let mut answers = c.pipeline(&cmds, terms.timeout)?.into_iter();
        let now = clock::now();
        let time = answers.next().unwrap_or(Ok(Value::Nil))?;
        let time = redis::from_redis_value::<(u64, u64)>(time);
        let (seconds, micros) = time.map_err(|_| odd("unexpected reply to TIME"))?;
        let server_ms = seconds * 1000 + micros / 1000;
        let mut claims = Vec::new();
        for w in &mut *here {
            let mut recorded = 0;
            for b in w.buckets.iter_mut().filter(|b| b.filled) {
                let mut answer = |is_needed| match answers.next() {
                    Some(Ok(value)) => value,
                    Some(Err(e)) => {
                        if is_needed {
                            record_error(&terms.counts, &w.topic, &e);
                            b.rest_after(&e);
                        }
                        refused.add(e, true);
                        Value::Nil
                    }
                    None => Value::Nil,
                };
                // The stored partition count is optional: fall back to the known partitions.
                let (head, lease, partitions) = (answer(true), answer(true), answer(false));
                let partitions = bytes(&partitions);
                let record = TopicRecord::parse([partitions, None, None]);
                recorded = recorded.max(record.partitions.unwrap_or(0).min(MOST_PARTITIONS));
                b.let_go();
                if b.rests.is_some() {
                    continue;
                }
                let Some(wait) = due_ms(&head).map(|due| due.saturating_sub(server_ms)) else {
                    continue;
                };
                let wait = Duration::from_millis(wait);
                let mine = bytes(&lease) == Some(token.as_bytes());
                if wait > SOON || !mine && lease != Value::Nil {
                    continue;
                }
                b.next = Some(now + wait);
                let ms = clock::ceil_ms(LEASE);
                claims.push(if mine {
                    let mut renew = cmd("PEXPIRE");
                    renew.arg(&b.keys.lease).arg(ms);
                    renew
                } else {
                    let mut take = cmd("SET");
                    take.arg(&b.keys.lease)
                        .arg(token)
                        .arg("NX")
                        .arg("PX")
                        .arg(ms);
                    take
                });
            }
            if w.topic.settings.co_locate_partitions {
                w.keep_up(&terms.keys, recorded);
            }
        }
        let answers = c.pipeline(&claims, terms.timeout)?;
        let waiting = here
            .iter_mut()
            .flat_map(|w| iter::repeat(&w.topic).zip(&mut w.buckets));
        for ((topic, b), answer) in waiting.filter(|(_, b)| b.next.is_some()).zip(answers) {
            match answer {
                Ok(Value::Okay | Value::Int(1)) => b.held = true,
                Ok(_) => b.let_go(),
                Err(e) => {
                    record_error(&terms.counts, topic, &e);
                    b.let_go();
                    b.rest_after(&e);
                    refused.add(e, true);
                }
            }
        }
        Ok(())
    }

    /// Publishes one batch from each queue that has due items.
    fn move_due(&mut self, c: &mut Connection, here: &mut [Watched]) -> Result<()> {
        let Shared { terms, token, .. } = &*self.shared;
        for w in here {
            let Watched {
                topic,
                buckets,
                streams,
                quiet,
                ..
            } = w;
            for (i, b) in buckets.iter_mut().enumerate() {
                if !b.is_due(clock::now()) {
                    continue;
                }
                let by = Deadline::after(terms.timeout);
                let partitions = topic.partitions.upgrade();
                let limit = match partitions.map(|p| p.limits.load(c, streams.len() as u32, by)) {
                    Some(Ok(limits)) => Some((limits.trim, limits.max_len)),
                    Some(Err(e)) if !e.keeps_connection() => return Err(e),
                    // The limits are unknown, so deliver without trimming.
                    _ => None,
                };
                let due = Due {
                    allow_oom: false,
                    bucket: b.keys.bucket.as_bytes(),
                    items: b.keys.items.as_bytes(),
                    letters: None,
                    limit,
                    targets: if topic.settings.co_locate_partitions {
                        &streams[..]
                    } else {
                        &streams[i..=i]
                    },
                };
                let moved = due.publish(c, terms.timeout);
                let moved = moved.and_then(|mut m| m.refused.take().map_or(Ok(m), Err));
                let over = match moved {
                    Ok(moved) => {
                        tell(topic, quiet, &terms.counts, &moved);
                        b.next = moved.next.map(|wait| clock::now() + wait);
                        b.next.is_none()
                    }
                    Err(e) if e.keeps_connection() => {
                        c.heed(&e);
                        record_error(&terms.counts, topic, &e);
                        if let Some(more) = quiet.permit() {
                            let more = HeldBack(more);
                            log::error!(
                                "failed to publish due messages, retrying: {e} \
                                 (event=delayed_publish_failed topic={}){more}",
                                topic.name
                            );
                        }
                        b.next = None; // Retry at the next poll.
                        b.rest_after(&e)
                    }
                    Err(e) => return Err(e),
                };
                if over {
                    give_back(c, &b.keys, token, terms.timeout)?;
                    b.let_go();
                }
            }
        }
        Ok(())
    }

    /// Releases all leases so that other processes can take over immediately.
    fn hand_back(&mut self, lines: &mut Lines) {
        if lines.is_empty() {
            return;
        }
        let token = &self.shared.token;
        for w in &self.watched {
            for b in w.buckets.iter().filter(|b| b.held) {
                let there = lines.to(&w.topic.home);
                if there
                    .and_then(|c| give_back(c, &b.keys, token, GRACE / 2))
                    .is_err()
                {
                    return; // The remaining leases will expire.
                }
            }
        }
    }

    /// Logs a poll failure, at debug level if no delayed messages are known to be affected.
    fn failed(&mut self, e: &Error, matters: bool) {
        // Outages are logged elsewhere.
        let told_elsewhere = matches!(
            e.kind(),
            ErrorKind::Connect | ErrorKind::Io | ErrorKind::Timeout | ErrorKind::Stopped
        );
        if told_elsewhere || !matters {
            log::debug!("failed to poll delayed messages: {e}");
        } else if let Some(more) = self.quiet.permit() {
            let (more, mut grant) = (HeldBack(more), String::new());
            if e.server_class() == Some(ServerClass::NoPermission) {
                let (rights, prefix) = (MOVE.commands, self.shared.terms.keys.prefix());
                grant = format!(
                    "; grant access to the topic's keys and run ACL SETUSER <user> {rights} \
                     {MOVER_RIGHTS} ~{prefix}dl:* ~{prefix}di:*"
                );
            }
            log::warn!(
                "failed to poll delayed messages, retrying: {e} \
                 (event=delayed_poll_failed){grant}{more}"
            );
        }
    }
}

/// Updates the counters and logs failed items.
fn tell(topic: &Topic, quiet: &mut Quiet, counts: &AllCounts, moved: &Moved) {
    let n = moved.put_off.len() as u64;
    if n > 0 || moved.published > 0 {
        let counts = Arc::clone(counts.lock().entry(topic.name.clone()).or_default());
        counts.add(Count::Moved, moved.published);
        counts.add(Count::PutOff, n);
        if let Some((id, why)) = moved.put_off.last() {
            counts.record_failure(format_args!("delayed message {id}: {why}"));
        }
    }
    for (id, why) in &moved.put_off {
        if let Some(more) = quiet.permit() {
            let more = HeldBack(more);
            log::error!(
                "delayed message was not published when due: {why} \
                 (event=delayed_message_failed topic={} id={id}){more}",
                topic.name
            );
        }
    }
}

/// Deletes the lease if this process holds it.
fn give_back(c: &mut Connection, keys: &BucketKeys, token: &str, timeout: Duration) -> Result<()> {
    let key = keys.lease.as_bytes();
    let given =
        by_hash_first(|form| c.call(&RELEASE.on_key(form, key, &[token.as_bytes()]), timeout));
    match given {
        // Harmless: the lease will expire.
        Err(e) if e.keeps_connection() => log::debug!("failed to release the scheduler lease: {e}"),
        Err(e) => return Err(e),
        Ok(_) => {}
    }
    Ok(())
}

/// Records for the health check that delayed messages cannot be published.
fn record_error(counts: &AllCounts, topic: &Topic, e: &Error) {
    counts
        .lock()
        .entry(topic.name.clone())
        .or_default()
        .record_error(e);
}

fn bytes(value: &Value) -> Option<&[u8]> {
    match value {
        Value::BulkString(bytes) => Some(bytes),
        _ => None,
    }
}

fn text(value: &Value) -> Option<&str> {
    str::from_utf8(bytes(value)?).ok()
}

/// Parses the first item's due time. Redis may format scores as floats.
fn due_ms(answer: &Value) -> Option<u64> {
    let Value::Array(parts) = answer else {
        return None;
    };
    let score: f64 = text(parts.get(1)?)?.parse().ok()?;
    #[expect(
        clippy::cast_sign_loss,
        reason = "negative scores saturate to 0 and are still due"
    )]
    Some(score.ceil() as u64)
}

#[cold]
fn odd(why: &'static str) -> Error {
    Error::new(ErrorKind::Protocol, "poll delayed messages", why)
}
