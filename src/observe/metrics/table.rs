//! The metric definitions. A test checks that `docs/metrics.md` matches this table.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    LaneState, PartitionStatus, TrimReason, Trimmed,
    monitor::{BOUNDS, Bounds, Counted, LetterCounts, SIZES, TIMES},
};

use super::{
    Emit, Instrument,
    InstrumentKind::{self, Counter, Gauge, Histogram},
    Seen, Value,
    seen::{ConsumerSeen, LaneSeen, TopicSeen},
};

/// An instrument and the function that reads its samples.
pub(super) struct Row {
    pub(super) instrument: Instrument,
    pub(super) read: Read,
}

type Read = fn(&Seen, &mut Emit<'_>);

const T: &[&str] = &["topic"];
const TP: &[&str] = &["topic", "partition"];
const TC: &[&str] = &["topic", "consumer"];
const TPC: &[&str] = &["topic", "partition", "consumer"];
const TRIM: &[&str] = &["topic", "partition", "reason"];
const ERROR: &[&str] = &["topic", "consumer", "policy", "exception.type"];

const MESSAGES: &str = "messages";
const PARTITIONS: &str = "partitions";
const MS: &str = "ms";

/// In the order in which they are visited.
pub(super) static INSTRUMENTS: &[Row] = &[
    row(
        (Counter, "streams.published", MESSAGES, TP),
        "Messages stored by any publishing method, excluding delayed messages that are not \
         yet due.",
        |seen, to| {
            for topic in &seen.topics {
                let name = &*topic.published.topic;
                for (partition, n) in topic.published.stored.iter().enumerate() {
                    to.send(&[name, &partition.to_string()], Value::Counter(*n));
                }
            }
        },
    ),
    row(
        (Counter, "streams.publish.refused", MESSAGES, T),
        "Messages whose publish failed and that were definitely not stored.",
        |seen, to| of_topics(seen, to, |t| t.published.refused),
    ),
    row(
        (Counter, "streams.publish.unknown", MESSAGES, T),
        "Messages that may or may not be stored because the reply was lost.",
        |seen, to| of_topics(seen, to, |t| t.published.unknown),
    ),
    row(
        (Counter, "streams.publish.repeated", MESSAGES, T),
        "Duplicate publishes suppressed by a dedupe ID.",
        |seen, to| of_topics(seen, to, |t| t.published.repeated),
    ),
    row(
        (Gauge, "streams.buffer.queued", MESSAGES, T),
        "Messages queued in a buffered publisher; absent after it is closed.",
        |seen, to| {
            for topic in seen.topics.iter().filter(|t| t.has_queue) {
                let queued = gauge(topic.published.queued);
                to.send(&[&topic.published.topic], queued);
            }
        },
    ),
    row(
        (Counter, "streams.buffer.dropped", MESSAGES, T),
        "Messages dropped from a full publish buffer without being stored.",
        |seen, to| of_topics(seen, to, |t| t.published.dropped),
    ),
    row(
        (Counter, "streams.buffer.returned", MESSAGES, T),
        "Unsent messages returned to the caller when a buffered publisher was closed.",
        |seen, to| of_topics(seen, to, |t| t.published.returned),
    ),
    row(
        (Counter, "streams.delayed.scheduled", MESSAGES, T),
        "Messages scheduled for delayed delivery.",
        |seen, to| of_topics(seen, to, |t| t.published.scheduled),
    ),
    row(
        (Counter, "streams.delayed.moved", MESSAGES, T),
        "Delayed messages that this process published when they became due.",
        |seen, to| of_topics(seen, to, |t| t.published.moved),
    ),
    row(
        (Counter, "streams.delayed.put_off", "attempts", T),
        "Failed attempts to publish a delayed message; the log gives the cause.",
        |seen, to| of_topics(seen, to, |t| t.published.put_off),
    ),
    row(
        (Counter, "streams.consumed", MESSAGES, TPC),
        "Messages handled successfully.",
        |seen, to| of_lanes(seen, to, |_, l| Some(Value::Counter(l.status.handled))),
    ),
    row(
        (Counter, "streams.filtered", MESSAGES, TC),
        "Entries rejected by the consumer's filter.",
        |seen, to| of_consumers(seen, to, |c| Some(Value::Counter(c.filtered))),
    ),
    row(
        (Counter, "streams.errors", "failures", ERROR),
        "Failed handler calls and reads, by action taken and error type.",
        |seen, to| {
            for c in &seen.consumers {
                for e in &c.errors {
                    let labels = [&*c.topic, &*c.name, e.remedy, e.type_name];
                    to.send(&labels, Value::Counter(e.many));
                }
            }
        },
    ),
    row(
        (Counter, "streams.skipped", MESSAGES, TPC),
        "Messages skipped after a failure.",
        |seen, to| of_lanes(seen, to, |_, l| Some(Value::Counter(l.status.skipped))),
    ),
    row(
        (Counter, "streams.dead", MESSAGES, TPC),
        "Messages that became dead letters.",
        |seen, to| of_lanes(seen, to, |_, l| Some(Value::Counter(l.status.parked))),
    ),
    row(
        (Counter, "streams.dead.displaced", MESSAGES, TPC),
        "Dead letters trimmed because their stream exceeded DeadLetters:MaxLen.",
        |seen, to| of_lanes(seen, to, |_, l| Some(Value::Counter(l.status.displaced))),
    ),
    row(
        (Counter, "streams.payload.missing", "attempts", TPC),
        "Delivery attempts for which the external payload was missing.",
        |seen, to| of_lanes(seen, to, |_, l| Some(Value::Counter(l.payload_missing))),
    ),
    row(
        (Counter, "streams.acked", MESSAGES, TPC),
        "Queues: messages acknowledged, regardless of the handler's result.",
        |seen, to| of_queues(seen, to, |l| Some(Value::Counter(l.acked))),
    ),
    row(
        (Counter, "streams.retried", MESSAGES, TPC),
        "Queues: messages scheduled for retry.",
        |seen, to| of_queues(seen, to, |l| Some(Value::Counter(l.status.retried))),
    ),
    row(
        (Counter, "streams.late", MESSAGES, TPC),
        "Queues: messages completed after another member claimed them, and therefore handled \
         twice.",
        |seen, to| of_queues(seen, to, |l| Some(Value::Counter(l.status.late))),
    ),
    row(
        (Gauge, "streams.unread", MESSAGES, TPC),
        "Queues: messages not yet delivered to any member.",
        |seen, to| of_queues(seen, to, |l| l.status.unread.map(gauge)),
    ),
    row(
        (Gauge, "streams.pending", MESSAGES, TPC),
        "Queues: messages delivered but not acknowledged.",
        |seen, to| of_queues(seen, to, |l| l.status.pending.map(gauge)),
    ),
    row(
        (Gauge, "streams.pending.oldest_idle_ms", MS, TPC),
        "Queues: longest idle time among the first 100 pending messages.",
        |seen, to| of_queues(seen, to, |l| l.status.oldest_idle.map(ms)),
    ),
    row(
        (Gauge, "streams.pending.most_deliveries", "deliveries", TPC),
        "Queues: highest delivery count among the first 100 pending messages.",
        |seen, to| of_queues(seen, to, |l| l.status.most_deliveries.map(gauge)),
    ),
    row(
        (Gauge, "streams.lag.entries", "entries", TPC),
        "Unprocessed messages; for queues, undelivered messages.",
        |seen, to| of_lanes(seen, to, |_, l| l.status.lag_entries.map(gauge)),
    ),
    row(
        (Gauge, "streams.lag.ms", MS, TPC),
        "Upper bound on the age of the oldest unprocessed message; for queues, the oldest \
         undelivered one.",
        |seen, to| of_lanes(seen, to, |_, l| l.status.lag.map(ms)),
    ),
    row(
        (Gauge, "streams.sample.age_ms", MS, TPC),
        "Time since lag, stream lengths and pending counts were sampled from Redis.",
        |seen, to| of_lanes(seen, to, |_, l| l.status.sample_age.map(ms)),
    ),
    row(
        (Gauge, "streams.stream.length", "entries", TP),
        "Stream length of a partition consumed by this process.",
        |seen, to| {
            // If several consumers read a stream, use the newest sample.
            let lanes = seen.consumers.iter().flat_map(ConsumerSeen::live);
            let mut lengths = BTreeMap::new();
            for PartitionStatus {
                topic,
                partition,
                stream_length,
                sample_age,
                ..
            } in lanes.map(|l| &l.status)
            {
                if let (Some(length), false) =
                    (*stream_length, *partition == PartitionStatus::RETRIES)
                {
                    let age = sample_age.unwrap_or(Duration::MAX);
                    let known = lengths
                        .entry((&**topic, *partition))
                        .or_insert((age, length));
                    *known = (age, length).min(*known);
                }
            }
            for ((topic, partition), (_, length)) in lengths {
                to.send(&[topic, &partition.to_string()], gauge(length));
            }
        },
    ),
    row(
        (Counter, "streams.gaps", "gaps", TPC),
        "Gaps detected: occasions on which messages were removed before they were read.",
        |seen, to| of_lanes(seen, to, |_, l| Some(Value::Counter(l.status.gaps))),
    ),
    row(
        (Counter, "streams.gaps.untold", "gaps", TPC),
        "Possible gaps for which the number of lost messages is unknown.",
        |seen, to| of_lanes(seen, to, |_, l| Some(Value::Counter(l.status.untold_gaps))),
    ),
    row(
        (Gauge, "streams.missing", MESSAGES, TPC),
        "Unread messages that were trimmed but are not yet counted as lost because the lane \
         is behind.",
        |seen, to| of_lanes(seen, to, |_, l| Some(gauge(l.status.missing))),
    ),
    row(
        (Counter, "streams.lost", MESSAGES, TPC),
        "Messages known to be lost in gaps.",
        |seen, to| of_lanes(seen, to, |_, l| Some(Value::Counter(l.status.lost))),
    ),
    row(
        (Counter, "streams.connections", "connections", TPC),
        "Connections opened to read the partition.",
        |seen, to| of_lanes(seen, to, |_, l| Some(Value::Counter(l.status.connects))),
    ),
    row(
        (Counter, "streams.positions.flush_failures", "failures", TC),
        "Failed periodic position commits.",
        |seen, to| {
            of_consumers(seen, to, |c| {
                (!c.is_queue).then_some(Value::Counter(c.flush_failures))
            });
        },
    ),
    row(
        (Histogram, "streams.batch.duration", MS, TC),
        "Handler time per batch: one batch call, or the messages of one read.",
        |seen, to| times(seen, to, |c| Some(&c.durations)),
    ),
    row(
        (Histogram, "streams.batch.size", MESSAGES, TC),
        "Messages per handler batch.",
        |seen, to| {
            for c in &seen.consumers {
                send_counted(to, &[&c.topic, &c.name], &SIZES, &c.sizes, 1.0);
            }
        },
    ),
    row(
        (Histogram, "streams.backpressure.wait", MS, TC),
        "Time that handler calls waited because MaxInFlight was reached.",
        |seen, to| times(seen, to, |c| c.max_in_flight.map(|_| &c.held_up)),
    ),
    row(
        (Gauge, "streams.in_flight", "calls", TC),
        "Handler calls in progress.",
        |seen, to| {
            of_consumers(seen, to, |c| {
                let runs = |l: &&LaneSeen| l.status.handler_for.is_some();
                Some(gauge(c.lanes.iter().filter(runs).count() as u64))
            });
        },
    ),
    row(
        (Gauge, "streams.in_flight.max", "calls", TC),
        "Maximum concurrent handler calls: MaxInFlight, or the number of lanes.",
        |seen, to| {
            of_consumers(seen, to, |c| {
                let lanes = c.live().count() as u64;
                Some(gauge(c.max_in_flight.map_or(lanes, u64::from)))
            });
        },
    ),
    row(
        (Gauge, "streams.blocked", "status", TPC),
        "1 while the partition is blocked by a message that must not be skipped, else 0.",
        |seen, to| {
            of_lanes(seen, to, |_, l| {
                Some(gauge(u64::from(l.status.state == LaneState::Blocked)))
            });
        },
    ),
    row(
        (Gauge, "streams.block.duration_ms", MS, TPC),
        "Time for which the partition has been blocked, or 0.",
        |seen, to| {
            of_lanes(seen, to, |_, l| {
                let is_blocked = l.status.state == LaneState::Blocked;
                let since = Some(l.status.in_state).filter(|_| is_blocked);
                Some(ms(since.unwrap_or_default()))
            });
        },
    ),
    row(
        (Gauge, "streams.stopped", "status", TPC),
        "1 if the partition was stopped by its error policy or an ownership conflict, else 0.",
        |seen, to| {
            of_lanes(seen, to, |_, l| {
                Some(gauge(u64::from(l.status.state == LaneState::Stopped)))
            });
        },
    ),
    row(
        (Gauge, "streams.paused", "status", TPC),
        "1 while the partition is paused, else 0.",
        |seen, to| {
            of_lanes(seen, to, |_, l| {
                Some(gauge(u64::from(l.status.state == LaneState::Paused)))
            });
        },
    ),
    row(
        (Gauge, "streams.handler.busy_ms", MS, TPC),
        "Duration of the current handler call, or 0.",
        |seen, to| {
            of_lanes(seen, to, |_, l| {
                Some(ms(l.status.handler_for.unwrap_or_default()))
            });
        },
    ),
    row(
        (Gauge, "streams.partitions.eligible", PARTITIONS, TC),
        "Partitions that this instance may lease.",
        |seen, to| of_consumers(seen, to, |c| Some(gauge(c.eligible))),
    ),
    row(
        (Gauge, "streams.partitions.leased", PARTITIONS, TC),
        "Partitions that this instance owns.",
        |seen, to| {
            of_consumers(seen, to, |c| Some(gauge(c.ownership.owned.len() as u64)));
        },
    ),
    row(
        (Gauge, "streams.partitions.leased.max", PARTITIONS, TC),
        "The Instances:MaxPartitions limit; absent if unlimited.",
        |seen, to| of_consumers(seen, to, |c| c.max_partitions.map(|n| gauge(n.into()))),
    ),
    row(
        (Gauge, "streams.partitions.unowned", PARTITIONS, TC),
        "Unassigned partitions; absent if there are none.",
        |seen, to| {
            of_consumers(seen, to, |c| some(c.ownership.unowned().len()));
        },
    ),
    row(
        (Gauge, "streams.partitions.contested", PARTITIONS, TC),
        "Partitions with conflicting owners; absent if there are none.",
        |seen, to| of_consumers(seen, to, |c| some(c.ownership.contested.len())),
    ),
    row(
        (Counter, "streams.trimmed", MESSAGES, TRIM),
        "Messages trimmed by this process, excluding MaxLen trimming during publish.",
        |seen, to| of_trims(seen, to, Trimmed::messages),
    ),
    row(
        (Counter, "streams.trimmed.unread", MESSAGES, TP),
        "Unread messages trimmed because a consumer exceeded ClampReleaseThreshold.",
        |seen, to| {
            for t in &seen.trimmed {
                let labels = [&*t.topic, &*t.partition.to_string()];
                to.send(&labels, Value::Counter(t.unread));
            }
        },
    ),
    row(
        (Counter, "streams.trimmed.before.start", MESSAGES, TPC),
        "Messages removed before a new consumer started from the beginning. Raise MaxLen to keep them.",
        |seen, to| {
            for t in &seen.trimmed {
                for (consumer, n) in &t.before_start {
                    let labels = [&*t.topic, &*t.partition.to_string(), &**consumer];
                    to.send(&labels, Value::Counter(*n));
                }
            }
        },
    ),
    row(
        (Counter, "streams.trim.attempts", "attempts", TRIM),
        "Trim attempts by this process, including those that deleted no messages.",
        |seen, to| of_trims(seen, to, Trimmed::attempts),
    ),
    row(
        (Counter, "streams.clamp.released", "releases", TPC),
        "Times that retention stopped protecting a consumer's unread messages \
         (ClampReleaseThreshold).",
        |seen, to| {
            for t in &seen.trimmed {
                for (consumer, n) in &t.released {
                    let labels = [&*t.topic, &*t.partition.to_string(), &**consumer];
                    to.send(&labels, Value::Counter(*n));
                }
            }
        },
    ),
    row(
        (Gauge, "streams.dead.length", MESSAGES, TC),
        "Length of a local consumer's dead-letter stream, including replayed entries.",
        |seen, to| of_consumers(seen, to, |c| c.dead_letters.map(gauge)),
    ),
    row(
        (Counter, "streams.dead.replayed", MESSAGES, TC),
        "Dead letters replayed by this process.",
        |seen, to| of_letters(seen, to, |n| n.replayed.total()),
    ),
    row(
        (Histogram, "streams.dead.replay.duration", MS, TC),
        "Time to replay one dead letter.",
        |seen, to| {
            for ((topic, consumer), n) in &seen.letters {
                send_counted(to, &[topic, consumer], &TIMES, &n.replayed, 1e6);
            }
        },
    ),
    row(
        (Counter, "streams.dead.replay_failures", "attempts", TC),
        "Replays that failed because of a Redis error, a malformed message or a missing \
         payload.",
        |seen, to| of_letters(seen, to, |n| n.not_replayed),
    ),
    row(
        (Counter, "streams.dead.deleted", MESSAGES, TC),
        "Dead letters deleted by this process through the admin API.",
        |seen, to| of_letters(seen, to, |n| n.deleted),
    ),
    row(
        (Counter, "streams.dead.trimmed", MESSAGES, TC),
        "Dead letters deleted by this process because they exceeded \
         DeadLetters:MaxAgeSeconds.",
        |seen, to| of_letters(seen, to, |n| n.trimmed),
    ),
];

type Named = (
    InstrumentKind,
    &'static str,
    &'static str,
    &'static [&'static str],
);

const fn row((kind, name, unit, labels): Named, help: &'static str, read: Read) -> Row {
    Row {
        instrument: Instrument {
            name,
            kind,
            unit,
            labels,
            help,
        },
        read,
    }
}

fn of_topics(seen: &Seen, to: &mut Emit<'_>, read: fn(&TopicSeen) -> u64) {
    for topic in &seen.topics {
        to.send(&[&topic.published.topic], Value::Counter(read(topic)));
    }
}

fn of_letters(seen: &Seen, to: &mut Emit<'_>, read: fn(&LetterCounts) -> u64) {
    for ((topic, consumer), counts) in &seen.letters {
        to.send(&[topic, consumer], Value::Counter(read(counts)));
    }
}

fn of_trims(seen: &Seen, to: &mut Emit<'_>, read: fn(&Trimmed, TrimReason) -> u64) {
    for t in &seen.trimmed {
        for reason in TrimReason::ALL {
            let labels = [&*t.topic, &*t.partition.to_string(), reason.as_str()];
            to.send(&labels, Value::Counter(read(t, reason)));
        }
    }
}

fn of_consumers(seen: &Seen, to: &mut Emit<'_>, read: fn(&ConsumerSeen) -> Option<Value<'static>>) {
    for c in &seen.consumers {
        if let Some(value) = read(c) {
            to.send(&[&c.topic, &c.name], value);
        }
    }
}

type ReadLane = fn(&ConsumerSeen, &LaneSeen) -> Option<Value<'static>>;

fn of_lanes(seen: &Seen, to: &mut Emit<'_>, read: ReadLane) {
    for c in &seen.consumers {
        send_lanes(to, c, |l| read(c, l));
    }
}

fn of_queues(seen: &Seen, to: &mut Emit<'_>, read: fn(&LaneSeen) -> Option<Value<'static>>) {
    for c in seen.consumers.iter().filter(|c| c.is_queue) {
        send_lanes(to, c, read);
    }
}

fn send_lanes(
    to: &mut Emit<'_>,
    c: &ConsumerSeen,
    read: impl Fn(&LaneSeen) -> Option<Value<'static>>,
) {
    for lane in c.live() {
        let Some(value) = read(lane) else { continue };
        let partition = match lane.status.partition {
            PartitionStatus::RETRIES => "retry".to_owned(),
            partition => partition.to_string(),
        };
        to.send(&[&c.topic, &partition, &c.name], value);
    }
}

/// Emits duration histograms, converting nanoseconds to milliseconds.
fn times(seen: &Seen, to: &mut Emit<'_>, read: fn(&ConsumerSeen) -> Option<&Counted>) {
    for c in &seen.consumers {
        if let Some(counted) = read(c) {
            send_counted(to, &[&c.topic, &c.name], &TIMES, counted, 1e6);
        }
    }
}

/// Emits a histogram, dividing its bounds and sum to convert them to the instrument's unit.
#[allow(clippy::cast_precision_loss)]
fn send_counted(to: &mut Emit<'_>, labels: &[&str], bounds: &Bounds, counted: &Counted, per: f64) {
    let bounds: [f64; BOUNDS] = bounds.map(|bound| bound as f64 / per);
    let value = Value::Histogram {
        bounds: &bounds,
        counts: &counted.counts,
        sum: counted.sum as f64 / per,
        count: counted.total(),
    };
    to.send(labels, value);
}

#[allow(clippy::cast_precision_loss)]
fn gauge(n: u64) -> Value<'static> {
    Value::Gauge(n as f64)
}

fn some(n: usize) -> Option<Value<'static>> {
    (n > 0).then(|| gauge(n as u64))
}

fn ms(time: Duration) -> Value<'static> {
    Value::Gauge(time.as_secs_f64() * 1000.0)
}
