//! Changes the retention limits recorded for a topic.

use std::{fmt, time::Duration};

use super::{
    Admin, DEFAULT_TIMEOUT, count,
    trim::{TrimTo, select_partitions},
};
use crate::{
    config::{Settings, TopicSettings, Trim},
    error::{Error, ErrorKind, Result},
    net::{Connection, ShortReplyReader},
    retention::{RetentionPolicy, server_ms},
    runtime::{Deadline, log},
    topic::{RetentionLimits, RetentionRecord},
    wire::{StreamId, check_topic},
};

const OPERATION: &str = "alter a topic";

impl Admin {
    /// Prepares a change to a topic's retention limits. This is the only way to lower them.
    ///
    /// Running processes follow within their `TopicRefreshMs`. A process that starts later with a larger
    /// explicit setting raises the limit again.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let alter = streams.admin().alter("orders").max_len(50_000);
    /// println!("{}", alter.preview()?);
    /// alter.apply()?;
    /// # Ok(()) }
    /// ```
    pub fn alter(&self, topic: impl Into<String>) -> AlterTopic {
        AlterTopic {
            admin: self.clone(),
            topic: topic.into(),
            changes: RetentionRecord::default(),
            force: false,
            timeout: DEFAULT_TIMEOUT,
        }
    }
}

/// A change to a topic's retention limits; see [`Admin::alter`]. Limits that are not set stay as they are.
#[derive(Clone, Debug)]
#[must_use = "does nothing until `preview` or `apply` is called"]
pub struct AlterTopic {
    admin: Admin,
    topic: String,
    changes: RetentionRecord,
    force: bool,
    timeout: Duration,
}

/// The effect that an [`AlterTopic`] would have.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct AlterPreview {
    /// The current limits.
    pub before: RetentionLimits,
    /// The new limits.
    pub after: RetentionLimits,
    /// The number of messages that the new limits delete, over all partitions.
    pub deleted: u64,
    /// How many of those at least one consumer has not processed.
    pub unprocessed: u64,
    /// False if counting timed out. The counts are estimates then.
    pub exact: bool,
}

impl fmt::Display for AlterPreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let about = if self.exact { "" } else { "about " };
        write!(
            f,
            "before: {}\nafter:  {}\ndeletes {about}{} messages, {} of them not processed by a consumer",
            self.before, self.after, self.deleted, self.unprocessed
        )
    }
}

impl AlterTopic {
    /// Sets the number of messages each partition keeps. Switches an untrimmed topic to [`Trim::Approx`].
    pub fn max_len(mut self, messages: u64) -> Self {
        self.changes.max_len = Some(messages);
        self
    }

    /// Sets how publishers trim. With [`Trim::None`] the topic grows until the server is full.
    pub fn trim(mut self, trim: Trim) -> Self {
        self.changes.trim = Some(trim);
        self
    }

    /// Sets the age limit in whole seconds, or removes it. Processes with `BackgroundTrimIntervalSeconds` and
    /// [`Admin::trim_now`] enforce it.
    pub fn retention(mut self, age: Option<Duration>) -> Self {
        self.changes.seconds = Some(age.map_or(u64::MAX, |age| age.as_secs()));
        self
    }

    /// Sets the fraction of the length limit at which trimming by age stops waiting for consumers.
    pub fn clamp_release_threshold(mut self, fraction: f64) -> Self {
        self.changes.threshold = Some(fraction);
        self
    }

    /// Applies the change even if it deletes messages that a consumer has not processed.
    pub fn force(mut self) -> Self {
        self.force = true;
        self
    }

    /// Sets the timeout of [`preview`](Self::preview) and [`apply`](Self::apply). Default: 30 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Reports what the change would delete, without changing anything. Blocks for at most the timeout.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] for an unknown topic and [`ErrorKind::Config`] for an invalid limit.
    /// [`ErrorKind::Argument`] if a partition is far longer than the recorded limit and no
    /// [`max_len`](Self::max_len) is given. Also fails if Redis is unreachable or rejects a command.
    pub fn preview(&self) -> Result<AlterPreview> {
        self.run(|c, records, by| self.count(c, records, by))
    }

    /// Records the new limits and trims the partitions to a new length limit. Returns the number of messages
    /// this call deleted. Blocks for at most the timeout.
    ///
    /// # Errors
    ///
    /// As for [`preview`](Self::preview), and [`ErrorKind::Argument`] if unprocessed messages would be deleted
    /// without [`force`](Self::force). The call is safe to repeat.
    pub fn apply(&self) -> Result<u64> {
        self.run(|c, [stored, changes], by| {
            let topic = &self.topic;
            let preview = self.count(c, [stored, changes], by)?;
            if preview.unprocessed > 0 && !self.force {
                let what = format!(
                    "the new limits would delete unprocessed messages (topic={topic} unprocessed={}); let the \
                     consumers catch up, or force the change",
                    preview.unprocessed
                );
                return Err(Error::new(ErrorKind::Argument, OPERATION, what));
            }
            // A timestamp keeps increasing even if the metadata was lost in between.
            let version = Some(server_ms(c, by.remaining())?).max(stored.version.map(|v| v + 1));
            let fields = RetentionRecord { version, ..changes }.fields();
            let meta = self.admin.shared.keys.topic_meta(topic);
            c.call(redis::cmd("HSET").arg(meta).arg(fields), by.remaining())?;
            let after = preview.after;
            log::warn!("changed the topic's retention (event=retention_altered topic={topic} {after})");
            if preview.deleted == 0 || !self.trims_by_length(after) {
                return Ok(0);
            }
            let trim = self.admin.trim(topic, TrimTo::Length(after.max_len));
            // The check above has passed, but consumers may have fallen behind since.
            let trim = if self.force { trim.force() } else { trim };
            Ok(trim.timeout(by.remaining()).apply()?.iter().map(|p| p.trimmed).sum())
        })
    }

    fn trims_by_length(&self, after: RetentionLimits) -> bool {
        after.trim != Trim::None && (self.changes.max_len.is_some() || self.changes.trim.is_some())
    }

    /// Validates the change and calls `f` with the stored record and the fields to write.
    fn run<T>(
        &self,
        f: impl FnOnce(&mut Connection, [RetentionRecord; 2], Deadline) -> Result<T>,
    ) -> Result<T> {
        let (shared, topic, mut changes) = (&self.admin.shared, &self.topic, self.changes);
        check_topic(topic)?;
        let limits = changes.limits();
        let mut ranges = TopicSettings::default()
            .max_len(limits.max_len)
            .clamp_release_threshold(limits.clamp_release_threshold);
        ranges.retention = limits.retention;
        Settings::default().with_topic(topic, ranges).check()?;
        let by = Deadline::after(self.timeout);
        let c = &mut shared.connect(topic, by)?;
        select_partitions(shared, c, topic, None, by)?;
        let buffers = (&mut Vec::new(), &mut ShortReplyReader::default());
        let stored = RetentionRecord::read(c, &shared.keys.topic_meta(topic), buffers, by)?;
        if changes.max_len.is_some() && stored.trim == Some(Trim::None) {
            changes.trim.get_or_insert(Trim::Approx);
        }
        let sets_limit = changes.max_len.is_some() || limits.retention.is_some();
        if sets_limit && changes.or(stored).trim == Some(Trim::None) {
            return Err(Error::config(format!(
                "limits have no effect on an untrimmed topic (topic={topic} trim=None); choose another trim mode"
            )));
        }
        f(c, [stored, changes], by).map_err(|e| e.with_operation(OPERATION))
    }

    fn count(
        &self,
        c: &mut Connection,
        [stored, changes]: [RetentionRecord; 2],
        by: Deadline,
    ) -> Result<AlterPreview> {
        let (before, after) = (stored.limits(), changes.or(stored).limits());
        let (mut deleted, mut unprocessed, mut exact) = (0, 0, true);
        let plans = self
            .admin
            .trim(&self.topic, TrimTo::Length(after.max_len))
            .plan(c, by)?;
        let now = server_ms(c, by.remaining())?;
        let deadlines = [Deadline::after(by.remaining() / 2), by];
        for plan in plans {
            let length = plan.extent.length();
            if changes.max_len.is_none() && after.is_far_exceeded_by(length) {
                let what = format!(
                    "a partition is far longer than the recorded limit (topic={} length={length} max_len={}); give \
                     the intended length limit as well",
                    self.topic, after.max_len
                );
                return Err(Error::new(ErrorKind::Argument, OPERATION, what));
            }
            let mut count_up_to = |id, cap| -> Result<u64> {
                let (n, all) = count::count(
                    c,
                    &plan.stream,
                    (StreamId::MIN, id),
                    &plan.extent,
                    cap,
                    deadlines,
                )?;
                exact &= all || n >= cap;
                Ok(n)
            };
            let mut excess = if self.trims_by_length(after) {
                length.saturating_sub(after.max_len)
            } else {
                0
            };
            let policy = RetentionPolicy::from_settings(after);
            let cap = if policy.is_some() { length } else { excess };
            let processed = plan
                .low_watermark
                .map_or(Ok(length), |low| count_up_to(low, cap))?;
            if let Some(policy) = policy {
                let expired = count_up_to(policy.cutoff(now).before(), length)?;
                excess = excess.max(policy.limits.deletable(length, processed, expired));
            }
            deleted += excess;
            unprocessed += excess.saturating_sub(processed);
        }
        Ok(AlterPreview {
            before,
            after,
            deleted,
            unprocessed,
            exact,
        })
    }
}
