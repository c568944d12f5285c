//! The delayed messages that a transaction schedules and cancels.
//!
//! One script applies all changes of a delay queue. Redis does not roll back, so a second script checks the queue in the
//! transaction's first round trip. Both are sent as source, because `NOSCRIPT` would not stop the other commands.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use super::{
    context::EncodeBuffers,
    delayed::{self, DeliveryTime, EncodedTime, ScheduledMessage},
    encoder::Encoder,
    record::Record,
};
use crate::{
    base::Deadline,
    config::AclRole,
    error::{Error, Result},
    metrics::PublishCounter,
    net::scripts::EvalMode,
    topic::delay::{CHECK_DELAYS, DelayQueueKeys, UPDATE_DELAYS},
    wire::resp,
};

/// A valid change of a delay queue.
pub(crate) struct DelayChange {
    encoder: Arc<Encoder>,
    partition: u32,
    /// The name or item ID. Empty for a new message without a name.
    id: String,
    when: EncodedTime,
    /// Empty for a cancellation.
    item: Vec<u8>,
}

impl DelayChange {
    /// Validates and routes a message. Blocks only to measure the delay queue.
    pub(crate) fn schedule(
        encoder: &Arc<Encoder>,
        name: Option<&str>,
        record: &Record<'_>,
        when: DeliveryTime,
        keyless: impl FnOnce() -> u32,
        deadline: Deadline,
    ) -> Result<Self> {
        let context = encoder.context();
        encoder.require_plain("delayed messages")?;
        if let Some(name) = name {
            delayed::check_name_in(context, name)?;
        }

        let when = when.encode_locally().map_err(|e| context.add_context(e))?;
        let mut buffers = EncodeBuffers::default();
        let entry = context.entry(record, &mut buffers)?;
        let partition = encoder.route(record, keyless)?;
        encoder.admit_delayed(partition, entry.size(), deadline)?;

        let mut item = Vec::with_capacity(entry.size() + 64);
        let destination = delayed::destination(encoder, record, partition);
        delayed::encode_item(&mut item, &entry, destination);
        Ok(Self {
            encoder: Arc::clone(encoder),
            partition,
            id: name.unwrap_or_default().to_owned(),
            when,
            item,
        })
    }

    pub(crate) fn cancel_named(encoder: &Arc<Encoder>, name: &str) -> Result<Self> {
        delayed::check_name_in(encoder.context(), name)?;
        Self::cancel_id(encoder, 0, name.to_owned())
    }

    pub(crate) fn cancel(encoder: &Arc<Encoder>, message: &ScheduledMessage) -> Result<Self> {
        let partition = encoder.check_partition(message.partition())?;
        Self::cancel_id(encoder, partition, message.id())
    }

    fn cancel_id(encoder: &Arc<Encoder>, partition: u32, id: String) -> Result<Self> {
        encoder.require_plain("delayed messages")?;
        Ok(Self {
            encoder: Arc::clone(encoder),
            partition,
            id,
            when: EncodedTime::CANCEL,
            item: Vec::new(),
        })
    }

    pub(crate) fn partition(&self) -> u32 {
        self.partition
    }

    /// Returns the approximate number of bytes that the change adds to a transaction.
    pub(crate) fn size(&self) -> usize {
        self.id.len() + self.item.len() + 48
    }

    /// Identifies the delay queue by its topic and first partition.
    fn queue(&self) -> (&str, u32) {
        let topic = &self.encoder.context().topic;
        let is_shared = topic.settings.co_locate_partitions;
        (&topic.name, if is_shared { 0 } else { self.partition })
    }
}

/// The command of a transaction that changes one delay queue.
pub(crate) struct QueueUpdate {
    encoder: Arc<Encoder>,
    keys: DelayQueueKeys,
    scheduled: u64,
}

impl QueueUpdate {
    /// Encodes one command for each delay queue. Omits a change if a later one has the same name.
    pub(crate) fn encode_all(changes: &[DelayChange], out: &mut Vec<u8>) -> Vec<Self> {
        let mut queues = BTreeMap::<_, Vec<_>>::new();
        let mut seen = HashSet::new();
        // Go backwards to keep the last change of each name. Then restore the order, because unnamed messages with
        // the same due time are published in the order of insertion.
        for change in changes.iter().rev() {
            if change.id.is_empty() || seen.insert((change.queue(), &change.id)) {
                queues.entry(change.queue()).or_default().push(change);
            }
        }

        let encode = |mut changes: Vec<_>| {
            changes.reverse();
            Self::encode(&changes, out)
        };
        queues.into_values().map(encode).collect()
    }

    fn encode(changes: &[&DelayChange], out: &mut Vec<u8>) -> Self {
        let encoder = &changes[0].encoder;
        let keys = delayed::delay_queue_keys(encoder, changes[0].partition);
        UPDATE_DELAYS.begin(out, EvalMode::Eval, 3, 2 + 4 * changes.len());
        keys.encode(out);
        delayed::encode_lock_args(encoder, out);
        for change in changes {
            change.when.encode_args(out);
            resp::arg(out, change.id.as_bytes());
            resp::arg(out, &change.item);
        }

        Self {
            encoder: Arc::clone(encoder),
            keys,
            scheduled: changes.iter().filter(|c| !c.item.is_empty()).count() as u64,
        }
    }

    /// Returns whether the command stores a message. A cancellation may write nothing.
    pub(crate) fn schedules(&self) -> bool {
        self.scheduled > 0
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.keys.queue.as_bytes()
    }

    /// Encodes a command that fails if the update would fail. Pass its error to [`Self::explain`].
    pub(crate) fn encode_check(&self, out: &mut Vec<u8>) {
        CHECK_DELAYS.begin(out, EvalMode::Eval, 3, 0);
        self.keys.encode(out);
    }

    /// Adds the remedy to an error of the check. `WRONGTYPE` becomes a configuration error, because a transactional
    /// handler would take it for a conflict and be called again.
    #[cold]
    pub(crate) fn explain(&self, e: Error) -> Error {
        if e.is_wrong_type() {
            return Error::config(format!(
                "{} must be a sorted set and {} a hash, to store delayed messages; rename the key of another type",
                self.keys.queue, self.keys.items
            ));
        }
        let target = &self.encoder.context().target;
        target.advise_with(e.with_key(self.key()), AclRole::Delay)
    }

    /// Counts the messages of a command that has run, and wakes the scheduler if the command took its lock.
    pub(crate) fn finish(&self, took_lock: bool) {
        let context = self.encoder.context();
        context
            .counts
            .add(PublishCounter::Scheduled, self.scheduled);
        if took_lock {
            context.scheduler.wake();
        }
    }
}
