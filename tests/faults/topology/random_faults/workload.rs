//! Publishes numbered messages, consumes them in every mode and checks the results.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use streamlane::{
    __private::forward_at,
    config::{Delivery, EntryFormat, TopicSettings},
    consumer::{ConsumerBuilder, GapCause, LaneId},
    health::Cause,
    publisher::Receipt,
    *,
};

use super::deployment::{Deployment, Topology};
use crate::support::{
    harness::{Checker, Event, Kind, Report, Rules, now_ns},
    *,
};

/// The time between two rounds of a publisher. A round has one message for each partition.
const ROUND_INTERVAL: Duration = ms(400);
/// Messages keep coming while a fault stalls the consumers.
const MAX_SKIPPED_ROUNDS: u32 = 8;
/// Recovery times are reported but not asserted, because they depend on the load of the machine.
const PROGRESS_TIMEOUT: Duration = Duration::from_mins(2);
/// One timeout does not explain a longer recovery, so the test prints its log.
const SLOW_RECOVERY: Duration = Duration::from_secs(15);
/// The partitions of the topic that tests gap detection.
const GAP_PARTITIONS: u32 = 3;
/// The topic whose consumers have workers and a rate limit, and defer some messages.
const THROTTLED: &str = "calls";
/// The topic with packed entries. Each round has two messages for each partition, which batches store in one entry.
const PACKED: &str = "ticks";
const GAP_MODES: [Delivery; 2] = [Delivery::Ordered, Delivery::WorkQueue];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Timeouts {
    Short,
    Default,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Api {
    Shared,
    Dedicated,
    Deduplicated,
    Buffered,
    Outbox,
    EventStore,
    Forwarder,
}

type SendRound = Box<dyn FnMut(&[Record<'_>]) -> Vec<Result<()>>>;

impl Api {
    fn resends(self) -> bool {
        !matches!(self, Self::Outbox | Self::EventStore | Self::Forwarder)
    }

    fn open(self, streams: &Streams, topic: &str) -> Result<SendRound> {
        fn each<T>(mut send: impl FnMut(&Record<'_>) -> Result<T> + 'static) -> SendRound {
            Box::new(move |round| round.iter().map(|m| send(m).map(drop)).collect())
        }

        let outcomes = |ids: Vec<Result<_>>| ids.into_iter().map(|id| id.map(drop)).collect();
        let publisher = streams.publisher(topic)?;
        Ok(match self {
            Self::Shared => each(move |m| publisher.send(m)),
            Self::Deduplicated => Box::new(move |round| outcomes(publisher.send_batch(round))),
            Self::Dedicated => {
                let dedicated = publisher.dedicated();
                Box::new(move |round| outcomes(dedicated.send_batch(round)))
            }
            Self::Buffered => {
                let buffered = streams.buffered(topic)?;
                Box::new(move |round| {
                    let receipts: Vec<_> =
                        round.iter().map(|m| buffered.enqueue_tracked(m)).collect();
                    let wait = |r: Receipt| crate::support::final_result(r, 2 * PROGRESS_TIMEOUT);
                    let ids = receipts.into_iter().map(|receipt| wait(receipt?));
                    ids.map(|id| id.map(drop)).collect()
                })
            }
            Self::Outbox => {
                let outbox = streams.outbox(topic)?;
                each(move |m| outbox.transaction().send(m).commit())
            }
            Self::EventStore => {
                let store = streams.event_store(topic)?;
                each(move |m| store.append_always("s", std::slice::from_ref(m)))
            }
            Self::Forwarder => {
                let forwarder = streams.forwarder(topic)?;
                each(move |m| {
                    let source = ("s", StreamId::new(now_ns(), 0));
                    forward_at(&forwarder, source, std::slice::from_ref(m))
                })
            }
        })
    }
}

/// One message. Its body is its index in [`TopicRecord::attempts`].
#[derive(Debug)]
struct Attempt {
    api: Api,
    partition: u32,
    /// `None` while the call is running.
    result: Option<Result<()>>,
    /// How long the round of this message took.
    took: Duration,
    /// The consumer and the ID of every handler call, including those that deferred the message.
    calls: Vec<(Delivery, StreamId)>,
    deliveries: Vec<Handled>,
    /// The IDs of its copies, except those that a failover has lost.
    stored: BTreeSet<StreamId>,
}

/// A successful handler call.
#[derive(Debug)]
struct Handled {
    mode: Delivery,
    id: StreamId,
    time_ns: u64,
}

impl Attempt {
    fn is_acknowledged(&self) -> bool {
        matches!(self.result, Some(Ok(())))
    }

    fn is_handled(&self, modes: &[Delivery]) -> bool {
        modes
            .iter()
            .all(|mode| self.deliveries.iter().any(|d| d.mode == *mode))
    }
}

/// Controls the publishers.
#[derive(Clone, Default)]
struct Pace {
    /// Whether they save CPU time. A run that measures recovery times needs a steady load.
    adapts: bool,
    /// Set while the test waits for something that needs no messages.
    is_idle: Arc<AtomicBool>,
    stop: Switch,
}

/// A topic and all messages that were sent to it.
struct TopicRecord {
    topic: String,
    partitions: u32,
    is_durable: bool,
    apis: &'static [Api],
    modes: &'static [Delivery],
    attempts: Mutex<Vec<Attempt>>,
}

impl TopicRecord {
    fn len(&self) -> usize {
        self.attempts.lock().unwrap().len()
    }

    fn publish(&self, api: Api, streams: &Streams, pace: &Pace) {
        let mut send = api.open(streams, &self.topic).unwrap();
        while !pace.stop.is_on() {
            let earlier = self.len();
            self.publish_round(api, &mut send);
            thread::sleep(ROUND_INTERVAL);

            // Let a busy machine catch up.
            let can_skip = || pace.is_idle.load(Relaxed) || self.find_unhandled(earlier).is_some();
            for _ in (0..MAX_SKIPPED_ROUNDS).take_while(|_| pace.adapts && can_skip()) {
                thread::sleep(ROUND_INTERVAL);
            }
        }
    }

    fn publish_round(&self, api: Api, send: &mut SendRound) {
        let mut attempts = self.attempts.lock().unwrap();
        let first = attempts.len();
        let copies = if self.is_packed() { 2 } else { 1 };
        let partitions = (0..copies * self.partitions).map(|n| n % self.partitions);
        attempts.extend(partitions.clone().map(|partition| Attempt {
            api,
            partition,
            result: None,
            took: Duration::ZERO,
            calls: Vec::new(),
            deliveries: Vec::new(),
            stored: BTreeSet::new(),
        }));
        let bodies: Vec<_> = (first..attempts.len()).map(|n| n.to_string()).collect();
        drop(attempts);

        let round = bodies.iter().zip(partitions).map(|(body, partition)| {
            let record = Record::new("T", body).partition(partition);
            let record = record.key(format!("{api:?}"));
            if api == Api::Deduplicated {
                record.dedupe(body, WAIT_TIMEOUT)
            } else {
                record
            }
        });
        let start = Instant::now();
        let results = send(&round.collect::<Vec<_>>());
        for (attempt, result) in self.attempts.lock().unwrap()[first..]
            .iter_mut()
            .zip(results)
        {
            attempt.result = Some(result);
            attempt.took = start.elapsed();
        }
    }

    fn consume(
        self: &Arc<Self>,
        streams: &Streams,
        mode: Delivery,
        timeouts: Timeouts,
    ) -> Consumer {
        retry(|| self.try_consume(streams, mode, timeouts))
    }

    fn try_consume(
        self: &Arc<Self>,
        streams: &Streams,
        mode: Delivery,
        timeouts: Timeouts,
    ) -> Result<Consumer> {
        let topic_record = Arc::clone(self);
        let builder = self.builder(streams, mode, timeouts).handler(move |m| {
            let n: usize = body_text(m).parse().unwrap();
            let attempt = &mut topic_record.attempts.lock().unwrap()[n];
            attempt.calls.push((mode, m.id()));
            if topic_record.is_throttled() && n.is_multiple_of(7) && m.attempt() == 1 {
                return Err("later").or_retry_after(ROUND_INTERVAL + SHORT);
            }
            attempt.deliveries.push(Handled {
                mode,
                id: m.id(),
                time_ns: now_ns(),
            });
            Ok(())
        });
        builder.start()
    }

    fn builder(&self, streams: &Streams, mode: Delivery, timeouts: Timeouts) -> ConsumerBuilder {
        let mut builder = streams
            .consumer(&*self.topic)
            .name(format!("{mode:?}"))
            .delivery(mode);
        if timeouts == Timeouts::Short {
            if mode != Delivery::Ordered {
                builder = builder.claim_idle(2 * SECOND).claim_interval(ms(1500));
            }
            // Only the leases of the second instance expire during a failover.
            let is_second = streams.settings().instance_name.as_deref() == Some("b");
            let ttl = if is_second { 4 * SECOND } else { 30 * SECOND };
            builder = builder
                .lease_ttl(ttl)
                .lease_renew(ms(1500))
                .block_timeout(3 * SECOND);
        }

        if self.is_throttled() {
            builder = builder.concurrency(2).rate_limit(200, SECOND);
        }
        builder
    }

    fn is_packed(&self) -> bool {
        self.topic.ends_with(PACKED)
    }

    fn is_throttled(&self) -> bool {
        self.topic.ends_with(THROTTLED)
    }

    /// Describes an acknowledged message before number `end` that a consumer has yet to handle.
    fn find_unhandled(&self, end: usize) -> Option<String> {
        let attempts = self.attempts.lock().unwrap();
        let is_due =
            |a: &Attempt| self.is_durable && a.is_acknowledged() && !a.is_handled(self.modes);
        let n = attempts[..end].iter().rposition(is_due)?;
        Some(format!(
            "{} {n} is not handled: {:?}",
            self.topic, attempts[n]
        ))
    }

    /// Describes a publisher and partition without a handled message from number `start` on.
    fn find_stalled(&self, start: usize) -> Option<String> {
        let attempts = self.attempts.lock().unwrap();
        let mut paths = self
            .apis
            .iter()
            .flat_map(|api| (0..self.partitions).map(|p| (*api, p)));

        paths.find_map(|path| {
            let mut sent = attempts[start..]
                .iter()
                .filter(|a| (a.api, a.partition) == path);
            let works = sent
                .clone()
                .any(|a| a.is_acknowledged() && a.is_handled(self.modes));
            (!works).then(|| format!("{} {path:?} is stalled: {:?}", self.topic, sent.nth_back(1)))
        })
    }

    /// Notes the IDs under which the servers now hold each message, and returns the numbers of those messages.
    fn note_stored(&self, streams: &Streams) -> BTreeSet<usize> {
        let mut numbers = BTreeSet::new();
        for partition in 0..self.partitions {
            for entry in retry(|| stored_messages(streams, &self.topic, partition)) {
                let n: usize = str::from_utf8(entry.body()).unwrap().parse().unwrap();
                self.attempts.lock().unwrap()[n].stored.insert(entry.id());
                numbers.insert(n);
            }
        }
        numbers
    }

    /// Describes a message that is stored twice, or whose publisher gave up before its `timeout`.
    fn find_bad_resend(&self, timeout: Duration) -> Option<String> {
        let attempts = self.attempts.lock().unwrap();
        let gave_up = |a: &Attempt| match (a.api, a.result.as_ref().unwrap()) {
            (_, Ok(())) => false,
            (Api::Buffered, Err(_)) => true,
            (api, Err(e)) => {
                let is_full = e.kind() == ErrorKind::TopicFull || e.server_code() == Some("OOM");
                api.resends() && !is_full && a.took < timeout / 2
            }
        };
        let n = attempts
            .iter()
            .position(|a| a.stored.len() > 1 || gave_up(a))?;

        Some(format!(
            "{} {n} is not resent correctly: {:?}",
            self.topic, attempts[n]
        ))
    }

    /// Describes the calls of one consumer for entries that a failover has lost.
    fn find_undone_calls(&self, mode: Delivery) -> Option<String> {
        let attempts = self.attempts.lock().unwrap();
        let is_undone = |a: &Attempt| {
            let mut calls = a.calls.iter().filter(|(called, _)| *called == mode);
            calls.any(|(_, id)| !a.stored.contains(id))
        };
        let n = attempts.iter().position(is_undone)?;
        let count = attempts.iter().filter(|a| is_undone(a)).count();

        Some(format!(
            "{mode:?} has received {count} messages of {} that the primary lacks, such as {n}: {:?}",
            self.topic, attempts[n]
        ))
    }

    /// Checks one consumer. A delivery after `NotApplied` is reported as an unexpected message.
    fn check(&self, mode: Delivery) -> Report {
        let mut checker = Checker::new(Rules {
            ordered: mode == Delivery::Ordered,
            // A failover can lose leases and commits.
            exclusive: false,
            duplicate_window: Duration::MAX,
            closed: true,
        });
        for (attempt, n) in self.attempts.lock().unwrap().iter().zip(0..) {
            // Only confirmed messages are ordered, so each of the others has its own key.
            let (kind, key) = match attempt.result.as_ref().unwrap() {
                Ok(()) if self.is_durable => (Some(Kind::Published), format!("{:?}", attempt.api)),
                Err(e) if e.outcome() == Outcome::NotApplied => {
                    (None, format!("{:?}: {e}", attempt.api))
                }
                _ => (Some(Kind::Unknown), n.to_string()),
            };

            let event =
                |kind| Event::now(kind, &self.topic, attempt.partition, (n, 0), key.as_bytes());
            if let Some(kind) = kind {
                checker.add(&event(kind));
            }

            // With `wait_for_replicas = 0`, a consumer can receive a copy that a failover then loses.
            let is_copy_lost = |id| !attempt.stored.contains(id) && attempt.api.resends();
            let deliveries = attempt.deliveries.iter();
            for &Handled { time_ns, .. } in
                deliveries.filter(|d| d.mode == mode && !is_copy_lost(&d.id))
            {
                checker.add(&Event {
                    time_ns,
                    ..event(Kind::Handled)
                });
            }
        }

        checker.finish()
    }
}

/// The results for the durable topics. Losses and duplicates are summed over the delivery modes.
#[derive(Default)]
pub(super) struct Totals {
    pub(super) messages: u64,
    pub(super) lost: usize,
    pub(super) duplicated: usize,
    pub(super) violations: Vec<String>,
}

pub(super) struct Workload {
    /// The last topic is not durable, so it uses the multiplexer and works without a replica.
    records: [Arc<TopicRecord>; 5],
    gap_topic: String,
    /// The mode and partition of each gap report.
    gaps: Seen<(Delivery, LaneId)>,
    /// The numbers that a live reader of the first topic has received.
    live: Seen<usize>,
    _consumers: Vec<Consumer>,
    instances: [Streams; 2],
    publishers: Vec<JoinHandle<()>>,
    pace: Pace,
}

impl Workload {
    pub(super) fn start(
        mut settings: Settings,
        prefix: &str,
        spread: bool,
        replicas: u32,
        timeouts: Timeouts,
    ) -> Self {
        let records = Self::topic_records(prefix);
        for record in &records {
            let topic = TopicSettings::default()
                .partitions(record.partitions)
                .format(if record.is_packed() {
                    EntryFormat::Packed
                } else {
                    EntryFormat::Plain
                })
                .max_len(10_000_000)
                .co_locate_partitions(!spread || record.apis.contains(&Api::Outbox))
                .wait_for_replicas(if record.is_durable { replicas } else { 0 });
            settings = settings.with_topic(&record.topic, topic);
        }

        let gap_topic = format!("{prefix}-gaps");
        let topic = TopicSettings::default().partitions(GAP_PARTITIONS);
        settings = settings.with_topic(&gap_topic, topic.co_locate_partitions(!spread));
        if timeouts == Timeouts::Short {
            settings = settings.publish_timeout(3 * SECOND);
        }

        let instances =
            ["a", "b"].map(|pod| retry(|| Streams::open(settings.clone().instance_name(pod))));
        let mut consumers = Vec::new();
        let mut publishers = Vec::new();
        let pace = Pace {
            adapts: timeouts == Timeouts::Short,
            ..Pace::default()
        };
        consumers.extend(
            ALL_MODES
                .iter()
                .map(|mode| records[0].consume(&instances[1], *mode, timeouts)),
        );
        consumers.push(records[2].consume(&instances[1], Delivery::Ordered, timeouts));

        for topic_record in &records {
            consumers.extend(
                topic_record
                    .modes
                    .iter()
                    .map(|mode| topic_record.consume(&instances[0], *mode, timeouts)),
            );
        }

        let live = Seen::default();
        consumers.push(retry(|| {
            let live = live.clone();
            let reader = instances[1].reader(&*records[0].topic);
            let record = move |m: &Message<'_>| {
                live.push(body_text(m).parse()?);
                Ok(())
            };
            reader.handler(record).start()
        }));

        let gaps = Seen::default();
        consumers.extend(GAP_MODES.map(|mode| {
            retry(|| {
                let gaps = gaps.clone();
                let builder = instances[0].consumer(&*gap_topic);
                let builder = builder
                    .name(format!("{mode:?}"))
                    .delivery(mode)
                    .on_gap(move |gap| {
                        if gap.cause != GapCause::Failover {
                            gaps.push((mode, gap.partition));
                        }
                    });

                // An idle lane checks for gaps between its reads.
                builder
                    .block_timeout(2 * SECOND)
                    .handler(|_: &Message<'_>| Ok(()))
                    .start()
            })
        }));

        for topic_record in &records {
            for &api in topic_record.apis {
                let topic_record = Arc::clone(topic_record);
                let streams = instances[0].clone();
                let pace = pace.clone();
                let publish = move || topic_record.publish(api, &streams, &pace);
                publishers.push(thread::spawn(publish));
            }
        }

        Self {
            records,
            gap_topic,
            gaps,
            live,
            _consumers: consumers,
            instances,
            publishers,
            pace,
        }
    }

    fn topic_records(prefix: &str) -> [Arc<TopicRecord>; 5] {
        let durable = |name, partitions, apis, modes| TopicRecord {
            topic: format!("{prefix}-{name}"),
            partitions,
            is_durable: true,
            apis,
            modes,
            attempts: Mutex::default(),
        };

        [
            durable(
                "orders",
                3,
                &[
                    Api::Shared,
                    Api::Dedicated,
                    Api::Deduplicated,
                    Api::Buffered,
                ],
                ALL_MODES,
            ),
            durable(
                "ledger",
                1,
                &[Api::Outbox, Api::EventStore, Api::Forwarder],
                ALL_MODES,
            ),
            durable(
                THROTTLED,
                2,
                &[Api::Shared, Api::Buffered],
                &[Delivery::Ordered, Delivery::WorkQueue],
            ),
            durable(
                PACKED,
                2,
                &[Api::Shared, Api::Dedicated, Api::Buffered],
                &[Delivery::Ordered],
            ),
            TopicRecord {
                is_durable: false,
                ..durable(
                    "clicks",
                    3,
                    &[Api::Shared, Api::Buffered],
                    &[Delivery::Ordered],
                )
            },
        ]
        .map(Arc::new)
    }

    /// Returns the time until new messages flow through the topic that needs no replica.
    pub(super) fn wait_for_switch(&self) -> Duration {
        self.wait_for_progress(&self.records[4..])
    }

    /// Returns the time until new messages flow through all topics and the backlog is handled.
    pub(super) fn wait_for_recovery(&self) -> Duration {
        self.wait_for_progress(&self.records)
    }

    /// Returns the time until both instances are healthy, apart from their reports of earlier losses.
    pub(super) fn wait_for_health(&self) -> Duration {
        self.wait_or_fail(|| {
            let mut reasons = self.instances.iter().flat_map(|s| s.health().problems);
            let problem = reasons.find(|r| !matches!(r.cause, Cause::Lost));
            problem.map(|reason| format!("{} is not healthy: {reason:?}", self.gap_topic))
        })
    }

    /// Trims an unread message from each partition, and waits until every consumer has reported it. That can take
    /// over 20 s on a busy machine, because lanes check a slow server less often.
    pub(super) fn check_gap_detection(&self, deployment: &Deployment) {
        const ADD_AND_TRIM: &str = "redis.call('XADD', KEYS[1], '*', 'b', '') \
                                    redis.call('XTRIM', KEYS[1], 'MAXLEN', 0)";

        let topic = &self.gap_topic;
        let earlier = self.gaps.len();
        for p in 0..GAP_PARTITIONS {
            let key = match deployment.topology() {
                Topology::Cluster => format!("re:s:{topic}:{p}"),
                _ => stream_key(topic, p),
            };
            deployment.command(&key, &["EVAL", ADD_AND_TRIM, "1", &key]);
        }

        self.pace.is_idle.store(true, Relaxed);
        self.wait_or_fail(|| {
            let reported = self.gaps.all().split_off(earlier);
            let mut lanes =
                (0..GAP_PARTITIONS).flat_map(|p| GAP_MODES.map(|mode| (mode, p.into())));
            let silent = lanes.find(|lane| !reported.contains(lane))?;
            Some(format!("{topic} {silent:?} has not reported its gap"))
        });
        self.pace.is_idle.store(false, Relaxed);
    }

    /// Notes the stored messages before a full server has the processed ones deleted. Returns the time.
    pub(super) fn note_stored(&self) -> u64 {
        let time_ns = now_ns();
        for topic_record in &self.records {
            topic_record.note_stored(&self.instances[0]);
        }
        time_ns
    }

    /// Notes the messages that have been added since [`Self::note_stored`], and may be deleted by now. There has been
    /// no failover, so each delivery proves a stored copy.
    pub(super) fn note_trimmed(&self, since_ns: u64) {
        for topic_record in &self.records {
            let mut attempts = topic_record.attempts.lock().unwrap();
            for attempt in attempts.iter_mut().filter(|a| a.stored.is_empty()) {
                let recent = attempt.deliveries.iter().filter(|d| d.time_ns >= since_ns);
                attempt.stored.extend(recent.map(|d| d.id));
            }
        }
    }

    fn wait_for_progress(&self, records: &[Arc<TopicRecord>]) -> Duration {
        let marks: Vec<_> = records
            .iter()
            .map(|record| (record, record.len()))
            .collect();
        self.wait_or_fail(|| {
            let stalled = marks
                .iter()
                .find_map(|(record, mark)| record.find_stalled(*mark));
            stalled.or_else(|| {
                marks
                    .iter()
                    .find_map(|(record, mark)| record.find_unhandled(*mark))
            })
        })
    }

    fn wait_or_fail(&self, find_problem: impl Fn() -> Option<String>) -> Duration {
        let (prefix, _) = self.gap_topic.split_once('-').unwrap();
        let took = wait_for_none(find_problem).unwrap_or_else(|problem| {
            let [a, b] = self.instances.each_ref().map(Streams::health);
            panic!("{problem}\n{a}\n{b}\n{}", last_logged(prefix))
        });

        if took > SLOW_RECOVERY {
            eprintln!("{prefix} took {took:.1?}:\n{}", last_logged(prefix));
        }
        took
    }

    /// Returns all error messages and the `Debug` output of the clients.
    pub(super) fn diagnostics(&self) -> String {
        let mut lines = BTreeSet::new();
        lines.extend(
            self.instances
                .iter()
                .map(|s| format!("{s:?} {:?} {:?}", s.settings(), s.health())),
        );

        for topic_record in &self.records {
            let attempts = topic_record.attempts.lock().unwrap();
            let errors = attempts
                .iter()
                .filter_map(|a| a.result.as_ref()?.as_ref().err());
            lines.extend(errors.map(|e| format!("{e} {e:?}")));
        }

        lines.into_iter().collect()
    }

    pub(super) fn finish(mut self) -> Totals {
        self.pace.stop.turn_on();
        for publisher in self.publishers.drain(..) {
            publisher.join().unwrap();
        }
        let mut totals = Totals::default();

        // A full server does not keep messages for a live reader.
        let kept = self.records[0].note_stored(&self.instances[0]);
        let find_unread = || {
            let read = BTreeSet::from_iter(self.live.all());
            let attempts = self.records[0].attempts.lock().unwrap();
            let unread = |n: &usize| attempts[*n].is_acknowledged() && !read.contains(n);
            let n = kept.iter().copied().find(unread)?;
            Some(format!("the live reader missed {n}: {:?}", attempts[n]))
        };
        totals.violations.extend(wait_for_none(find_unread).err());

        for topic_record in &self.records {
            let handled = wait_for_none(|| topic_record.find_unhandled(topic_record.len()));
            totals.violations.extend(handled.err());

            let streams = &self.instances[0];
            let violations = &mut totals.violations;
            topic_record.note_stored(streams);
            violations.extend(topic_record.find_bad_resend(streams.settings().publish_timeout));

            for &mode in topic_record.modes {
                let report = topic_record.check(mode);
                if mode == Delivery::Ordered {
                    totals.messages += report.counts.published;
                }
                if topic_record.is_durable {
                    totals.lost += report.losses.len();
                    totals.duplicated += report.duplicates.len();
                    let undone = topic_record.find_undone_calls(mode);
                    totals.violations.extend(undone);
                }
                if !report.is_clean() {
                    totals.violations.push(format!("{mode:?}: {report}"));
                }
            }
        }

        totals
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.pace.stop.turn_on();
    }
}

/// Returns the latest log lines that contain `text`, except the many about messages that a handler defers.
pub(super) fn last_logged(text: &str) -> String {
    let mut lines = logged(&[text]);
    lines.retain(|line| !line.contains("event=message_deferred"));
    lines[lines.len().saturating_sub(60)..].join("\n")
}

/// Repeats a startup step, which can time out on a busy machine.
pub(super) fn retry<T>(step: impl Fn() -> Result<T>) -> T {
    let start = Instant::now();
    loop {
        match step() {
            Err(e) if e.is_retryable() && start.elapsed() < PROGRESS_TIMEOUT => {
                thread::sleep(SHORT);
            }
            result => return result.unwrap(),
        }
    }
}

/// Returns the time until there is no problem, or the problem that remains after the timeout.
pub(super) fn wait_for_none(find_problem: impl Fn() -> Option<String>) -> Result<Duration, String> {
    let start = Instant::now();
    let mut next_report = RECOVERY_LIMIT;
    while let Some(problem) = find_problem() {
        if start.elapsed() > PROGRESS_TIMEOUT {
            return Err(problem);
        }
        if start.elapsed() > next_report {
            eprintln!("waiting for {next_report:?}: {problem}");
            next_report += RECOVERY_LIMIT;
        }

        // Some conditions read whole streams, which must not starve what they wait for.
        thread::sleep((start.elapsed() / 10).clamp(SHORT, SECOND));
    }

    Ok(start.elapsed())
}
