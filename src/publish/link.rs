//! A publisher's connection to one topic, used by one caller at a time.

mod delay;

use std::{mem, slice, sync::Arc, time::Duration};

use crate::{
    Result, StreamId, clock,
    error::{Error, ErrorKind, Outcome},
    net::{
        Connection, Deadline, Detour, Inbox, Interrupt, is_sent_on,
        resp::Head,
        script::{Form, by_hash_first},
    },
};

use super::{Encoder, Outgoing, Packing, PublishPlan, Published};

/// Pipelines are sent in chunks, each answered before the next, to bound memory on the client and
/// server.
pub(super) const PIECE_BYTES: usize = 128 * 1024;
const PIECE_MESSAGES: usize = 512;

/// Returns whether a message of `next` bytes must start a new chunk. Large messages are sent alone,
/// so that a disconnect caused by their size affects no others.
pub(super) fn is_full(piece: &[u8], messages: usize, next: usize) -> bool {
    messages == PIECE_MESSAGES
        || piece.len() >= PIECE_BYTES
        || next >= PIECE_BYTES && !piece.is_empty()
}

/// A connection idle for longer is checked before writing, because writing to a closed socket gives
/// an unknown outcome.
const IDLE_MS: u64 = 5;

/// Larger send buffers are freed after use.
const KEPT_BYTES: usize = 1024 * 1024;

/// A connection to one topic. One call at a time.
#[derive(Debug)]
pub(super) struct Link {
    plan: Arc<PublishPlan>,
    /// None until the topic is known to exist.
    encoder: Option<Arc<Encoder>>,
    connection: Option<Connection>,
    used_ms: u64,
    out: Vec<u8>,
    packing: Packing,
    /// Scratch buffer for delay queue items.
    item: Vec<u8>,
    /// The route or validation error of each message in the current chunk.
    routes: Vec<Result<Route>>,
    inbox: Inbox,
    setup: fn(&mut Connection, &Arc<PublishPlan>),
    interrupt: Option<Arc<Interrupt>>,
}

/// A message's partition and expected reply format.
#[derive(Clone, Copy, Debug)]
struct Route {
    partition: u32,
    /// Whether the message uses the dedupe script.
    once: bool,
}

impl Link {
    pub(super) fn new(plan: Arc<PublishPlan>) -> Self {
        Self {
            plan,
            encoder: None,
            connection: None,
            used_ms: 0,
            out: Vec::with_capacity(4096),
            packing: Packing::default(),
            item: Vec::new(),
            routes: Vec::new(),
            inbox: Inbox::default(),
            setup: |_, _| {},
            interrupt: None,
        }
    }

    /// Creates a connection whose blocking calls can be aborted by `interrupt`.
    pub(super) fn interruptible(plan: Arc<PublishPlan>, interrupt: Arc<Interrupt>) -> Self {
        Self {
            interrupt: Some(interrupt),
            ..Self::new(plan)
        }
    }

    /// Calls `setup` on every new connection.
    pub(super) fn on_connect(mut self, setup: fn(&mut Connection, &Arc<PublishPlan>)) -> Self {
        self.setup = setup;
        self
    }

    pub(super) fn set_spin(&mut self, spin: Duration) {
        self.inbox.set_spin(spin);
    }

    pub(super) fn plan(&self) -> &Arc<PublishPlan> {
        &self.plan
    }

    pub(super) fn publish(&mut self, m: &Outgoing<'_>, by: Deadline) -> Result<Published> {
        if self.plan.trace.has_spans() {
            let plan = Arc::clone(&self.plan);
            return plan.under_span(slice::from_ref(m), || self.publish_one(m, by), error_of);
        }
        self.publish_one(m, by)
    }

    #[inline]
    fn publish_one(&mut self, m: &Outgoing<'_>, by: Deadline) -> Result<Published> {
        let published = match self.try_publish(m, by) {
            Err(e) => self.publish_again(e, m, by),
            published => published,
        };
        self.rest();
        published.inspect_err(|e| self.plan.counts.failed(e))
    }

    /// Runs `f`, retrying on cluster redirects.
    pub(super) fn follow<T>(
        &mut self,
        by: Deadline,
        mut f: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let mut detour = Detour::default();
        loop {
            let e = match f(self) {
                Err(e) => e,
                done => return done,
            };
            if let Some(e) = detour.end(e, &self.plan.target, by) {
                return Err(e);
            }
        }
    }

    fn try_publish(&mut self, m: &Outgoing<'_>, by: Deadline) -> Result<Published> {
        let mut packing = mem::take(&mut self.packing);
        let (entry, dedupe) = self.plan.entry_once(m, &mut packing)?;
        let encoder = self.make_ready(by)?;
        let partition = encoder.route(m, || encoder.turn())?;
        let once = dedupe.is_some();
        let route = Route { partition, once };
        let published = match dedupe {
            None => {
                self.out.clear();
                encoder.append(&mut self.out, &entry, partition);
                self.exchange(&encoder, route, by)
            }
            Some(dedupe) => by_hash_first(|form| {
                self.out.clear();
                encoder.once(&mut self.out, &entry, dedupe, partition, form);
                self.exchange(&encoder, route, by)
            }),
        };
        self.packing = packing;
        match &published {
            Ok(p) => self.plan.trace.stored(partition, p.id),
            Err(e) if is_over(e) => self.connection = None,
            Err(_) => {}
        }
        published
    }

    /// Sends the buffered command and reads its reply.
    #[inline]
    fn exchange(&mut self, encoder: &Encoder, route: Route, by: Deadline) -> Result<Published> {
        // Redis never executes a partially written command.
        self.send(by)
            .map_err(|e| encoder.about(e.with_outcome(Outcome::NotApplied), route.partition))?;
        self.receive(encoder, route, by)
    }

    /// Publishes messages in one pipeline and appends one result for each to `results`.
    pub(super) fn publish_batch<R: From<Published>>(
        &mut self,
        messages: &[Outgoing<'_>],
        by: Deadline,
        results: &mut Vec<Result<R>>,
    ) {
        if self.plan.trace.has_spans() {
            let (plan, first) = (Arc::clone(&self.plan), results.len());
            let publish = || {
                self.publish_all(messages, by, results);
                let errors = results[first..].iter().filter_map(|r| r.as_ref().err());
                errors.map(Error::again).next()
            };
            plan.under_span(messages, publish, |e| e.as_ref().map(Error::again));
        } else {
            self.publish_all(messages, by, results);
        }
    }

    fn publish_all<R: From<Published>>(
        &mut self,
        messages: &[Outgoing<'_>],
        by: Deadline,
        results: &mut Vec<Result<R>>,
    ) {
        let first = results.len();
        if let Err(e) = self.try_publish_batch(messages, by, results) {
            self.connection = None;
            fail_rest(results, first + messages.len(), &self.plan.about(e));
        }
        self.publish_elsewhere(messages, by, &mut results[first..]);
        self.rest();
        for e in results[first..].iter().filter_map(|r| r.as_ref().err()) {
            self.plan.counts.failed(e);
        }
    }

    /// Republishes a message if `e` is a cluster redirect.
    #[cold]
    pub(super) fn publish_again<R: From<Published>>(
        &mut self,
        e: Error,
        m: &Outgoing<'_>,
        by: Deadline,
    ) -> Result<R> {
        let mut result = [Err(e)];
        self.publish_elsewhere(slice::from_ref(m), by, &mut result);
        let [result] = result;
        result
    }

    /// Republishes redirected messages in order.
    fn publish_elsewhere<R: From<Published>>(
        &mut self,
        messages: &[Outgoing<'_>],
        by: Deadline,
        results: &mut [Result<R>],
    ) {
        let mut detour = Detour::default();
        loop {
            let again = sent_on(results);
            let Some(first) = again.first() else {
                return;
            };
            let refusal = error_of(&results[*first]);
            if let Some(e) = refusal.and_then(|e| detour.end(e, &self.plan.target, by)) {
                results[*first] = Err(e);
                return;
            }
            let messages: Vec<_> = again.iter().map(|i| messages[*i].clone()).collect();
            let mut done = Vec::with_capacity(again.len());
            if let Err(e) = self.try_publish_batch(&messages, by, &mut done) {
                self.connection = None;
                fail_rest(&mut done, again.len(), &self.plan.about(e));
            }
            // Keep the redirect error, which is more informative than a timeout.
            let is_late = |e: &Error| {
                e.outcome() == Outcome::NotApplied && !is_sent_on(e) && by.left().is_zero()
            };
            for (i, result) in again.into_iter().zip(done) {
                if !result.as_ref().is_err_and(is_late) {
                    results[i] = result;
                }
            }
        }
    }

    fn try_publish_batch<R: From<Published>>(
        &mut self,
        messages: &[Outgoing<'_>],
        mut by: Deadline,
        results: &mut Vec<Result<R>>,
    ) -> Result<()> {
        let (mut rest, mut turn) = (messages, None);
        while !rest.is_empty() {
            let encoder = self.make_ready(by)?;
            // All keyless messages in a batch go to the same partition.
            let keyless = || *turn.get_or_insert_with(|| encoder.turn());
            self.publish_piece(&encoder, &mut rest, keyless, by, results)?;
            by = Deadline::after(self.plan.timeout);
        }
        Ok(())
    }

    /// Publishes one chunk and appends its results. An error means the rest of the batch must not
    /// be sent.
    fn publish_piece<R: From<Published>>(
        &mut self,
        encoder: &Encoder,
        rest: &mut &[Outgoing<'_>],
        mut keyless: impl FnMut() -> u32,
        by: Deadline,
        results: &mut Vec<Result<R>>,
    ) -> Result<()> {
        let mut routes = mem::take(&mut self.routes);
        routes.clear();
        self.out.clear();
        let mut known = false;
        while let Some((m, after)) = rest.split_first()
            && !is_full(&self.out, routes.len(), m.size())
        {
            *rest = after;
            let routed = encoder.route(m, &mut keyless);
            routes.push(routed.and_then(|p| self.encode(encoder, m, p, &mut known)));
        }
        let (tried, last) = (routes.len(), routes.iter().rposition(Result::is_ok));
        let unsent = last.and_then(|_| self.send(by).err());
        // After a failed write the last command is incomplete, so it was not executed.
        let cut_off = last.filter(|_| unsent.is_some());
        let took_offence = tried == 1 && unsent.as_ref().is_some_and(|e| e.kind() == ErrorKind::Io);
        let (mut lost, mut over) = (unsent, false);
        for (i, route) in routes.drain(..).enumerate() {
            let published = match (route, &lost) {
                (Err(e), _) => Err(e),
                (Ok(route), None) => {
                    let partition = route.partition;
                    let received = self.receive(encoder, route, by);
                    match &received {
                        Ok(p) => self.plan.trace.stored(partition, p.id),
                        Err(e) => {
                            over |= is_over(e);
                            lost = Some(e).filter(|e| !is_about_one(e)).map(Error::again);
                        }
                    }
                    received
                }
                (Ok(route), Some(e)) => {
                    let e = encoder.about(e.again(), route.partition);
                    Err(match cut_off {
                        Some(last) if last == i => e.with_outcome(Outcome::NotApplied),
                        _ => e,
                    })
                }
            };
            results.push(published.map(R::from));
        }
        self.routes = routes;
        if over || lost.is_some() {
            self.connection = None;
        }
        match lost {
            // A message sent alone may exceed the server's size limit. Continue with the rest.
            Some(_) if took_offence => Ok(()),
            Some(e) => Err(e),
            None => Ok(()),
        }
    }

    /// Encodes one message. The flag tracks whether this chunk already loads the dedupe script.
    fn encode(
        &mut self,
        encoder: &Encoder,
        m: &Outgoing<'_>,
        partition: u32,
        known: &mut bool,
    ) -> Result<Route> {
        let (entry, dedupe) = self.plan.entry_once(m, &mut self.packing)?;
        // Use `EVAL` for the first in each chunk: retrying after `NOSCRIPT` would reorder messages.
        let once = dedupe.is_some();
        let form = if once && mem::replace(known, true) {
            Form::Known
        } else {
            Form::Whole
        };
        match dedupe {
            None => encoder.append(&mut self.out, &entry, partition),
            Some(dedupe) => encoder.once(&mut self.out, &entry, dedupe, partition, form),
        }
        Ok(Route { partition, once })
    }

    /// Returns the send buffer.
    pub(super) fn out(&mut self) -> &mut Vec<u8> {
        &mut self.out
    }

    /// Records the end of a call and frees an oversized send buffer.
    #[inline]
    pub(super) fn rest(&mut self) {
        self.used_ms = clock::coarse_ms();
        if self.out.capacity() > KEPT_BYTES {
            self.out = Vec::with_capacity(4096);
        }
    }

    pub(super) fn hang_up(&mut self) {
        self.connection = None;
    }

    /// Connects and creates the topic if necessary.
    pub(super) fn make_ready(&mut self, by: Deadline) -> Result<Arc<Encoder>> {
        if let Some(c) = &mut self.connection
            && (!self.inbox.is_drained()
                || by.began_ms().saturating_sub(self.used_ms) > IDLE_MS && c.check_idle().is_err())
        {
            self.connection = None;
        }
        let c = if let Some(c) = &mut self.connection {
            c
        } else {
            let mut c = self.plan.dial_unless(self.interrupt.as_ref(), by)?;
            (self.setup)(&mut c, &self.plan);
            self.inbox.clear();
            self.connection.insert(c)
        };
        if let Some(encoder) = &mut self.encoder {
            self.plan.keep_up(encoder);
            return Ok(Arc::clone(encoder));
        }
        // Errors are not cached, so the next call retries.
        match self.plan.ensure(c, by) {
            Ok(encoder) => Ok(Arc::clone(self.encoder.insert(encoder))),
            Err(e) => {
                if is_over(&e) {
                    self.connection = None;
                }
                Err(e)
            }
        }
    }

    /// Takes the connection for an exchange. [Return](Self::return_connection) it only if no
    /// replies are outstanding.
    pub(super) fn take_connection(&mut self, by: Deadline) -> Result<Connection> {
        self.make_ready(by)?;
        let c = self.connection.take();
        c.ok_or_else(|| Error::new(ErrorKind::Io, "publish", "not connected"))
    }

    pub(super) fn return_connection(&mut self, c: Connection) {
        self.connection = Some(c);
        self.used_ms = clock::coarse_ms();
    }

    /// Sends the buffer. Reconnects and retries once if the connection failed before any byte was
    /// written.
    #[inline]
    pub(super) fn send(&mut self, by: Deadline) -> Result<()> {
        match self.try_send(by) {
            Err(e) if e.kind() == ErrorKind::Io && e.outcome() == Outcome::NotApplied => {
                self.connection = None;
                self.make_ready(by)?;
                self.try_send(by)
            }
            sent => sent,
        }
    }

    #[inline]
    fn try_send(&mut self, by: Deadline) -> Result<()> {
        let Some(c) = &mut self.connection else {
            return Err(Error::new(ErrorKind::Io, "publish", "not connected"));
        };
        c.send(&self.out, by.wait())
    }

    pub(super) fn receive_id(
        &mut self,
        encoder: &Encoder,
        partition: u32,
        by: Deadline,
    ) -> Result<StreamId> {
        let once = false;
        let published = self.receive(encoder, Route { partition, once }, by);
        published.map(|p| p.id)
    }

    #[inline]
    fn receive(&mut self, encoder: &Encoder, route: Route, by: Deadline) -> Result<Published> {
        let Some(c) = &mut self.connection else {
            return Err(Error::new(ErrorKind::Io, "publish", "not connected"));
        };
        let Route { partition, once } = route;
        let head = self
            .inbox
            .next(c, by)
            .map_err(|e| encoder.about(e.with_outcome(Outcome::Unknown), partition))?;
        let text = self.inbox.bytes_of(head);
        if once {
            encoder.published(head, text, partition)
        } else {
            encoder.id(head, text, partition).map(Published::new)
        }
    }

    fn receive_raw(&mut self, by: Deadline) -> Result<(Head, &[u8])> {
        let Some(c) = &mut self.connection else {
            return Err(Error::new(ErrorKind::Io, "publish", "not connected"));
        };
        let head = self.inbox.next(c, by)?;
        Ok((head, self.inbox.bytes_of(head)))
    }
}

/// Returns the indexes of redirected messages that can be retried without reordering.
fn sent_on<R>(results: &[Result<R>]) -> Vec<usize> {
    let refused = |i: &usize| results[*i].as_ref().is_err_and(is_sent_on);
    let Some(first) = (0..results.len()).find(refused) else {
        return Vec::new();
    };
    let may_be_stored = |r: &Result<R>| match r {
        Ok(_) => true,
        Err(e) => e.outcome() != Outcome::NotApplied,
    };
    let last = results.iter().rposition(may_be_stored);
    // After a partition moves, its old node rejects all later messages too. Other errors are safe
    // to retry only if no later message may have been stored.
    let keeps_order = |i: &usize| match &results[*i] {
        Err(e) if last > Some(*i) => matches!(e.server_code(), Some("MOVED" | "ASK" | "READONLY")),
        _ => true,
    };
    let refused = (first..results.len()).filter(refused);
    refused.filter(keeps_order).collect()
}

/// Returns whether the error affects only one message, so the remaining replies can still be read.
fn is_about_one(e: &Error) -> bool {
    matches!(e.kind(), ErrorKind::Server | ErrorKind::Config)
}

pub(super) fn is_over(e: &Error) -> bool {
    !e.keeps_connection() && e.kind() != ErrorKind::Config
}

pub(super) fn error_of<T>(result: &Result<T>) -> Option<Error> {
    result.as_ref().err().map(Error::again)
}

/// Fails all remaining, unsent messages with `e`.
fn fail_rest<R>(results: &mut Vec<Result<R>>, until: usize, e: &Error) {
    while results.len() < until {
        results.push(Err(e.again().with_outcome(Outcome::NotApplied)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_retries_preserve_order() {
        let of = |text: &str| match text {
            "" => Ok(()),
            "lost" => {
                Err(Error::new(ErrorKind::Io, "publish", "lost").with_outcome(Outcome::Unknown))
            }
            refusal => Err(Error::server("publish", refusal.as_bytes())),
        };
        for (results, again) in [
            (&["", "", ""][..], &[][..]),
            (&["TRYAGAIN"], &[0]),
            (&["OOM"], &[]),
            // Only one of the partitions has moved.
            (&["MOVED 7 a:1", "", "MOVED 7 a:1", ""], &[0, 2]),
            (&["", "ASK 7 a:1", "ASK 7 a:1"], &[1, 2]),
            // A retry could land after a later message.
            (&["TRYAGAIN", "", "TRYAGAIN", "OOM", "CLUSTERDOWN"], &[2, 4]),
            (&["CLUSTERDOWN", "TRYAGAIN", "lost"], &[]),
        ] {
            let given: Vec<_> = results.iter().map(|text| of(text)).collect();
            assert_eq!(sent_on(&given), again, "{results:?}");
        }
    }
}
