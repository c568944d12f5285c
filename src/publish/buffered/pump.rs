//! The sender thread. It completes each batch before taking the next.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;

use crate::{
    SpanError, StreamId,
    backoff::{IdleLadder, jittered},
    clock,
    error::{Error, ErrorKind, Outcome, ServerClass::Auth},
    foreign, log,
    net::{Connection, Deadline, STOP},
    quiet::{HeldBack, Quiet},
};

use super::{
    super::{
        Encoder, PublishPlan,
        counts::Count,
        link::{Link, PIECE_BYTES, is_full, is_over},
    },
    books::Totals,
    parcel::{BoxedParcel, Undelivered},
    shared::Shared,
};

const MAX_PAUSE: Duration = Duration::from_secs(1);

/// After this many connection failures, a large message is assumed to exceed the server's size
/// limit.
const MAX_BROKEN_SENDS: u32 = 3;

/// The result of one attempt to send a message.
#[derive(Debug)]
enum Fate {
    /// Awaiting the reply.
    Sent,
    Stored(StreamId),
    /// Definitely not stored; may be retried.
    Again(Error),
    /// Failed permanently.
    Lost(Error),
}

impl Fate {
    fn of(e: Error) -> Self {
        // Connection and authentication errors are not specific to a message and can be fixed while
        // it waits. Interrupted messages are kept so that `close` can return them.
        let is_outside = matches!(e.kind(), ErrorKind::Connect | ErrorKind::Stopped)
            || e.server_class() == Some(Auth);
        if e.outcome() == Outcome::NotApplied && (e.is_retryable() || is_outside) {
            Self::Again(e)
        } else {
            Self::Lost(e)
        }
    }
}

pub(super) struct Pump {
    shared: Arc<Shared>,
    link: Link,
    /// The incomplete messages of the current batch, in queue order.
    hand: Vec<BoxedParcel>,
    /// Results for the prefix of the batch that is being sent.
    fates: Vec<Fate>,
    routes: Vec<u32>,
    /// Scratch buffers, reused between attempts.
    again: Vec<BoxedParcel>,
    taken: Vec<bool>,
    pauses: IdleLadder,
    trouble: Quiet,
    losses: Quiet,
}

impl Pump {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let (plan, interrupt) = (Arc::clone(&shared.plan), Arc::clone(&shared.interrupt));
        Self {
            link: Link::interruptible(plan, interrupt).on_connect(report_stalls),
            hand: Vec::with_capacity(shared.settings.max_batch as usize),
            fates: Vec::new(),
            routes: Vec::new(),
            again: Vec::new(),
            taken: Vec::new(),
            pauses: IdleLadder::new(MAX_PAUSE),
            trouble: Quiet::default(),
            losses: Quiet::default(),
            shared,
        }
    }

    pub(super) fn run(self) {
        self.until_end(Self::pump);
    }

    /// Runs `work`, then releases all waiters, even after a panic.
    fn until_end(mut self, work: impl FnOnce(&mut Self)) {
        let ran = foreign::call(|| work(&mut self));
        if ran.is_err() {
            let why = "sender thread panicked with messages in flight";
            log::error!(
                "{why} (event=buffered_sender_panicked topic={})",
                self.shared.plan.topic
            );
            let lost = self.about(Error::new(ErrorKind::Stopped, "publish", why));
            let lost = lost.with_outcome(Outcome::Unknown);
            self.fates.clear();
            self.fates
                .extend(self.hand.iter().map(|_| Fate::Lost(lost.again())));
            self.settle();
        }
        self.shared.pump_ended(self.hand.drain(..).map(Undelivered));
    }

    fn pump(&mut self) {
        while self.collect() {
            while !self.hand.is_empty() {
                if self.is_stopped() {
                    return;
                }
                self.deliver();
            }
        }
    }

    fn is_stopped(&self) -> bool {
        self.shared.interrupt.bits() & STOP != 0
    }

    /// Collects a batch until it is full, the oldest message reaches `MaxWaitMs`, or a flush is
    /// pending. Returns `false` on shutdown.
    fn collect(&mut self) -> bool {
        let shared = Arc::clone(&self.shared);
        let most = shared.settings.max_batch as usize;
        while !self.is_stopped() {
            let closing = shared.is_closing();
            let hurried = {
                let mut books = shared.books.lock();
                books.take_into(&mut self.hand, most);
                books.is_hurried() || closing
            };
            let (more, wait) = match self.hand.first() {
                None if closing => return false,
                None => (1, Duration::MAX),
                Some(oldest) => {
                    let waited = Duration::from_millis(oldest.age_ms());
                    let left = shared.settings.max_wait.saturating_sub(waited);
                    (most - self.hand.len(), left)
                }
            };
            if !self.hand.is_empty() && (hurried || more == 0 || wait.is_zero()) {
                return true;
            }
            shared.bell.wait(more, wait, || shared.queue.len());
        }
        false
    }

    /// Makes one attempt to send the next chunk of the batch.
    fn deliver(&mut self) {
        let by = Deadline::after(self.shared.plan.timeout);
        self.fates.clear();
        self.routes.clear();
        match self.link.make_ready(by) {
            Ok(encoder) => {
                self.write(&encoder);
                let by = self.reply_deadline();
                if self.shared.plan.trace.has_spans() {
                    self.under_span(|pump| pump.exchange(&encoder, by));
                } else {
                    self.exchange(&encoder, by);
                }
                keep_order(&mut self.fates, &self.routes, &mut self.taken);
            }
            Err(e) if e.kind() == ErrorKind::Stopped => return,
            // Nothing was sent. Retry unless the settings conflict with the topic: other problems,
            // such as missing permissions, can be fixed at run time.
            Err(e) => self.fates.extend(self.hand.iter().map(|_| match e.kind() {
                ErrorKind::Config => Fate::Lost(e.again()),
                _ => Fate::Again(e.again()),
            })),
        }
        self.link.rest();
        if let Some(e) = self.settle()
            && !self.is_stopped()
        {
            self.shared.plan.counts.record_error(&e);
            self.pause(&e);
        }
    }

    /// Returns the deadline for the encoded messages: when the newest is `RetryForMs` old, but at least
    /// `PublishTimeoutMs` from now. Disconnecting earlier would lose commands that a paused server has yet to run.
    fn reply_deadline(&self) -> Deadline {
        let newest = self.hand[..self.fates.len()].last();
        let age = Duration::from_millis(newest.map_or(0, |parcel| parcel.age_ms()));
        let left = self.shared.settings.retry_for.saturating_sub(age);
        Deadline::after(left.max(self.shared.plan.timeout))
    }

    /// Encodes the commands of one chunk.
    fn write(&mut self, encoder: &Encoder) {
        let out = self.link.out();
        out.clear();
        for parcel in &self.hand {
            if is_full(out, self.routes.len(), parcel.len()) {
                break;
            }
            let (fate, route) = match parcel.partition(encoder) {
                Ok(p) => {
                    parcel.write(out, encoder, p);
                    (Fate::Sent, p)
                }
                Err(e) => (Fate::Lost(e), 0),
            };
            self.fates.push(fate);
            self.routes.push(route);
        }
    }

    /// Runs `exchange` inside a trace span that records the chunk's results.
    #[cold]
    fn under_span(&mut self, exchange: impl FnOnce(&mut Self)) {
        let shared = Arc::clone(&self.shared);
        let (topic, trace) = (&shared.plan.topic, &shared.plan.trace);
        let piece = self.hand[..self.fates.len()].iter();
        let about = piece.map(|parcel| parcel.type_and_trace());
        let message_type = about.clone().next().map_or(&[][..], |[t, _]| t);
        let span = trace.sending(topic, message_type, &about.map(|[_, trace]| trace));
        exchange(self);
        let mut failed = None;
        for (fate, partition) in self.fates.iter().zip(&self.routes) {
            match fate {
                Fate::Stored(id) => trace.stored(*partition, *id),
                Fate::Again(e) | Fate::Lost(e) => failed = failed.or(Some(e)),
                Fate::Sent => {}
            }
        }
        if let Some(span) = span {
            span.end(failed.map(|e| e as &dyn SpanError));
        }
    }

    /// Sends the chunk and reads its replies.
    fn exchange(&mut self, encoder: &Encoder, by: Deadline) {
        if self.link.out().is_empty() {
            return;
        }
        if let Err(e) = self.link.send(by) {
            self.link.hang_up();
            return self.unsent(&self.about(e));
        }
        let mut over = false;
        for i in 0..self.fates.len() {
            if !matches!(self.fates[i], Fate::Sent) {
                continue;
            }
            self.fates[i] = match self.link.receive_id(encoder, self.routes[i], by) {
                Ok(id) => Fate::Stored(id),
                Err(e) if e.kind() == ErrorKind::Server => {
                    over |= is_over(&e);
                    Fate::of(e)
                }
                Err(e) => {
                    self.link.hang_up();
                    return self.unanswered(&self.about(e));
                }
            };
        }
        if over {
            self.link.hang_up();
        }
    }

    /// Records the results of a partially written chunk.
    fn unsent(&mut self, e: &Error) {
        let mut sent = self.fates.iter_mut().zip(&mut self.hand).rev();
        let mut sent = sent.by_ref().filter(|(f, _)| matches!(f, Fate::Sent));
        // The last command is incomplete, so the server cannot have executed it.
        if let Some((fate, parcel)) = sent.next() {
            let again = e.again().with_outcome(Outcome::NotApplied);
            parcel.broken_sends += 1;
            let hopeless = parcel.len() >= PIECE_BYTES && parcel.broken_sends >= MAX_BROKEN_SENDS;
            *fate = if hopeless {
                let what = format!(
                    "{}; the connection failed {MAX_BROKEN_SENDS} times while sending this \
                     message, which may exceed the server's proto-max-bulk-len",
                    again.message()
                );
                Fate::Lost(again.saying(what))
            } else {
                Fate::of(again)
            };
        }
        sent.for_each(|(fate, _)| *fate = Fate::of(e.again()));
    }

    /// Marks every message still awaiting a reply as having an unknown outcome.
    fn unanswered(&mut self, e: &Error) {
        let sent = self.fates.iter_mut().filter(|f| matches!(f, Fate::Sent));
        sent.for_each(|fate| *fate = Fate::Lost(e.again().with_outcome(Outcome::Unknown)));
    }

    fn about(&self, e: Error) -> Error {
        self.shared.plan.about(e)
    }

    /// Completes the attempted messages, keeping retryable ones in order. Returns the first
    /// retryable error.
    fn settle(&mut self) -> Option<Error> {
        let shared = Arc::clone(&self.shared);
        let retry_ms = clock::ceil_ms(shared.settings.retry_for);
        let (mut totals, mut lost, mut trouble) = (Totals::default(), None, None);
        let tried = self.hand.drain(..self.fates.len());
        for (mut parcel, fate) in tried.zip(self.fates.drain(..)) {
            let e = match fate {
                Fate::Stored(id) => {
                    totals.stored += 1;
                    parcel.tell(|| Ok(id));
                    shared.pool.put(parcel);
                    continue;
                }
                Fate::Again(e) if parcel.age_ms() < retry_ms => {
                    trouble.get_or_insert(e);
                    self.again.push(parcel);
                    continue;
                }
                Fate::Again(e) | Fate::Lost(e) => e,
                Fate::Sent => unreachable!("every sent message should have a result"),
            };
            totals.failed(e.outcome());
            shared.plan.counts.failed(&e);
            parcel.tell(|| Err(e.again()));
            shared.pool.put(parcel);
            lost = Some(e);
        }
        if !self.again.is_empty() {
            self.hand.splice(0..0, self.again.drain(..));
        }
        if totals.stored > 0 {
            self.pauses.reset();
        }
        if let Some(e) = &lost
            && let Some(n) = self.losses.permit()
        {
            log::error!(
                "failed to publish buffered messages, not retrying: {e} \
                 (event=buffered_publish_failed topic={} count={}){}",
                shared.plan.topic,
                totals.lost(),
                HeldBack(n)
            );
        }
        shared.plan.counts.sub(Count::Queued, totals.all());
        // An interruption must not replace the error that delayed the messages.
        let tried = trouble.as_ref().filter(|e| e.kind() != ErrorKind::Stopped);
        let waits = tried.map(Error::again);
        shared.books.lock().settle(totals, lost, waits);
        shared.settled.notify_all();
        trouble
    }

    fn pause(&mut self, e: &Error) {
        if let Some(n) = self.trouble.permit() {
            // Release the lock before logging: the logger may block or publish to this queue.
            let queued = self.shared.books.lock().queued();
            log::warn!(
                "failed to publish buffered messages, retrying: {e} \
                 (event=buffered_publish_retry topic={} queued={queued}){}",
                self.shared.plan.topic,
                HeldBack(n)
            );
        }
        let pause = jittered(self.pauses.next_wait());
        self.shared.interrupt.sleep(pause, STOP);
    }
}

/// Preserves ordering by failing retryable messages if a later message for the same partition may
/// have been stored.
fn keep_order(fates: &mut [Fate], routes: &[u32], taken: &mut Vec<bool>) {
    if !fates.iter().any(|f| matches!(f, Fate::Again(_))) {
        return;
    }
    taken.clear();
    for (fate, route) in fates.iter_mut().zip(routes).rev() {
        let route = *route as usize;
        if taken.len() <= route {
            taken.resize(route + 1, false);
        }
        match fate {
            Fate::Stored(_) => taken[route] = true,
            Fate::Lost(e) => taken[route] |= e.outcome() != Outcome::NotApplied,
            Fate::Again(e) if taken[route] => {
                let what = format!(
                    "{}; not retried because a later message for the partition may already \
                     be stored",
                    e.message()
                );
                *fate = Fate::Lost(e.again().saying(what));
            }
            Fate::Again(_) | Fate::Sent => {}
        }
    }
}

/// Logs and records overdue replies. Stops waiting for them after a failover.
fn report_stalls(connection: &mut Connection, plan: &Arc<PublishPlan>) {
    let (interval, plan) = (plan.timeout, Arc::clone(plan));
    let quiet = Mutex::new(Quiet::default());
    let report = move |c: &Connection| {
        if !c.serves(&plan.target) {
            return false;
        }
        let endpoint = c.endpoint();
        plan.counts
            .record_failure(format_args!("no reply from {endpoint}"));
        if let Some(n) = quiet.lock().permit() {
            log::warn!(
                "buffered publish has no reply yet, waiting up to RetryForMs (event=publish_stalled topic={} \
                 endpoint={endpoint}); check whether Redis is paused or overloaded{}",
                plan.topic,
                HeldBack(n)
            );
        }
        true
    };
    connection.on_stall(interval, Box::new(report));
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    impl Pump {
        /// Takes `n` messages from the queue, then panics.
        pub(in super::super) fn panics_with(self, n: usize) {
            self.until_end(|pump| {
                pump.shared.books.lock().take_into(&mut pump.hand, n);
                panic!("injected panic");
            });
        }
    }

    #[test]
    fn retries_never_reorder_a_partition() {
        let refused = || Error::server("publish", b"OOM no memory");
        let lost = |outcome| Error::new(ErrorKind::Io, "publish", "gone").with_outcome(outcome);
        let fate = |c: char| match c {
            's' => Fate::Stored(StreamId::MIN),
            'a' => Fate::Again(refused()),
            'r' => Fate::Lost(lost(Outcome::NotApplied)),
            'u' => Fate::Lost(lost(Outcome::Unknown)),
            _ => unreachable!(),
        };
        let short = |f: &Fate| match f {
            Fate::Stored(_) => 's',
            Fate::Again(_) => 'a',
            Fate::Lost(e) if e.outcome() == Outcome::Unknown => 'u',
            Fate::Lost(_) => 'r',
            Fate::Sent => '?',
        };
        for (fates, routes, kept) in [
            ("ass", [0, 0, 0], "rss"),
            ("saa", [0, 0, 0], "saa"),
            ("asa", [0, 0, 0], "rsa"),
            ("asa", [0, 1, 0], "asa"),
            ("aas", [0, 1, 1], "ars"),
            ("aar", [0, 0, 0], "aar"),
            ("aau", [0, 9, 0], "rau"),
            ("", [0, 0, 0], ""),
        ] {
            let mut all: Vec<_> = fates.chars().map(fate).collect();
            keep_order(&mut all, &routes, &mut vec![true; 2]);
            let now: String = all.iter().map(short).collect();
            assert_eq!(now, kept, "{fates} on {routes:?}");
        }
    }
}
