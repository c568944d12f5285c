//! Gathers the state of topics and consumers, without printing it.
//!
//! `problems` finds the problems in one sample, and `rates` compares successive samples.

pub(crate) mod problems;
pub(crate) mod rates;

use std::time::{Duration, SystemTime};

use streamlane::{
    ErrorKind,
    admin::{
        Admin,
        consumers::{ConsumerProgress, LaneReport, PartitionProgress, ProgressState},
        topics::TopicDescription,
    },
    metrics::Backlog,
};

pub(crate) use self::problems::{Problem, Severity, command_line};
use crate::{
    exit::{CliError, Exit, Result},
    output::format::{format_count, with_commas},
};

const PAGE_LEN: usize = 1000;

/// One sample of the selected topics and consumers.
#[derive(Clone, Default, Debug)]
pub(crate) struct Overview {
    pub(crate) topics: Vec<TopicStatus>,
    /// Errors first. Includes the topics and consumers that could not be read.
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
        let mut overview = Self::default();
        for name in topic.map_or_else(|| topic_names(admin), |name| Ok(vec![name.into()]))? {
            let mut status = TopicStatus {
                name,
                ..TopicStatus::default()
            };
            match status.read(admin, consumer, &mut overview.problems) {
                Err(e) if topic.is_some() => return Err(e),
                // The topic was deleted, but is still registered.
                Err(CliError::NotFound(_)) => continue,
                Err(e) => {
                    // If the server no longer replies, each remaining topic would wait for its own timeout.
                    admin.topics(None, 1)?;
                    (overview.problems).push(Problem::unreadable(&status.name, None, &e));
                }
                Ok(()) => {}
            }
            overview.problems.extend(problems::find(&status));
            overview.topics.push(status);
        }
        overview.problems.sort_by_key(|problem| problem.severity);
        Ok(overview)
    }

    /// Starts the command of each problem with `program` instead of `streamlane`.
    pub(crate) fn with_program(mut self, program: &str) -> Self {
        for problem in &mut self.problems {
            problem.command = problem.command.replacen("streamlane", program, 1);
        }
        self
    }

    pub(crate) fn consumers(&self) -> impl Iterator<Item = &ConsumerProgress> {
        self.topics.iter().flat_map(|topic| &topic.consumers)
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.problems.iter().all(|p| p.severity != Severity::Error)
    }

    pub(crate) fn exit_status(&self) -> Exit {
        if self.problems.iter().any(Problem::is_failed_query) {
            return Exit::Incomplete;
        }
        Exit::success_if(self.is_healthy())
    }
}

impl TopicStatus {
    /// Adds the errors that affect only a part of the topic to `problems`.
    fn read(
        &mut self,
        admin: &Admin,
        only: Option<&str>,
        problems: &mut Vec<Problem>,
    ) -> Result<()> {
        let topic = &*self.name;
        // After a connection error, each further query would wait for its own timeout.
        let mut check = |consumer, e: streamlane::Error| match e.kind() {
            ErrorKind::Connect | ErrorKind::Io | ErrorKind::Timeout => Err(e),
            _ => {
                problems.push(Problem::unreadable(topic, consumer, &e));
                Ok(())
            }
        };
        let description = admin.describe(topic)?;
        self.description = Some(description.ok_or_else(|| CliError::no_topic(topic))?);
        let names = only.map_or_else(|| admin.consumers(topic), |name| Ok(vec![name.into()]))?;
        for name in &names {
            match admin.progress(topic, name) {
                Ok(progress) => self.consumers.push(progress),
                Err(e) if only.is_some() => return Err(e.into()),
                Err(e) => check(Some(&**name), e)?,
            }
        }
        match admin.backlogs(topic) {
            Ok(backlogs) => self.backlogs = backlogs,
            Err(e) => problems.push(Problem::unreadable(topic, None, &e)),
        }
        Ok(())
    }
}

/// Returns the names of all registered topics.
pub(crate) fn topic_names(admin: &Admin) -> Result<Vec<String>> {
    let (mut topics, mut after) = (Vec::new(), None);
    loop {
        let page = admin.topics(after.as_deref(), PAGE_LEN)?;
        topics.extend(page.items);
        after = page.next;
        if after.is_none() {
            return Ok(topics);
        }
    }
}

/// Returns the most severe state of a consumer's partitions.
pub(crate) fn worst_state(progress: &ConsumerProgress) -> ProgressState {
    let retries = progress.retry_lanes.iter().filter(|lane| !lane.is_stale);
    let partitions = progress.partitions.iter().map(|p| p.state);
    partitions
        .chain(retries.filter_map(|lane| lane.state))
        .min()
        .unwrap_or_default()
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

/// Returns the lag of all partitions, or a lower bound if the lag of some is unknown.
pub(crate) fn known_lag(progress: &ConsumerProgress) -> Option<u64> {
    let known = (progress.partitions.iter()).filter_map(|p| p.lag.or(p.lag_above));
    known.reduce(u64::saturating_add)
}

/// Formats the lag of all partitions as an exact value or a lower bound.
pub(crate) fn total_lag(progress: &ConsumerProgress) -> String {
    let least = progress.lag().map_or("at least ", |_| "");
    format!("{least}{}", with_commas(known_lag(progress).unwrap_or(0)))
}

/// Formats the lag as an exact value, a lower bound or `?`.
pub(crate) fn lag(p: &PartitionProgress) -> String {
    match (p.lag, p.lag_above) {
        (None, Some(n)) => format!(">{}", with_commas(n)),
        (lag, _) => format_count(lag),
    }
}

/// Returns the age of the oldest unprocessed message.
pub(crate) fn oldest_age(p: &PartitionProgress, now: SystemTime) -> Option<Duration> {
    match (p.oldest, p.state) {
        (Some(id), _) => Some(
            now.duration_since(id.checked_timestamp()?)
                .unwrap_or_default(),
        ),
        (None, ProgressState::CaughtUp) => Some(Duration::ZERO),
        (None, _) => None,
    }
}

/// Returns the age of the oldest unprocessed message of all partitions.
pub(crate) fn max_age(c: &ConsumerProgress) -> Option<Duration> {
    c.partitions.iter().map(|p| oldest_age(p, c.at)).max()?
}
