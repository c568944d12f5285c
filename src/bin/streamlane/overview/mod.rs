//! Gathers the state of topics and consumers, without printing it.
//!
//! `parallel` reads several topics at a time, `handover` waits for partitions that change their owner, `problems` finds
//! the problems in one sample, and `rates` compares successive samples.

mod handover;
mod parallel;
pub(crate) mod problems;
pub(crate) mod rates;

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, SystemTime},
};

use streamlane::{
    __private::{LaneReport, StatusReader, WriteRejection},
    ErrorKind,
    admin::{
        Admin,
        consumers::{ConsumerKind, ConsumerProgress, PartitionProgress},
        topics::TopicDescription,
    },
    consumer::Member,
    health::Cause,
    metrics::{Backlog, ServerMemory},
};

pub(crate) use self::{
    handover::Unassigned,
    problems::{Problem, Severity},
};
use crate::{
    exit::{CliError, Exit, Result},
    output::format::{format_bytes, format_count, with_commas},
};

const PAGE_LEN: usize = 1000;

/// One sample of the selected topics and consumers.
#[derive(Clone, Default, Debug)]
pub(crate) struct Overview {
    pub(crate) topics: Vec<TopicStatus>,
    /// Errors first, and then by cause. Includes the topics and consumers that could not be read.
    pub(crate) problems: Vec<Problem>,
}

/// The parts of a topic that could be read.
#[derive(Clone, Default, Debug)]
pub(crate) struct TopicStatus {
    pub(crate) name: String,
    pub(crate) description: Option<TopicDescription>,
    /// By partition. Empty if the topic has no backlog limit.
    pub(crate) backlogs: Vec<Backlog>,
    pub(crate) consumers: Vec<ConsumerProgress>,
    /// The servers of the topic that reject all writes, by cluster node.
    pub(crate) write_rejections: BTreeMap<Option<String>, WriteRejection>,
}

impl Overview {
    /// Reads all topics and consumers, or the named ones. `admin` should come from [`Admin::for_monitoring`].
    ///
    /// Fails only if the list of topics or a named item cannot be read. Other errors become problems.
    pub(crate) fn gather(
        admin: &Admin,
        topic: Option<&str>,
        consumer: Option<&str>,
    ) -> Result<Self> {
        let names = match topic {
            Some(name) => vec![name.into()],
            None => topic_names(admin)?,
        };

        let reader = admin.status_reader();
        let parts = parallel::read_topics(&names, |name| {
            let mut part = Self::default();
            let mut status = TopicStatus {
                name: name.into(),
                ..TopicStatus::default()
            };
            match status.read(&reader, consumer, &mut part.problems) {
                Err(e) if topic.is_some() => return Err(e),
                // The topic was deleted, but is still registered.
                Err(CliError::NotFound(_)) => return Ok(part),
                Err(e) => {
                    // If the server no longer replies, each remaining topic would wait for its own timeout.
                    admin.topics(None, 1)?;
                    part.problems.push(Problem::failed_query(name, None, &e));
                }
                Ok(()) => {}
            }
            part.topics.push(status);
            Ok(part)
        })?;

        let mut overview = Self::default();
        for part in parts {
            overview.topics.extend(part.topics);
            overview.problems.extend(part.problems);
        }

        overview.find_problems();
        Ok(overview)
    }

    /// Waits a few seconds for the partitions that live instances may be about to acquire. Returns at once if there
    /// are none, or if they were already unassigned in the `previous` sample.
    pub(crate) fn wait_for_handovers(&mut self, admin: &Admin, previous: &Unassigned) {
        handover::wait(admin, &mut self.topics, previous);
        self.find_problems();
    }

    /// Replaces all problems except the failed queries.
    fn find_problems(&mut self) {
        self.problems.retain(|p| p.is_failed_query);
        self.problems.extend(problems::find(self));
        self.problems.sort_by_key(|p| (p.severity, p.cause));
    }

    /// Returns the memory of the fullest server that stores one of the topics.
    pub(crate) fn server_memory(&self) -> Option<ServerMemory> {
        let all = self
            .topics
            .iter()
            .filter_map(|t| t.description.as_ref()?.server_memory);
        all.max_by_key(|memory| (memory.percent(), memory.used))
    }

    pub(crate) fn consumers(&self) -> impl Iterator<Item = &ConsumerProgress> {
        self.topics.iter().flat_map(|topic| &topic.consumers)
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.problems.iter().all(|p| p.severity != Severity::Error)
    }

    pub(crate) fn exit_status(&self) -> Exit {
        if self.problems.iter().any(|p| p.is_failed_query) {
            return Exit::Incomplete;
        }
        Exit::success_if(self.is_healthy())
    }
}

impl TopicStatus {
    fn has_existing_streams(&self) -> bool {
        self.description
            .as_ref()
            .is_some_and(|d| d.has_existing_streams)
    }

    /// Adds the errors that affect only a part of the topic to `problems`.
    fn read(
        &mut self,
        reader: &StatusReader,
        only: Option<&str>,
        problems: &mut Vec<Problem>,
    ) -> Result<()> {
        let topic = &*self.name;
        // After a connection error, each further query would wait for its own timeout.
        let mut check = |consumer, e: streamlane::Error| match e.kind() {
            ErrorKind::Connect | ErrorKind::Io | ErrorKind::Timeout => Err(e),
            _ => {
                problems.push(Problem::failed_query(topic, consumer, &e.into()));
                Ok(())
            }
        };

        let reader = reader
            .topic(topic)?
            .ok_or_else(|| CliError::no_topic(topic))?;
        self.description = Some(reader.description().clone());
        let names = match only {
            Some(name) => vec![name.into()],
            None => reader.consumers().to_vec(),
        };
        for name in &names {
            match reader.progress(name) {
                Ok(progress) => self.consumers.push(progress),
                Err(e) if only.is_some() => return Err(e.into()),
                Err(e) => check(Some(&**name), e)?,
            }
        }

        match reader.write_rejections() {
            Ok(rejections) => self.write_rejections = rejections,
            Err(e) => check(None, e)?,
        }

        match reader.backlogs() {
            Ok(backlogs) => self.backlogs = backlogs,
            Err(e) => problems.push(Problem::failed_query(topic, None, &e.into())),
        }
        Ok(())
    }
}

/// Returns the names of all registered topics.
pub(crate) fn topic_names(admin: &Admin) -> Result<Vec<String>> {
    let mut topics = Vec::new();
    let mut after = None;
    loop {
        let page = admin.topics(after.as_deref(), PAGE_LEN)?;
        topics.extend(page.items);
        after = page.next;
        if after.is_none() {
            return Ok(topics);
        }
    }
}

/// Returns the first cause among a consumer's partitions and retry lanes.
pub(crate) fn first_cause(progress: &ConsumerProgress) -> Cause {
    let retries = progress.retry_lanes.iter().filter(|lane| !lane.is_stale);
    let partitions = progress.partitions.iter().map(PartitionProgress::cause);
    partitions
        .chain(retries.map(LaneReport::cause))
        .min()
        .unwrap_or_default()
}

/// Returns the reports of a consumer's partitions and retry lanes.
pub(crate) fn lanes(progress: &ConsumerProgress) -> impl Iterator<Item = &LaneReport> {
    let of_partitions = progress.partitions.iter().flat_map(|p| &p.lanes);
    of_partitions.chain(&progress.retry_lanes)
}

/// Returns the number of a consumer's lanes that wait to retry a message.
fn blocked_lanes(progress: &ConsumerProgress) -> usize {
    let is_blocked = |lane: &&LaneReport| !lane.is_stale && lane.cause() == Cause::Blocked;
    lanes(progress).filter(is_blocked).count()
}

/// Formats the used memory, and its share of `maxmemory`.
pub(crate) fn format_memory(memory: ServerMemory) -> String {
    let used = format_bytes(Some(memory.used));
    let limit = format_bytes(memory.limit);
    match memory.percent() {
        Some(percent) => format!("{used} of {limit} ({percent}%)"),
        None => format!("{used}, no limit"),
    }
}

/// Returns the time and text of the latest handler error of the lanes.
pub(crate) fn last_error<'a>(
    lanes: impl IntoIterator<Item = &'a LaneReport>,
) -> Option<&'a (SystemTime, String)> {
    lanes
        .into_iter()
        .filter_map(|lane| lane.last_error.as_ref())
        .max()
}

/// Returns the instances that have a heartbeat and have not stopped reporting.
pub(crate) fn live_members(progress: &ConsumerProgress) -> Vec<&Member> {
    let is_live = |member: &&Member| progress.silent.iter().all(|(silent, _)| silent != *member);
    progress.members.iter().filter(is_live).collect()
}

/// The lag of several partitions or consumers. Displays as an exact value, a lower bound or `?`.
#[derive(Clone, Copy, Default)]
pub(crate) struct Lag {
    /// The sum of the known parts, or `None` if no part is known.
    pub(crate) counted: Option<u64>,
    /// Whether a part is unknown, or was counted only up to a bound.
    is_partial: bool,
}

impl Lag {
    pub(crate) fn of(progress: &ConsumerProgress) -> Self {
        let parts = progress.partitions.iter();
        let known = parts.filter_map(|p| p.lag.or(p.lag_above));
        Self {
            counted: progress.lag().or(known.reduce(u64::saturating_add)),
            // A consumer that stores no progress has no lag that a sum could miss.
            is_partial: progress.lag().is_none() && progress.kind != ConsumerKind::Ephemeral,
        }
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        let known = self.counted.into_iter().chain(other.counted);
        Self {
            counted: known.reduce(u64::saturating_add),
            is_partial: self.is_partial || other.is_partial,
        }
    }
}

impl fmt::Display for Lag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_partial && self.counted.is_some() {
            f.write_str("at least ")?;
        }
        f.write_str(&format_count(self.counted))
    }
}

/// Formats the lag of all partitions as an exact value, a lower bound or `?`.
pub(crate) fn total_lag(progress: &ConsumerProgress) -> String {
    Lag::of(progress).to_string()
}

/// Formats the lag as an exact value, a lower bound or `?`.
pub(crate) fn lag(p: &PartitionProgress) -> String {
    match (p.lag, p.lag_above) {
        (None, Some(n)) => format!("at least {}", with_commas(n)),
        (lag, _) => format_count(lag),
    }
}

/// Returns the name of a consumer's mode for all text, JSON and pages. It is the value of `delivery` where that is known.
///
/// Redis records only that a consumer has a group. The leases of its instances show which kind of queue it is.
pub(crate) fn mode(c: &ConsumerProgress) -> &'static str {
    match c.kind {
        ConsumerKind::Group if !c.registered => "foreign_group",
        ConsumerKind::Group if c.members.is_empty() => "queue",
        ConsumerKind::Group if c.partitions.iter().any(|p| p.owner.is_some()) => "leased_queue",
        ConsumerKind::Group => "work_queue",
        ConsumerKind::Ephemeral => "ephemeral",
        _ => "ordered",
    }
}

/// Returns the age of the oldest unfinished message of all partitions.
pub(crate) fn max_age(c: &ConsumerProgress) -> Option<Duration> {
    c.partitions.iter().map(|p| p.oldest_age(c.at)).max()?
}

/// Returns the partition and the problem of each message that is retried in place. No retry is stored for it, so only the
/// report of its instance shows it.
pub(crate) fn retries_in_place(
    consumer: &ConsumerProgress,
) -> impl Iterator<Item = (u32, &streamlane::health::Problem)> {
    consumer.partitions.iter().flat_map(|p| {
        let lanes = p.lanes.iter().filter(|lane| !lane.is_stale);
        let problems = lanes.flat_map(|lane| &lane.problems);
        let blocked = problems.filter(|problem| problem.cause == Cause::Blocked);
        blocked.map(|problem| (p.partition, problem))
    })
}
