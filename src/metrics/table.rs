//! The metric definitions. A test checks that `docs/metrics.md` matches this table.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Emitter, Instrument, InstrumentKind,
    InstrumentKind::{Counter, Gauge, Histogram},
    Value,
    lane_stats::{
        BOUNDS, Bounds, DURATION_BOUNDS, DeadLetterCounts, HistogramSnapshot, LaneState,
        SIZE_BOUNDS,
    },
    partition_status::PartitionStatus,
    snapshot::{ConsumerSnapshot, LaneSnapshot, MetricsSnapshot, TopicSnapshot},
    trim_stats::{TrimReason, TrimStats},
};

/// An instrument and the function that reads its samples.
pub(super) struct MetricDef {
    pub(super) instrument: Instrument,
    pub(super) read: Read,
}

type Read = fn(&MetricsSnapshot, &mut Emitter<'_>);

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
pub(super) static INSTRUMENTS: &[MetricDef] = &[
    row(
        (Counter, "streams.published", MESSAGES, TP),
        "Messages stored by any publishing method, excluding delayed messages that are not \
         yet due.",
        |snapshot, out| {
            for topic in &snapshot.topics {
                let name = &*topic.published.topic;
                for (partition, n) in topic.published.stored.iter().enumerate() {
                    out.send(&[name, &partition.to_string()], Value::Counter(*n));
                }
            }
        },
    ),
    row(
        (Counter, "streams.publish.refused", MESSAGES, T),
        "Messages whose publish failed and that were definitely not stored.",
        |snapshot, out| per_topic(snapshot, out, |t| t.published.refused),
    ),
    row(
        (Counter, "streams.publish.unknown", MESSAGES, T),
        "Messages that may or may not be stored because the reply was lost.",
        |snapshot, out| per_topic(snapshot, out, |t| t.published.unknown),
    ),
    row(
        (Counter, "streams.publish.repeated", MESSAGES, T),
        "Duplicate publishes suppressed by a dedupe ID.",
        |snapshot, out| per_topic(snapshot, out, |t| t.published.repeated),
    ),
    row(
        (Gauge, "streams.buffer.queued", MESSAGES, T),
        "Messages queued in a buffered publisher; absent after it is closed.",
        |snapshot, out| {
            for topic in snapshot.topics.iter().filter(|t| t.has_queue) {
                let queued = gauge(topic.published.queued);
                out.send(&[&topic.published.topic], queued);
            }
        },
    ),
    row(
        (Counter, "streams.buffer.dropped", MESSAGES, T),
        "Messages dropped from a full publish buffer without being stored.",
        |snapshot, out| per_topic(snapshot, out, |t| t.published.dropped),
    ),
    row(
        (Counter, "streams.buffer.returned", MESSAGES, T),
        "Unsent messages returned to the caller when a buffered publisher was closed.",
        |snapshot, out| per_topic(snapshot, out, |t| t.published.returned),
    ),
    row(
        (Counter, "streams.delayed.scheduled", MESSAGES, T),
        "Messages scheduled for delayed delivery.",
        |snapshot, out| per_topic(snapshot, out, |t| t.published.scheduled),
    ),
    row(
        (Counter, "streams.delayed.moved", MESSAGES, T),
        "Delayed messages that this process published when they became due.",
        |snapshot, out| per_topic(snapshot, out, |t| t.published.moved),
    ),
    row(
        (Counter, "streams.delayed.postponed", "attempts", T),
        "Failed attempts to publish a delayed message; the log gives the cause.",
        |snapshot, out| per_topic(snapshot, out, |t| t.published.postponed),
    ),
    row(
        (Counter, "streams.consumed", MESSAGES, TPC),
        "Messages handled successfully.",
        |snapshot, out| per_lane(snapshot, out, |_, l| Some(Value::Counter(l.status.handled))),
    ),
    row(
        (Counter, "streams.filtered", MESSAGES, TC),
        "Entries rejected by the consumer's filter.",
        |snapshot, out| per_consumer(snapshot, out, |c| Some(Value::Counter(c.filtered))),
    ),
    row(
        (Counter, "streams.errors", "failures", ERROR),
        "Failed handler calls and reads, by action taken and error type.",
        |snapshot, out| {
            for c in &snapshot.consumers {
                for e in &c.errors {
                    let labels = [&*c.topic, &*c.name, e.action, e.type_name];
                    out.send(&labels, Value::Counter(e.count));
                }
            }
        },
    ),
    row(
        (Counter, "streams.skipped", MESSAGES, TPC),
        "Messages skipped after a failure.",
        |snapshot, out| per_lane(snapshot, out, |_, l| Some(Value::Counter(l.status.skipped))),
    ),
    row(
        (Counter, "streams.dead", MESSAGES, TPC),
        "Messages that became dead letters.",
        |snapshot, out| {
            per_lane(snapshot, out, |_, l| {
                Some(Value::Counter(l.status.dead_lettered))
            })
        },
    ),
    row(
        (Counter, "streams.dead.displaced", MESSAGES, TPC),
        "Dead letters trimmed because their stream exceeded DeadLetters:MaxLen.",
        |snapshot, out| {
            per_lane(snapshot, out, |_, l| {
                Some(Value::Counter(l.status.dead_letters_trimmed))
            })
        },
    ),
    row(
        (Counter, "streams.payload.missing", "attempts", TPC),
        "Delivery attempts for which the external payload was missing.",
        |snapshot, out| {
            per_lane(snapshot, out, |_, l| {
                Some(Value::Counter(l.payload_missing))
            })
        },
    ),
    row(
        (Counter, "streams.acked", MESSAGES, TPC),
        "Queues: messages acknowledged, regardless of the handler's result.",
        |snapshot, out| per_queue_lane(snapshot, out, |l| Some(Value::Counter(l.acked))),
    ),
    row(
        (Counter, "streams.retried", MESSAGES, TPC),
        "Queues: messages scheduled for retry.",
        |snapshot, out| per_queue_lane(snapshot, out, |l| Some(Value::Counter(l.status.retried))),
    ),
    row(
        (Counter, "streams.late", MESSAGES, TPC),
        "Queues: messages completed after another member claimed them, and therefore handled \
         twice.",
        |snapshot, out| per_queue_lane(snapshot, out, |l| Some(Value::Counter(l.status.late))),
    ),
    row(
        (Gauge, "streams.unread", MESSAGES, TPC),
        "Queues: messages not yet delivered to any member.",
        |snapshot, out| per_queue_lane(snapshot, out, |l| l.status.unread.map(gauge)),
    ),
    row(
        (Gauge, "streams.pending", MESSAGES, TPC),
        "Queues: messages delivered but not acknowledged.",
        |snapshot, out| per_queue_lane(snapshot, out, |l| l.status.pending.map(gauge)),
    ),
    row(
        (Gauge, "streams.pending.oldest_idle_ms", MS, TPC),
        "Queues: longest idle time among the first 100 pending messages.",
        |snapshot, out| per_queue_lane(snapshot, out, |l| l.status.oldest_idle.map(ms)),
    ),
    row(
        (Gauge, "streams.pending.max_deliveries", "deliveries", TPC),
        "Queues: highest delivery count among the first 100 pending messages.",
        |snapshot, out| per_queue_lane(snapshot, out, |l| l.status.max_deliveries.map(gauge)),
    ),
    row(
        (Gauge, "streams.lag.entries", "entries", TPC),
        "Unprocessed messages; for queues, undelivered messages.",
        |snapshot, out| per_lane(snapshot, out, |_, l| l.status.lag_entries.map(gauge)),
    ),
    row(
        (Gauge, "streams.lag.ms", MS, TPC),
        "Upper bound on the age of the oldest unprocessed message; for queues, the oldest \
         undelivered one.",
        |snapshot, out| per_lane(snapshot, out, |_, l| l.status.lag.map(ms)),
    ),
    row(
        (Gauge, "streams.sample.age_ms", MS, TPC),
        "Time since lag, stream lengths and pending counts were sampled from Redis.",
        |snapshot, out| per_lane(snapshot, out, |_, l| l.status.sample_age.map(ms)),
    ),
    row(
        (Gauge, "streams.stream.length", "entries", TP),
        "Stream length of a partition consumed by this process.",
        |snapshot, out| {
            // If several consumers read a stream, use the newest sample.
            let lanes = snapshot.consumers.iter().flat_map(ConsumerSnapshot::live);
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
                out.send(&[topic, &partition.to_string()], gauge(length));
            }
        },
    ),
    row(
        (Counter, "streams.gaps", "gaps", TPC),
        "Gaps detected: occasions on which messages were removed before they were read.",
        |snapshot, out| per_lane(snapshot, out, |_, l| Some(Value::Counter(l.status.gaps))),
    ),
    row(
        (Counter, "streams.gaps.untold", "gaps", TPC),
        "Possible gaps for which the number of lost messages is unknown.",
        |snapshot, out| {
            per_lane(snapshot, out, |_, l| {
                Some(Value::Counter(l.status.unknown_gaps))
            })
        },
    ),
    row(
        (Gauge, "streams.missing", MESSAGES, TPC),
        "Unread messages that were trimmed but are not yet counted as lost because the lane \
         is behind.",
        |snapshot, out| per_lane(snapshot, out, |_, l| Some(gauge(l.status.missing))),
    ),
    row(
        (Counter, "streams.lost", MESSAGES, TPC),
        "Messages known to be lost in gaps.",
        |snapshot, out| per_lane(snapshot, out, |_, l| Some(Value::Counter(l.status.lost))),
    ),
    row(
        (Counter, "streams.connections", "connections", TPC),
        "Connections opened to read the partition.",
        |snapshot, out| {
            per_lane(snapshot, out, |_, l| {
                Some(Value::Counter(l.status.connects))
            })
        },
    ),
    row(
        (Counter, "streams.positions.flush_failures", "failures", TC),
        "Failed periodic position commits.",
        |snapshot, out| {
            per_consumer(snapshot, out, |c| {
                (!c.is_queue).then_some(Value::Counter(c.flush_failures))
            });
        },
    ),
    row(
        (Histogram, "streams.batch.duration", MS, TC),
        "Handler time per batch: one batch call, or the messages of one read.",
        |snapshot, out| send_durations(snapshot, out, |c| Some(&c.durations)),
    ),
    row(
        (Histogram, "streams.batch.size", MESSAGES, TC),
        "Messages per handler batch.",
        |snapshot, out| {
            for c in &snapshot.consumers {
                send_histogram(out, &[&c.topic, &c.name], &SIZE_BOUNDS, &c.sizes, 1.0);
            }
        },
    ),
    row(
        (Histogram, "streams.backpressure.wait", MS, TC),
        "Time that handler calls waited because MaxInFlight was reached.",
        |snapshot, out| send_durations(snapshot, out, |c| c.max_in_flight.map(|_| &c.permit_waits)),
    ),
    row(
        (Gauge, "streams.in_flight", "calls", TC),
        "Handler calls in progress.",
        |snapshot, out| {
            per_consumer(snapshot, out, |c| {
                let runs = |l: &&LaneSnapshot| l.status.handler_elapsed.is_some();
                Some(gauge(c.lanes.iter().filter(runs).count() as u64))
            });
        },
    ),
    row(
        (Gauge, "streams.in_flight.max", "calls", TC),
        "Maximum concurrent handler calls: MaxInFlight, or the number of lanes.",
        |snapshot, out| {
            per_consumer(snapshot, out, |c| {
                let lanes = c.live().count() as u64;
                Some(gauge(c.max_in_flight.map_or(lanes, u64::from)))
            });
        },
    ),
    row(
        (Gauge, "streams.blocked", "status", TPC),
        "1 while the partition is blocked by a message that must not be skipped, else 0.",
        |snapshot, out| {
            per_lane(snapshot, out, |_, l| {
                Some(gauge(u64::from(l.status.state == LaneState::Blocked)))
            });
        },
    ),
    row(
        (Gauge, "streams.block.duration_ms", MS, TPC),
        "Time for which the partition has been blocked, or 0.",
        |snapshot, out| {
            per_lane(snapshot, out, |_, l| {
                let is_blocked = l.status.state == LaneState::Blocked;
                let since = Some(l.status.in_state).filter(|_| is_blocked);
                Some(ms(since.unwrap_or_default()))
            });
        },
    ),
    row(
        (Gauge, "streams.stopped", "status", TPC),
        "1 if the partition was stopped by its error policy or an ownership conflict, else 0.",
        |snapshot, out| {
            per_lane(snapshot, out, |_, l| {
                Some(gauge(u64::from(l.status.state == LaneState::Stopped)))
            });
        },
    ),
    row(
        (Gauge, "streams.paused", "status", TPC),
        "1 while the partition is paused, else 0.",
        |snapshot, out| {
            per_lane(snapshot, out, |_, l| {
                Some(gauge(u64::from(l.status.state == LaneState::Paused)))
            });
        },
    ),
    row(
        (Gauge, "streams.handler.busy_ms", MS, TPC),
        "Duration of the current handler call, or 0.",
        |snapshot, out| {
            per_lane(snapshot, out, |_, l| {
                Some(ms(l.status.handler_elapsed.unwrap_or_default()))
            });
        },
    ),
    row(
        (Gauge, "streams.partitions.eligible", PARTITIONS, TC),
        "Partitions that this instance may lease.",
        |snapshot, out| per_consumer(snapshot, out, |c| Some(gauge(c.eligible))),
    ),
    row(
        (Gauge, "streams.partitions.leased", PARTITIONS, TC),
        "Partitions that this instance owns.",
        |snapshot, out| {
            per_consumer(snapshot, out, |c| Some(gauge(c.owned as u64)));
        },
    ),
    row(
        (Gauge, "streams.partitions.leased.max", PARTITIONS, TC),
        "The Instances:MaxPartitions limit; absent if unlimited.",
        |snapshot, out| per_consumer(snapshot, out, |c| c.max_partitions.map(|n| gauge(n.into()))),
    ),
    row(
        (Gauge, "streams.partitions.unowned", PARTITIONS, TC),
        "Unassigned partitions; absent if there are none.",
        |snapshot, out| {
            per_consumer(snapshot, out, |c| nonzero_gauge(c.unowned));
        },
    ),
    row(
        (Gauge, "streams.partitions.contested", PARTITIONS, TC),
        "Partitions with conflicting owners; absent if there are none.",
        |snapshot, out| per_consumer(snapshot, out, |c| nonzero_gauge(c.contested)),
    ),
    row(
        (Counter, "streams.trimmed", MESSAGES, TRIM),
        "Messages trimmed by this process, excluding MaxLen trimming during publish.",
        |snapshot, out| per_trim_reason(snapshot, out, TrimStats::messages),
    ),
    row(
        (Counter, "streams.trimmed.unread", MESSAGES, TP),
        "Unread messages trimmed because a consumer exceeded ClampReleaseThreshold.",
        |snapshot, out| {
            for t in &snapshot.trimmed {
                let labels = [&*t.topic, &*t.partition.to_string()];
                out.send(&labels, Value::Counter(t.unread));
            }
        },
    ),
    row(
        (Counter, "streams.trimmed.before.start", MESSAGES, TPC),
        "Messages removed before a new consumer started from the beginning. Raise MaxLen to keep them.",
        |snapshot, out| {
            for t in &snapshot.trimmed {
                for (consumer, n) in &t.before_start {
                    let labels = [&*t.topic, &*t.partition.to_string(), &**consumer];
                    out.send(&labels, Value::Counter(*n));
                }
            }
        },
    ),
    row(
        (Counter, "streams.trim.attempts", "attempts", TRIM),
        "Trim attempts by this process, including those that deleted no messages.",
        |snapshot, out| per_trim_reason(snapshot, out, TrimStats::attempts),
    ),
    row(
        (Counter, "streams.clamp.released", "releases", TPC),
        "Times that retention stopped protecting a consumer's unread messages \
         (ClampReleaseThreshold).",
        |snapshot, out| {
            for t in &snapshot.trimmed {
                for (consumer, n) in &t.released {
                    let labels = [&*t.topic, &*t.partition.to_string(), &**consumer];
                    out.send(&labels, Value::Counter(*n));
                }
            }
        },
    ),
    row(
        (Gauge, "streams.dead.length", MESSAGES, TC),
        "Length of a local consumer's dead-letter stream, including replayed entries.",
        |snapshot, out| per_consumer(snapshot, out, |c| c.dead_letters.map(gauge)),
    ),
    row(
        (Counter, "streams.dead.replayed", MESSAGES, TC),
        "Dead letters replayed by this process.",
        |snapshot, out| per_dead_letter_stream(snapshot, out, |n| n.replayed.total()),
    ),
    row(
        (Histogram, "streams.dead.replay.duration", MS, TC),
        "Time to replay one dead letter.",
        |snapshot, out| {
            for ((topic, consumer), n) in &snapshot.dead_letters {
                send_histogram(out, &[topic, consumer], &DURATION_BOUNDS, &n.replayed, 1e6);
            }
        },
    ),
    row(
        (Counter, "streams.dead.replay_failures", "attempts", TC),
        "Replays that failed because of a Redis error, a malformed message or a missing \
         payload.",
        |snapshot, out| per_dead_letter_stream(snapshot, out, |n| n.replay_failures),
    ),
    row(
        (Counter, "streams.dead.deleted", MESSAGES, TC),
        "Dead letters deleted by this process through the admin API.",
        |snapshot, out| per_dead_letter_stream(snapshot, out, |n| n.deleted),
    ),
    row(
        (Counter, "streams.dead.trimmed", MESSAGES, TC),
        "Dead letters deleted by this process because they exceeded \
         DeadLetters:MaxAgeSeconds.",
        |snapshot, out| per_dead_letter_stream(snapshot, out, |n| n.trimmed),
    ),
];

type MetricHeader = (
    InstrumentKind,
    &'static str,
    &'static str,
    &'static [&'static str],
);

const fn row(
    (kind, name, unit, labels): MetricHeader,
    help: &'static str,
    read: Read,
) -> MetricDef {
    MetricDef {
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

fn per_topic(snapshot: &MetricsSnapshot, out: &mut Emitter<'_>, read: fn(&TopicSnapshot) -> u64) {
    for topic in &snapshot.topics {
        out.send(&[&topic.published.topic], Value::Counter(read(topic)));
    }
}

fn per_dead_letter_stream(
    snapshot: &MetricsSnapshot,
    out: &mut Emitter<'_>,
    read: fn(&DeadLetterCounts) -> u64,
) {
    for ((topic, consumer), counts) in &snapshot.dead_letters {
        out.send(&[topic, consumer], Value::Counter(read(counts)));
    }
}

fn per_trim_reason(
    snapshot: &MetricsSnapshot,
    out: &mut Emitter<'_>,
    read: fn(&TrimStats, TrimReason) -> u64,
) {
    for t in &snapshot.trimmed {
        for reason in TrimReason::ALL {
            let labels = [&*t.topic, &*t.partition.to_string(), reason.as_str()];
            out.send(&labels, Value::Counter(read(t, reason)));
        }
    }
}

fn per_consumer(
    snapshot: &MetricsSnapshot,
    out: &mut Emitter<'_>,
    read: fn(&ConsumerSnapshot) -> Option<Value<'static>>,
) {
    for c in &snapshot.consumers {
        if let Some(value) = read(c) {
            out.send(&[&c.topic, &c.name], value);
        }
    }
}

type ReadLane = fn(&ConsumerSnapshot, &LaneSnapshot) -> Option<Value<'static>>;

fn per_lane(snapshot: &MetricsSnapshot, out: &mut Emitter<'_>, read: ReadLane) {
    for c in &snapshot.consumers {
        send_lanes(out, c, |l| read(c, l));
    }
}

fn per_queue_lane(
    snapshot: &MetricsSnapshot,
    out: &mut Emitter<'_>,
    read: fn(&LaneSnapshot) -> Option<Value<'static>>,
) {
    for c in snapshot.consumers.iter().filter(|c| c.is_queue) {
        send_lanes(out, c, read);
    }
}

fn send_lanes(
    out: &mut Emitter<'_>,
    c: &ConsumerSnapshot,
    read: impl Fn(&LaneSnapshot) -> Option<Value<'static>>,
) {
    for lane in c.live() {
        let Some(value) = read(lane) else { continue };
        let partition = match lane.status.partition {
            PartitionStatus::RETRIES => "retry".to_owned(),
            partition => partition.to_string(),
        };
        out.send(&[&c.topic, &partition, &c.name], value);
    }
}

/// Emits duration histograms, converting nanoseconds to milliseconds.
fn send_durations(
    snapshot: &MetricsSnapshot,
    out: &mut Emitter<'_>,
    read: fn(&ConsumerSnapshot) -> Option<&HistogramSnapshot>,
) {
    for c in &snapshot.consumers {
        if let Some(histogram) = read(c) {
            send_histogram(out, &[&c.topic, &c.name], &DURATION_BOUNDS, histogram, 1e6);
        }
    }
}

/// Emits a histogram, dividing its bounds and sum to convert them to the instrument's unit.
#[allow(clippy::cast_precision_loss)]
fn send_histogram(
    out: &mut Emitter<'_>,
    labels: &[&str],
    bounds: &Bounds,
    histogram: &HistogramSnapshot,
    divisor: f64,
) {
    let bounds: [f64; BOUNDS] = bounds.map(|bound| bound as f64 / divisor);
    let value = Value::Histogram {
        bounds: &bounds,
        counts: &histogram.counts,
        sum: histogram.sum as f64 / divisor,
        count: histogram.total(),
    };
    out.send(labels, value);
}

#[allow(clippy::cast_precision_loss)]
fn gauge(n: u64) -> Value<'static> {
    Value::Gauge(n as f64)
}

fn nonzero_gauge(n: usize) -> Option<Value<'static>> {
    (n > 0).then(|| gauge(n as u64))
}

fn ms(time: Duration) -> Value<'static> {
    Value::Gauge(time.as_secs_f64() * 1000.0)
}
