//! Runs real lanes on the caller's thread, with a tracker that records instead of committing.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt, iter,
    ops::Range,
    slice,
    sync::{Arc, Weak},
    time::{Duration, Instant, SystemTime},
};

use serde::{Serialize, de::DeserializeOwned};

use super::{
    load::Load,
    message::{TestMessage, encode_reply},
    publisher::MemoryPublisher,
    report::{DeliveryReport, Disposition},
    transactions::{MemoryTransactions, text_of},
};
use crate::{
    base::{clock, lock::Mutex, unwind},
    config::{ResolvedSettings, Settings},
    consumer::{
        ConsumerBuilder, ConsumerClient,
        lane::{
            CallPlan, CommitPoint, Control, FailedMessage, FailureReport, FetchedBatch, JoinPolicy,
            LaneContext, LaneId, LaneResources, OfflineLane, Step, StoredDeadLetter, Tracker,
            Transacted, TransactionCall, Transactor, Wait,
        },
    },
    error::{Error, ErrorKind, Result},
    handler::{HandlerResult, NextAction},
    message::IndexEntry,
    metrics::LaneState,
    net::STOP,
    request::no_reply_error,
    state::{Command, HandlerTransaction, KeyedState, Reply},
    wire::{RequestHeader, StreamId},
};

/// A message that still blocks after this many failures is reported as blocked.
const MAX_BLOCKED_FAILURES: usize = 10;
/// Timers that keep setting already due timers would make `advance` run forever.
const MAX_ROUNDS_AT_ONE_TIME: usize = 10_000;

/// Runs a handler through the real filter, decoding and error policy, without a server.
///
/// Handlers run on the calling thread and keep their state between calls. Retry delays are recorded
/// but not waited for. `on_assigned` is called, but `on_revoked`, `on_gap` and `on_fail` are not.
///
/// As in production, a panic in the handler is an ordinary failure. **A failed assertion inside the
/// handler does not fail the test**, so check the report. See [testing](crate::testing) for
/// an example.
pub struct TestConsumer {
    resources: Arc<LaneResources>,
    lanes: Arc<Mutex<Lanes>>,
    shared: Arc<Mutex<SharedState>>,
}

/// Replaces the server for a group of consumers. Lock it before their lanes.
struct SharedState {
    transactions: MemoryTransactions,
    /// In order of creation.
    consumers: Vec<Weak<Mutex<Lanes>>>,
}

/// The handlers of one consumer.
struct Lanes {
    resources: Arc<LaneResources>,
    by_id: BTreeMap<LaneId, OfflineLane>,
    /// Set for a live reader.
    load: Option<Load>,
}

/// The parts of a consumer that take no more messages during one call of the test.
#[derive(Default)]
struct Halts {
    lanes: BTreeSet<LaneId>,
    keys: BTreeSet<(LaneId, Vec<u8>)>,
    workers: u32,
    is_consumer_halted: bool,
}

impl TestConsumer {
    /// Creates a consumer of `topic`. `configure` sets the options and the handler.
    ///
    /// # Errors
    ///
    /// Fails if the names or options are invalid, like [`ConsumerBuilder::start`].
    pub fn new(
        topic: &str,
        configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
    ) -> Result<Self> {
        Self::with_settings(&Settings::default().consumer_name("test"), topic, configure)
    }

    /// Like [`new`](Self::new), but starts from the consumer and topic settings, including the field names of an
    /// existing stream. Connection settings are ignored.
    ///
    /// # Errors
    ///
    /// Fails if the names, options or settings are invalid.
    pub fn with_settings(
        settings: &Settings,
        topic: &str,
        configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
    ) -> Result<Self> {
        Self::build(SharedState::new(settings), |client| {
            configure(ConsumerBuilder::for_topic(client, topic.into()))
        })
    }

    /// Like [`new`](Self::new), but behaves as if it used the same server as `other`.
    ///
    /// The two have the same settings, and share their keyed state, outputs, raw commands and replies, timers and clock.
    /// So does each consumer that is created from either of them.
    ///
    /// # Errors
    ///
    /// Fails if the names or options are invalid.
    pub fn with_shared_state(
        other: &Self,
        topic: &str,
        configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
    ) -> Result<Self> {
        Self::build(Arc::clone(&other.shared), |client| {
            configure(ConsumerBuilder::for_topic(client, topic.into()))
        })
    }

    /// Like [`new`](Self::new), for a [live reader](crate::Streams::reader).
    ///
    /// Unless it starts from now, its first delivery is its [load](Self::is_loaded). For
    /// [`StartFrom::LatestPerKey`](crate::config::StartFrom::LatestPerKey), deliver [`MemoryPublisher::latest_messages`]
    /// first. [`reader_of`](Self::reader_of) selects the messages itself, and also checks the topic's settings.
    ///
    /// # Errors
    ///
    /// Fails if the topic name or the options are invalid.
    pub fn reader(
        topic: &str,
        configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
    ) -> Result<Self> {
        Self::build(SharedState::new(&Settings::default()), |client| {
            configure(ConsumerBuilder::for_live_reader(client, topic.into()))
        })
    }

    /// Like [`reader`](Self::reader), but starts on the topic of a [`MemoryPublisher`], with the messages that it has now.
    ///
    /// [`wait_until_loaded`](Self::wait_until_loaded) delivers those messages, and
    /// [`deliver_published`](Self::deliver_published) also the later ones.
    ///
    /// # Errors
    ///
    /// Fails like [`ConsumerBuilder::start`], for example with `StartFrom::LatestPerKey` on a topic without `keep_latest`.
    pub fn reader_of(
        topic: &MemoryPublisher,
        configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
    ) -> Result<Self> {
        let (name, settings) = topic.topic_settings();
        let reader = Self::build(SharedState::new(&settings), |client| {
            configure(ConsumerBuilder::for_live_reader(client, name))
        })?;
        let load = Load::of_topic(&reader.resources.env, topic)?;
        reader.lanes.lock().load = Some(load);
        Ok(reader)
    }

    fn build(
        shared: Arc<Mutex<SharedState>>,
        builder: impl FnOnce(&Arc<ConsumerClient>) -> ConsumerBuilder,
    ) -> Result<Self> {
        let settings = shared.lock().transactions.settings.clone();
        let client = ConsumerClient::new(settings, |_| true)?;
        let replies = Arc::clone(&shared.lock().transactions.callers);
        let resources = Arc::new(builder(&client).offline_resources(replies)?);

        let lanes = Arc::new(Mutex::new(Lanes {
            resources: Arc::clone(&resources),
            by_id: BTreeMap::new(),
            load: resources.env.is_live().then(|| Load::new(&resources.env)),
        }));
        shared.lock().consumers.push(Arc::downgrade(&lanes));

        Ok(Self {
            resources,
            lanes,
            shared,
        })
    }

    /// Returns the value that a [transactional handler](ConsumerBuilder::transactional_handler) has committed.
    ///
    /// # Errors
    ///
    /// Fails if `key` is empty or the value is not a `T`.
    pub fn state<T: DeserializeOwned>(
        &self,
        state: KeyedState<T>,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<T>> {
        let key = state.key(&self.resources.env.key_names, key.as_ref())?;
        key.decode(self.shared.lock().transactions.value(&key))
    }

    /// Stores a value for the following messages.
    ///
    /// # Errors
    ///
    /// Fails if `key` is empty or `value` cannot be serialized.
    pub fn set_state<T: Serialize>(
        &mut self,
        state: KeyedState<T>,
        key: impl AsRef<[u8]>,
        value: &T,
    ) -> Result<()> {
        let env = &self.resources.env;
        let transactions = &mut self.shared.lock().transactions;
        HandlerTransaction::new(transactions, &env.key_names, &env.topic).set(state, key, value)?;
        transactions.finish(true);
        Ok(())
    }

    /// Returns the time of the test's clock. It starts at 2026-01-01T00:00:00Z, and moves only in [`advance`](Self::advance).
    ///
    /// The clock replaces that of the server. It determines when timers are due, when state expires, and the
    /// [timestamp](crate::Message::timestamp) of each message that has no [explicit ID](TestMessage::with_id).
    ///
    /// To test a consumer that is behind, give a message an older ID with `with_id(StreamId::starting_at(time))`.
    pub fn now(&self) -> SystemTime {
        self.shared.lock().transactions.now()
    }

    /// Lets `time` pass, rounded up to milliseconds. Returns a report for each delivery of a timer. Does not block.
    ///
    /// Values expire according to their [`ttl`](KeyedState::ttl). The clock stops at each time when timers are due, including
    /// timers that were set meanwhile. Those are [published](Self::published), and then delivered to each consumer of their
    /// topic that [shares this state](Self::with_shared_state). As in production, a published timer cannot be cancelled.
    ///
    /// Only this method delivers timers. Pass [`Duration::ZERO`] for those that are already due.
    ///
    /// # Panics
    ///
    /// Panics if timers set already due timers 10,000 times in a row.
    #[must_use = "the handler of a timer may have failed or panicked"]
    pub fn advance(&mut self, time: Duration) -> Vec<DeliveryReport> {
        let SharedState {
            transactions,
            consumers,
        } = &mut *self.shared.lock();
        let running = consumers.iter().filter_map(Weak::upgrade);
        let mut consumers: Vec<_> = running.map(|lanes| (lanes, Halts::default())).collect();
        let end_ms = transactions.now_ms.saturating_add(clock::ceil_ms(time));
        let mut reports = Vec::new();
        let mut rounds = 0;

        while let Some(due_ms) = transactions.next_due_ms().filter(|due| *due <= end_ms) {
            if due_ms > transactions.now_ms {
                transactions.now_ms = due_ms;
                rounds = 0;
            }
            rounds += 1;
            assert!(
                rounds <= MAX_ROUNDS_AT_ONE_TIME,
                "timers keep setting timers that are already due; compute their times from Message::timestamp"
            );

            let timers = transactions.publish_due();
            for (lanes, halts) in &mut consumers {
                let mut lanes = lanes.lock();
                if let Some(timers) = timers.get(&*lanes.resources.env.topic) {
                    reports.extend(lanes.deliver(timers, transactions, halts));
                }
            }
        }

        transactions.now_ms = end_ms;
        reports
    }

    /// Sets the reply that a transactional handler receives for a raw read. Other
    /// raw reads fail. Commands are recorded but not executed, so they do not change the reply.
    pub fn set_reply(&mut self, read: &Command, reply: Reply) {
        let transactions = &mut self.shared.lock().transactions;
        transactions.replies.insert(text_of(read), reply);
    }

    /// Returns the commands that a transactional handler has committed, such as `HINCRBY balances ann 5`.
    pub fn commands(&self) -> Vec<String> {
        self.shared.lock().transactions.commands.clone()
    }

    /// Returns the messages that a transactional handler has committed to `topic`, oldest first. A timer appears when
    /// [`advance`](Self::advance) publishes it. Each message keeps its timestamp if you deliver it later.
    pub fn published(&self, topic: &str) -> Vec<TestMessage> {
        let shared = self.shared.lock();
        let topic = shared.transactions.topics.get(topic);
        topic.map_or_else(Vec::new, MemoryPublisher::messages)
    }

    /// Returns what the caller of a delivered [request](TestMessage::request) receives.
    ///
    /// # Errors
    ///
    /// Fails like [`Requester::request`](crate::request::Requester::request), with a timeout if there is no reply. Returns
    /// [`ErrorKind::Argument`] if the message is not a request.
    pub fn reply(&self, request: &TestMessage) -> Result<crate::request::Reply> {
        let Ok(Some(header)) = RequestHeader::find(request.message().headers()) else {
            let reason = "the message is not a request; create it with TestMessage::request";
            return Err(Error::new(ErrorKind::Argument, "request", reason));
        };

        let reply = self.shared.lock().transactions.callers.get(header.call);
        reply.unwrap_or_else(|| Err(no_reply_error(Duration::from_micros(header.timeout_us))))
    }

    pub(super) fn has_transactional_replies(&self) -> bool {
        let hooks = &self.resources.hooks;
        hooks.replier.is_some() && hooks.transactions.is_some()
    }

    /// Returns another handle to this consumer.
    pub(super) fn share(&self) -> Self {
        Self {
            resources: Arc::clone(&self.resources),
            lanes: Arc::clone(&self.lanes),
            shared: Arc::clone(&self.shared),
        }
    }

    /// Returns a new publisher with the settings of this consumer's topic.
    pub(super) fn topic_publisher(&self) -> Result<MemoryPublisher> {
        let settings = &self.shared.lock().transactions.settings;
        MemoryPublisher::with_settings(settings, &self.resources.env.topic)
    }

    /// Delivers a message and all its retries.
    pub fn deliver(&mut self, message: &TestMessage) -> DeliveryReport {
        self.deliver_all(slice::from_ref(message)).swap_remove(0)
    }

    /// Delivers messages in order, then their out-of-order retries. Returns a report for each message.
    ///
    /// Consecutive messages of one partition with increasing IDs form batches of up to `batch_size`.
    /// A blocked or stopped partition resumes with the next call. With `concurrency`, a blocked message holds up only
    /// its key, or in a work queue one worker.
    #[must_use = "the handler may have failed or panicked"]
    pub fn deliver_all(&mut self, messages: &[TestMessage]) -> Vec<DeliveryReport> {
        self.run(messages)
    }

    fn run(&self, messages: &[TestMessage]) -> Vec<DeliveryReport> {
        let transactions = &mut self.shared.lock().transactions;
        let mut lanes = self.lanes.lock();
        lanes.deliver(messages, transactions, &mut Halts::default())
    }

    /// Delivers the messages of the topic that this reader has not processed or skipped yet, beginning with its load.
    ///
    /// A message that was [trimmed](MemoryPublisher::take_messages) before this call is missed, unless it is the latest of
    /// its key and the reader has started from `LatestPerKey`.
    ///
    /// # Panics
    ///
    /// Panics unless the reader was created with [`reader_of`](Self::reader_of).
    #[must_use = "the handler may have failed or panicked"]
    pub fn deliver_published(&mut self) -> Vec<DeliveryReport> {
        let messages = self.lanes.lock().load.as_mut().and_then(Load::published);
        self.run(
            &messages.expect("the consumer has no topic; create it with TestConsumer::reader_of"),
        )
    }

    /// Returns whether a live reader is loaded, like [`Consumer::is_loaded`](crate::Consumer::is_loaded). Delivers nothing.
    ///
    /// # Errors
    ///
    /// Fails like that method. With `StartFrom::LatestPerKey`, the error is [`ErrorKind::Incomplete`] from the time when
    /// the latest message of a key is skipped after a failure, until a later message of that key is processed.
    pub fn is_loaded(&self) -> Result<bool> {
        let refusal = || {
            let reason = "only a live reader has a load; use `TestConsumer::reader_of`";
            Error::new(ErrorKind::Argument, "load", reason)
        };
        self.lanes.lock().load.as_ref().ok_or_else(refusal)?.check()
    }

    /// Returns how current a reader from `StartFrom::LatestPerKey` is, like `Consumer::current_as_of`.
    ///
    /// That is now, on the real clock, unless its topic has messages to [deliver](Self::deliver_published). The time then
    /// stays where it was. The first call returns `None`, and so does each call while the reader is not loaded.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Argument`] for any other consumer.
    pub fn current_as_of(&self) -> Result<Option<Instant>> {
        let mut lanes = self.lanes.lock();
        let load = lanes.load.as_mut().filter(|load| load.is_latest());
        load.map(Load::current_as_of).ok_or_else(|| {
            let reason = "only a live reader with StartFrom::LatestPerKey has this time";
            Error::new(ErrorKind::Argument, "load", reason)
        })
    }

    /// Delivers the unprocessed messages of a live reader's load, like
    /// [`Consumer::wait_until_loaded`](crate::Consumer::wait_until_loaded). Does not wait for `timeout`.
    ///
    /// # Errors
    ///
    /// Fails like [`is_loaded`](Self::is_loaded). Returns [`ErrorKind::Timeout`] if a message is still
    /// [blocked](Disposition::Blocked), or if a [`reader`](Self::reader) has had no delivery yet.
    pub fn wait_until_loaded(&self, timeout: Duration) -> Result<()> {
        if !self.is_loaded()? {
            let backlog = self
                .lanes
                .lock()
                .load
                .as_mut()
                .map_or_default(Load::backlog);
            if !backlog.is_empty() {
                self.run(&backlog);
            }
        }

        self.is_loaded()?.ok_or_else(|| {
            let reason = format!(
                "the reader would still be loading after {timeout:?}, because a message is blocked or none was delivered"
            );
            Error::new(ErrorKind::Timeout, "load", reason)
        })
    }
}

impl SharedState {
    fn new(settings: &Settings) -> Arc<Mutex<Self>> {
        let mut offline = Settings::default().url("unix:///dev/null");
        offline.consumer_name.clone_from(&settings.consumer_name);
        offline.consumers.clone_from(&settings.consumers);
        offline.topics.clone_from(&settings.topics);
        offline.key_prefix.clone_from(&settings.key_prefix);
        offline.has_redis_events_defaults = settings.has_redis_events_defaults;
        offline.max_message_bytes = settings.max_message_bytes;

        Arc::new(Mutex::new(Self {
            transactions: MemoryTransactions::new(offline),
            consumers: Vec::new(),
        }))
    }
}

impl Lanes {
    fn deliver(
        &mut self,
        messages: &[TestMessage],
        transactions: &mut MemoryTransactions,
        halts: &mut Halts,
    ) -> Vec<DeliveryReport> {
        let mut queue: VecDeque<_> = messages
            .iter()
            .map(|message| message.delivered_at(transactions.now_ms))
            .enumerate()
            .map(|(index, message)| TrackedMessage::new(index, message))
            .collect();
        let mut reports = vec![DeliveryReport::default(); queue.len()];
        transactions.callers.start_delivery(transactions.now_ms);
        let settings = &self.resources.env.settings;

        let is_keyed = settings.concurrency.is_some() && !settings.delivery.is_queue();
        let workers = settings.concurrency.filter(|_| !is_keyed);
        while let Some(first) = queue.front()
            && !halts.is_consumer_halted
        {
            let id = first.lane();
            let key = first.message.message().key().as_bytes().to_vec();
            let has_key = !key.is_empty();
            let key = (id, key);
            if halts.lanes.contains(&id) || has_key && halts.keys.contains(&key) {
                queue.pop_front();
                continue;
            }

            let new_lane = || OfflineLane::new(&self.resources, id);
            let lane = self.by_id.entry(id).or_insert_with(new_lane);

            // Workers take the messages of a read one at a time.
            let is_shared = is_keyed || workers.is_some() && !lane.takes_batches();
            let max = if is_shared { 1 } else { settings.batch_size };
            let mut tracker =
                MemoryTracker::load(lane, take_batch(&mut queue, max as usize), transactions);
            let is_running = lane.deliver(&mut tracker);
            if !is_running {
                let is_blocked = tracker
                    .batch
                    .iter()
                    .any(|m| m.report.disposition == Disposition::Blocked);
                if is_blocked && workers.is_some() {
                    halts.workers += 1;
                } else if is_blocked && is_keyed {
                    halts.keys.insert(key);
                } else {
                    halts.lanes.insert(id);
                }
            }

            let mut has_failed = false;
            for mut tracked in tracker.batch.drain(..) {
                has_failed |= tracked.report.disposition == Disposition::ConsumerFailed;
                reports[tracked.index].clone_from(&tracked.report);
                if tracked.is_rescheduled {
                    tracked.is_rescheduled = false;
                    queue.push_back(tracked);
                }
            }

            halts.is_consumer_halted = has_failed || workers == Some(halts.workers);
        }

        if let Some(load) = &mut self.load {
            load.record(messages, &reports);
        }
        reports
    }
}

impl fmt::Debug for TestConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestConsumer")
            .field("topic", &self.resources.env.topic)
            .field("name", &self.resources.env.name)
            .finish_non_exhaustive()
    }
}

/// Removes the leading messages that can share a handler call.
fn take_batch(queue: &mut VecDeque<TrackedMessage>, max: usize) -> Vec<TrackedMessage> {
    let pairs = iter::zip(queue.iter(), queue.iter().skip(1)).take(max - 1);
    let compatible =
        pairs.take_while(|(a, b)| a.retries == b.retries && a.message.precedes(&b.message));
    let last = compatible.count();
    queue.drain(..=last).collect()
}

struct TrackedMessage {
    /// The index of its report.
    index: usize,
    message: TestMessage,
    report: DeliveryReport,
    /// The attempts that out-of-order retries have used, once there was such a retry.
    retries: Option<u32>,
    /// Deliveries in earlier batches.
    deliveries: u32,
    is_rescheduled: bool,
}

impl TrackedMessage {
    fn new(index: usize, message: TestMessage) -> Self {
        Self {
            index,
            deliveries: message.message().attempt().saturating_sub(1),
            message,
            report: DeliveryReport::default(),
            retries: None,
            is_rescheduled: false,
        }
    }

    fn lane(&self) -> LaneId {
        match self.retries {
            None => LaneId::Partition(self.message.message().partition()),
            Some(_) => LaneId::Retry,
        }
    }

    /// Sets the disposition, unless the message already has one or awaits a retry.
    fn settle(&mut self, disposition: Disposition) {
        if self.report.disposition == Disposition::Pending && !self.is_rescheduled {
            self.report.disposition = disposition;
        }
    }
}

/// Records what becomes of the messages of one batch.
struct MemoryTracker<'a> {
    transactions: &'a mut MemoryTransactions,
    /// Filtered messages are last, so that indexes match those of the lane's batch.
    batch: Vec<TrackedMessage>,
    /// The indexes of the messages that failed in the last call.
    failed: Vec<usize>,
}

impl<'a> MemoryTracker<'a> {
    /// Loads the messages into the lane, and settles those that its filter excludes.
    fn load(
        lane: &mut OfflineLane,
        mut batch: Vec<TrackedMessage>,
        transactions: &'a mut MemoryTransactions,
    ) -> Self {
        let messages: Vec<_> = batch.iter().map(|m| &m.message).collect();
        let records = lane.load(&encode_reply(&messages));
        for (index, record) in records.iter().enumerate() {
            batch.swap(index, record.nth as usize - 1);
        }

        for message in &mut batch[records.len()..] {
            message.settle(Disposition::Filtered);
        }

        Self {
            transactions,
            batch,
            failed: Vec::new(),
        }
    }

    fn index_of(&self, record: &IndexEntry) -> usize {
        let mut ids = self.batch.iter().map(|m| m.message.message().id());
        ids.position(|id| id == record.id)
            .expect("the record is from this batch")
    }

    fn record_processed_before(&mut self, end: usize) {
        for message in &mut self.batch[..end] {
            let has_expired = self
                .transactions
                .callers
                .has_expired(message.message.message().id());
            message.settle(if has_expired {
                Disposition::Expired
            } else {
                Disposition::Processed
            });
        }
    }
}

impl Tracker for MemoryTracker<'_> {
    fn connect(&mut self, _: &mut LaneContext<'_>) -> Result<()> {
        Ok(())
    }

    fn plan_call(&self, _: &ResolvedSettings, index: usize) -> CallPlan {
        let first = &self.batch[index];
        CallPlan {
            partition: Some(first.message.message().partition()),
            attempt_offset: first.deliveries,
            retries: first.retries.unwrap_or(0),
            ..CallPlan::FIRST
        }
    }

    fn reports_trimmed(&self) -> bool {
        false
    }

    fn record_done(&mut self, record: &IndexEntry) {
        self.record_processed_before(self.index_of(record) + 1);
    }

    fn transactor(&mut self) -> Option<&mut dyn Transactor> {
        Some(self)
    }

    fn record_processed(&mut self, _: &FetchedBatch, end: usize) {
        self.record_processed_before(end);
    }

    fn commit(&mut self, _: &mut LaneContext<'_>, _: CommitPoint) -> Step {
        Ok(())
    }

    fn on_pause(&mut self, _: &mut LaneContext<'_>) {}

    fn error_state(&self) -> Option<LaneState> {
        None
    }

    fn retry_id(&self, _: usize) -> Option<StreamId> {
        None
    }

    fn has_dropped_messages(&self) -> bool {
        false
    }

    fn remove_obsolete(
        &mut self,
        _: &mut LaneContext<'_>,
        _: &mut FetchedBatch,
        _: Range<usize>,
    ) -> bool {
        false
    }

    /// Nothing crashes between two deliveries.
    fn unfinished(&self, _: &FetchedBatch, _: usize) -> Option<u32> {
        None
    }

    fn set_counted(
        &mut self,
        _: &mut LaneContext<'_>,
        _: &FetchedBatch,
        _: Range<usize>,
        _: bool,
    ) -> Result<()> {
        Ok(())
    }

    fn on_failure(&mut self, _: &FetchedBatch, report: &FailureReport<'_>) {
        let FailureReport {
            failed,
            failure,
            next,
            ..
        } = *report;
        self.failed = failed.iter().map(|record| self.index_of(record)).collect();
        for &index in &self.failed {
            let message = &mut self.batch[index];
            message.report.errors.push(unwind::safe_to_string(failure));
            let is_stuck = message.report.errors.len() >= MAX_BLOCKED_FAILURES;
            match next {
                NextAction::Continue => message.settle(Disposition::Skipped),
                NextAction::StopPartition => message.settle(Disposition::PartitionStopped),
                // Also applies if the handler has marked the message as done.
                NextAction::Fail => message.report.disposition = Disposition::ConsumerFailed,
                NextAction::Block
                | NextAction::Defer(_)
                | NextAction::ScheduleRetry(_, Some(_))
                    if is_stuck =>
                {
                    message.settle(Disposition::Blocked);
                }
                _ => {}
            }
        }
    }

    /// Records the delay instead of waiting.
    fn begin_wait(&mut self, control: &Control, wait: Wait) -> Step<Duration> {
        let delay = wait.delay();
        for &index in &self.failed {
            let TrackedMessage {
                message, report, ..
            } = &mut self.batch[index];
            self.transactions
                .callers
                .add_delay(message.message().id(), delay);
            match report.disposition {
                Disposition::Blocked => control.spec().interrupt.set(STOP),
                _ => report.retry_delays.push(delay),
            }
        }
        Ok(Duration::ZERO)
    }

    fn try_reject(
        &mut self,
        _: &mut LaneContext<'_>,
        _: &FetchedBatch,
        failed: &FailedMessage<'_>,
        _: bool,
    ) -> Result<Option<StoredDeadLetter>> {
        let message = &mut self.batch[failed.index];
        if let Some(delay) = failed.retry_after
            && message.report.disposition != Disposition::Blocked
        {
            self.transactions
                .callers
                .add_delay(message.message.message().id(), delay);
            message.report.retry_delays.push(delay);
            *message.retries.get_or_insert(0) += failed.failures.used_attempts();
            message.deliveries += failed.failures.deliveries;
            message.is_rescheduled = true;
        } else {
            message.settle(Disposition::DeadLettered);
        }

        Ok(None)
    }
}

impl Transactor for MemoryTracker<'_> {
    fn transact(
        &mut self,
        range: Range<usize>,
        call: &mut TransactionCall<'_>,
        policy: &JoinPolicy<'_>,
    ) -> (Transacted, HandlerResult) {
        let result = call(&policy.batch.records()[range.start], self.transactions);
        self.transactions.finish(result.is_ok());
        let done = Transacted {
            messages: usize::from(result.is_ok()),
            failed: 0,
        };
        (done, result)
    }

    fn has_priority(&mut self) -> bool {
        false
    }
}
