//! The thread-safe publisher.

use std::{cell::Cell, fmt, slice, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};

use crate::{
    Error, ErrorKind, Outcome, Result, StreamId,
    net::{Connection, Deadline, Duplex, is_sent_on, resp::Head},
    publish::message::Publish,
};

use super::{
    DedicatedPublisher, Delayed, Draft, Encoder, Outgoing, Packing, PublishPlan, Published,
    delayed::When,
    line::{Far, Line, Seat},
    link::{Link, error_of, is_over},
};

/// A thread-safe publisher for one topic.
///
/// Cloning is cheap. Calls block until Redis replies, for at most `PublishTimeoutMs` (default 5 s),
/// including time spent waiting for other threads.
///
/// Concurrent calls are pipelined over one shared connection. An uncontended call uses the socket
/// directly. A second connection, opened on demand and used by one call at a time, carries batches,
/// deduplicated or delayed messages, and messages larger than 64 KiB or `PayloadInlineMax`
/// (including key and type).
///
/// ```no_run
/// # fn main() -> Result<(), streamlane::Error> {
/// let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
/// let orders = streams.publisher("orders")?;
/// let id = orders.publish("order-1", "OrderPlaced", br#"{"id":1}"#)?;
/// println!("stored as {id}");
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Publisher {
    shared: Arc<Shared>,
}

struct Shared {
    plan: Arc<PublishPlan>,
    /// Larger messages use the exclusive connection.
    line_bytes: usize,
    /// The current multiplexer, and the encoder, which survives reconnects.
    line: Mutex<Current>,
    /// Serializes connection attempts. Keeps the connection if topic creation failed.
    dialling: Mutex<Option<Connection>>,
    /// For requests that are not multiplexed.
    link: Mutex<Link>,
}

#[derive(Default)]
struct Current {
    line: Option<Arc<Line<Server>>>,
    encoder: Option<Arc<Encoder>>,
}

/// Writing a larger message would delay other callers too long.
const LINE_BYTES: usize = 64 * 1024;

impl Publisher {
    pub(crate) fn new(plan: PublishPlan) -> Self {
        let plan = Arc::new(plan);
        Self {
            shared: Arc::new(Shared {
                link: Mutex::new(Link::new(Arc::clone(&plan))),
                line_bytes: LINE_BYTES.min(plan.settings.most_inline()),
                plan,
                line: Mutex::default(),
                dialling: Mutex::default(),
            }),
        }
    }

    pub(super) fn plan(&self) -> &PublishPlan {
        &self.shared.plan
    }

    /// Returns the topic name.
    pub fn topic(&self) -> &str {
        &self.shared.plan.topic
    }

    /// Publishes a message and returns its stream ID.
    ///
    /// Messages with the same `key` go to the same partition, and successive calls are stored in
    /// order. Messages with an empty key are distributed round-robin. The type may be empty, as in
    /// other RedisEvents clients, although a [buffered](crate::BufferedPublisher) publisher rejects
    /// that.
    ///
    /// Blocks for one round trip. The first call also connects and creates the topic. If Redis is
    /// unreachable, waits for up to `PublishTimeoutMs` (default 5 s). A message that may have been
    /// stored is never resent.
    ///
    /// # Errors
    ///
    /// Check [`Error::outcome`] before retrying:
    ///
    /// - [`NotApplied`](crate::Outcome::NotApplied): the message was rejected, too large or not
    ///   sent.
    /// - [`Unknown`](crate::Outcome::Unknown): the reply was lost. The message may already be
    ///   stored, or may still be stored after a later one. A retry can duplicate it unless it has a
    ///   [dedupe ID](Draft::dedupe).
    pub fn publish(
        &self,
        key: impl AsRef<[u8]>,
        message_type: impl AsRef<[u8]>,
        body: impl AsRef<[u8]>,
    ) -> Result<StreamId> {
        let m = Outgoing::new(message_type.as_ref(), body.as_ref()).key(key.as_ref());
        Ok(self.send(&m)?.id)
    }

    /// Returns a builder for a message with headers or other options.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let publisher = streamlane::Streams::connect("redis://127.0.0.1:6379")?.publisher("orders")?;
    /// let id = publisher
    ///     .message("OrderPlaced", br#"{"id":1}"#)
    ///     .key("order-1")
    ///     .correlation_id("checkout-77")
    ///     .header("source", "web")
    ///     .publish()?;
    /// # drop(id);
    /// # Ok(()) }
    /// ```
    pub fn message<'a, T, B>(&'a self, message_type: &'a T, body: &'a B) -> Draft<'a, &'a Self>
    where
        T: AsRef<[u8]> + ?Sized,
        B: AsRef<[u8]> + ?Sized,
    {
        Draft {
            publisher: self,
            message: Outgoing::new(message_type, body),
        }
    }

    /// Publishes messages in order in one pipeline and returns a result for each.
    ///
    /// The batch is not atomic: each message succeeds or fails separately. All keyless messages go
    /// to the same partition. Buffer sizes are bounded regardless of the batch size.
    ///
    /// Blocks for one round trip per 128 KiB or 512 messages, each with its own `PublishTimeoutMs`.
    /// Concurrent batches run one at a time.
    #[must_use = "individual messages may have failed"]
    pub fn publish_batch(&self, messages: &[Outgoing<'_>]) -> Vec<Result<StreamId>> {
        let mut results = Vec::with_capacity(messages.len());
        self.publish_batch_into(messages, &mut results);
        results
    }

    /// Like [`publish_batch`](Self::publish_batch), but appends to `results`.
    ///
    /// `R` is [`StreamId`], or [`Published`] to also see which messages were duplicates.
    pub fn publish_batch_into<R: From<Published>>(
        &self,
        messages: &[Outgoing<'_>],
        results: &mut Vec<Result<R>>,
    ) {
        let plan = &*self.shared.plan;
        let by = Deadline::after(plan.timeout);
        match self.shared.link(by) {
            Ok(mut link) => link.publish_batch(messages, by, results),
            Err(e) => results.extend(messages.iter().map(|_| {
                plan.counts.failed(&e);
                Err(e.again())
            })),
        }
    }

    /// Cancels a delayed message that any publisher scheduled on this topic.
    ///
    /// Returns `true` if it will never be published, or `false` if it was already published or
    /// cancelled. Its dedupe marker, if any, is kept. Blocks for one round trip, or two if the
    /// script is not cached.
    ///
    /// # Errors
    ///
    /// Returns [`Argument`](ErrorKind::Argument) if the message's partition is unknown. Also fails
    /// if Redis is unreachable or rejects the command. When retrying after an unknown outcome,
    /// `false` may mean that the first call succeeded.
    pub fn cancel(&self, delayed: &Delayed) -> Result<bool> {
        let by = Deadline::after(self.shared.plan.timeout);
        let link = self.shared.link(by);
        let mut link = link.map_err(|e| e.during("cancel"))?;
        link.cancel(delayed, by)
    }

    /// Creates a publisher with its own connection, for a latency-sensitive thread.
    pub fn dedicated(&self) -> DedicatedPublisher {
        DedicatedPublisher::new(Arc::clone(&self.shared.plan))
    }
}

impl Publish for &Publisher {
    fn send(self, message: &Outgoing<'_>) -> Result<Published> {
        let shared = &*self.shared;
        let by = Deadline::after(shared.plan.timeout);
        if message.size() > shared.line_bytes || message.dedupe.is_some() {
            let link = shared.link(by);
            let mut link = link.inspect_err(|e| shared.plan.counts.failed(e))?;
            return link.publish(message, by);
        }
        let publish = || {
            let id = Desk::borrow(|desk| shared.publish(message, desk, by));
            id.or_else(|e| shared.publish_elsewhere(e, message, by))
        };
        let id = if shared.plan.trace.has_spans() {
            let message = slice::from_ref(message);
            shared.plan.under_span(message, publish, error_of)
        } else {
            publish()
        };
        id.map(Published::new)
            .inspect_err(|e| shared.plan.counts.failed(e))
    }

    fn delay(self, message: &Outgoing<'_>, when: When) -> Result<Delayed> {
        let shared = &*self.shared;
        let by = Deadline::after(shared.plan.timeout);
        let link = shared.link(by);
        let mut link = link.inspect_err(|e| shared.plan.counts.failed(e))?;
        link.delay(message, when, by)
    }
}

impl Shared {
    fn publish(&self, m: &Outgoing<'_>, desk: &mut Desk, by: Deadline) -> Result<StreamId> {
        let Desk {
            seat,
            packing,
            command,
        } = desk;
        let entry = self.plan.entry(m, packing)?;
        let mut again = true;
        loop {
            let line = self.line(by)?;
            let encoder = &*line.far().encoder;
            let p = encoder.route(m, || encoder.turn())?;
            command.clear();
            encoder.xadd(command, &entry, p);
            let id = line.call(seat, command, p, by);
            if !matches!(id, Some(Ok(_))) && line.is_over() {
                self.part_with(&line);
            }
            match id {
                // The connection was closed before anything was sent, so retry on a new one.
                None => {}
                Some(Err(e)) if again && never_left(&e) && !by.left().is_zero() => again = false,
                Some(id) => return id.inspect(|id| self.plan.trace.stored(p, *id)),
            }
        }
    }

    /// Retries a redirected message on the exclusive connection.
    #[cold]
    fn publish_elsewhere(&self, e: Error, m: &Outgoing<'_>, by: Deadline) -> Result<StreamId> {
        // Check before locking, so that a lock timeout cannot replace an unknown outcome.
        if !self.plan.target.is_in_cluster() || !is_sent_on(&e) {
            return Err(e);
        }
        match self.link(by) {
            Ok(mut link) => link.publish_again(e, m, by),
            Err(_) => Err(e),
        }
    }

    /// Discards a closed multiplexer unless it was already replaced.
    #[cold]
    fn part_with(&self, line: &Arc<Line<Server>>) {
        self.line.lock().line.take_if(|l| Arc::ptr_eq(l, line));
    }

    /// Returns the current multiplexer, connecting if necessary.
    fn line(&self, by: Deadline) -> Result<Arc<Line<Server>>> {
        // The multiplexer owns its encoder, so it is replaced when the topic grows.
        let fits = |line: &Arc<Line<Server>>| !self.plan.has_outgrown(&line.far().encoder);
        let in_use = || self.line.lock().line.clone().filter(fits);
        if let Some(line) = in_use() {
            return Ok(line);
        }
        let turn = self.dialling.try_lock_for(by.left());
        let mut spare = turn.ok_or_else(|| self.late(by))?;
        if let Some(line) = in_use() {
            return Ok(line);
        }
        let kept = spare
            .take()
            .and_then(|mut c| c.check_idle().is_ok().then_some(c));
        let mut connection = kept.map_or_else(|| self.plan.dial(by), Ok)?;
        let known = self.line.lock().encoder.clone();
        let encoder = match known {
            Some(mut encoder) => {
                self.plan.keep_up(&mut encoder);
                encoder
            }
            None => match self.plan.ensure(&mut connection, by) {
                Ok(encoder) => encoder,
                // Errors are not cached, so the next call retries.
                Err(e) => {
                    *spare = Some(connection).filter(|_| !is_over(&e));
                    return Err(e);
                }
            },
        };
        let line = Arc::new(Line::new(Server {
            connection: Duplex::of(connection),
            encoder: Arc::clone(&encoder),
        }));
        *self.line.lock() = Current {
            line: Some(Arc::clone(&line)),
            encoder: Some(encoder),
        };
        Ok(line)
    }

    fn link(&self, by: Deadline) -> Result<MutexGuard<'_, Link>> {
        self.link
            .try_lock_for(by.left())
            .ok_or_else(|| self.late(by))
    }

    #[cold]
    fn late(&self, by: Deadline) -> Error {
        let ms = by.allowed().as_millis();
        let what = format!("waited {ms} ms for other callers of this publisher");
        self.plan
            .about(Error::new(ErrorKind::Timeout, "publish", what))
    }
}

/// Returns whether the message never reached the server and is safe to resend.
fn never_left(e: &Error) -> bool {
    e.outcome() == Outcome::NotApplied && e.kind() != ErrorKind::Server
}

thread_local! {
    static DESK: Cell<Option<Box<Desk>>> = const { Cell::new(None) };
}

/// Per-thread waiter and encoding buffers.
#[derive(Default)]
struct Desk {
    seat: Arc<Seat<StreamId>>,
    packing: Packing,
    command: Vec<u8>,
}

impl Desk {
    /// Takes the thread's state for one call. Nested calls and exiting threads get a new one.
    fn borrow<R>(call: impl FnOnce(&mut Self) -> R) -> R {
        let desk = DESK.try_with(Cell::take);
        let mut desk = desk.ok().flatten().unwrap_or_default();
        let result = call(&mut desk);
        let _ = DESK.try_with(|place| place.set(Some(desk)));
        result
    }
}

/// The multiplexer's transport for one topic.
struct Server {
    connection: Duplex,
    encoder: Arc<Encoder>,
}

impl Far for Server {
    type Answer = StreamId;

    fn send(&self, bytes: &[u8], timeout: Duration) -> Result<(), (usize, Error)> {
        self.connection.send(bytes, timeout)
    }

    fn receive(&self, buf: &mut [u8], timeout: Duration) -> Result<Option<usize>> {
        self.connection.recv(buf, timeout)
    }

    fn check_idle(&self) -> Result<()> {
        self.connection.check_idle()
    }

    fn give_up(&self, timeout: Duration) -> Error {
        self.connection.give_up(timeout)
    }

    fn shut(&self) {
        self.connection.shutdown();
    }

    fn answer(&self, reply: Head, text: &[u8], partition: u32) -> (Result<StreamId>, bool) {
        let id = self.encoder.id(reply, text, partition);
        let is_last = id.as_ref().is_err_and(is_over);
        (id, is_last)
    }

    fn about(&self, e: Error, partition: u32) -> Error {
        self.encoder.about(e, partition)
    }
}

impl fmt::Debug for Publisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plan = &*self.shared.plan;
        f.debug_struct("Publisher")
            .field("topic", &plan.topic)
            .field("endpoint", &plan.target.endpoint())
            .finish_non_exhaustive()
    }
}
