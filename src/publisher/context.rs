//! The state that every publisher needs, and client-side message validation.

use std::{iter, sync::Arc, time::Duration};

use super::{
    marker::{Dedupe, check_marker},
    record::Record,
    routing::{check_latest, check_partition, check_routing},
    transactional_call::refuse_in_transaction,
};
use crate::{
    background::ServiceHandle,
    base::{Deadline, random},
    client::{ConsumerEnv, Context, SetupQueue},
    config::{AclRole, AclRules},
    error::{Error, ErrorKind, Result},
    metrics::PublishCounts,
    net::{Connection, Dialer, Interrupt, Pool, Target},
    server::{DurabilityCheck, WriteKind},
    topic::{
        ActiveTopics, ClientRole, StreamKeys, Topic, ensure_topic, latest::Upkeep,
        retention::grant_first_credit,
    },
    trace::Tracing,
    wire::{Entry, Traceparent, client_name, slot_of, topic::read_only_error},
};

/// Writing a larger message would delay other callers too long.
const MAX_MULTIPLEXED_BYTES: usize = 64 * 1024;

/// How long the set-up of a publisher works on the topic's latest messages.
const FIRST_UPKEEP_TIME: Duration = Duration::from_millis(20);

/// The topic, limits and shared services of a publisher.
#[derive(Clone, Debug)]
pub(crate) struct PublishContext {
    /// Shared by all publishers and consumers of the topic.
    pub(crate) topic: Arc<Topic>,
    /// The topic's server, with the ACL rules of this publisher.
    pub(crate) target: Arc<Target>,
    pub(crate) client_name: String,
    pub(crate) connect_timeout: Duration,
    pub(crate) timeout: Duration,
    pub(crate) max_message_bytes: usize,
    /// Messages of at least this size need more than one small command, so they are not multiplexed.
    pub(super) min_writer_bytes: usize,
    /// Shared by all publishers of the topic.
    pub(crate) counts: Arc<PublishCounts>,
    /// All topics of the client, because their publishers share connections.
    pub(crate) topics: Arc<ActiveTopics>,
    pub(super) setups: Arc<SetupQueue>,
    pub(super) durability: Arc<DurabilityCheck>,
    pub(super) role: AclRole,
    pub(crate) trace: Tracing,
    /// Keeps the delay scheduler running for a publisher that outlives its `Streams`.
    pub(crate) scheduler: Arc<ServiceHandle>,
    pub(crate) scheduler_token: Arc<str>,
    /// Does the same for the topic watcher.
    pub(crate) _watcher: Arc<ServiceHandle>,
}

/// Reusable storage for an entry's encoded headers and captured trace context.
#[derive(Debug, Default)]
pub(crate) struct EncodeBuffers {
    headers: Vec<u8>,
    trace: Option<Traceparent>,
}

impl EncodeBuffers {
    pub(super) fn capacity(&self) -> usize {
        self.headers.capacity()
    }
}

impl PublishContext {
    /// Does not connect. `name` is the prefix of the Redis client name.
    pub(crate) fn new(
        context: &Context,
        name: &str,
        acl_role: AclRole,
        topic: &str,
    ) -> Result<Self> {
        context.target.process().check()?;
        context.settings.check_topic(topic)?;
        let settings = &context.settings;
        let topic_settings = settings.topic(topic);
        if topic_settings.has_existing_streams() {
            return Err(read_only_error(topic));
        }

        let published = &context.counters.published;
        let counts = Arc::clone(published.lock().entry(topic.to_owned()).or_default());
        let rules = AclRules::of(acl_role).publisher(&topic_settings).topic(
            context.keys.prefix(),
            topic,
            &topic_settings,
        );

        // The multiplexer waits only for replicas.
        let durability = topic_settings.durability();
        let min_writer_bytes = if durability.fsync {
            0
        } else {
            MAX_MULTIPLEXED_BYTES.min(topic_settings.max_inline()) + 1
        };

        let target = context.topics.server(topic).with_acl(rules);
        Ok(Self {
            // A search needs the history, to tell whether another server can have the message.
            target: target.for_waits(durability).with_history(),
            topic: context.watch_topic(topic, &topic_settings),
            client_name: client_name(&[name, topic, &context.pod]),
            connect_timeout: settings.effective_connect_timeout(),
            timeout: settings.publish_timeout,
            max_message_bytes: settings.max_message_bytes as usize,
            min_writer_bytes,
            counts,
            setups: Arc::clone(&context.setups),
            durability: Arc::clone(&context.durability),
            role: acl_role,
            trace: context.trace.clone(),
            scheduler: Arc::clone(&context.delays),
            scheduler_token: Arc::clone(&context.token),
            topics: Arc::clone(&context.topics),
            _watcher: Arc::clone(&context.watcher),
        })
    }

    /// Runs `publish` inside a trace span; `error` extracts the failure from its result. Hot paths
    /// skip this call when tracing is off.
    #[cold]
    pub(crate) fn with_span<'a, R>(
        self: &Arc<Self>,
        messages: impl IntoIterator<Item = &'a Record<'a>>,
        publish: impl FnOnce() -> R,
        error: impl FnOnce(&R) -> Option<Error>,
    ) -> R {
        let mut messages = messages.into_iter().peekable();
        let first = messages.peek().copied();
        let message_type = first.map_or(&[][..], |m| &*m.message_type);
        let partition = first.and_then(|m| m.partition);
        let span =
            self.trace
                .start_publish(&self.topic.name, messages.count(), message_type, partition);
        let done = publish();
        if let Some(span) = span {
            span.end(error(&done).as_ref().map(|e| e as _));
        }
        done
    }

    /// Builds the entry for a publisher that does not support deduplication.
    #[inline(always)]
    pub(crate) fn entry<'a>(
        &self,
        record: &'a Record<'_>,
        encode_buffers: &'a mut EncodeBuffers,
    ) -> Result<Entry<'a>> {
        self.entry_with_trace(record, encode_buffers, || self.trace.current())
    }

    /// Like [`Self::entry`]. A record without a trace context gets that of `current`.
    #[inline(always)]
    pub(crate) fn entry_with_trace<'a>(
        &self,
        record: &'a Record<'_>,
        encode_buffers: &'a mut EncodeBuffers,
        current: impl FnOnce() -> Option<Traceparent>,
    ) -> Result<Entry<'a>> {
        if record.dedupe_marker().is_none() {
            return self.build_entry(record, encode_buffers, current);
        }
        let reason =
            "a dedupe id is not supported here; publish the message directly or in a batch";
        Err(self.add_context(Error::new(ErrorKind::Argument, "publish", reason)))
    }

    /// Builds the entry and validates its dedupe options.
    #[inline(always)]
    pub(super) fn entry_with_dedupe<'a>(
        &self,
        record: &'a Record<'_>,
        encode_buffers: &'a mut EncodeBuffers,
    ) -> Result<(Entry<'a>, Option<Dedupe<'a>>)> {
        if let Some(Dedupe { id, ttl }) = record.dedupe_marker() {
            check_marker("publish", id, ttl).map_err(|e| self.add_context(e))?;
        }
        Ok((
            self.build_entry(record, encode_buffers, || self.trace.current())?,
            record.dedupe_marker(),
        ))
    }

    /// Builds the entry and runs every check that needs no server.
    #[inline(always)]
    fn build_entry<'a>(
        &self,
        record: &'a Record<'_>,
        encode_buffers: &'a mut EncodeBuffers,
        current: impl FnOnce() -> Option<Traceparent>,
    ) -> Result<Entry<'a>> {
        self.target.process().check()?;
        encode_buffers.trace = match record.traceparent {
            Some(_) => None,
            None => current(),
        };

        let current = encode_buffers.trace.as_ref().map(Traceparent::as_bytes);
        let entry = record
            .to_entry(&mut encode_buffers.headers, current, self.max_message_bytes)
            .map_err(|e| self.add_context(e))?;

        if (record.key.is_empty() || record.partition.is_some()) && self.topic.limits.needs_keys() {
            check_latest(record).map_err(|e| self.add_context(e))?;
        }
        match record.partition {
            // While the count is unknown, routing makes this check.
            Some(p) if self.topic.count() > 0 => self.check_partition(p, self.topic.count())?,
            None if !record.key.is_empty() => {
                check_routing(&self.topic.settings).map_err(|e| self.add_context(e))?;
            }
            _ => {}
        }

        Ok(entry)
    }

    pub(super) fn check_partition(&self, p: u32, partitions: u32) -> Result<()> {
        check_partition(p, partitions).map_err(|e| self.add_context(e))
    }

    /// Connects to `target`. A library thread passes its `interrupt` and connects directly. Other callers use
    /// [`Target::dial`], which can connect in the background. While the server refuses connections, the result can be
    /// one from `pool`.
    ///
    /// The client name gets a unique suffix, which identifies the connection before it is killed.
    pub(crate) fn dial(
        &self,
        dialer: &mut Dialer,
        target: &Target,
        pool: Option<&Pool>,
        interrupt: Option<&Arc<Interrupt>>,
        deadline: Deadline,
    ) -> Result<Connection> {
        let borrow = &|time| pool?.wait_for(target, deadline, time);
        let name = pool.map_or(&*self.client_name, Pool::client_name);
        let name = format!("{name}:{}", hex::encode(random::bytes::<6>()));
        let c = match interrupt {
            Some(_) => {
                target.connect_until(borrow, &name, interrupt, self.connect_timeout, deadline)
            }
            None => target.dial(dialer, borrow, &name, self.connect_timeout, deadline),
        };
        for topic in self.topics.all() {
            topic.tails.on_connect();
        }
        c.map_err(|e| self.add_context(e))
    }

    /// Creates and registers the topic if necessary, and returns its streams.
    pub(super) fn ensure_topic(
        &self,
        c: &mut Connection,
        deadline: Deadline,
    ) -> Result<StreamKeys> {
        let client = &mut self.topic.client(c, deadline);
        let streams = ensure_topic(client, self.topic.to_ref(), ClientRole::Publisher)?;
        let count = streams.len() as u32;
        self.topic.limits.load(client, count)?;
        if self.topic.settings.claim_check_above.is_some() {
            self.topic
                .limits
                .format()
                .require_plain(&self.topic.name, "claim_check_above")?;
        }

        self.topic.note_publisher();
        grant_first_credit(client, &self.topic, count)?;
        self.topic.register(c, deadline)?;
        self.check_servers(c, &streams, deadline)?;
        self.topic.tails.init(c, deadline.remaining())?;
        self.topic.update_and_notify(count);

        if self.topic.limits.keeps_latest() {
            // The process may exit before the topic watcher runs. That one also reports a rejection.
            let time = FIRST_UPKEEP_TIME.min(deadline.remaining() / 2);
            let mut upkeep = Upkeep::new(count);
            match upkeep.run(
                &mut self.topic.client(c, deadline.remaining()),
                self.topic.to_ref(),
                time,
            ) {
                Err(e) if !e.is_connection_reusable() && !e.is_node_failure() => return Err(e),
                _ if upkeep.is_done() => {}
                _ => self.topic.request_refresh(),
            }
        }
        Ok(streams)
    }

    /// Returns the kinds of writes for which the topic's servers must pass. The topic's limits must be loaded.
    pub(super) fn write_kinds(&self) -> impl Iterator<Item = WriteKind> + Clone + use<> {
        let (limits, settings) = (&self.topic.limits, &self.topic.settings);
        WriteKind::of_publisher(
            self.role,
            settings,
            &limits.current(),
            limits.keeps_latest(),
        )
    }

    /// Fails if a reachable server of the topic would lose its messages. The encoder checks the others before their first write.
    fn check_servers(
        &self,
        c: &mut Connection,
        streams: &StreamKeys,
        deadline: Deadline,
    ) -> Result<()> {
        let kinds = self.write_kinds();
        let home = self.target.slot();
        let mut unreachable: Vec<Arc<Target>> = Vec::new();
        for slot in iter::once(home).chain(streams.iter().map(|key| slot_of(key))) {
            for kind in kinds.clone() {
                if self.durability.has_passed(kind, slot) {
                    continue;
                }

                // A spread topic starts without the nodes that are down.
                let node = self.target.for_slot(slot);
                let is_optional = self.target.is_in_cluster() && !node.same_node(&self.target);
                let has_failed = unreachable.iter().any(|other| other.same_node(&node));
                if is_optional && (has_failed || node.outage().is_some()) {
                    continue;
                }

                match self.durability.require(kind, slot, c, deadline) {
                    Err(e) if is_optional && e.kind() == ErrorKind::Connect => {
                        unreachable.push(node);
                    }
                    checked => checked?,
                }
            }
        }
        Ok(())
    }

    /// Fails if the topic is spread over a cluster, where a transaction cannot span its keys.
    pub(crate) fn check_transactions(&self) -> Result<()> {
        if self.topic.settings.co_locate_partitions || !self.target.is_in_cluster() {
            return Ok(());
        }
        Err(Error::config(format!(
            "topics.{}.co_locate_partitions: an outbox on a cluster needs all keys in one hash slot; use a \
             topic with co_locate_partitions true",
            self.topic.name
        )))
    }

    /// Adds the operation, topic and server to an error.
    pub(crate) fn add_context(&self, e: Error) -> Error {
        self.target
            .add_context(e.with_operation("publish").with_key(&self.topic.name))
    }

    /// See [`refuse_in_transaction`].
    #[inline]
    pub(crate) fn refuse_in_transaction(&self, method: &'static str) -> Result<()> {
        refuse_in_transaction(&self.topic.name, method, |c| self.is_reachable_from(c))
    }

    /// Returns whether a transaction of `consumer` can publish to this topic.
    fn is_reachable_from(&self, consumer: &ConsumerEnv) -> bool {
        let topic = &self.topic;
        let (own, other) = (self.target.options(), consumer.target.options());
        let is_same_server = own.addresses == other.addresses
            && own.sentinel.service == other.sentinel.service
            && own.db == other.db;
        let is_same_slot = !consumer.target.is_in_cluster()
            || topic.settings.co_locate_partitions && self.target.slot() == consumer.target.slot();

        is_same_server
            && is_same_slot
            && topic.keys.prefix() == consumer.key_names.prefix()
            && !topic.limits.format().is_packed()
    }
}

/// Limits the timeout of a handle to the range of `publish_timeout`.
pub(super) fn clamp_timeout(timeout: Duration) -> Duration {
    timeout.clamp(Duration::from_millis(1), Duration::from_hours(1))
}
