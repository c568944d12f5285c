//! The stored form of a topic's retention limits, and the rules that combine two records.

use std::{array, time::Duration};

use super::effective::RetentionLimits;
use crate::{
    config::{EntryFormat, TopicSettings, Trim, WhenFull},
    error::Result,
    net::commands::{self, Request},
    topic::TopicClient,
    wire::{
        decimal,
        topic::{TopicRecord, field},
    },
};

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

/// The size limit of a topic that has none, although its `max_len` is still the default. It is stored as a number, so
/// earlier releases read it as a limit that is never reached.
pub(crate) const LIFTED: u64 = i64::MAX.cast_unsigned();

fn limit_text(limit: u64) -> String {
    match limit {
        UNLIMITED => "None".to_owned(),
        n => n.to_string(),
    }
}

/// Limits as recorded or configured. `None` means unset.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct RetentionRecord {
    /// [`UNLIMITED`] once `max_len` was chosen. [`LIFTED`] if the limit was removed for another reason.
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
    pub(crate) fn read(client: &mut TopicClient<'_>, meta: &str) -> Result<Self> {
        let reply = client
            .run(&Self::request(meta))
            .map_err(|e| e.with_operation("read retention limits"))?;
        Ok(reply.stored)
    }

    /// Returns the request for the record, and for the topic's partition count, format, layout and source ID.
    pub(in crate::topic) fn request(meta: &str) -> Request<LimitsReply> {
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
    pub(super) fn max(self, other: Self) -> Self {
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

    fn has_chosen_len(self) -> bool {
        self.max_history_bytes == Some(UNLIMITED)
    }

    /// Returns whether `trim = "none"` is configured, and the recorded mode only enforces the default length.
    fn stops_trimming_for(self, configured: Self) -> bool {
        configured.trim == Some(Trim::None) && !self.has_chosen_len()
    }

    /// Takes from `configured` the limits that are open: those that are unset, and the default length of a new topic.
    ///
    /// Never takes an age limit that the default length would cut short.
    pub(super) fn choose(self, configured: Self) -> Self {
        let mut chosen = self;
        if !self.has_chosen_len() {
            chosen.max_history_bytes = None;
            chosen.max_len = None;
        }

        let mut chosen = chosen.or(configured).or(self);
        if self.stops_trimming_for(configured) && chosen.limits().rejects() {
            chosen.trim = Some(Trim::None);
        }
        if chosen.needs_max_len_for(&chosen.limits()) {
            chosen.seconds = self.seconds;
        }
        chosen
    }

    /// Like [`choose`](Self::choose), for a topic that has had messages: takes only the limits that keep more.
    ///
    /// The exception is an age limit that comes with a raised length, because it bounds the topic in place of the default.
    pub(super) fn raise_defaults(self, configured: Self) -> Self {
        let current = self.limits();
        let mut raised = Self {
            max_backlog: configured.max_backlog.filter(|n| *n > current.max_backlog),
            max_backlog_bytes: (configured.max_backlog_bytes)
                .filter(|n| *n > current.max_backlog_bytes),
            ..Self::default()
        };

        let has_default_len = !self.has_chosen_len() && current.trim != Trim::None;
        let is_longer = configured.max_len >= Some(current.max_len);
        // Without trimming, nothing would bound a `drop_oldest` topic.
        let is_untrimmed = self.stops_trimming_for(configured) && current.rejects();
        if has_default_len && (is_longer || is_untrimmed) {
            raised.max_history_bytes = configured.max_history_bytes;
            raised.max_len = configured.max_len;
            raised.trim = is_untrimmed.then_some(Trim::None);
            // With `drop_oldest`, an age limit can delete unread messages.
            raised.seconds = configured.seconds.filter(|_| current.rejects());
        }
        self.choose(raised)
    }

    /// Returns the limits that a client with `settings` would apply to a topic with this record, unless the topic has
    /// never had a message.
    #[cfg(feature = "admin")]
    pub(crate) fn predict_limits(
        self,
        settings: &TopicSettings,
        has_metadata: bool,
    ) -> RetentionLimits {
        let configured = Self::configured(settings);
        let record = match self.max_len {
            _ if !has_metadata => configured.for_new_topic(),
            None => self.choose(configured),
            Some(_) => self.raise_defaults(configured),
        };
        record.limits()
    }

    /// Adds the defaults in which a new topic differs from one that another client has created.
    pub(in crate::topic) fn for_new_topic(self) -> Self {
        let when_full = self.when_full.or(Some(WhenFull::Reject));
        Self { when_full, ..self }
    }

    /// Returns whether the default `max_len` would delete messages before the age limit of `wanted`.
    pub(crate) fn needs_max_len_for(self, wanted: &RetentionLimits) -> bool {
        !self.has_chosen_len() && wanted.retention.is_some() && wanted.trim != Trim::None
    }

    /// Returns the record for the topic of an event store, which is not trimmed unless someone has chosen a limit.
    pub(in crate::topic) fn for_events(self) -> Self {
        let limits = self.limits();
        let is_chosen = self.has_chosen_len() || limits.retention.is_some() || !limits.rejects();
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
                .filter(|n| *n < LIFTED && seconds.is_none()),
            trim: self.trim.unwrap_or(Trim::Approx),
            retention: seconds.map(Duration::from_secs),
            clamp_release_threshold: self
                .threshold
                .unwrap_or(TopicSettings::DEFAULT_RELEASE_THRESHOLD),
        }
    }
}

/// The reply to [`RetentionRecord::request`].
#[derive(Clone, Copy)]
pub(crate) struct LimitsReply {
    pub(in crate::topic) stored: RetentionRecord,
    /// The cached record from before the request was sent.
    pub(super) known: Option<RetentionRecord>,
    /// The recorded partition count, which the same command reads.
    pub(crate) partitions: Option<u32>,
    pub(crate) source_id: Option<u64>,
    pub(super) format: Option<EntryFormat>,
    pub(super) keeps_latest: bool,
    pub(super) co_located: Option<bool>,
}

impl LimitsReply {
    /// Returns the recorded limits, if the topic has `keep_latest`.
    pub(in crate::topic) fn table_limits(&self) -> Option<RetentionLimits> {
        self.keeps_latest.then(|| self.stored.limits())
    }
}
