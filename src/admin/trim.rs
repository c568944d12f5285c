//! Manual trimming of a topic.

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use super::{
    Admin, AdminContext, DEFAULT_TIMEOUT, count,
    topics::{no_such_partition, topic_not_found},
};
use crate::{
    commands::{StreamInfo, TrimOptions, TrimStrategy, trim, trim_oldest},
    error::{Error, ErrorKind, Result},
    metrics::TrimReason,
    net::{Connection, Interrupt},
    retention::{
        PartitionRef, RetentionPolicy, RetentionReport, TrimJob, UnregisteredConsumers,
        all_readers, is_any_between, server_ms, slowest, sweep,
    },
    runtime::{Deadline, clock, log},
    topic::{ConsumerScan, LimitsCache},
    wire::{StreamId, check_topic},
};

/// Maximum entries that a preview counts per partition.
const COUNT_LIMIT: u64 = 250_000;

/// The messages that a trim keeps in each partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum TrimTo {
    /// Keep this many of the newest messages.
    Length(u64),
    /// Keep messages up to this age, measured by the server's clock.
    Age(Duration),
}

impl Admin {
    /// Runs one retention pass on a topic, regardless of which instance holds the trimmer lease.
    ///
    /// Deletes entries older than `RetentionSeconds`. Unread entries are kept unless
    /// `ClampReleaseThreshold` is exceeded. Runs a throttled `SCAN` to find unregistered consumers.
    /// Blocks for at most 30 s.
    ///
    /// # Errors
    ///
    /// A topic with no recorded or configured `RetentionSeconds`, or `Trim` `None`; a server that cannot be reached or refuses,
    /// or that has more keys than can be looked through: some partitions may have been trimmed.
    pub fn trim_now(&self, topic: impl AsRef<str>) -> Result<Vec<RetentionReport>> {
        let topic = topic.as_ref();
        check_topic(topic)?;
        let shared = &*self.shared;
        let settings = shared.settings.topic(topic);
        let limits = LimitsCache::new(&shared.keys, topic, &settings).read_only();
        let no_age_limit = || {
            Error::config(format!(
                "Streams:Topics:{topic}:RetentionSeconds: topic {topic:?} has no retention \
                 period; set one, or trim to an explicit age or length"
            ))
        };
        let deadline = Deadline::after(DEFAULT_TIMEOUT);
        let work = || -> Result<Vec<RetentionReport>> {
            let mut c = shared.connect(topic, deadline)?;
            let (partitions, co_located) =
                select_partitions(shared, &mut c, topic, None, deadline)?;
            let limits = limits.load(&mut c, partitions.len() as u32, deadline)?;
            let policy = RetentionPolicy::from_settings(limits).ok_or_else(no_age_limit)?;
            let names = scan_consumers(shared, &mut c, topic, deadline)?;
            let unregistered = UnregisteredConsumers {
                names: &names,
                complete: true,
            };
            let cutoff = policy.cutoff(server_ms(&mut c, deadline.remaining())?);
            let mut done = Vec::new();
            for partition in partitions {
                let stream = shared.keys.stream(topic, partition, co_located);
                let place = PartitionRef {
                    keys: &shared.keys,
                    topic,
                    partition,
                    stream: stream.as_bytes(),
                };
                let cut = TrimJob {
                    connection: &mut c,
                    stream: stream.as_bytes(),
                    counts: &shared.trims.for_partition(topic, partition),
                    timeout: deadline.remaining(),
                    should_continue: &mut |_| !deadline.remaining().is_zero(),
                    trimmed: 0,
                };
                let swept = sweep(cut, &place, (&policy, cutoff), unregistered);
                done.push(swept.map_err(|e| e.with_key(stream.as_bytes()))?);
            }
            Ok(done)
        };
        work().map_err(|e| e.with_operation("trim"))
    }

    /// Returns a builder that trims a topic to a length or age.
    ///
    /// Call [`preview`](TrimTopic::preview) or [`apply`](TrimTopic::apply) to run it.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// use streamlane::Streams;
    /// use streamlane::admin::TrimTo;
    ///
    /// let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let trim = streams.admin().trim("orders", TrimTo::Length(10_000));
    /// for p in trim.preview()? {
    ///     println!("{p}");
    /// }
    /// trim.apply()?;
    /// # Ok(()) }
    /// ```
    pub fn trim(&self, topic: impl Into<String>, to: TrimTo) -> TrimTopic {
        TrimTopic {
            shared: Arc::clone(&self.shared),
            topic: topic.into(),
            to,
            partition: None,
            force: false,
            timeout: DEFAULT_TIMEOUT,
        }
    }
}

/// A builder that trims a topic, created by [`Admin::trim`].
///
/// Unread entries are kept unless the trim is [forced](Self::force). A throttled `SCAN` finds the
/// positions of unregistered consumers. Entries are deleted in small steps to avoid blocking the
/// server.
#[derive(Clone)]
#[must_use = "this builder does nothing until `preview` or `apply` is called"]
pub struct TrimTopic {
    shared: Arc<AdminContext>,
    topic: String,
    to: TrimTo,
    partition: Option<u32>,
    force: bool,
    timeout: Duration,
}

/// The expected or actual effect of a trim on one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartitionTrim {
    /// The partition.
    pub partition: u32,
    /// The stream length before the trim.
    pub length: u64,
    /// The number of deleted messages.
    pub trimmed: u64,
    /// Whether `trimmed` is exact. In a preview it may be a lower bound.
    pub exact: bool,
    /// The lowest committed position of all consumers. `None` if no consumer stores progress or the
    /// trim is forced.
    pub committed: Option<StreamId>,
    /// The slowest consumers, if they limit the trim.
    pub held_by: Vec<String>,
}

impl fmt::Display for PartitionTrim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let least = if self.exact { "" } else { "at least " };
        let Self {
            partition,
            length,
            trimmed,
            ..
        } = self;
        write!(f, "partition {partition}: {least}{trimmed} of {length}")?;
        if let [first, ..] = &self.held_by[..] {
            let committed = self.committed.unwrap_or_default();
            let others = self.held_by.len() - 1;
            write!(f, ", held back by {first}")?;
            if others > 0 {
                write!(f, " and {others} more")?;
            }
            write!(f, " at {committed}")?;
        }
        Ok(())
    }
}

pub(super) struct TrimBounds {
    partition: u32,
    pub(super) stream: String,
    pub(super) extent: StreamInfo,
    /// The lowest committed position of all consumers.
    pub(super) low_watermark: Option<StreamId>,
    held_by: Vec<String>,
    /// Entries below this ID are deleted.
    from: StreamId,
    /// The maximum number of entries to delete.
    limit: u64,
}

impl TrimTopic {
    /// Trims only this partition. Default: all partitions.
    pub fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Also deletes unread entries. The affected consumers report a gap.
    pub fn force(mut self) -> Self {
        self.force = true;
        self
    }

    /// Sets the timeout of [`preview`](Self::preview) and [`apply`](Self::apply). Default: 30 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Reports how many entries would be deleted, without deleting them.
    ///
    /// Blocks for at most the timeout. After half of it, counting stops and the counts are lower
    /// bounds.
    ///
    /// # Errors
    ///
    /// Fails if the topic or partition does not exist, the keyspace scan times out, or Redis is
    /// unreachable or returns an error.
    pub fn preview(&self) -> Result<Vec<PartitionTrim>> {
        self.run("preview a trim", |c, deadline| {
            let until = Deadline::after(self.timeout / 2);
            let mut all = Vec::new();
            for plan in self.plan(c, deadline)? {
                let upto = plan.from.before();
                let limit = plan.limit.min(COUNT_LIMIT);
                let between = (StreamId::MIN, upto);
                let (trimmed, counted) = count::count(
                    c,
                    &plan.stream,
                    between,
                    &plan.extent,
                    limit,
                    [until, deadline],
                )?;
                let exact = counted || trimmed >= plan.limit;
                let trimmed = trimmed.min(plan.limit);
                all.push(plan.into_report(trimmed, exact));
            }
            Ok(all)
        })
    }

    /// Trims each partition and returns the deleted counts. Blocks for at most the timeout.
    ///
    /// # Errors
    ///
    /// Same as [`preview`](Self::preview). Some entries may already be deleted. Safe to retry.
    pub fn apply(&self) -> Result<Vec<PartitionTrim>> {
        self.run("trim", |c, deadline| {
            let mut all = Vec::new();
            let done = self.trim_each(c, deadline, &mut all);
            // Log even after an error, so that operators can trace the deleted messages.
            let deleted: u64 = all.iter().map(|p| p.trimmed).sum();
            log::warn!(
                "topic trimmed on request (event=topic_trimmed topic={} count={deleted} \
                 to={:?} forced={}){}",
                self.topic,
                self.to,
                self.force,
                if done.is_err() {
                    "; the trim failed partway and may have deleted more"
                } else {
                    ""
                }
            );
            done.map(|()| all)
        })
    }

    /// Trims each partition and appends its result to `all`, including a partial result on timeout.
    fn trim_each(
        &self,
        c: &mut Connection,
        deadline: Deadline,
        all: &mut Vec<PartitionTrim>,
    ) -> Result<()> {
        let reason = match self.to {
            TrimTo::Length(_) => TrimReason::MaxLen,
            TrimTo::Age(_) => TrimReason::Age,
        };
        let (mut before, mut is_cancelled) = (0, false);
        for plan in self.plan(c, deadline)? {
            if !self.shared.report_progress(before) {
                break;
            }
            let mut should_continue = |deleted| {
                is_cancelled = !self.shared.report_progress(before + deleted);
                !is_cancelled && !deadline.remaining().is_zero()
            };
            let (stream, timeout) = (plan.stream.as_bytes(), deadline.remaining());
            let exact = true;
            let options = TrimOptions { exact, timeout };
            let trimmed = match self.to {
                TrimTo::Length(n) if self.force || plan.low_watermark.is_none() => trim(
                    c,
                    stream,
                    TrimStrategy::MaxLen(n),
                    options,
                    &mut should_continue,
                ),
                TrimTo::Length(_) => trim_oldest(
                    c,
                    stream,
                    (plan.from, plan.limit),
                    timeout,
                    &mut should_continue,
                ),
                TrimTo::Age(_) => trim(
                    c,
                    stream,
                    TrimStrategy::MinId(plan.from),
                    options,
                    &mut should_continue,
                ),
            };
            let trimmed = trimmed.map_err(|e| e.with_key(stream))?;
            let counts = self.shared.trims.for_partition(&self.topic, plan.partition);
            counts.add(reason, trimmed);
            let partition = plan.partition;
            before += trimmed;
            all.push(plan.into_report(trimmed, true));
            if is_cancelled {
                break;
            }
            if deadline.remaining().is_zero() {
                let message = format!("timed out while trimming partition {partition}");
                return Err(Error::new(ErrorKind::Timeout, "trim", message));
            }
        }
        Ok(())
    }

    fn run<T>(
        &self,
        operation: &'static str,
        f: impl FnOnce(&mut Connection, Deadline) -> Result<T>,
    ) -> Result<T> {
        check_topic(&self.topic)?;
        let deadline = Deadline::after(self.timeout);
        let mut connection = self.shared.connect(&self.topic, deadline)?;
        f(&mut connection, deadline).map_err(|e| e.with_operation(operation))
    }

    /// Computes the trim bounds of each selected partition.
    pub(super) fn plan(&self, c: &mut Connection, deadline: Deadline) -> Result<Vec<TrimBounds>> {
        let (shared, topic) = (&*self.shared, &*self.topic);
        let (partitions, co_located) =
            select_partitions(shared, c, topic, self.partition, deadline)?;
        let names = if self.force {
            BTreeSet::new()
        } else {
            scan_consumers(shared, c, topic, deadline)?
        };
        let now = server_ms(c, deadline.remaining())?;
        let mut plans = Vec::new();
        for partition in partitions {
            let stream = shared.keys.stream(topic, partition, co_located);
            let extent = StreamInfo::fetch(c, stream.as_bytes(), deadline.remaining())?;
            let end = extent.newest.map_or(StreamId::MIN, StreamId::next);
            let (wanted, limit) = match self.to {
                TrimTo::Length(n) => (end, extent.length().saturating_sub(n)),
                TrimTo::Age(age) => {
                    let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                    (StreamId::new(now.saturating_sub(age), 0), extent.length())
                }
            };
            let mut plan = TrimBounds {
                partition,
                stream,
                extent,
                low_watermark: None,
                held_by: Vec::new(),
                from: wanted,
                limit,
            };
            if !self.force {
                let place = PartitionRef {
                    keys: &shared.keys,
                    topic,
                    partition,
                    stream: plan.stream.as_bytes(),
                };
                let unregistered = UnregisteredConsumers {
                    names: &names,
                    complete: true,
                };
                let readers = all_readers(c, &place, unregistered, deadline.remaining())?;
                if let Some((low_watermark, names)) = slowest(&readers) {
                    plan.low_watermark = Some(low_watermark);
                    let stream = plan.stream.as_bytes();
                    // A consumer limits the trim only if it has unread entries in the trimmed
                    // range.
                    if low_watermark < wanted
                        && is_any_between(c, stream, (low_watermark, wanted), deadline.remaining())?
                    {
                        plan.from = low_watermark;
                        plan.held_by = names.into_iter().map(String::from).collect();
                    }
                }
            }
            plans.push(plan);
        }
        Ok(plans)
    }
}

impl TrimBounds {
    fn into_report(self, trimmed: u64, exact: bool) -> PartitionTrim {
        let is_held = trimmed < self.limit;
        PartitionTrim {
            partition: self.partition,
            length: self.extent.length(),
            trimmed,
            exact,
            committed: self.low_watermark,
            held_by: if is_held { self.held_by } else { Vec::new() },
        }
    }
}

impl fmt::Debug for TrimTopic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TrimTopic")
            .field("topic", &self.topic)
            .field("to", &self.to)
            .field("partition", &self.partition)
            .field("force", &self.force)
            .finish_non_exhaustive()
    }
}

/// Returns the selected partitions and whether they are co-located.
pub(super) fn select_partitions(
    shared: &AdminContext,
    c: &mut Connection,
    topic: &str,
    only: Option<u32>,
    deadline: Deadline,
) -> Result<(Vec<u32>, bool)> {
    let layout = shared.layout(c, topic, deadline)?;
    let (n, co_located) = (layout.partitions, layout.co_located);
    if n == 0 {
        return Err(topic_not_found(topic));
    }
    match only {
        None => Ok(((0..n).collect(), co_located)),
        Some(p) if p < n => Ok((vec![p], co_located)),
        Some(p) => Err(no_such_partition(topic, p, n)),
    }
}

/// Everybody who has positions or leases on a topic, by their keys. Goes through all keys of the server, with pauses.
pub(super) fn scan_consumers(
    shared: &AdminContext,
    c: &mut Connection,
    topic: &str,
    deadline: Deadline,
) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    let (mut search, idle) = (
        ConsumerScan::new(&shared.keys, Some(topic)),
        Interrupt::default(),
    );
    while !search.done {
        let pause = search.next.saturating_duration_since(clock::now());
        if deadline.remaining() <= pause {
            let message = "timed out scanning the keyspace for unregistered consumers; increase the \
             timeout, or use `force` to trim without this check";
            return Err(Error::new(
                ErrorKind::Timeout,
                "scan for consumers",
                message,
            ));
        }
        idle.pause(pause);
        let found = search
            .step(c, &shared.keys, deadline.remaining())?
            .into_iter();
        names.extend(found.filter_map(|(t, consumer)| (t == topic).then_some(consumer)));
    }
    Ok(names)
}

/// Like [`strangers`], for listings: if `SCAN` is denied or too slow, logs an error and returns no names.
pub(super) fn discover_or_log(
    shared: &AdminContext,
    topic: &str,
    deadline: Deadline,
) -> Result<BTreeSet<String>> {
    // A timeout makes a connection unusable, so the scan has its own.
    let mut c = shared.connect(topic, deadline)?;
    let found = scan_consumers(
        shared,
        &mut c,
        topic,
        Deadline::after(deadline.remaining() / 2),
    );
    Ok(found.unwrap_or_else(|e| {
        log::error!(
            "RedisEvents consumers may be missing from the result: {e} (event=consumer_scan_failed \
             topic={topic}); grant +scan, or query the consumer by name"
        );
        BTreeSet::new()
    }))
}
