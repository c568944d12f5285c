//! The retention limits recorded in a topic's metadata, and this process's cached copy of them.
//!
//! Settings create a topic, and `Admin::alter` changes it. A setting that differs from the record changes nothing,
//! because one outdated service could otherwise delete messages or fill the server. Creation lasts until the first
//! message: services start in any order, so until then settings can choose the limits that are still open.
//! `when_full` is not one of them, because a running service relies on the default `reject`.
//!
//! Each change increases the record's version. A record that is lower without a newer version was lost, for example in a
//! failover, and is restored.
//!
//! The default length would delete the events that a later projection needs, so an event store raises a record without a
//! chosen limit to `trim = "none"`, whoever created the topic.
//!
//! RedisEvents takes its limits from the settings at every start, so imported settings raise the record.

use std::{
    array, fmt,
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use crate::{
    base::{Deadline, LogThrottle, lock::Mutex, log},
    config::{EntryFormat, FormattedDuration, FormattedSize, TopicSettings, Trim, WhenFull},
    error::{Error, Result},
    net::{
        Connection,
        commands::{self, Request, StreamInfo, Work},
        scripts::scripts,
    },
    wire::{
        Keys, decimal,
        topic::{TopicRecord, field, layout_error},
    },
};

scripts! {
    CHOOSE_LIMITS = "choose_limits", "allow-oom", [];
    RAISE_LIMITS = "raise_limits", "allow-oom", [];
}

/// The metadata fields, in the order that [`RetentionRecord::parse`] and [`RetentionRecord::fields`] use.
///
/// A new topic writes them one by one. The size limit comes first, because a length limit without it has none.
const FIELDS: [&str; 9] = [
    "maxHistoryBytes",
    field::MAX_LEN,
    "trim",
    "clampReleaseThreshold",
    "retentionSeconds",
    "whenFull",
    "maxBacklog",
    "maxBacklogBytes",
    "retentionVersion",
];

/// The trim modes, from the one that keeps the fewest messages to the one that keeps the most.
const TRIM_MODES: [(Trim, &str); 3] = [
    (Trim::Exact, "Exact"),
    (Trim::Approx, "Approx"),
    (Trim::None, "None"),
];

/// Ordered like [`TRIM_MODES`].
const FULL_MODES: [(WhenFull, &str); 2] = [
    (WhenFull::DropOldest, "DropOldest"),
    (WhenFull::Reject, "Reject"),
];

/// Parses a stored mode. An unknown value counts as the last of `modes`, which must keep the most messages.
fn parse_mode<T: Copy>(modes: &[(T, &str)], text: &str) -> Option<T> {
    let known = modes.iter().find(|(_, name)| *name == text);
    let safest = modes.last().filter(|_| !text.is_empty());
    known.or(safest).map(|(mode, _)| *mode)
}

fn mode_name<T: Copy + PartialEq>(modes: &[(T, &str)], mode: Option<T>) -> Option<String> {
    let &(_, name) = modes.iter().find(|(known, _)| Some(*known) == mode)?;
    Some(name.to_owned())
}

/// Returns the mode that keeps more messages.
fn max_mode<T: Copy + PartialEq>(modes: &[(T, &str)], pair: [Option<T>; 2]) -> Option<T> {
    modes
        .iter()
        .map(|(mode, _)| *mode)
        .rfind(|m| pair.contains(&Some(*m)))
}

/// The value of a limit that was removed. It is the highest, so it wins when limits are raised. Stored as `None`.
pub(crate) const UNLIMITED: u64 = u64::MAX;

fn limit_text(limit: u64) -> String {
    match limit {
        UNLIMITED => "None".to_owned(),
        n => n.to_string(),
    }
}

/// Two stream nodes of the default size. Approximate trimming keeps up to one node more than the limit.
const MIN_SLACK: u64 = 200;

/// The retention limits of a topic. See `Admin::alter`.
#[derive(Clone, Copy, PartialEq, Debug)]
#[non_exhaustive]
#[cfg_attr(not(feature = "admin"), allow(unreachable_pub))]
pub struct RetentionLimits {
    /// What happens when consumers fall behind (`when_full`).
    pub when_full: WhenFull,
    /// With [`WhenFull::Reject`], the maximum number of unprocessed messages per partition (`max_backlog`).
    pub max_backlog: u64,
    /// With [`WhenFull::Reject`], their maximum size in bytes (`max_backlog_bytes`).
    pub max_backlog_bytes: u64,
    /// The number of messages each partition keeps (`max_len`).
    pub max_len: u64,
    /// With [`WhenFull::Reject`], the approximate size in bytes from which a partition deletes processed messages
    /// before `max_len`. A topic that was created without `max_len` has this limit until that, `retention`,
    /// [`Trim::None`] or [`WhenFull::DropOldest`] is set.
    pub max_history_bytes: Option<u64>,
    /// How `max_len` is enforced (`trim`).
    pub trim: Trim,
    /// The age at which processed messages are deleted (`retention`), if any.
    pub retention: Option<Duration>,
    /// With [`WhenFull::DropOldest`], the fraction of `max_len` at which trimming by age stops waiting for consumers
    /// (`clamp_release_threshold`).
    pub clamp_release_threshold: f64,
}

impl RetentionLimits {
    pub(crate) fn rejects(&self) -> bool {
        self.when_full == WhenFull::Reject
    }

    /// Returns the age at which messages are deleted. With `drop_oldest`, `trim = "none"` also disables that.
    pub(crate) fn age_limit(&self) -> Option<Duration> {
        self.retention
            .filter(|_| self.rejects() || self.trim != Trim::None)
    }

    /// Returns how `XADD` trims.
    pub(crate) fn append_trim(&self) -> Trim {
        if self.rejects() {
            Trim::None
        } else {
            self.trim
        }
    }

    /// Returns `true` if the length implies that another writer uses a larger limit.
    pub(crate) fn is_far_exceeded_by(&self, length: u64) -> bool {
        let slack = (self.max_len / 4).max(MIN_SLACK);
        self.append_trim() != Trim::None && length > self.max_len.saturating_add(slack)
    }

    /// Returns how to trim a topic that may have external payloads. An approximate trim removes only whole stream nodes,
    /// and one node holds the references to dozens of large bodies.
    pub(crate) fn effective_trim(&self, has_payloads: bool) -> Trim {
        match self.trim {
            Trim::Approx if has_payloads => Trim::Exact,
            trim => trim,
        }
    }

    /// Returns whether these limits can delete an unprocessed message that `other` would keep.
    fn drops_more_than(&self, other: &Self) -> bool {
        let expires_sooner = self.retention.is_some_and(|age| {
            other.retention.is_none_or(|other| age < other)
                || self.clamp_release_threshold < other.clamp_release_threshold
        });
        self.is_shorter_than(other) || self.append_trim() != Trim::None && expires_sooner
    }

    /// Returns the options of `topics alter` that turn these limits into `wanted`.
    fn alter_options(&self, wanted: &Self) -> Vec<String> {
        let options = |limits: &Self| {
            let seconds = limits.retention.unwrap_or_default().as_secs();
            [
                format!("--max-len {}", limits.max_len),
                format!("--when-full {}", limits.when_full),
                format!("--max-backlog {}", limits.max_backlog),
                format!("--max-backlog-bytes {}", limits.max_backlog_bytes),
                format!("--trim {}", limits.trim),
                format!("--retention {seconds}s"),
                format!(
                    "--clamp-release-threshold {}",
                    limits.clamp_release_threshold
                ),
            ]
        };

        let mut current = options(self);
        // Even the same length removes the default size limit.
        if wanted.rejects()
            && wanted.trim != Trim::None
            && self.max_history_bytes != wanted.max_history_bytes
        {
            current[0].clear();
        }

        let wanted = options(wanted).into_iter();
        wanted.filter(|option| !current.contains(option)).collect()
    }

    fn is_shorter_than(&self, other: &Self) -> bool {
        self.append_trim() != Trim::None
            && (other.append_trim() == Trim::None || self.max_len < other.max_len)
    }
}

impl fmt::Display for RetentionLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "max_len={} trim={}", self.max_len, self.trim)?;
        match self.retention {
            None => f.write_str(" retention=none")?,
            Some(age) => write!(
                f,
                " retention={} clamp_release_threshold={}",
                FormattedDuration(age),
                self.clamp_release_threshold
            )?,
        }

        if !self.rejects() {
            return f.write_str(" when_full=drop_oldest");
        }

        write!(
            f,
            " when_full=reject max_backlog={} max_backlog_bytes={}",
            self.max_backlog,
            FormattedSize(self.max_backlog_bytes)
        )?;
        match self.max_history_bytes {
            Some(bytes) => write!(f, " max_history_bytes={}", FormattedSize(bytes)),
            None => Ok(()),
        }
    }
}

/// Limits as recorded or configured. `None` means unset.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct RetentionRecord {
    /// [`UNLIMITED`] once `max_len` was chosen, or an operator's change would have put this limit into effect.
    pub(crate) max_history_bytes: Option<u64>,
    pub(crate) max_len: Option<u64>,
    pub(crate) trim: Option<Trim>,
    pub(crate) threshold: Option<f64>,
    /// [`UNLIMITED`] if an operator removed the age limit.
    pub(crate) seconds: Option<u64>,
    pub(crate) when_full: Option<WhenFull>,
    pub(crate) max_backlog: Option<u64>,
    pub(crate) max_backlog_bytes: Option<u64>,
    pub(crate) version: Option<u64>,
}

impl RetentionRecord {
    /// Returns the limits that are set explicitly.
    pub(crate) fn configured(s: &TopicSettings) -> Self {
        Self {
            max_history_bytes: s.max_len.map(|_| UNLIMITED),
            max_len: s.max_len,
            trim: s.trim,
            threshold: s.clamp_release_threshold,
            seconds: s
                .retention
                .map(|age| age.as_secs() + u64::from(age.subsec_nanos() > 0)),
            when_full: s.when_full,
            max_backlog: s.max_backlog,
            max_backlog_bytes: s.max_backlog_bytes,
            version: None,
        }
    }

    /// Reads the record in one round trip. An unknown mode or length keeps all messages. Other invalid values
    /// count as unset.
    pub(crate) fn read(c: &mut Connection, meta: &str, by: Deadline) -> Result<Self> {
        let reply = Self::request(meta)
            .run(c, by)
            .map_err(|e| e.with_operation("read retention limits"))?;
        Ok(reply.stored)
    }

    /// Returns the request for the record, and for the topic's partition count, format, layout and source ID.
    pub(super) fn request(meta: &str) -> Request<LimitsReply> {
        let fields = FIELDS.into_iter().chain([
            field::PARTITIONS,
            field::VERSION,
            field::CO_LOCATED,
            field::SOURCE_ID,
        ]);
        commands::hmget(meta, fields).map(|values| {
            let (stored, topic) = Self::parse(&values);
            let source_id = values.last().and_then(Option::as_deref);
            LimitsReply {
                stored,
                known: None,
                partitions: topic.partitions,
                source_id: source_id.and_then(decimal::parse),
                format: EntryFormat::recorded(&topic),
                keeps_latest: topic.keeps_latest(),
                co_located: topic.co_located,
            }
        })
    }

    fn parse(values: &[Option<Vec<u8>>]) -> (Self, TopicRecord) {
        let [
            history_bytes,
            max_len,
            trim,
            threshold,
            seconds,
            when_full,
            backlog,
            backlog_bytes,
            version,
        ] = array::from_fn(|i| {
            let value = values[i].as_deref().unwrap_or_default();
            str::from_utf8(value).unwrap_or("?").trim()
        });

        let positive = |text: &str| text.parse().ok().filter(|n| *n > 0).map(i64::cast_unsigned);
        let is_len_unknown = !max_len.is_empty() && max_len.parse::<i64>().is_err();
        // Other clients record only a length, and expect the topic to keep that many messages.
        let has_history_limit = !history_bytes.is_empty() || !max_len.is_empty();
        let mut record = Self {
            max_history_bytes: positive(history_bytes).or(has_history_limit.then_some(UNLIMITED)),
            max_len: positive(max_len).or(is_len_unknown.then_some(i64::MAX.cast_unsigned())),
            trim: parse_mode(&TRIM_MODES, trim),
            threshold: threshold.parse().ok().filter(|t| (0.0..=1.0).contains(t)),
            seconds: positive(seconds).or((seconds == "None").then_some(UNLIMITED)),
            when_full: parse_mode(&FULL_MODES, when_full),
            max_backlog: positive(backlog),
            max_backlog_bytes: positive(backlog_bytes),
            version: positive(version),
        };

        let [partitions, version, co_located] =
            [0, 1, 2].map(|i| values[FIELDS.len() + i].as_deref());
        let topic = TopicRecord::parse([partitions, version, None, co_located]);
        if record.seconds.is_some() {
            // The default is already in effect, so a later process must not record a lower one.
            record.threshold = Some(record.limits().clamp_release_threshold);
        }
        (record, topic)
    }

    /// Returns the name and value of each field that is set.
    pub(crate) fn fields(self) -> Vec<(&'static str, String)> {
        let values = [
            self.max_history_bytes.map(limit_text),
            self.max_len.map(|n| n.to_string()),
            mode_name(&TRIM_MODES, self.trim),
            self.threshold.map(|t| t.to_string()),
            self.seconds.map(limit_text),
            mode_name(&FULL_MODES, self.when_full),
            self.max_backlog.map(|n| n.to_string()),
            self.max_backlog_bytes.map(|n| n.to_string()),
            self.version.map(|n| n.to_string()),
        ];

        FIELDS
            .into_iter()
            .zip(values)
            .filter_map(|(name, value)| Some((name, value?)))
            .collect()
    }

    /// Takes, for each field, the value that keeps more messages.
    fn max(self, other: Self) -> Self {
        Self {
            max_history_bytes: self.max_history_bytes.max(other.max_history_bytes),
            max_len: self.max_len.max(other.max_len),
            trim: max_mode(&TRIM_MODES, [self.trim, other.trim]),
            threshold: self
                .threshold
                .into_iter()
                .chain(other.threshold)
                .reduce(f64::max),
            seconds: self.seconds.max(other.seconds),
            when_full: max_mode(&FULL_MODES, [self.when_full, other.when_full]),
            max_backlog: self.max_backlog.max(other.max_backlog),
            max_backlog_bytes: self.max_backlog_bytes.max(other.max_backlog_bytes),
            version: self.version.max(other.version),
        }
    }

    /// Fills unset fields from `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            max_history_bytes: self.max_history_bytes.or(other.max_history_bytes),
            max_len: self.max_len.or(other.max_len),
            trim: self.trim.or(other.trim),
            threshold: self.threshold.or(other.threshold),
            seconds: self.seconds.or(other.seconds),
            when_full: self.when_full.or(other.when_full),
            max_backlog: self.max_backlog.or(other.max_backlog),
            max_backlog_bytes: self.max_backlog_bytes.or(other.max_backlog_bytes),
            version: self.version.or(other.version),
        }
    }

    /// Takes from `configured` the limits that are open: those that are unset, and the default length of a new topic.
    fn choose(self, configured: Self) -> Self {
        let mut chosen = self;
        if self.max_history_bytes != Some(UNLIMITED) {
            chosen.max_history_bytes = None;
            chosen.max_len = None;
        }

        chosen.or(configured).or(self)
    }

    /// Returns whether the default `max_len` would delete messages before the age limit of `wanted`.
    pub(crate) fn needs_max_len_for(self, wanted: &RetentionLimits) -> bool {
        let is_chosen = self.max_history_bytes == Some(UNLIMITED);
        !is_chosen && wanted.retention.is_some() && wanted.trim != Trim::None
    }

    /// Returns the record for the topic of an event store, which is not trimmed unless someone has chosen a limit.
    pub(super) fn for_events(self) -> Self {
        let limits = self.limits();
        let is_chosen = self.max_history_bytes == Some(UNLIMITED)
            || limits.retention.is_some()
            || !limits.rejects();
        let trim = self.trim.or((!is_chosen).then_some(Trim::None));
        Self { trim, ..self }
    }

    /// Fills unset fields with the defaults.
    pub(crate) fn limits(self) -> RetentionLimits {
        let backlog_limit = |n: Option<u64>, default| {
            n.unwrap_or(default)
                .clamp(1, TopicSettings::HIGHEST_BACKLOG_LIMIT)
        };
        let seconds = self.seconds.filter(|n| *n != UNLIMITED);
        RetentionLimits {
            when_full: self.when_full.unwrap_or(WhenFull::DropOldest),
            max_backlog: backlog_limit(self.max_backlog, TopicSettings::DEFAULT_MAX_BACKLOG),
            max_backlog_bytes: backlog_limit(
                self.max_backlog_bytes,
                TopicSettings::DEFAULT_MAX_BACKLOG_BYTES,
            ),
            max_len: self.max_len.unwrap_or(TopicSettings::DEFAULT_MAX_LEN),
            max_history_bytes: self
                .max_history_bytes
                .filter(|n| *n != UNLIMITED && seconds.is_none()),
            trim: self.trim.unwrap_or(Trim::Approx),
            retention: seconds.map(Duration::from_secs),
            clamp_release_threshold: self
                .threshold
                .unwrap_or(TopicSettings::DEFAULT_RELEASE_THRESHOLD),
        }
    }
}

/// The limits and the entry format of one topic, shared by everything in a `Streams` that appends to it or trims it.
#[derive(Debug)]
pub(crate) struct LimitsCache {
    keys: Keys,
    topic: String,
    meta: String,
    settings: TopicSettings,
    configured: RetentionRecord,
    /// Whether the settings are imported from RedisEvents.
    is_imported: bool,
    /// Changes whenever [`current`](Self::current), [`format`](Self::format) or [`check_layout`](Self::check_layout)
    /// does. Written under the lock of `state`.
    generation: AtomicU32,
    /// Whether this process trims the topic. Other processes need not check stream lengths.
    enforced: AtomicBool,
    /// See [`needs_keys`](Self::needs_keys).
    needs_keys: AtomicBool,
    /// Never held across a round trip or a log call.
    state: Mutex<LimitsState>,
}

/// The metadata that this process has last read.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct KnownMetadata {
    pub(super) partitions: Option<u32>,
    pub(super) limits: Option<RetentionRecord>,
    /// Whether this process has opened an event store on the topic.
    pub(super) has_events: bool,
    pub(super) keeps_latest: bool,
}

/// The reply to [`LimitsCache::request`].
#[derive(Clone, Copy)]
pub(crate) struct LimitsReply {
    pub(super) stored: RetentionRecord,
    /// The cached record from before the request was sent.
    known: Option<RetentionRecord>,
    /// The recorded partition count, which the same command reads.
    pub(crate) partitions: Option<u32>,
    pub(crate) source_id: Option<u64>,
    format: Option<EntryFormat>,
    keeps_latest: bool,
    co_located: Option<bool>,
}

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
struct LimitsState {
    /// `None` before the first refresh.
    record: Option<RetentionRecord>,
    /// The last format that was recorded.
    format: Option<EntryFormat>,
    /// Whether `keep_latest` was recorded with that format.
    keeps_latest: bool,
    /// The last layout that was recorded.
    co_located: Option<bool>,
    /// The last partition count that was recorded.
    recorded_partitions: Option<u32>,
    /// A stream is far longer than the limit, so trimming by length is suspended.
    suspended: bool,
    /// The length limit was lowered and the streams have not been within it since. They are expected to be long.
    shrinking: bool,
    /// Whether this process has found external payloads in the topic.
    has_payloads: bool,
    /// Whether this process has opened an event store on the topic.
    has_events: bool,
    /// The highest partition count that a caller has passed.
    partitions: u32,
    suspended_log: LogThrottle,
    write_log: LogThrottle,
}

impl LimitsState {
    fn current(&self) -> (RetentionLimits, bool) {
        (self.record.unwrap_or_default().limits(), self.suspended)
    }

    /// Decides which record applies after `reply`, and stores it. `minimum` only counts the first time.
    fn merge(&mut self, reply: &LimitsReply, minimum: RetentionRecord) -> RetentionRecord {
        let stored = reply.stored;
        let version_at_request = reply.known.map(|r| r.version);
        let mut record = match self.record {
            None => stored.max(minimum),
            // The limits were altered or chosen.
            Some(known) if stored.version > known.version => {
                self.shrinking |= stored.limits().is_shorter_than(&known.limits());
                stored
            }
            // Another thread read a newer version during our round trips.
            Some(known)
                if stored.version < known.version && Some(known.version) != version_at_request =>
            {
                known
            }
            Some(known) => stored.max(known),
        };
        if self.has_events {
            record = record.for_events();
        }

        self.record = Some(record);
        record
    }

    /// Suspends trimming by length while a stream is far too long, unless the limit was just lowered.
    fn update_suspension(&mut self, is_too_long: bool) {
        self.shrinking &= is_too_long;
        self.suspended = is_too_long && !self.shrinking;
    }
}

impl LimitsCache {
    pub(crate) fn new(
        keys: &Keys,
        topic: &str,
        settings: &TopicSettings,
        is_imported: bool,
    ) -> Self {
        Self {
            keys: keys.clone(),
            topic: topic.to_owned(),
            meta: keys.topic_meta(topic),
            settings: settings.clone(),
            configured: RetentionRecord::configured(settings),
            is_imported,
            generation: AtomicU32::new(0),
            enforced: AtomicBool::new(false),
            needs_keys: AtomicBool::new(settings.keep_latest),
            state: Mutex::default(),
        }
    }

    pub(crate) fn is_configured(&self) -> bool {
        self.configured != RetentionRecord::default()
    }

    /// Forgets limits that are not configured, because the topic may have been recreated while it was not in use.
    pub(super) fn reopen(&self) {
        if !self.is_configured() {
            let mut state = self.state.lock();
            self.enforced.store(false, Relaxed);
            *state = LimitsState {
                format: state.format,
                keeps_latest: state.keeps_latest,
                recorded_partitions: state.recorded_partitions,
                ..LimitsState::default()
            };
        }
    }

    pub(super) fn known(&self) -> KnownMetadata {
        let state = self.state.lock();
        KnownMetadata {
            partitions: state.recorded_partitions,
            limits: state.record,
            has_events: state.has_events,
            keeps_latest: state.keeps_latest,
        }
    }

    #[inline]
    pub(crate) fn generation(&self) -> u32 {
        self.generation.load(Relaxed)
    }

    /// Returns the limits as of the last refresh. While trimming by length is suspended, `max_len` is the
    /// largest value Redis accepts. A `drop_oldest` topic has its [effective trim](RetentionLimits::effective_trim).
    pub(crate) fn current(&self) -> RetentionLimits {
        let (mut limits, suspended) = self.state.lock().current();
        if suspended {
            limits.max_len = i64::MAX.cast_unsigned();
        }
        // In a `reject` topic, `Exact` would also remove the resend window.
        if !limits.rejects() {
            limits.trim = limits.effective_trim(self.has_payloads());
        }
        limits
    }

    pub(super) fn has_payloads(&self) -> bool {
        self.settings.claim_check_above.is_some() || self.state.lock().has_payloads
    }

    pub(super) fn note_payloads(&self) {
        let mut state = self.state.lock();
        if !state.has_payloads {
            state.has_payloads = true;
            self.generation.fetch_add(1, Relaxed);
        }
    }

    /// Marks the topic as that of an event store. The next refresh records its [limits](RetentionRecord::for_events).
    pub(crate) fn note_events(&self) {
        self.state.lock().has_events = true;
    }

    /// Describes the problem if the record can delete unprocessed messages that the settings would keep.
    pub(crate) fn loss_risk(&self) -> Option<String> {
        // Imported settings are above the record only after an operator has lowered it.
        let record = self.known().limits.filter(|_| !self.is_imported)?;
        let wanted = self.configured.or(record).limits();
        if !record.limits().drops_more_than(&wanted) {
            return None;
        }

        Some(format!(
            "the recorded limits of {} can delete unprocessed messages that its settings would keep; update the \
             settings, or preview `{}`",
            self.topic,
            self.alter_command(record)?
        ))
    }

    /// Returns the command that would apply the settings, or `None` if they agree with `record`.
    fn alter_command(&self, record: RetentionRecord) -> Option<String> {
        let mut wanted = self.configured.or(record).limits();
        // A length limit has no effect on an untrimmed topic.
        if self.configured.max_len.is_some() && wanted.trim == Trim::None {
            wanted.trim = self.configured.trim.unwrap_or(Trim::Approx);
        }

        let mut options = record.limits().alter_options(&wanted);
        if options.is_empty() {
            return None;
        }
        if record.needs_max_len_for(&wanted) && !options[0].starts_with("--max-len") {
            options.insert(0, format!("--max-len {}", wanted.max_len));
        }

        let alter = format!("topics alter {{T}} {} --dry-run", options.join(" "));
        Some(self.keys.commands.build(&alter, &self.topic, ""))
    }

    /// Returns the format as of the last refresh, which decides how messages are appended, counted and trimmed.
    pub(crate) fn format(&self) -> EntryFormat {
        let recorded = self.state.lock().format;
        recorded
            .or(self.settings.format)
            .unwrap_or(EntryFormat::Plain)
    }

    /// Returns whether the topic had `keep_latest` at the last refresh. A change counts as one of the format.
    pub(crate) fn keeps_latest(&self) -> bool {
        self.state.lock().keeps_latest
    }

    /// Like [`keeps_latest`](Self::keeps_latest), but takes no lock, and follows the setting until the first refresh.
    #[inline]
    pub(crate) fn needs_keys(&self) -> bool {
        self.needs_keys.load(Relaxed)
    }

    /// Fails if a refresh has found that the topic was recreated with another `co_locate_partitions`.
    pub(crate) fn check_layout(&self) -> Result<()> {
        let configured = self.settings.co_locate_partitions;
        let recorded = self.state.lock().co_located;
        if recorded == Some(!configured) {
            return Err(layout_error(&self.topic, configured));
        }
        Ok(())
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

    /// Reads the record, and restores it if Redis has lost it.
    pub(crate) fn refresh(&self, c: &mut Connection, partitions: u32, by: Deadline) -> Result<()> {
        let reply = self.request().run(c, by);
        let reply = reply.map_err(|e| e.with_operation("read retention limits"))?;
        self.apply(c, partitions, &reply, by)
    }

    /// The first half of [`refresh`](Self::refresh), for reading many topics in one round trip.
    pub(crate) fn request(&self) -> Request<LimitsReply> {
        let known = self.state.lock().record;
        RetentionRecord::request(&self.meta).map(move |reply| LimitsReply { known, ..reply })
    }

    fn checks_length(&self, stored: RetentionRecord) -> bool {
        // A `max_len` that is ignored does not replace the length check.
        let max_len = self.configured.max_len;
        let is_in_effect = stored.max_len.is_none()
            || max_len == stored.max_len
            || self.is_imported && max_len > stored.max_len;

        self.enforced.load(Relaxed)
            && !stored.limits().rejects()
            // Only streamlane writes packed entries, and one of them can exceed any slack.
            && !self.format().is_packed()
            && (max_len.is_none() || !is_in_effect)
    }

    /// The second half of [`refresh`](Self::refresh): merges the stored record into the cache.
    pub(crate) fn apply(
        &self,
        c: &mut Connection,
        partitions: u32,
        reply: &LimitsReply,
        by: Deadline,
    ) -> Result<()> {
        let mut reply = *reply;
        self.set_layout(&reply);

        let is_first = reply.known.is_none();
        let mut minimum = RetentionRecord::default();
        if self.is_imported {
            minimum = self.configured;
        } else if reply.stored.max_len.is_none() {
            // The topic's creator has recorded no limits. The default length could delete what the settings keep.
            minimum = reply.stored.or(self.configured);
        } else if is_first {
            reply.stored = self.choose_open_limits(c, partitions, reply.stored, by)?;
        }

        let stored = reply.stored;
        let checks_length = self.checks_length(stored);
        // A topic without an age limit keeps messages of any age, so adding one would not raise the record.
        let adds_age_limit = is_first && stored.seconds.is_none() && minimum.seconds.is_some();
        let longest = if checks_length || adds_age_limit {
            self.longest_stream(c, partitions, by)?
        } else {
            None
        };
        if adds_age_limit && longest != Some(0) {
            minimum.seconds = None;
        }

        let mut state = self.state.lock();
        let previous = state.record;
        let before = state.current();
        let record = state.merge(&reply, minimum);
        let limits = record.limits();
        let too_long = longest.filter(|n| checks_length && limits.is_far_exceeded_by(*n));
        if longest.is_some() || !checks_length {
            state.update_suspension(too_long.is_some());
        }
        if state.current() != before {
            self.generation.fetch_add(1, Relaxed);
        }

        let is_suspended = state.suspended;
        drop(state);

        if let Some(length) = too_long.filter(|_| is_suspended) {
            self.warn_of_suspension(length, limits.max_len);
        }

        if previous.map(RetentionRecord::limits) != Some(limits) {
            self.warn_of_ignored_settings(record);
        }

        if record != stored && self.check_layout().is_ok() {
            self.raise(c, record, by)?;
        }
        Ok(())
    }

    /// Records the settings for the limits that are open, if the topic has never held a message. Returns the record.
    fn choose_open_limits(
        &self,
        c: &mut Connection,
        partitions: u32,
        stored: RetentionRecord,
        by: Deadline,
    ) -> Result<RetentionRecord> {
        let mut record = stored.choose(self.configured);
        if record == stored || !self.is_unused(c, partitions, by)? {
            return Ok(stored);
        }

        // Without a newer version, running processes would restore the defaults.
        let version = stored.version.unwrap_or(0);
        record.version = Some(version + 1);
        let args = (version, record.fields());
        if let Err(e) = CHOOSE_LIMITS.invoke::<()>(c, &self.meta, args, by.remaining()) {
            self.warn_if_rejected(e, record)?;
        }

        // Another process may have chosen first.
        RetentionRecord::read(c, &self.meta, by)
    }

    /// Returns whether it is certain that no partition has ever held a message.
    fn is_unused(&self, c: &mut Connection, partitions: u32, by: Deadline) -> Result<bool> {
        // Lengths come first, because `XINFO` copies two entries of each stream.
        if self.longest_stream(c, partitions, by)? != Some(0) {
            return Ok(false);
        }

        let co_located = self.settings.co_locate_partitions;
        let streams = (0..partitions).map(|p| self.keys.stream(&self.topic, p, co_located));
        let streams: Vec<_> = streams.collect();
        for streams in streams.chunks(Work::COMMAND.per_round_trip()) {
            match StreamInfo::fetch_all(c, streams, by.remaining()) {
                Ok(infos) if infos.iter().flatten().all(|info| info.added == 0) => {}
                Err(e) if !e.is_permanent_rejection() && !e.is_node_failure() => return Err(e),
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    fn warn_of_suspension(&self, length: u64, max_len: u64) {
        let permit = self.state.lock().suspended_log.permit();
        if permit.is_some() {
            log::warn!(
                "a partition is far longer than the topic's recorded limit, so this process does not trim by length \
                 (event=trimming_suspended topic={} length={length} max_len={max_len}); record the intended limit with \
                 `streamlane topics alter --max-len`",
                self.topic
            );
        }
    }

    fn warn_of_ignored_settings(&self, record: RetentionRecord) {
        if let Some(command) = self.alter_command(record) {
            log::warn!(
                "using the topic's recorded limits instead of the configured ones \
                 (event=retention_setting_ignored topic={} {}); update or remove the settings, or preview `{command}`",
                self.topic,
                record.limits()
            );
        }
    }

    fn set_layout(&self, reply: &LimitsReply) {
        let mut state = self.state.lock();
        state.recorded_partitions = reply.partitions.or(state.recorded_partitions);

        // A mismatch outlasts a loss of the metadata, which only clients with the topic's layout may restore.
        if reply.partitions.is_some() && state.co_located != reply.co_located {
            state.co_located = reply.co_located;
            self.generation.fetch_add(1, Relaxed);
        }

        if reply.format.is_some() && state.keeps_latest != reply.keeps_latest {
            state.keeps_latest = reply.keeps_latest;
            self.needs_keys.store(reply.keeps_latest, Relaxed);
            self.generation.fetch_add(1, Relaxed);
        }

        let Some(format) = reply.format.filter(|format| state.format != Some(*format)) else {
            return;
        };

        let known = state.format.replace(format);
        self.generation.fetch_add(1, Relaxed);
        drop(state);
        if let Some(known) = known {
            log::warn!(
                "the topic was recreated with the format {format} instead of {known} (event=topic_format_changed \
                 topic={}); if that was not intended, set the format in every service and recreate the topic",
                self.topic
            );
        }
    }

    /// Returns the length of the longest partition, or `None` if it is unavailable.
    fn longest_stream(
        &self,
        c: &mut Connection,
        partitions: u32,
        by: Deadline,
    ) -> Result<Option<u64>> {
        let mut state = self.state.lock();
        state.partitions = state.partitions.max(partitions);
        let partitions = state.partitions;
        drop(state);

        let co_located = self.settings.co_locate_partitions;
        let streams = (0..partitions).map(|p| self.keys.stream(&self.topic, p, co_located));
        let is_packed = self.format().is_packed();
        let lengths = streams.map(|key| commands::length(key, is_packed));

        let mut longest = None;
        let read = commands::run_each(c, lengths, by).and_then(|all| {
            longest = all.iter().flatten().max().copied();
            all.into_iter().try_for_each(|length| length.map(drop))
        });
        match read {
            // Trimming stays as it is until all lengths are known.
            Err(e) if e.is_node_failure() => {
                let mut state = self.state.lock();
                state.suspended |= state.record.is_none();
                Ok(None)
            }
            Err(e) if e.is_denied() || !e.is_permanent_rejection() => {
                Err(e.with_operation("read stream lengths"))
            }
            // XADD reports a key of the wrong type.
            _ => Ok(longest),
        }
    }

    /// Stores `record`. A rejected write is logged, and the next refresh retries it.
    fn raise(&self, c: &mut Connection, record: RetentionRecord, by: Deadline) -> Result<()> {
        let fields = record.fields();
        let args = (record.version.unwrap_or(0), &fields);
        if let Err(e) = RAISE_LIMITS.invoke::<()>(c, &self.meta, args, by.remaining()) {
            return self.warn_if_rejected(e, record);
        }

        let limits = record.limits();
        log::info!(
            "raised the topic's retention (topic={} {limits})",
            self.topic
        );
        Ok(())
    }

    /// Logs that Redis has rejected `record`, which must not stop the client. Returns a connection failure instead.
    fn warn_if_rejected(&self, e: Error, record: RetentionRecord) -> Result<()> {
        if !e.is_connection_reusable() {
            return Err(e);
        }

        let topic = &self.topic;
        let limits = record.limits();
        log::warn_throttled!(
            self.state.lock().write_log,
            "cannot record the topic's retention, so it may keep fewer messages: {e} \
             (event=retention_not_recorded topic={topic} {limits}); fix the error{suppressed}"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_version_lowers_a_limit() {
        let record = |max_len, version| RetentionRecord {
            max_len: Some(max_len),
            version: Some(version),
            ..RetentionRecord::default()
        };
        let old = Some(record(50, 1));
        let new = Some(record(20, 2));

        // Columns: cached at the request, cached at the reply, stored, resulting `max_len`. The minimum is 30.
        let rows = [
            (None, None, record(10, 1), 30),
            (None, None, record(40, 1), 40),
            (old, old, record(10, 1), 50),
            (old, old, record(10, 2), 10),
            (old, new, record(50, 1), 20),
            (new, new, record(50, 1), 50),
        ];
        for (row, (known, cached, stored, expected)) in rows.into_iter().enumerate() {
            let mut state = LimitsState {
                record: cached,
                ..LimitsState::default()
            };
            let reply = LimitsReply {
                source_id: None,
                stored,
                known,
                partitions: None,
                format: None,
                keeps_latest: false,
                co_located: None,
            };
            assert_eq!(
                state.merge(&reply, record(30, 0)).max_len,
                Some(expected),
                "row {row}"
            );
        }
    }
}
