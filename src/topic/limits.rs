//! The retention limits recorded in a topic's metadata, and this process's cached copy of them.
//!
//! Publishers and consumers only ever raise a limit. `Admin::alter` may lower one, and increases the record's
//! version when it does. A record that is lower without a newer version was lost, for example in a failover,
//! and is restored. A topic without an age limit keeps messages of any age, so adding one counts as lowering.

use std::{
    fmt,
    sync::atomic::{
        AtomicBool, AtomicU8, AtomicU32,
        Ordering::{Acquire, Relaxed, Release},
    },
    time::Duration,
};

use parking_lot::Mutex;

use super::metadata::TopicRef;
use crate::{
    commands,
    config::{Section, TopicSettings, Trim},
    error::{Error, Result, ServerErrorKind},
    net::Connection,
    resp,
    runtime::{Deadline, LogThrottle, log},
    scripts::RAISE_LIMITS,
    wire::{
        Keys,
        topic::{TopicRecord, field},
    },
};

/// The metadata fields, in the order that [`RetentionRecord::read`] and [`RetentionRecord::fields`] use.
const FIELDS: [&str; 5] = [
    field::MAX_LEN,
    "trim",
    "clampReleaseThreshold",
    "retentionSeconds",
    "retentionVersion",
];

/// The trim modes, from the one that keeps the fewest messages to the one that keeps the most.
const TRIM_MODES: [(Trim, &str); 3] = [
    (Trim::Exact, "Exact"),
    (Trim::Approx, "Approx"),
    (Trim::None, "None"),
];

/// Two stream nodes of the default size. Approximate trimming keeps up to one node more than the limit.
const MIN_SLACK: u64 = 200;

/// The topic was published to since the last poll.
const ACTIVE: u8 = 0;
/// The topic was not published to since the last poll.
const IDLE: u8 = 1;
/// The topic is idle, and its stream lengths must be checked before the next publish.
const UNCHECKED: u8 = 2;

/// The retention limits of a topic. See [`Admin::alter`](crate::admin::Admin::alter).
#[derive(Clone, Copy, PartialEq, Debug)]
#[non_exhaustive]
pub struct RetentionLimits {
    /// The number of messages each partition keeps (`MaxLen`).
    pub max_len: u64,
    /// How publishers enforce `max_len` (`Trim`).
    pub trim: Trim,
    /// The age at which the background trimmer deletes messages (`RetentionSeconds`), if any.
    pub retention: Option<Duration>,
    /// The fraction of `max_len` at which trimming by age stops waiting for consumers (`ClampReleaseThreshold`).
    pub clamp_release_threshold: f64,
}

impl RetentionLimits {
    /// Returns `true` if the length implies that another writer uses a larger limit.
    pub(crate) fn is_far_exceeded_by(&self, length: u64) -> bool {
        let slack = (self.max_len / 4).max(MIN_SLACK);
        self.trim != Trim::None && length > self.max_len.saturating_add(slack)
    }

    fn is_shorter_than(&self, other: &Self) -> bool {
        self.trim != Trim::None && (other.trim == Trim::None || self.max_len < other.max_len)
    }
}

impl fmt::Display for RetentionLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "max_len={} trim={:?}", self.max_len, self.trim)?;
        match self.retention {
            None => f.write_str(" retention_seconds=none"),
            Some(age) => write!(
                f,
                " retention_seconds={} clamp_release_threshold={}",
                age.as_secs(),
                self.clamp_release_threshold
            ),
        }
    }
}

/// Limits as recorded or configured. `None` means unset.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct RetentionRecord {
    pub(crate) max_len: Option<u64>,
    pub(crate) trim: Option<Trim>,
    pub(crate) threshold: Option<f64>,
    /// `u64::MAX` if an operator removed the age limit.
    pub(crate) seconds: Option<u64>,
    pub(crate) version: Option<u64>,
}

impl RetentionRecord {
    /// Returns the limits that are set explicitly.
    pub(crate) fn configured(s: &TopicSettings) -> Self {
        Self {
            max_len: s.is_set("MaxLen").then_some(s.max_len),
            trim: s.is_set("Trim").then_some(s.trim),
            threshold: s
                .is_set("ClampReleaseThreshold")
                .then_some(s.clamp_release_threshold),
            seconds: s
                .retention
                .map(|age| age.as_secs() + u64::from(age.subsec_nanos() > 0)),
            version: None,
        }
    }

    /// Reads the record in one round trip. Invalid values count as unset.
    pub(crate) fn read(c: &mut Connection, meta: &str, by: Deadline) -> Result<Self> {
        Ok(Self::read_with_partitions(c, meta, by)?.0)
    }

    /// Like [`read`](Self::read), but also returns the recorded partition count.
    fn read_with_partitions(
        c: &mut Connection,
        meta: &str,
        by: Deadline,
    ) -> Result<(Self, Option<u32>)> {
        let encode = |out: &mut Vec<u8>| {
            resp::command(out, 3 + FIELDS.len());
            for arg in ["HMGET", meta]
                .iter()
                .chain(&FIELDS)
                .chain(&[field::PARTITIONS])
            {
                resp::arg(out, arg.as_bytes());
            }
        };
        let (mut record, mut partitions) = (Self::default(), None);
        let store = |i, value: &[u8]| {
            let text = str::from_utf8(value).unwrap_or_default().trim();
            let positive = text.parse().ok().filter(|n| *n > 0).map(i64::cast_unsigned);
            match i {
                0 => record.max_len = positive,
                1 => record.trim = TRIM_MODES.iter().find(|m| m.1 == text).map(|m| m.0),
                2 => record.threshold = text.parse().ok().filter(|t| (0.0..=1.0).contains(t)),
                3 => record.seconds = positive.or((text == "None").then_some(u64::MAX)),
                4 => record.version = positive,
                _ => partitions = TopicRecord::parse([Some(value), None, None]).partitions,
            }
        };
        let read = c
            .request(by, encode)
            .and_then(|reply| reply.for_each_value(FIELDS.len() + 1, store));
        read.map_err(|e| {
            e.with_operation("read retention limits")
                .with_key(meta)
                .with_endpoint(c.endpoint())
        })?;
        if record.seconds.is_some() {
            // The default is already in effect, so a later process must not record a lower one.
            record.threshold = Some(record.limits().clamp_release_threshold);
        }
        Ok((record, partitions))
    }

    /// Returns the name and value of each field that is set.
    pub(crate) fn fields(self) -> Vec<(&'static str, String)> {
        let values = [
            self.max_len.map(|n| n.to_string()),
            TRIM_MODES
                .iter()
                .find(|m| Some(m.0) == self.trim)
                .map(|m| m.1.to_owned()),
            self.threshold.map(|t| t.to_string()),
            self.seconds.map(|n| match n {
                u64::MAX => "None".to_owned(),
                n => n.to_string(),
            }),
            self.version.map(|n| n.to_string()),
        ];
        let fields = FIELDS.into_iter().zip(values);
        fields
            .filter_map(|(name, value)| Some((name, value?)))
            .collect()
    }

    /// Takes, for each field, the value that keeps more messages.
    fn max(self, other: Self) -> Self {
        let mut modes = TRIM_MODES.iter().map(|m| m.0);
        Self {
            max_len: self.max_len.max(other.max_len),
            trim: modes.rfind(|m| [self.trim, other.trim].contains(&Some(*m))),
            threshold: self
                .threshold
                .into_iter()
                .chain(other.threshold)
                .reduce(f64::max),
            seconds: self.seconds.max(other.seconds),
            version: self.version.max(other.version),
        }
    }

    /// Fills unset fields from `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            max_len: self.max_len.or(other.max_len),
            trim: self.trim.or(other.trim),
            threshold: self.threshold.or(other.threshold),
            seconds: self.seconds.or(other.seconds),
            version: self.version.or(other.version),
        }
    }

    /// Fills unset fields with the defaults.
    pub(crate) fn limits(self) -> RetentionLimits {
        RetentionLimits {
            max_len: self.max_len.unwrap_or(TopicSettings::DEFAULT_MAX_LEN),
            trim: self.trim.unwrap_or(Trim::Approx),
            retention: self
                .seconds
                .filter(|n| *n != u64::MAX)
                .map(Duration::from_secs),
            clamp_release_threshold: self
                .threshold
                .unwrap_or(TopicSettings::DEFAULT_RELEASE_THRESHOLD),
        }
    }
}

/// The limits of one topic, shared by everything in a `Streams` that appends to it or trims it.
#[derive(Debug)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct LimitsCache {
    keys: Keys,
    topic: String,
    meta: String,
    settings: TopicSettings,
    configured: RetentionRecord,
    read_only: bool,
    /// Changes whenever [`current`](Self::current) does. Written under the lock of `state`.
    generation: AtomicU32,
    /// Whether this process trims the topic. Other processes need not check stream lengths.
    enforced: AtomicBool,
    /// [`ACTIVE`], [`IDLE`] or [`UNCHECKED`].
    activity: AtomicU8,
    /// Never held across a round trip or a log call.
    state: Mutex<LimitsState>,
}

#[derive(Debug, Default)]
struct LimitsState {
    /// `None` before the first refresh.
    record: Option<RetentionRecord>,
    /// A stream is far longer than the limit, so trimming by length is suspended.
    suspended: bool,
    /// The length limit was lowered and the streams have not been within it since. They are expected to be long.
    shrinking: bool,
    /// The ACL denies `XLEN`.
    lengths_denied: bool,
    streams: Vec<Box<[u8]>>,
    suspended_log: LogThrottle,
    write_log: LogThrottle,
}

impl LimitsState {
    fn current(&self) -> (RetentionLimits, bool) {
        (self.record.unwrap_or_default().limits(), self.suspended)
    }
}

impl LimitsCache {
    pub(crate) fn new(keys: &Keys, topic: &str, settings: &TopicSettings) -> Self {
        Self {
            keys: keys.clone(),
            topic: topic.to_owned(),
            meta: keys.topic_meta(topic),
            settings: settings.clone(),
            configured: RetentionRecord::configured(settings),
            read_only: false,
            generation: AtomicU32::new(0),
            enforced: AtomicBool::new(false),
            activity: AtomicU8::new(ACTIVE),
            state: Mutex::default(),
        }
    }

    /// Never writes the record.
    pub(crate) fn read_only(mut self) -> Self {
        self.read_only = true;
        self
    }

    pub(crate) fn is_configured(&self) -> bool {
        self.configured != RetentionRecord::default()
    }

    #[inline]
    pub(crate) fn generation(&self) -> u32 {
        self.generation.load(Relaxed)
    }

    /// Returns the limits as of the last refresh. While trimming by length is suspended, `max_len` is the
    /// largest value Redis accepts.
    pub(crate) fn current(&self) -> RetentionLimits {
        let (mut limits, suspended) = self.state.lock().current();
        if suspended {
            limits.max_len = i64::MAX.cast_unsigned();
        }
        limits
    }

    /// Refreshes and returns the limits for a caller that is about to append or trim.
    pub(crate) fn load(
        &self,
        c: &mut Connection,
        partitions: u32,
        by: Deadline,
    ) -> Result<RetentionLimits> {
        self.enforced.store(true, Relaxed);
        self.refresh(c, partitions, by)?;
        Ok(self.current())
    }

    /// Reads the record and raises it where necessary. Only the first call applies the configured limits, so
    /// that a running process does not undo `Admin::alter`.
    pub(crate) fn refresh(&self, c: &mut Connection, partitions: u32, by: Deadline) -> Result<()> {
        let known = self.state.lock().record;
        let stored = RetentionRecord::read(c, &self.meta, by)?;
        self.apply(c, partitions, (stored, known), by)
    }

    /// Like [`refresh`](Self::refresh), but also returns the recorded partition count. With `may_defer`,
    /// leaves the length check of an idle, unchanged topic to the next publish.
    pub(crate) fn poll(
        &self,
        c: &mut Connection,
        partitions: u32,
        may_defer: bool,
        by: Deadline,
    ) -> Result<Option<u32>> {
        let state = self.state.lock();
        let (known, is_settled) = (
            state.record,
            !state.suspended && !state.shrinking && !state.lengths_denied,
        );
        drop(state);
        let (stored, recorded) = RetentionRecord::read_with_partitions(c, &self.meta, by)?;
        let is_deferred = may_defer
            && is_settled
            && known == Some(stored)
            && self.checks_length(stored)
            && self.change_activity(IDLE, UNCHECKED) != ACTIVE;
        if !is_deferred {
            self.apply(c, partitions, (stored, known), by)?;
        }
        Ok(recorded)
    }

    /// Returns whether the topic was published to since the last call.
    pub(crate) fn take_activity(&self) -> bool {
        self.change_activity(ACTIVE, IDLE) == ACTIVE
    }

    /// Call before each publish. Returns `false` if [`activate`](Self::activate) is required.
    #[inline]
    pub(crate) fn try_activate(&self) -> bool {
        self.activity.load(Acquire) == ACTIVE || self.change_activity(IDLE, ACTIVE) != UNCHECKED
    }

    /// Runs the deferred length check, in one round trip.
    pub(crate) fn activate(&self, c: &mut Connection, partitions: u32, by: Deadline) -> Result<()> {
        let known = self.state.lock().record;
        self.apply(c, partitions, (known.unwrap_or_default(), known), by)?;
        // Release: a publisher that sees this must also see the new generation.
        self.activity.store(ACTIVE, Release);
        Ok(())
    }

    /// Changes the activity if it is `from`, and returns the previous value.
    #[cold]
    fn change_activity(&self, from: u8, to: u8) -> u8 {
        let (Ok(previous) | Err(previous)) =
            self.activity.compare_exchange(from, to, Acquire, Acquire);
        previous
    }

    fn checks_length(&self, stored: RetentionRecord) -> bool {
        // A `MaxLen` below the record is ignored, so it does not replace the length check.
        let max_len = self.configured.max_len;
        self.enforced.load(Relaxed) && (max_len.is_none() || max_len < stored.max_len)
    }

    /// Merges `stored` into the cache, which held `known` before `stored` was read.
    fn apply(
        &self,
        c: &mut Connection,
        partitions: u32,
        (stored, known): (RetentionRecord, Option<RetentionRecord>),
        by: Deadline,
    ) -> Result<()> {
        let known_version = known.map(|r| r.version);
        let mut configured = self.configured;
        let checks_length = self.checks_length(stored);
        let adds_age_limit =
            known_version.is_none() && stored.seconds.is_none() && configured.seconds.is_some();
        let longest = if checks_length || adds_age_limit {
            self.longest_stream(c, partitions, by)?
        } else {
            None
        };
        if adds_age_limit && longest != Some(0) {
            configured.seconds = None;
        }

        let mut state = self.state.lock();
        let (previous, before) = (state.record, state.current());
        let record = match previous {
            None => stored.max(configured),
            Some(known) if stored.version > known.version => {
                state.shrinking |= stored.limits().is_shorter_than(&known.limits());
                stored
            }
            // Another thread read a newer version during our round trips.
            Some(known)
                if stored.version < known.version && Some(known.version) != known_version =>
            {
                known
            }
            Some(known) => stored.max(known),
        };
        let limits = record.limits();
        state.record = Some(record);
        let too_long = longest.filter(|n| checks_length && limits.is_far_exceeded_by(*n));
        if longest.is_some() || !checks_length {
            state.shrinking &= too_long.is_some();
            state.suspended = too_long.is_some() && !state.shrinking;
        }
        if state.current() != before {
            self.generation.fetch_add(1, Relaxed);
        }
        let too_long =
            too_long.filter(|_| state.suspended && state.suspended_log.permit().is_some());
        drop(state);

        let topic = &self.topic;
        if let Some(length) = too_long {
            log::warn!(
                "a partition is far longer than the topic's recorded limit, so this process does not trim by length \
                 (event=trimming_suspended topic={topic} length={length} max_len={}); record the intended limit \
                 with `streamlane topics alter --max-len`, or set a larger MaxLen",
                limits.max_len
            );
        }
        let configured = self.configured.or(record).limits();
        if configured != limits && previous.map(RetentionRecord::limits) != Some(limits) {
            let age = configured
                .retention
                .filter(|age| Some(*age) != limits.retention);
            let option = age.map_or_else(String::new, |age| {
                format!(" --retention {}s", age.as_secs())
            });
            log::warn!(
                "using the topic's recorded retention instead of the configured [{configured}] \
                 (event=retention_setting_ignored topic={topic} {limits}); update or remove the settings, or change \
                 the topic with `streamlane topics alter {topic}{option}`"
            );
        }
        if record != stored && !self.read_only {
            self.raise(c, record, by)?;
        }
        Ok(())
    }

    /// Returns the length of the longest partition, or `None` if it is unavailable.
    fn longest_stream(
        &self,
        c: &mut Connection,
        partitions: u32,
        by: Deadline,
    ) -> Result<Option<u64>> {
        let mut state = self.state.lock();
        if state.lengths_denied {
            return Ok(None);
        }
        let topic = TopicRef::new(&self.keys, &self.topic, &self.settings);
        let added = topic.streams(state.streams.len() as u32..partitions);
        state.streams.extend(added);
        drop(state);
        let encode = |out: &mut Vec<u8>| {
            let state = self.state.lock();
            for stream in &state.streams {
                resp::encode_command(out, &[b"XLEN", stream]);
            }
            state.streams.len()
        };
        let mut longest = None;
        let read = c.exchange(by, encode, |_, reply| {
            let length = str::from_utf8(reply.text()?).ok();
            longest = longest.max(length.and_then(|n| n.parse().ok()));
            Ok(())
        });
        match read {
            // Trimming stays as it is until all lengths are known.
            Err(e) if e.is_node_failure() => {
                let mut state = self.state.lock();
                state.suspended |= state.record.is_none();
                Ok(None)
            }
            Err(e) if is_denied(&e) => {
                self.state.lock().lengths_denied = true;
                log::warn!(
                    "cannot check stream lengths, so the recorded limit applies even if other services keep more \
                     (event=length_check_denied topic={}); grant +xlen, or set MaxLen",
                    self.topic
                );
                Ok(longest)
            }
            Err(e) if !e.is_permanent_rejection() => Err(e.with_operation("read stream lengths")),
            // XADD reports a key of the wrong type.
            _ => Ok(longest),
        }
    }

    /// Stores `record`. A rejected write is logged, and the next refresh retries it.
    fn raise(&self, c: &mut Connection, record: RetentionRecord, by: Deadline) -> Result<()> {
        let fields = record.fields();
        let args = (record.version.unwrap_or(0), &fields);
        let mut written = RAISE_LIMITS.invoke(c, &self.meta, args, by.remaining());
        if written.as_ref().is_err_and(is_denied) {
            // Not atomic. If two processes collide, the one with the larger value restores it.
            written = commands::hset(&self.meta, &fields).run(c, by);
        }
        let (topic, limits) = (&self.topic, record.limits());
        match written {
            Ok(()) => log::info!(
                "raised the topic's retention (event=retention_raised topic={topic} {limits})"
            ),
            Err(e) if e.is_connection_reusable() => {
                log::warn_throttled!(
                    self.state.lock().write_log,
                    "cannot record the topic's retention, so other processes may keep fewer messages: {e} \
                         (event=retention_not_recorded topic={topic} {limits}); allow HSET on {}, or run \
                         `streamlane topics alter`{suppressed}",
                    self.meta
                );
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }
}

fn is_denied(e: &Error) -> bool {
    e.server_error_kind() == Some(ServerErrorKind::NoPermission)
}
