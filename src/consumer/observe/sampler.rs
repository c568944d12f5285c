//! The service that samples partition lag from Redis. It is independent of lanes and
//! handlers. If sampling fails, it retries later.
//!
//! `XINFO STREAM` copies two entries. While a queue's lane and the server agree that it has read everything, a sample
//! therefore uses `XLEN` and the group instead.

use std::{fmt, sync::Arc, time::Duration};

use super::{
    group_replies::{decode, parse_group, parse_pending},
    lag_tracker::{LagTracker, ServerSample},
};
use crate::{
    background::{Round, Service},
    base::{LogThrottle, OutageLog, clock, log},
    error::{Error, ErrorKind, Result},
    health::RetryAges,
    metrics::{LaneId, LaneStats, Loss, report_loss},
    net::{
        Connection, Target,
        commands::{Request, StreamInfo, Work, is_group_missing},
    },
    wire::{
        Ordinal, Position,
        resp::{self, Cursor, Head},
    },
};

/// How often to record local progress and check for due samples. Sample intervals are rounded to it.
const TICK: Duration = Duration::from_secs(1);
/// The maximum and initial number of streams per round trip. For each, the server copies two
/// entries, which can be large.
const MAX_PIPELINE: usize = Work::SCRIPT.times(2).per_round_trip();
const INITIAL_PIPELINE: usize = 4;
/// Round-trip times that halve or double the number of streams per round trip.
/// They are more than a factor of two apart, so that the number does not oscillate.
const SLOW_MS: u64 = 250;
const FAST_MS: u64 = 25;
/// The `XPENDING` count.
const PENDING_COUNT: &[u8] = b"100";

/// A partition to sample.
pub(crate) struct SampleTarget {
    pub(crate) topic: Arc<str>,
    pub(crate) consumer: Arc<str>,
    pub(crate) partition: LaneId,
    pub(crate) key: Box<[u8]>,
    /// The server that holds the stream.
    pub(crate) node: Arc<Target>,
    /// Set in the queue modes. Receives the pending count of the group, which is named `consumer`.
    pub(crate) on_pending: Option<Box<dyn Fn(u64)>>,
    /// Set in the queue modes: the key and field of the group's stored ordinal.
    pub(crate) ordinal: Option<(Arc<str>, String)>,
    /// The dead-letter key. Set on only one partition per consumer, because all share it.
    pub(crate) dead_letters: Option<Box<[u8]>>,
    /// Set on a queue's retry lane, and on the lanes of an ordered consumer that has replays.
    pub(crate) retry_ages: Option<Request<RetryAges>>,
    /// The queue of delayed messages. If the partitions share it, it is set on only one of them.
    pub(crate) delays: Option<String>,
    pub(crate) position: Position,
    pub(crate) stats: Arc<LaneStats>,
    pub(crate) lag_tracker: Arc<LagTracker>,
}

impl fmt::Display for SampleTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let topic = &self.topic;
        let consumer = &self.consumer;
        let partition = self.partition;
        write!(f, "topic={topic} partition={partition} consumer={consumer}")
    }
}

/// Samples the lag of the running consumers.
pub(crate) struct Sampler {
    /// Called on every tick.
    targets: Box<dyn Fn() -> Vec<SampleTarget> + Send>,
    /// The time between samples of a partition.
    interval: Duration,
    requests: Vec<u8>,
    /// The number of streams in the next round trip.
    pipeline_size: usize,
    throttle: LogThrottle,
}

impl Service for Sampler {
    const IF_NOT_STARTED: &str = "consumer lag is unknown";

    fn idle_time(&self) -> Duration {
        TICK
    }

    fn run_round(&mut self, round: &mut Round, _: bool) {
        let mut due = (self.targets)();
        let timeout = round.timeout();
        let now_ms = clock::coarse_ms();
        // Round to the nearest tick, so that a sample is not a whole tick late.
        due.retain(|s| s.lag_tracker.is_due(now_ms + TICK.as_millis() as u64 / 2));
        round.for_each_server(
            &mut due,
            |s| &s.node,
            |c, due, _| self.sample(c, due, timeout),
        );
    }

    fn log_failure(&self, failures: &mut OutageLog, e: &Error) {
        // Lanes already log a server that is not ready.
        if e.kind() == ErrorKind::Server {
            log::debug!("lag sampling failed: {e}");
            return;
        }
        log::warn_throttled!(
            failures,
            "lag sampling failed, retrying: {e} (event=lag_sample_failed){suppressed}"
        );
    }
}

impl Sampler {
    pub(crate) fn new(
        interval: Duration,
        targets: impl Fn() -> Vec<SampleTarget> + Send + 'static,
    ) -> Self {
        Self {
            targets: Box::new(targets),
            interval,
            requests: Vec::new(),
            pipeline_size: INITIAL_PIPELINE,
            throttle: LogThrottle::default(),
        }
    }

    /// Samples the due partitions of one server.
    fn sample(
        &mut self,
        connection: &mut Connection,
        due: &[SampleTarget],
        timeout: Duration,
    ) -> Result<()> {
        let mut rest = due;
        let mut retryable = None;
        while !rest.is_empty() {
            let (chunk, more) = rest.split_at(self.pipeline_size.min(rest.len()));
            if let Err(e) = self.sample_chunk(connection, chunk, timeout) {
                if !e.is_connection_reusable() {
                    self.pipeline_size = 1;
                    return Err(e);
                }
                retryable = Some(e);
            }
            rest = more;
        }

        retryable.map_or(Ok(()), Err)
    }

    /// Samples partitions, usually in one round trip. Returns connection errors and retryable server errors,
    /// and logs the others.
    fn sample_chunk(
        &mut self,
        connection: &mut Connection,
        chunk: &[SampleTarget],
        timeout: Duration,
    ) -> Result<()> {
        self.requests.clear();
        let mut sent = Vec::new();
        let mut replies = Vec::with_capacity(chunk.len());
        for (i, target) in chunk.iter().enumerate() {
            let known = target.lag_tracker.known_stream(target.position);
            let on_sent = |request| sent.push((i, request));
            encode_requests(&mut self.requests, target, known.as_ref(), on_sent);
            replies.push(SampleReply {
                known,
                ..SampleReply::default()
            });
        }

        let started_ms = clock::coarse_ms();
        let encode = |out: &mut Vec<u8>| {
            out.extend_from_slice(&self.requests);
            sent.len()
        };
        let result = connection.exchange(timeout, encode, |n, reply| {
            let (i, request) = sent[n];
            replies[i].on_reply(request, reply.bytes(), &chunk[i]);
            Ok(())
        });
        result.map_err(|e| e.with_operation("sample consumer lag"))?;

        let now_ms = clock::coarse_ms();
        let took = now_ms.saturating_sub(started_ms);
        if took > SLOW_MS {
            self.pipeline_size = (self.pipeline_size / 2).max(1);
        } else if took < FAST_MS {
            self.pipeline_size = (self.pipeline_size * 2).min(MAX_PIPELINE);
        }

        let interval_ms = self.interval.as_millis() as u64;
        let mut retryable = None;
        for (target, mut parsed) in chunk.iter().zip(replies) {
            if parsed.needs_stream {
                let infos = StreamInfo::all_without_bodies(connection, &[&target.key], timeout);
                match infos.map(|mut infos| infos.pop().flatten()) {
                    Err(e) if !e.is_connection_reusable() => return Err(e),
                    info => parsed.set_stream(info),
                }
            } else if let Some(e) = parsed.error.take() {
                parsed.set_stream(StreamInfo::fetch_if_rejected(
                    Err(e),
                    connection,
                    &target.key,
                    timeout,
                )?);
            }

            let endpoint = connection.endpoint();
            let add_context = |e: Error| e.with_key(&*target.key).with_endpoint(endpoint);
            let tracker = &target.lag_tracker;
            let due_ms = now_ms + interval_ms.max(tracker.next_delay_ms(took));
            match parsed.error {
                Some(e) if e.is_retryable() || !e.is_connection_reusable() => {
                    retryable = Some(add_context(e));
                }
                Some(e) => {
                    let is_first = tracker.record_rejection(due_ms);
                    if is_first {
                        self.log_rejection(target, "lag", &add_context(e));
                    }
                }
                None => {
                    let reply = parsed.sample;
                    if let (Some(on_pending), Some(group)) = (&target.on_pending, reply.group) {
                        on_pending(group.pending);
                    }

                    tracker.record_sample(target.position, &reply, due_ms);
                    if let Some(missing) = tracker.missing(&target.stats) {
                        report_loss(Loss::Unread(missing), None, target);
                    }

                    let is_first = tracker.record_group_result(parsed.rejection.is_some());
                    if is_first && let Some(e) = parsed.rejection {
                        self.log_rejection(target, "pending entries", &add_context(e));
                    }
                }
            }
        }

        retryable.map_or(Ok(()), Err)
    }

    fn log_rejection(&mut self, target: &SampleTarget, quantity: &str, e: &Error) {
        log::warn_throttled!(
            self.throttle,
            "cannot sample {quantity} for health checks: {e} (event=lag_sample_failed \
         {target}){suppressed}; check the XINFO and XPENDING permissions"
        );
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SampleRequest {
    DeadLetters,
    RetryAges,
    Delays,
    Ordinal,
    Pending,
    Groups,
    Length,
    Stream,
}

/// Encodes the requests for a partition and passes each to `sent`. `XINFO STREAM` comes last, so
/// that it includes every entry delivered to the group.
fn encode_requests(
    out: &mut Vec<u8>,
    target: &SampleTarget,
    known: Option<&StreamInfo>,
    mut sent: impl FnMut(SampleRequest),
) {
    let key = &*target.key;
    let group = target.consumer.as_bytes();
    if let Some(dead_letters) = &target.dead_letters {
        resp::encode_command(out, &[b"XLEN", dead_letters]);
        sent(SampleRequest::DeadLetters);
    }

    if let Some(request) = &target.retry_ages {
        request.write_packed_command(out);
        sent(SampleRequest::RetryAges);
    }

    if let Some(delays) = &target.delays {
        resp::encode_command(
            out,
            &[b"ZRANGE", delays.as_bytes(), b"0", b"0", b"WITHSCORES"],
        );
        sent(SampleRequest::Delays);
    }

    // Before the group, so that a checkpoint in between is not ahead of it.
    if let Some((hash, field)) = &target.ordinal
        && target.lag_tracker.may_have_backlog(&target.stats)
    {
        resp::encode_command(out, &[b"HGET", hash.as_bytes(), field.as_bytes()]);
        sent(SampleRequest::Ordinal);
    }

    if target.on_pending.is_some() {
        resp::encode_command(out, &[b"XPENDING", key, group, b"-", b"+", PENDING_COUNT]);
        sent(SampleRequest::Pending);
        resp::encode_command(out, &[b"XINFO", b"GROUPS", key]);
        sent(SampleRequest::Groups);

        // Every member of a work queue samples every partition, and `XINFO STREAM` copies two entries. If the lane has
        // found nothing to read and the server agrees, the group has the same facts.
        if target.stats.is_caught_up() {
            resp::encode_command(out, &[b"XLEN", key]);
            sent(SampleRequest::Length);
            return;
        }
    }

    StreamInfo::encode_update(out, key, known);
    sent(SampleRequest::Stream);
}

/// Returns the score in a `ZRANGE` reply for the first item of a delay queue.
#[expect(clippy::cast_sign_loss, reason = "negative scores are due")]
fn parse_first_due_ms(reply: &[u8]) -> Option<u64> {
    let items: Vec<(Vec<u8>, f64)> = decode(reply)?;
    items.first().map(|(_, ms)| *ms as u64)
}

/// The parsed replies for one partition.
#[derive(Default)]
struct SampleReply {
    sample: ServerSample,
    /// The stream of the previous sample.
    known: Option<StreamInfo>,
    /// Whether `XINFO STREAM` was omitted, but the group cannot replace it.
    needs_stream: bool,
    /// An error from `XINFO STREAM`.
    error: Option<Error>,
    /// A permanent error from `XPENDING` or `XINFO GROUPS`.
    rejection: Option<Error>,
}

impl SampleReply {
    fn set_stream(&mut self, info: Result<Option<StreamInfo>>) {
        match info {
            Ok(stream) => self.sample.stream = stream,
            Err(e) => self.error = Some(e),
        }
    }

    fn on_reply(&mut self, request: SampleRequest, reply: &[u8], target: &SampleTarget) {
        match request {
            SampleRequest::Stream => {
                self.set_stream(StreamInfo::from_update(reply, self.known.as_ref()));
            }
            SampleRequest::Length => {
                let facts = self.sample.group.zip(decode(reply));
                self.sample.stream = facts.and_then(|(group, length)| group.stream(length));
                self.needs_stream = self.sample.stream.is_none();
            }
            SampleRequest::DeadLetters => self.sample.dead_letters = decode(reply),
            SampleRequest::RetryAges => {
                let ages = decode::<RetryAges>(reply);
                self.sample.retry_age = ages.and_then(|ages| ages.of(target.partition));
            }
            SampleRequest::Delays => self.sample.first_delayed_ms = parse_first_due_ms(reply),
            SampleRequest::Ordinal => {
                let value = decode::<Vec<u8>>(reply);
                self.sample.ordinal = value.and_then(|value| Ordinal::parse(&value));
            }
            SampleRequest::Groups => {
                let is_error = self.check_error(request, reply);
                if !is_error {
                    self.sample.group = parse_group(reply, target.consumer.as_bytes());
                }
            }
            SampleRequest::Pending => {
                let is_error = self.check_error(request, reply);
                if !is_error {
                    self.sample.pending_sample = parse_pending(reply);
                }
            }
        }
    }

    /// Returns whether the reply is an error, and records it if it is permanent. A missing group or
    /// stream is left for the lane to report.
    fn check_error(&mut self, request: SampleRequest, reply: &[u8]) -> bool {
        let Ok(Head::Error(text)) = Cursor::new(reply, 0).head() else {
            return false;
        };

        let command = match request {
            SampleRequest::Groups => "XINFO",
            _ => "XPENDING",
        };
        let e = Error::server(command, text.of(reply));
        if !is_group_missing(&e) && !e.is_retryable() {
            self.rejection = Some(e);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_keys_and_transient_errors_are_not_recorded() {
        for (reply, refused) in [
            ("-ERR no such key\r\n", false),
            ("-NOGROUP no such key or group\r\n", false),
            ("-LOADING the data\r\n", false),
            ("-NOPERM no permission\r\n", true),
            ("-WRONGTYPE of something else\r\n", true),
        ] {
            let mut parsed = SampleReply::default();
            assert!(parsed.check_error(SampleRequest::Groups, reply.as_bytes()));
            assert_eq!(parsed.rejection.is_some(), refused, "{reply}");
        }
        assert!(!SampleReply::default().check_error(SampleRequest::Groups, b"*0\r\n"));
    }
}
