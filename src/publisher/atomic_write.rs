//! The steps that all atomic writes share: admission, the debit of the backlog, the trace and the wait for durability.

use std::{mem, sync::Arc};

use super::{
    call_slots::{CallSlot, CallSlots, MAX_CONCURRENT_CALLS, SlotGuard},
    context::{EncodeBuffers, PublishContext},
    encoder::Encoder,
    record::Record,
    topic_connection::{FirstWait, TopicConnection, release_if_large},
    unconfirmed::not_durable,
};
use crate::{
    base::Deadline,
    client::{Context, SetUp},
    error::Result,
    net::{Pool, Target, scripts::EvalMode},
    wire::StreamId,
};

/// A message of an atomic write.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct RoutedMessage {
    pub(crate) partition: u32,
    /// The size of its entry.
    pub(crate) bytes: usize,
    /// If a script of a transaction appends the message, the partition count with which it was routed.
    pub(crate) script_count: Option<u32>,
}

impl RoutedMessage {
    /// Validates and routes a message of a transaction, and encodes its command. See [`Encoder::append`] for `mode`.
    #[inline]
    pub(crate) fn encode(
        out: &mut Vec<u8>,
        encoder: &Encoder,
        record: &Record<'_>,
        buffers: &mut EncodeBuffers,
        keyless: impl FnOnce() -> u32,
        mode: EvalMode,
    ) -> Result<Self> {
        encoder.require_plain("transactions")?;
        let entry = encoder.context().entry(record, buffers)?;
        let partition = encoder.route(record, keyless)?;
        encoder.append(out, &entry, partition, mode);

        let has_script = encoder.appends_with_script(entry.body.len());
        Ok(Self {
            partition,
            bytes: entry.size(),
            script_count: has_script.then(|| encoder.partitions()),
        })
    }
}

/// The writers of a handle and its clones.
pub(crate) struct AtomicWriters {
    pub(crate) context: Arc<PublishContext>,
    pool: Arc<Pool>,
    slots: CallSlots<AtomicWriter>,
    /// Names the handle if its set-up must fail for a packed topic.
    plain_feature: Option<&'static str>,
}

impl AtomicWriters {
    /// Sets up the topic, or queues the set-up if the server is unreachable.
    pub(crate) fn open(
        client: &Context,
        context: PublishContext,
        plain_feature: Option<&'static str>,
    ) -> Result<Arc<Self>> {
        let writers = Arc::new(Self {
            pool: client.new_handle_pool(&context.client_name),
            context: Arc::new(context),
            slots: CallSlots::new(MAX_CONCURRENT_CALLS),
            plain_feature,
        });
        client.setups.set_up(&writers)?;
        Ok(writers)
    }

    pub(crate) fn acquire(&self, deadline: Deadline) -> Result<SlotGuard<'_, AtomicWriter>> {
        self.slots.acquire(deadline, || AtomicWriter {
            connection: TopicConnection::pooled(&self.context, &self.pool),
            out: Vec::new(),
            buffers: EncodeBuffers::default(),
            messages: Vec::new(),
            ids: Vec::new(),
            wait: FirstWait::default(),
        })
    }
}

impl SetUp for AtomicWriters {
    fn target(&self) -> &Arc<Target> {
        &self.context.target
    }

    fn topic(&self) -> Option<&str> {
        Some(&self.context.topic.name)
    }

    fn set_up(self: Arc<Self>, deadline: Deadline) -> Result<()> {
        let encoder = TopicConnection::set_up_pooled(&self.context, &self.pool, deadline)?;
        self.plain_feature
            .map_or(Ok(()), |feature| encoder.require_plain(feature))
    }
}

/// The connection and the buffers of one atomic write at a time.
pub(crate) struct AtomicWriter {
    pub(crate) connection: TopicConnection,
    /// The encoded write.
    pub(crate) out: Vec<u8>,
    pub(crate) buffers: EncodeBuffers,
    pub(crate) messages: Vec<RoutedMessage>,
    /// Empty unless the write has run. It then has the ID of each message, or `None` if its command has failed.
    pub(crate) ids: Vec<Option<StreamId>>,
    /// The reply to the wait that was sent with the write.
    pub(crate) wait: FirstWait,
}

impl AtomicWriter {
    /// Admits [`Self::messages`], calls `execute`, and waits until the write is as durable as the topic requires.
    ///
    /// `execute` sends the write, and sets [`Self::ids`] and [`Self::wait`]. `repeated_in` returns a partition
    /// if the result may depend on the write of an earlier call; see [`TopicConnection::confirm`].
    pub(crate) fn write<T>(
        &mut self,
        encoder: &Encoder,
        deadline: Deadline,
        execute: impl FnOnce(&mut Self) -> Result<T>,
        repeated_in: impl FnOnce(&T) -> Option<u32>,
    ) -> Result<T> {
        for message in &self.messages {
            encoder.admit(message.partition, deadline)?;
        }

        self.ids.clear();
        let result = execute(self);
        let wait = mem::take(&mut self.wait);
        for message in &self.messages {
            encoder.debit(message.partition, message.bytes);
        }

        let results = self.messages.iter().zip(&self.ids);
        let stored = results.filter_map(|(message, id)| Some((message.partition, (*id)?)));
        for (partition, _) in stored.clone() {
            encoder.count_stored(partition);
        }

        let value = result?;
        let last = stored.clone().next_back();
        if let Some((partition, id)) = last {
            encoder.context().trace.record_stored(partition, id);
        }

        let connection = &mut self.connection;
        let ids = || stored.clone().map(|(_, id)| id).collect::<Vec<_>>();
        connection
            .confirm(wait, repeated_in(&value), deadline)
            .or_else(|e| connection.confirm_after_demotion(e, last, &self.out, deadline))
            .map_err(|e| not_durable(&e, &ids(), None))?;

        for (partition, id) in stored {
            encoder.record_durable(partition, id);
        }
        Ok(value)
    }
}

impl CallSlot for AtomicWriter {
    fn check_out(&mut self) {
        self.connection.check_out();
    }

    fn check_in(&mut self) {
        self.connection.mark_idle();
        self.connection.check_in();
        release_if_large(&mut self.out);
    }
}
