//! The metric definitions. A test checks that `reference.md` matches this table.

use std::{collections::BTreeMap, time::Duration};

use super::{
    lane_stats::LaneState,
    reader::{
        BY_CONSUMER, BY_LANE, BY_PARTITION, Emitter, MS, Metric,
        SampleSource::{
            Consumer, ConsumerHistogram, Custom, DeadLetters, Events, Lane, QueueLane, Topic, Trims,
        },
    },
    sample::InstrumentKind::{Counter, Gauge, Histogram},
    snapshot::{ConsumerSnapshot, MetricsSnapshot},
    trim_stats::TrimStats,
};

const BY_ERROR: &[&str] = &["topic", "consumer", "policy", "exception.type"];

const MESSAGES: &str = "messages";
const REQUESTS: &str = "requests";
const PARTITIONS: &str = "partitions";

/// In the order in which they are visited.
pub(super) static INSTRUMENTS: &[Metric] = &[
    Metric::new(
        Gauge.named("streams.problems", "problems"),
        "Problems that health reports, by cause.",
        Custom(&["cause"], |snapshot, out| {
            for (cause, n) in &snapshot.problems {
                out.number(&[cause.name()], *n as u64);
            }
        }),
    ),
    Metric::new(
        Counter.named("streams.published", MESSAGES),
        "Messages stored by any publishing method, excluding all delayed messages.",
        Custom(BY_PARTITION, |snapshot, out| {
            for p in snapshot.topics.iter().map(|t| &t.published) {
                for (partition, n) in p.stored.iter().enumerate() {
                    out.number(&[&p.topic, &partition.to_string()], *n);
                }
            }
        }),
    ),
    Metric::new(
        Histogram.named("streams.publish.duration", MS),
        "Duration of each blocking call that publishes or schedules messages, including failed calls.",
        Custom(&["topic"], |snapshot, out| {
            for t in &snapshot.topics {
                out.histogram(&[&t.published.topic], Some(&t.durations));
            }
        }),
    ),
    Metric::new(
        Counter.named("streams.publish.refused", MESSAGES),
        "Messages whose publish failed and that were definitely not stored.",
        Topic(|t| Some(t.published.refused)),
    ),
    Metric::new(
        Counter.named("streams.publish.unknown", MESSAGES),
        "Messages that may or may not be stored because the reply was lost.",
        Topic(|t| Some(t.published.unknown)),
    ),
    Metric::new(
        Counter.named("streams.publish.possible_duplicates", MESSAGES),
        "Messages that were resent although the first attempt may also be stored.",
        Topic(|t| Some(t.published.possible_duplicates)),
    ),
    Metric::new(
        Counter.named("streams.publish.repeated", MESSAGES),
        "Duplicate publishes suppressed by a dedupe ID.",
        Topic(|t| Some(t.published.repeated)),
    ),
    Metric::new(
        Gauge.named("streams.backlog.used", "percent"),
        "Used share of max_backlog or max_backlog_bytes; alert at 80. Values below 50 can include processed messages.",
        Custom(BY_PARTITION, |snapshot, out| {
            for b in &snapshot.backlogs {
                out.number(&[&b.topic, &b.partition.to_string()], b.percent);
            }
        }),
    ),
    Metric::new(
        Gauge.named("streams.server.memory.used", "percent"),
        "Used share of maxmemory on the partition's server, as of its last measurement; alert at 70.",
        Custom(BY_PARTITION, |snapshot, out| {
            for b in &snapshot.backlogs {
                if let Some(percent) = b.memory_percent() {
                    out.number(&[&b.topic, &b.partition.to_string()], percent);
                }
            }
        }),
    ),
    Metric::new(
        Gauge.named("streams.replicas.in_sync", "replicas"),
        "Replicas that are in sync with a primary, and that publishes wait for by default.",
        Custom(&["server"], |snapshot, out| {
            for primary in &snapshot.replicas {
                out.number(&[&primary.server], u64::from(primary.in_sync));
            }
        }),
    ),
    Metric::new(
        Gauge.named("streams.replicas.connected", "replicas"),
        "Replicas that are connected to a primary, including those that are not in sync.",
        Custom(&["server"], |snapshot, out| {
            for primary in &snapshot.replicas {
                out.number(&[&primary.server], u64::from(primary.connected));
            }
        }),
    ),
    Metric::new(
        Gauge.named("streams.buffer.queued", MESSAGES),
        "Messages queued in a buffered publisher; absent after it is closed.",
        Topic(|t| t.has_queue.then_some(t.published.queued)),
    ),
    Metric::new(
        Counter.named("streams.buffer.dropped", MESSAGES),
        "Messages dropped from a full publish buffer without being stored.",
        Topic(|t| Some(t.published.dropped)),
    ),
    Metric::new(
        Counter.named("streams.buffer.returned", MESSAGES),
        "Unsent messages returned to the caller when a buffered publisher was closed.",
        Topic(|t| Some(t.published.returned)),
    ),
    Metric::new(
        Counter.named("streams.delayed.scheduled", MESSAGES),
        "Messages scheduled for delayed delivery, including replacements and the timers of transactions.",
        Topic(|t| Some(t.published.scheduled)),
    ),
    Metric::new(
        Counter.named("streams.delayed.moved", MESSAGES),
        "Delayed messages that this process published when they became due.",
        Topic(|t| Some(t.published.moved)),
    ),
    Metric::new(
        Counter.named("streams.delayed.postponed", "attempts"),
        "Failed attempts to publish a delayed message; the log gives the cause.",
        Topic(|t| Some(t.published.postponed)),
    ),
    Metric::new(
        Counter.named("streams.requests", REQUESTS),
        "Requests that have ended, with any result.",
        Topic(|t| Some(t.requests.as_ref()?.durations.total())),
    ),
    Metric::new(
        Histogram.named("streams.request.duration", MS),
        "Duration of each request until its reply, error or timeout.",
        Custom(&["topic"], |snapshot, out| {
            for t in &snapshot.topics {
                let durations = t.requests.as_ref().map(|r| &r.durations);
                out.histogram(&[&t.published.topic], durations);
            }
        }),
    ),
    Metric::new(
        Counter.named("streams.requests.timeouts", REQUESTS),
        "Requests that timed out.",
        Topic(|t| Some(t.requests.as_ref()?.timeouts)),
    ),
    Metric::new(
        Counter.named("streams.requests.rejected", REQUESTS),
        "Requests that their handler rejected.",
        Topic(|t| Some(t.requests.as_ref()?.rejected)),
    ),
    Metric::new(
        Counter.named("streams.requests.failed", REQUESTS),
        "Requests that ended with another error, such as a failure of the handler or a full topic.",
        Topic(|t| Some(t.requests.as_ref()?.failed)),
    ),
    Metric::new(
        Counter.named("streams.requests.unknown", REQUESTS),
        "Requests of a transactional requester that ended without a final answer, and may have been executed. They \
         also count as timeouts or failed.",
        Topic(|t| Some(t.requests.as_ref()?.unknown)),
    ),
    Metric::new(
        Counter.named("streams.requests.answered", REQUESTS),
        "Requests that a reply handler answered or rejected before their deadline.",
        Consumer(|c| Some(c.replies?.answered)),
    ),
    Metric::new(
        Counter.named("streams.requests.late", REQUESTS),
        "Requests whose reply or failure came after their deadline.",
        Consumer(|c| Some(c.replies?.late)),
    ),
    Metric::new(
        Counter.named("streams.requests.expired", REQUESTS),
        "Deliveries that a reply handler skipped because they could not be answered in time. They also count as consumed.",
        Consumer(|c| Some(c.replies?.expired)),
    ),
    Metric::new(
        Counter.named("streams.requests.dropped", REQUESTS),
        "Failed requests that got no dead letter, because there was no room.",
        Consumer(|c| Some(c.replies?.dropped)),
    ),
    Metric::new(
        Counter.named("streams.replies.unsent", MESSAGES),
        "Replies that could not be sent, so that their callers time out.",
        Consumer(|c| Some(c.replies?.unsent)),
    ),
    Metric::new(
        Counter.named("streams.consumed", MESSAGES),
        "Messages handled successfully.",
        Lane(|l| Some(l.status.handled)),
    ),
    Metric::new(
        Counter.named("streams.filtered", MESSAGES),
        "Entries rejected by the consumer's filter.",
        Consumer(|c| Some(c.filtered)),
    ),
    Metric::new(
        Counter.named("streams.errors", "failures"),
        "Failed handler calls and reads, by action taken and error type.",
        Custom(BY_ERROR, |snapshot, out| {
            for c in &snapshot.consumers {
                for e in &c.errors {
                    out.number(&[&c.topic, &c.name, e.action, e.type_name], e.count);
                }
            }
        }),
    ),
    Metric::new(
        Counter.named("streams.skipped", MESSAGES),
        "Messages skipped after a failure.",
        Events(|e| e.skipped),
    ),
    Metric::new(
        Counter.named("streams.dead", MESSAGES),
        "Messages that became dead letters.",
        Events(|e| e.dead_lettered),
    ),
    Metric::new(
        Counter.named("streams.dead.displaced", MESSAGES),
        "Dead letters trimmed because their stream exceeded dead_letters_max_len.",
        Events(|e| e.dead_letters_evicted),
    ),
    Metric::new(
        Counter.named("streams.payload.missing", "attempts"),
        "Delivery attempts for which the external payload was missing.",
        Events(|e| e.payload_missing),
    ),
    Metric::new(
        Counter.named("streams.acked", MESSAGES),
        "Queues: messages acknowledged, regardless of the handler's result.",
        QueueLane(|l| Some(l.acked)),
    ),
    Metric::new(
        Counter.named("streams.retried", MESSAGES),
        "Queues: messages scheduled for retry.",
        QueueLane(|l| Some(l.status.retried)),
    ),
    Metric::new(
        Counter.named("streams.late", MESSAGES),
        "Queues: messages completed after another member claimed them, and therefore handled \
         twice.",
        QueueLane(|l| Some(l.status.late)),
    ),
    Metric::new(
        Gauge.named("streams.unread", MESSAGES),
        "Queues: messages not yet delivered to any member.",
        QueueLane(|l| l.status.unread),
    ),
    Metric::new(
        Gauge.named("streams.pending", MESSAGES),
        "Queues: messages delivered but not acknowledged.",
        QueueLane(|l| l.status.pending),
    ),
    Metric::new(
        Gauge.named("streams.pending.oldest_idle_ms", MS),
        "Queues: longest idle time among the first 100 pending messages.",
        QueueLane(|l| l.status.oldest_idle.map(nanos)),
    ),
    Metric::new(
        Gauge.named("streams.pending.max_deliveries", "deliveries"),
        "Queues: highest delivery count among the first 100 pending messages.",
        QueueLane(|l| l.status.max_deliveries),
    ),
    Metric::new(
        Gauge.named("streams.lag.entries", "entries"),
        "Unprocessed messages; for queues, undelivered messages.",
        Lane(|l| l.status.lag_entries),
    ),
    Metric::new(
        Gauge.named("streams.lag.ms", MS),
        "Age of the oldest unfinished message since it was due, including retries and \
         delayed messages.",
        Lane(|l| l.status.lag.map(nanos)),
    ),
    Metric::new(
        Gauge.named("streams.sample.age_ms", MS),
        "Time since lag, stream lengths and pending counts were sampled from Redis.",
        Lane(|l| l.status.sample_age.map(nanos)),
    ),
    Metric::new(
        Gauge.named("streams.stream.length", "entries"),
        "Stream length of a partition consumed by this process.",
        Custom(BY_PARTITION, stream_lengths),
    ),
    Metric::new(
        Counter.named("streams.gaps", "gaps"),
        "Gaps detected: occasions on which messages were removed before they were read, unless a reload of the latest messages has replaced them.",
        Events(|e| e.gaps),
    ),
    Metric::new(
        Counter.named("streams.gaps.unknown", "gaps"),
        "Possible gaps for which the number of lost messages is unknown.",
        Events(|e| e.unknown_gaps),
    ),
    Metric::new(
        Gauge.named("streams.missing", MESSAGES),
        "Unread messages that were trimmed but are not yet counted as lost because the lane \
         is behind.",
        Lane(|l| Some(l.status.missing)),
    ),
    Metric::new(
        Counter.named("streams.lost", MESSAGES),
        "Messages known to be lost in gaps.",
        Events(|e| e.lost),
    ),
    Metric::new(
        Counter.named("streams.connections", "connections"),
        "Connections opened to read the partition.",
        Lane(|l| Some(l.status.connects)),
    ),
    Metric::new(
        Counter.named("streams.positions.flush_failures", "failures"),
        "Failed periodic position commits.",
        Consumer(|c| (!c.is_queue).then_some(c.flush_failures)),
    ),
    Metric::new(
        Histogram.named("streams.message.age", MS),
        "Age of the first message of each batch when its handler starts; compares the clocks of Redis and this process.",
        Custom(BY_CONSUMER, |snapshot, out| {
            for c in &snapshot.consumers {
                out.ages(&[&c.topic, &c.name], &c.ages);
            }
        }),
    ),
    Metric::new(
        Histogram.named("streams.batch.duration", MS),
        "Handler time per batch: one batch call, or the messages of one read.",
        ConsumerHistogram(|c| Some(&c.durations)),
    ),
    Metric::new(
        Histogram.named("streams.batch.size", MESSAGES),
        "Messages per handler batch.",
        ConsumerHistogram(|c| Some(&c.sizes)),
    ),
    Metric::new(
        Histogram.named("streams.backpressure.wait", MS),
        "Time that handler calls waited because max_in_flight was reached.",
        ConsumerHistogram(|c| c.max_in_flight.map(|_| &c.permit_waits)),
    ),
    Metric::new(
        Gauge.named("streams.in_flight", "calls"),
        "Handler calls in progress.",
        Consumer(|c| Some(c.lanes.iter().map(|l| l.running_calls).sum())),
    ),
    Metric::new(
        Gauge.named("streams.in_flight.max", "calls"),
        "Maximum concurrent handler calls: concurrency, max_in_flight, or the number of lanes.",
        Consumer(|c| Some(c.max_in_flight.map_or(c.live().count() as u64, u64::from))),
    ),
    Metric::new(
        Gauge.named("streams.blocked", "status"),
        "1 while the partition is blocked by a message that must not be skipped, else 0.",
        Lane(|l| Some(u64::from(l.status.state == LaneState::Blocked))),
    ),
    Metric::new(
        Gauge.named("streams.block.duration_ms", MS),
        "Time for which the partition has been blocked, or 0.",
        Lane(|l| match l.status.state {
            LaneState::Blocked => Some(nanos(l.status.in_state)),
            _ => Some(0),
        }),
    ),
    Metric::new(
        Gauge.named("streams.stopped", "status"),
        "1 if the partition was stopped by its error policy or an ownership conflict, else 0.",
        Lane(|l| Some(u64::from(l.status.state == LaneState::Stopped))),
    ),
    Metric::new(
        Gauge.named("streams.paused", "status"),
        "1 while the partition is paused, else 0.",
        Lane(|l| Some(u64::from(l.status.state == LaneState::Paused))),
    ),
    Metric::new(
        Gauge.named("streams.handler.busy_ms", MS),
        "Duration of the current handler call, or 0.",
        Lane(|l| Some(l.status.handler_elapsed.map_or(0, nanos))),
    ),
    Metric::new(
        Gauge.named("streams.partitions.eligible", PARTITIONS),
        "Partitions that this instance may lease.",
        Consumer(|c| Some(c.eligible)),
    ),
    Metric::new(
        Gauge.named("streams.partitions.leased", PARTITIONS),
        "Partitions that this instance owns.",
        Consumer(|c| Some(c.owned as u64)),
    ),
    Metric::new(
        Gauge.named("streams.partitions.leased.max", PARTITIONS),
        "The max_partitions limit; absent if unlimited.",
        Consumer(|c| c.max_partitions.map(u64::from)),
    ),
    Metric::new(
        Gauge.named("streams.partitions.unowned", PARTITIONS),
        "Unassigned partitions.",
        Consumer(|c| Some(c.unowned as u64)),
    ),
    Metric::new(
        Counter.named("streams.trimmed", MESSAGES),
        "Messages trimmed by this process, excluding max_len trimming during publish.",
        Trims(TrimStats::messages),
    ),
    Metric::new(
        Counter.named("streams.trimmed.unread", MESSAGES),
        "Unread messages trimmed because a consumer exceeded clamp_release_threshold.",
        Custom(BY_PARTITION, |snapshot, out| {
            for t in &snapshot.trimmed {
                out.number(&[&t.topic, &t.partition.to_string()], t.unread);
            }
        }),
    ),
    Metric::new(
        Counter.named("streams.trimmed.before.start", MESSAGES),
        "Messages removed before a new consumer started from the beginning. Raise \
         max_len to keep them.",
        Custom(BY_LANE, |snapshot, out| {
            for t in &snapshot.trimmed {
                for (consumer, n) in &t.before_start {
                    out.number(&[&t.topic, &t.partition.to_string(), consumer], *n);
                }
            }
        }),
    ),
    Metric::new(
        Counter.named("streams.trim.attempts", "attempts"),
        "Trim attempts by this process, including those that deleted no messages.",
        Trims(TrimStats::attempts),
    ),
    Metric::new(
        Counter.named("streams.clamp.released", "releases"),
        "Times that retention stopped protecting a consumer's unread messages \
         (clamp_release_threshold).",
        Custom(BY_LANE, |snapshot, out| {
            for t in &snapshot.trimmed {
                for (consumer, n) in &t.released {
                    out.number(&[&t.topic, &t.partition.to_string(), consumer], *n);
                }
            }
        }),
    ),
    Metric::new(
        Gauge.named("streams.dead.length", MESSAGES),
        "Length of a local consumer's dead-letter stream, including replayed entries.",
        Consumer(|c| c.dead_letters),
    ),
    Metric::new(
        Counter.named("streams.dead.replayed", MESSAGES),
        "Dead letters replayed by this process.",
        DeadLetters(|n| n.replayed.total()),
    ),
    Metric::new(
        Histogram.named("streams.dead.replay.duration", MS),
        "Time to replay one dead letter.",
        Custom(BY_CONSUMER, |snapshot, out| {
            for ((topic, consumer), n) in &snapshot.dead_letters {
                out.histogram(&[topic, consumer], Some(&n.replayed));
            }
        }),
    ),
    Metric::new(
        Counter.named("streams.dead.replay_failures", "attempts"),
        "Replays that failed because of a Redis error, a malformed message, a missing \
         payload or an expired request.",
        DeadLetters(|n| n.replay_failures),
    ),
    Metric::new(
        Counter.named("streams.dead.deleted", MESSAGES),
        "Dead letters deleted by this process through the admin API.",
        DeadLetters(|n| n.deleted),
    ),
    Metric::new(
        Counter.named("streams.dead.trimmed", MESSAGES),
        "Dead letters deleted by this process because they exceeded \
         dead_letters_max_age.",
        DeadLetters(|n| n.trimmed),
    ),
];

/// If several consumers read a stream, uses the newest sample.
fn stream_lengths(snapshot: &MetricsSnapshot, out: &mut Emitter<'_>) {
    let lanes = snapshot.consumers.iter().flat_map(ConsumerSnapshot::live);
    let mut lengths = BTreeMap::new();
    for p in lanes.map(|lane| &lane.status) {
        if let Some(length) = p.stream_length
            && let Some(partition) = p.partition.partition()
        {
            let sample = (p.sample_age.unwrap_or(Duration::MAX), length);
            let newest = lengths.entry((&*p.topic, partition)).or_insert(sample);
            *newest = sample.min(*newest);
        }
    }

    for ((topic, partition), (_, length)) in lengths {
        out.number(&[topic, &partition.to_string()], length);
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
