//! The builder methods that override a consumer's settings.

use std::{sync::Arc, time::Duration};

use super::ConsumerBuilder;
use crate::{
    config::{
        AckDelete, Assignment, Commit, ConsumerSettings, Delivery, OnError, PartitionFilter,
        StartFrom,
    },
    wire::StreamId,
};

/// Declares builder methods that call the [`ConsumerSettings`] setter of the same name.
///
/// Document a method only with a summary and the default. The field has the full description.
macro_rules! setters {
    ($($(#[$doc:meta])+ pub fn $name:ident($($arg:ident: $ty:ty),+);)+) => {$(
        $(#[$doc])+
        ///
        #[doc = concat!(
            "See [`ConsumerSettings::", stringify!($name), "`](field@ConsumerSettings::", stringify!($name), ") for details."
        )]
        pub fn $name(self, $($arg: $ty),+) -> Self {
            self.with(move |settings| settings.$name($($arg),+))
        }
    )+};
}

/// Settings. Each method overrides the field of [`ConsumerSettings`] with the same name, and no other, so the order of
/// the calls does not matter. The [reference](crate::Settings) has the ranges.
impl ConsumerBuilder {
    /// Sets the consumer name, under which positions are stored, and selects the `consumers` entry with that name.
    ///
    /// Default: the name of the topic's only entry, then `consumer_name`. Without any of these, the consumer fails to start.
    ///
    /// All processes that use a name share its messages, so give each program its own. The name of a new consumer
    /// has at most 1,024 bytes.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Delivers only messages of these types and skips the rest. Default: all types.
    ///
    /// See [`ConsumerSettings::filter`](field@ConsumerSettings::filter) for details.
    ///
    /// Each item is one type, even if it has a comma. Starting fails if an item has brackets, quotes or spaces around it,
    /// or if this is called twice.
    ///
    /// Starting also fails if the filter, from here or from the settings, has a type that the handler cannot decode. That
    /// covers [`json_handler`](Self::json_handler), [`variant_handler`](Self::variant_handler),
    /// [`reply_handler`](Self::reply_handler), and [`typed`](crate::handler::typed) and its owned and batch forms. The filter
    /// may omit variants. Other handlers, an enum with `#[serde(other)]` and imported RedisEvents settings are not checked.
    pub fn filter(mut self, types: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.once("filter");
        let types: Vec<String> = types.into_iter().map(Into::into).collect();
        self.with(move |s| s.filter(types))
    }

    /// Restricts this instance to the partitions for which `accepts` returns `true`. Default: all partitions.
    ///
    /// It is called often on background threads, so it must be fast and always give the same result for a partition.
    /// A panic counts as `false`. Cannot be combined with a work queue or a static assignment.
    ///
    /// Together with [`max_partitions`](Self::max_partitions), a partition can stay unassigned although a swap between two
    /// instances would make room for it.
    ///
    /// In a leased queue, [`drain`](crate::Consumer::drain) also waits for the retries of a stopped instance, and can time
    /// out if the filter rejects their partitions.
    pub fn partition_filter(
        mut self,
        accepts: impl Fn(u32) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.once("partition_filter");
        self.with(move |mut s| {
            s.partition_filter = Some(PartitionFilter(Arc::new(accepts)));
            s
        })
    }

    /// Sets a function that maps the retry number (from 1) to the delay before that retry. It takes precedence over
    /// [`retry_backoff`](Self::retry_backoff).
    ///
    /// It runs on the lane or worker. If it panics, the built-in backoff applies.
    pub fn retry_backoff_with(
        mut self,
        backoff: impl Fn(u32) -> Duration + Send + Sync + 'static,
    ) -> Self {
        self.once("retry_backoff_with");
        self.hooks.backoff = Some(Arc::new(backoff));
        self
    }

    /// Makes a [live reader](crate::Streams::reader) start after these IDs, the first of which is for partition 0.
    ///
    /// Partitions without an ID are read from the beginning. Starting fails if there are more IDs than partitions,
    /// if an ID is more than a minute in the future by the server's clock, or if this is not a live reader.
    pub fn start_after(self, ids: impl IntoIterator<Item = StreamId>) -> Self {
        let ids = ids.into_iter().collect();
        self.with(move |mut s| {
            s.start_after = Some(ids);
            s
        })
    }

    /// Makes the process [not ready](crate::health::Health::is_ready) while this [live reader](crate::Streams::reader) is not
    /// [loaded](crate::Consumer::is_loaded), including after an incomplete load. By default, readiness does not wait for it.
    ///
    /// Starting fails if this is not a live reader.
    pub fn delay_readiness(self) -> Self {
        self.with(|mut s| {
            s.delays_readiness = true;
            s
        })
    }

    setters! {
        /// Sets how messages are distributed to the consumer's instances. Default: [`Delivery::Ordered`].
        pub fn delivery(delivery: Delivery);

        /// Sets where to start reading if no progress is stored. Default: the topic's first message, or
        /// [`StartFrom::Now`] for a live reader.
        ///
        /// Without this setting, a new consumer fails to start if messages were already trimmed.
        /// [`StartFrom::Beginning`] accepts that, and reads the retained messages. With `keep_latest`, those can lack keys, so
        /// [load the table first](crate::guide::recipes#a-new-consumer-of-a-table).
        pub fn start_from(from: StartFrom);

        /// Sets when positions are committed. Default: [`Commit::Interval`].
        pub fn commit(commit: Commit);

        /// Sets the interval of background commits, and of checks for resets. Default: 1 s.
        pub fn commit_interval(interval: Duration);

        /// Sets the maximum number of messages per batch. Default: 100.
        pub fn batch_size(messages: u32);

        /// Sets the target size of one read, in bytes. Default: 256 KiB.
        pub fn batch_bytes(bytes: u32);

        /// Sets whether the next batch may be prefetched while the handler runs. Default: `true`.
        pub fn read_ahead(on: bool);

        /// Sets the `BLOCK` timeout of an idle lane. Default: 10 s.
        pub fn block_timeout(timeout: Duration);

        /// Sets how long to wait for a reply beyond `block_timeout` before reconnecting. Default: 3 s.
        pub fn read_timeout(timeout: Duration);

        /// Selects reads that do not block, with at most this delay between them. Default: blocking reads.
        pub fn poll_interval(max: Duration);

        /// Sets how long to busy-wait for a reply before sleeping. Default: zero.
        pub fn spin(spin: Duration);

        /// Runs the handler on a pool of `workers` threads. Default: no pool, and one handler call at a time per
        /// partition.
        pub fn concurrency(workers: u32);

        /// Limits the consumer's concurrent handler calls in this process. Default: one per partition,
        /// plus one for retries in the queue modes.
        pub fn max_in_flight(calls: u32);

        /// Limits the consumer to `calls` handler calls per `period`, across all its instances. Default: no limit.
        pub fn rate_limit(calls: u32, period: Duration);

        /// Sets how long a pending message must be idle before another member claims it (queue modes). Default: 5 min.
        pub fn claim_idle(idle: Duration);

        /// Sets whether acknowledged messages are deleted (queue modes). Default: [`AckDelete::None`].
        pub fn ack_delete(policy: AckDelete);

        /// Sets the policy for handler errors that do not request an action. By default, an ordered
        /// consumer retries for about 11 s and then dead-letters the message, a queue uses [`OnError::Retry`], and a live reader
        /// uses [`OnError::Discard`].
        pub fn on_error(policy: OnError);

        /// Sets how often a failed message is retried before it is dead-lettered. Default: 5 under
        /// [`OnError::Retry`], and 0 if [`on_error`](Self::on_error) is set to [`OnError::DeadLetter`]. If both are unset, an
        /// ordered consumer retries for about 11 s.
        pub fn retries(retries: u32);

        /// Sets the delay before the first retry, which doubles with each retry. Default: 1 s under
        /// [`OnError::Retry`], and 100 ms under [`OnError::DeadLetter`].
        pub fn retry_backoff(initial: Duration);

        /// Sets the maximum delay before a retry. Default: 1 min under [`OnError::Retry`], and 10 s under
        /// [`OnError::DeadLetter`].
        pub fn retry_backoff_max(max: Duration);

        /// Cancels and reports a handler call that runs for longer than `timeout`. The handler must call
        /// [`check_cancelled`](crate::Message::check_cancelled). Default: no limit.
        pub fn handler_timeout(timeout: Duration);

        /// Limits the deliveries of a message that crashes the process or hangs the handler. Default: 5, or no limit
        /// with [`Commit::Never`].
        pub fn max_deliveries(max: u32);

        /// Sets the number of dead letters at which a failed message blocks its partition. Default: 100,000.
        pub fn dead_letters_max_len(max: u64);

        /// Sets whether a full dead-letter stream permanently deletes its oldest entries instead of
        /// blocking the partition. Default: `false`.
        pub fn dead_letters_evict(evict: bool);

        /// Sets the approximate age at which dead letters are deleted. Default: zero (no limit).
        pub fn dead_letters_max_age(age: Duration);

        /// Sets how partitions are assigned to instances. Default: [`Assignment::Lease`].
        pub fn assignment(assignment: Assignment);

        /// Sets the lease lifetime. Default: 30 s.
        pub fn lease_ttl(ttl: Duration);

        /// Sets how long this instance may be silent before other instances take its partitions. Default: 6 s.
        pub fn takeover_timeout(timeout: Duration);

        /// Sets the maximum number of partitions this instance owns. Default: no limit.
        pub fn max_partitions(partitions: u32);

        /// Sets whether the partition of a [stalled](Self::degraded_stalled) handler is released to another instance.
        /// Default: `false`.
        pub fn release_stalled(on: bool);

        /// Sets how long shutdown waits for running handlers. Default: 10 s.
        pub fn shutdown_timeout(timeout: Duration);

        /// Sets the lag above which a partition is degraded. Zero disables the check. Default: 2 min.
        pub fn degraded_lag(max: Duration);

        /// Sets how long a handler call may run before its partition is degraded. Zero disables the check.
        /// Default: 5 min.
        pub fn degraded_stalled(after: Duration);

        /// Sets how long a caught-up consumer may receive no messages before it is degraded. Default:
        /// zero (disabled).
        pub fn degraded_silence(after: Duration);

        /// Sets how long a partition may be blocked before it changes from degraded to unhealthy.
        /// Zero disables the check. Default: 5 min.
        pub fn unhealthy_blocked(after: Duration);

        /// Sets how long a running partition may lag without any progress before it is unhealthy.
        /// Default: zero (disabled).
        pub fn unhealthy_behind(after: Duration);
    }

    // For this crate's tests, which cannot wait for the built-in values.
    setters! {
        #[doc(hidden)] pub fn lease_renew(interval: Duration);
        #[doc(hidden)] pub fn claim_interval(interval: Duration);
        #[doc(hidden)] pub fn retry_jitter(percent: u32);
        #[doc(hidden)] pub fn retry_max_waiting(retries: u64);
        #[doc(hidden)] pub fn degraded_pending(max: Duration);
        #[doc(hidden)] pub fn degraded_deliveries(deliveries: u32);
        #[doc(hidden)] pub fn degraded_dead_letters(count: u32);
    }

    fn with(
        mut self,
        change: impl FnOnce(ConsumerSettings) -> ConsumerSettings + Send + 'static,
    ) -> Self {
        self.overrides.push(Box::new(change));
        self
    }
}
