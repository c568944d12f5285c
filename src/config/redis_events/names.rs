//! The table of RedisEvents' names, and the conversions of their values.

use std::collections::BTreeMap;

/// The values of one section, by their name in its table. A list has one value per index.
#[derive(Default)]
pub(super) struct Entry(pub(super) BTreeMap<&'static str, BTreeMap<u32, String>>);

impl Entry {
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        let value = self.0.get(name)?.get(&0)?.trim();
        (!value.is_empty()).then_some(value)
    }

    pub(super) fn is(&self, name: &str, value: &str) -> bool {
        self.get(name)
            .is_some_and(|v| v.eq_ignore_ascii_case(value))
    }

    /// Returns whether RedisEvents would ignore a stored position at every start.
    pub(super) fn ignores_stored_position(&self) -> bool {
        let stores = !self.is("Persist", "None") && !self.is_work_queue();
        stores && self.get("StartFrom").is_some() && !self.is("StartFrom", "Stored")
    }

    /// Returns whether the entry resumes from a position that it never stores. `Stored` is the default.
    pub(super) fn resumes_without_position(&self) -> bool {
        let resumes = self.get("StartFrom").is_none() || self.is("StartFrom", "Stored");
        resumes && self.is("Persist", "None") && !self.is_work_queue()
    }

    fn is_work_queue(&self) -> bool {
        match self.get("Delivery") {
            Some(_) => self.is("Delivery", "WorkQueue"),
            None => self.is("UseConsumerGroup", "true"),
        }
    }
}

/// How a value of RedisEvents becomes the value of a setting.
pub(super) enum Conversion {
    Same,
    List,
    /// Appends a unit to a number.
    Unit(&'static str),
    /// Renames the values of an enum.
    Choice(&'static [(&'static str, &'static str)]),
    /// Computes the value from the whole entry.
    With(fn(&Entry, &str) -> Converted),
}

pub(super) enum Converted {
    Value(String),
    /// Another row reads the value, or it selects the default.
    Nothing,
    /// Contains the reason for a warning.
    Ignored(&'static str),
    /// Contains the reason and remedy.
    Rejected(&'static str),
}

use Conversion::{Choice, List, Same, Unit, With};
use Converted::{Ignored, Nothing, Rejected, Value};

/// The name in RedisEvents, the name of the setting, and the conversion.
pub(super) type Row = (&'static str, &'static str, Conversion);

const PART: Conversion = With(|_, _| Nothing);
const NO_CONFLICTS: Conversion = With(|_, _| Ignored("leases prevent ownership conflicts"));

pub(super) const ROOT: &[Row] = &[
    ("ConnectionString", "url", Same),
    ("Consumer", "consumer_name", Same),
];

#[rustfmt::skip]
pub(super) const TOPICS: &[Row] = &[
    ("Partitions", "partitions", Same),
    ("MaxLen", "max_len", Same),
    ("Trim", "trim", Choice(&[("Approx", "approx"), ("Exact", "exact"), ("None", "none")])),
    ("RetentionSeconds", "retention", Unit("s")),
    ("BackgroundTrimIntervalSeconds", "background_trim_interval", Unit("s")),
    ("CoLocatePartitions", "co_locate_partitions", Same),
    ("StateMetadata", "state_metadata", Same),
    ("ClampReleaseThreshold", "clamp_release_threshold", Same),
];

#[rustfmt::skip]
pub(super) const CONSUMERS: &[Row] = &[
    ("Topic", "topic", Same),
    ("Consumer", "name", Same),
    ("BatchSize", "batch_size", Same),
    ("Filter", "filter", List),
    ("StartFromWhenMissing", "start_from", With(start_from)),
    // This row comes second, so that it takes precedence.
    ("StartFrom", "start_from", With(start_from)),
    ("StartFromDate", "start_from", PART),
    ("Persist", "commit", Choice(&[
        ("AsyncBatch", "interval"), ("SyncBatch", "batch"), ("SyncMessage", "message"), ("None", "never"),
    ])),
    ("PersistIntervalMs", "commit_interval", Unit("ms")),
    ("Backpressure:Enabled", "read_ahead", With(|_, on| unless_default(on, "true"))),
    ("Backpressure:Capacity", "read_ahead", With(capacity)),
    ("ReadMode", "poll_interval", With(read_mode)),
    ("MaxIdleDelayMs", "poll_interval", PART),
    ("BlockMs", "block_timeout", With(|e, ms| {
        if e.is("ReadMode", "Poll") { Ignored("reads do not block") } else { with_unit(ms, "ms") }
    })),
    ("OnError", "on_error", Choice(&[("BestEffort", "discard"), ("StopPartition", "stop_partition"), ("Fail", "fail")])),
    ("UnhealthyBlockSeconds", "unhealthy_blocked", With(|_, n| enabled_threshold(n, "s"))),
    ("UnhealthyStoppedSeconds", "", NO_CONFLICTS),
    ("UnhealthyBehindSeconds", "unhealthy_behind", Unit("s")),
    ("UnhealthyStalledSeconds", "degraded_stalled", Unit("s")),
    ("UnhealthyLagMs", "degraded_lag", With(|_, n| enabled_threshold(n, "ms"))),
    ("DegradedSilenceSeconds", "degraded_silence", Unit("s")),
    ("ContestedGraceSeconds", "", NO_CONFLICTS),
    ("ContestedRecheckSeconds", "", NO_CONFLICTS),
    ("Delivery", "delivery", Choice(&[("Ordered", "ordered"), ("WorkQueue", "work_queue")])),
    ("UseConsumerGroup", "delivery", With(use_consumer_group)),
    ("ShutdownTimeoutSeconds", "shutdown_timeout", Unit("s")),
    ("Instances:Mode", "assignment", With(assignment)),
    ("Instances:Count", "assignment", With(static_only)),
    ("Instances:Index", "assignment", With(static_only)),
    ("Instances:LeaseTtlSeconds", "lease_ttl", Unit("s")),
    ("Instances:LeaseRenewSeconds", "lease_renew", Unit("s")),
    ("ReaderThreads", "", With(|_, _| Ignored("each partition has its own thread"))),
    ("ResetOnStart", "", With(reset_on_start)),
];

pub(super) const PRODUCERS: &[Row] = &[
    ("Topic", "", PART),
    ("Buffered", "", With(buffered)),
    ("MaxWaitMs", "linger", Unit("ms")),
    ("MaxBatch", "batch_size", Same),
    ("MaxQueue", "buffer_size", Same),
    ("DropOldest", "drop_oldest", Same),
];

/// Returns whether RedisEvents accepts `setting` in this entry, although it has no effect on a work queue.
pub(super) fn is_ignored_by_work_queue(entry: &Entry, setting: &str) -> bool {
    entry.is_work_queue()
        && ["commit", "read_ahead", "assignment", "unhealthy_behind"].contains(&setting)
}

pub(super) fn with_unit(number: &str, unit: &str) -> Converted {
    match number.parse::<f64>() {
        Ok(_) => Value(format!("{number}{unit}")),
        Err(_) => Rejected("needs a number without a unit, as in RedisEvents"),
    }
}

/// Converts a threshold that RedisEvents exceeds at once if it is 0. Here, 0 would disable it.
fn enabled_threshold(number: &str, unit: &str) -> Converted {
    if number.parse() == Ok(0.0) {
        Value("1ms".into())
    } else {
        with_unit(number, unit)
    }
}

fn unless_default(value: &str, default: &str) -> Converted {
    if value.eq_ignore_ascii_case(default) {
        Nothing
    } else {
        Value(value.into())
    }
}

fn start_from(entry: &Entry, value: &str) -> Converted {
    match (&*value.to_ascii_lowercase(), entry.get("StartFromDate")) {
        ("stored", _) => Nothing,
        ("date", Some(date)) => Value(date.into()),
        ("date", None) => Rejected("is Date, but StartFromDate is not set"),
        (other, _) => Value(other.into()),
    }
}

fn capacity(_: &Entry, batches: &str) -> Converted {
    match batches.parse::<u32>() {
        Ok(1) => Value("false".into()),
        Ok(2..) => Nothing,
        _ => Rejected("must be an integer of at least 1"),
    }
}

fn read_mode(entry: &Entry, mode: &str) -> Converted {
    match &*mode.to_ascii_lowercase() {
        "poll" => with_unit(entry.get("MaxIdleDelayMs").unwrap_or("50"), "ms"),
        "block" => Nothing,
        _ => Rejected("must be Block or Poll"),
    }
}

fn use_consumer_group(entry: &Entry, on: &str) -> Converted {
    match &*on.to_ascii_lowercase() {
        "true" if !entry.is("Delivery", "Ordered") => Value("work_queue".into()),
        "false" if !entry.is("Delivery", "WorkQueue") => Nothing,
        _ => Rejected("must be true or false, and agree with Delivery"),
    }
}

fn buffered(_: &Entry, on: &str) -> Converted {
    match &*on.to_ascii_lowercase() {
        "true" => {
            Ignored("call `Streams::buffered`, because `Streams::publisher` always waits for Redis")
        }
        "false" => Nothing,
        _ => Rejected("must be true or false"),
    }
}

fn assignment(entry: &Entry, _: &str) -> Converted {
    let count = entry.get("Instances:Count").unwrap_or("1");
    match entry.get("Instances:Index") {
        _ if entry.is("Instances:Mode", "Lease") => Nothing,
        _ if !entry.is("Instances:Mode", "Static") => Rejected("must be Lease or Static"),
        Some(index) => Value(format!("static {index}/{count}")),
        None => Value(format!("stateful_set {count}")),
    }
}

fn static_only(entry: &Entry, _: &str) -> Converted {
    if entry.is("Instances:Mode", "Static") {
        Nothing
    } else {
        Rejected("requires Instances:Mode Static")
    }
}

fn reset_on_start(entry: &Entry, _: &str) -> Converted {
    if entry.is("ResetOnStart", "false") {
        return Nothing;
    }
    Rejected(
        "is refused, because every restart would reprocess all messages; remove it, and reset the position \
         once with the command-line tool",
    )
}
