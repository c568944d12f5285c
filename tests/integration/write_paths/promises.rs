//! Every write path against every promise. Each test is a column, and its `match` has the cells.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use streamlane::{
    config::TopicSettings,
    publisher::DeliveryTime,
    testing::{Aof, PrivateServer},
    trace::{Span, SpanEnd, SpanHooks, Traceparent},
    *,
};

use super::{
    Cell::{self, *},
    WritePath::{self, *},
    case::{Case, MAX_MESSAGE_BYTES, Setup},
    check_all, rows,
    writers::{WriteError, WriteResult},
};
use crate::support::{replication::Replicated, *};

/// The timeout of calls that are expected to run out of time.
const FAILING_TIMEOUT: Duration = ms(1500);

/// Runs `check` for each path of a column, on one server.
#[track_caller]
fn check_column(column: fn(WritePath) -> Cell, setup: &Setup, check: impl Fn(&Case<'_>) + Sync) {
    let server = server();
    check_all(&rows(column), |path| {
        check(&Case::new(*path, &server, setup));
    });
}

#[track_caller]
fn assert_fails(result: WriteResult, kind: ErrorKind, outcome: Outcome) -> WriteError {
    let e = result.unwrap_err();
    assert_eq!((e.kind, e.outcome), (kind, outcome), "{}", e.text);
    e
}

/// A background thread can count a message after its caller has continued.
#[track_caller]
fn assert_metric(case: &Case<'_>, name: &str, expected: u64) {
    testing::eventually(WAIT_TIMEOUT, || case.metric(name) >= expected);
    assert_eq!(case.metric(name), expected, "{name}");
}

#[test]
fn invalid_message_is_refused_and_counted() {
    let column = |path| match path {
        Shared | Dedicated | Large | ClaimChecked | Deduplicated | Batch | Buffered | Outbox
        | Update | EventStore | Forwarder | HandlerOutput | Timer | NamedTimer | OutboxTimer
        | OutboxNamedTimer | HandlerTimer | HandlerNamedTimer | Request | TransactionalRequest
        | Reply | TransactionalReply => Applies,
        DueTimer | ReplayToTopic | ReplayToConsumer => Exempt("the first write has validated it"),
    };

    check_column(column, &Setup::default(), |case| {
        case.write(case.record()).unwrap();
        let too_large = case.record_of_size(MAX_MESSAGE_BYTES + 1);
        let many_headers = (0..65).fold(case.record(), |record, _| record.header("h", ""));
        let no_partition = case.record().partition(1);

        // The caller of a request receives the failure of its handler. A reply has no partition, and a
        // transactional one has no headers.
        match case.path {
            Reply => {
                assert_fails(case.write(too_large), ErrorKind::Handler, Outcome::Unknown);
                assert_fails(
                    case.write(many_headers),
                    ErrorKind::Handler,
                    Outcome::Unknown,
                );
            }
            TransactionalReply => {
                assert_fails(
                    case.write(too_large),
                    ErrorKind::Handler,
                    Outcome::NotApplied,
                );
            }
            _ => {
                for (record, kind) in [
                    (too_large, ErrorKind::TooLarge),
                    (many_headers, ErrorKind::Argument),
                    (no_partition, ErrorKind::Argument),
                ] {
                    assert_fails(case.write(record), kind, Outcome::NotApplied);
                }
                assert_metric(case, "streams.publish.refused", 3);
                assert_metric(case, "streams.publish.unknown", 0);
            }
        }

        case.write(case.record()).unwrap();
        assert_eq!(case.stored().len(), 2);
    });
}

#[test]
fn server_that_is_not_durable_is_refused_until_it_is_corrected() {
    let paths = rows(|path| match path {
        Shared | Dedicated | Large | ClaimChecked | Deduplicated | Batch | Buffered | Outbox
        | Update | EventStore | Forwarder | HandlerOutput | Timer | NamedTimer | OutboxTimer
        | OutboxNamedTimer | HandlerTimer | HandlerNamedTimer | Request | TransactionalRequest => {
            Applies
        }
        DueTimer | Reply | TransactionalReply | ReplayToTopic | ReplayToConsumer => {
            Exempt("work that the server already holds can be completed")
        }
    });
    let builder = PrivateServer::builder().tcp().aof(Aof::EverySecond);
    let server = builder.config("maxmemory 1gb").start().unwrap();
    let setup = Setup {
        topic_refresh: ms(500),
        is_remote: true,
        ..Setup::default()
    };
    let open = || check_all(&paths, |path| Case::new(*path, &server, &setup));
    let succeed = |case: &Case<'_>| {
        let before = case.stored().len();
        wait_until("a write", || case.write(case.record()).is_ok());
        assert_eq!(case.stored().len(), before + 1);
    };

    let running = open();
    check_all(&running, succeed);
    for [setting, lossy, safe] in [
        ["maxmemory-policy", "allkeys-lru", "noeviction"],
        ["appendonly", "no", "yes"],
    ] {
        let is_refused = |case: &Case<'_>| {
            let before = case.stored().len();
            let result = case.write(case.record());
            let e = assert_fails(result, ErrorKind::Config, Outcome::NotApplied);
            let remedy = format!("CONFIG SET {setting} {safe}");
            assert!(e.text.contains(&remedy), "{}", e.text);
            assert_eq!(case.stored().len(), before);
        };

        run_command(&server, &["CONFIG", "SET", setting, lossy]);
        let new = open();
        check_all(&new, is_refused);
        check_all(&running, |case| {
            wait_until("the refusal", || case.write(case.record()).is_err());
            is_refused(case);
        });

        run_command(&server, &["CONFIG", "SET", setting, safe]);
        check_all(&running, succeed);
        check_all(&new, succeed);
    }
}

#[test]
fn backlog_limit_counts_the_headers() {
    const HEADER_BYTES: usize = 4096;
    /// The number of messages that fill the backlog.
    const ROOM: usize = 24;
    /// The server needs more memory for a message than its size.
    const MIN_STORED: usize = 16;

    let paths = rows(|path| match path {
        Shared | Dedicated | Large | ClaimChecked | Deduplicated | Batch | Buffered | Outbox
        | Update | EventStore | Forwarder | HandlerOutput | DueTimer | Request
        | TransactionalRequest | ReplayToTopic => Applies,
        Timer | NamedTimer | OutboxTimer | OutboxNamedTimer | HandlerTimer | HandlerNamedTimer => {
            Exempt("a timer is backlog only when it is due")
        }
        Reply | TransactionalReply | ReplayToConsumer => Exempt("it is stored in no partition"),
    });

    let server = server();
    check_all(&paths, |&path| {
        let body_bytes = Case::body_bytes(path);
        let limit = ROOM * (HEADER_BYTES + body_bytes);
        // These two keep a message until there is room.
        let waits = matches!(path, Buffered | DueTimer);
        let setup = Setup {
            topic: TopicSettings::default().max_backlog_bytes(limit as u64),
            timeout: if waits { FAILING_TIMEOUT } else { WAIT_TIMEOUT },
            ..Setup::default()
        };
        let case = Case::new(path, &server, &setup);
        let record = |_| case.record().header("h", "x".repeat(HEADER_BYTES));

        // A replay checks the backlog at least once per call, and its consumer stops before that.
        let per_call = if path == ReplayToTopic { 2 * ROOM } else { 1 };
        if path != ReplayToTopic {
            // The client's first credit then exceeds the room, if it is spent without the headers.
            let half: Vec<_> = (0..ROOM / 2).map(record).collect();
            let publisher = case.observer.publisher(&*case.topic).unwrap();
            publisher.send_batch_into(&half, &mut Vec::new()).unwrap();
            let registry = format!("re:c:{{{}}}", case.topic);
            run_command(&server, &["HSET", &registry, "stopped", "positions"]);
        }

        let error = (0..2 * ROOM / per_call).find_map(|_| {
            let records: Vec<_> = (0..per_call).map(record).collect();
            let e = case.write_all(&records).pop().unwrap().err()?;
            // A busy machine can cause an earlier timeout.
            (!waits || case.stored().len() >= MIN_STORED).then_some(e)
        });
        let stored = case.stored().len();
        assert!((MIN_STORED..=ROOM + 3).contains(&stored), "{stored} stored");

        let e = error.unwrap();
        let kind = if path == DueTimer {
            ErrorKind::Timeout
        } else {
            ErrorKind::TopicFull
        };
        assert_eq!(e.kind, kind, "{}", e.text);
    });
}

#[test]
fn write_is_acknowledged_only_when_the_replica_has_it() {
    let paths = rows(super::waits_for_replicas);
    let pair = Replicated::start();
    let setup = Setup {
        timeout: FAILING_TIMEOUT,
        ..Setup::default()
    };
    let succeed = |case: &Case<'_>| {
        // The timeout is short for a busy machine.
        wait_until("a write", || case.write(case.record()).is_ok());
    };
    let fail = |case: &Case<'_>| {
        let is_request = matches!(case.path, Request | TransactionalRequest);
        wait_until("a write that is stored but not confirmed", || {
            let e = case.write(case.record()).unwrap_err();
            let is_late = matches!(e.kind, ErrorKind::Timeout | ErrorKind::Connect);
            assert!(is_late || e.kind == ErrorKind::NotDurable, "{}", e.text);
            // A requester sends nothing while its reply stream is not durable.
            is_request || !is_late && e.outcome == Outcome::Unknown
        });
    };

    let open = || check_all(&paths, |path| Case::new(*path, &pair.primary, &setup));
    let mut cases = open();
    check_all(&cases, |case| {
        succeed(case);
        case.assert_is_on(&pair.replica);
    });
    // These make their first call during the stall.
    cases.extend(open());

    pair.stall();
    check_all(&cases, fail);
    // A long stall can end with the replica out of sync, so these writes need not wait for it.
    pair.catch_up();
    check_all(&cases, succeed);
}

#[test]
fn topic_with_keep_latest_records_the_message_and_needs_a_key() {
    let column = |path| match path {
        Shared | Dedicated | Large | Deduplicated | Batch | Buffered | Outbox | Update
        | EventStore | Forwarder | HandlerOutput | Timer | NamedTimer | OutboxTimer
        | OutboxNamedTimer | HandlerTimer | HandlerNamedTimer | DueTimer | Request
        | TransactionalRequest | ReplayToTopic => Applies,
        ClaimChecked => Exempt("such a topic stores every body inline"),
        Reply | TransactionalReply | ReplayToConsumer => Exempt("it is stored in no partition"),
    };
    let setup = Setup {
        topic: TopicSettings::default().keep_latest(true),
        // The upkeep would also record the message.
        topic_refresh: HOUR,
        due: DeliveryTime::After(Duration::ZERO),
        ..Setup::default()
    };

    check_column(column, &setup, |case| {
        // An old message must not become the latest.
        if case.path == ReplayToTopic {
            let result = case.write(case.record());
            assert_fails(result, ErrorKind::Argument, Outcome::NotApplied);
            return assert_eq!(case.stored(), []);
        }

        let index = format!("re:xl:{{{}}}:0", case.topic);
        let mut previous = testing::Reply::Nil;
        for count in 1..=2 {
            let record = case.record();
            case.write(record.clone()).unwrap();
            wait_until("the message, if it is a timer", || {
                stream_len(case.server, &case.topic, 0) == count
            });

            let recorded = run_command(case.server, &["HGET", &index, "k"]);
            assert!(recorded != previous, "message {count} is not recorded");
            previous = recorded;
            let reader = case.observer.latest_reader(&case.topic).unwrap();
            assert!(*reader.get("k").unwrap().unwrap().body == *record.body());
        }

        // An event without a key gets the name of its state.
        if case.path != EventStore {
            let keyless = case.write(case.record().key(""));
            let e = assert_fails(keyless, ErrorKind::Argument, Outcome::NotApplied);
            assert!(e.text.contains("needs a key"), "{}", e.text);
        }
    });
}

#[test]
fn message_has_the_current_trace_unless_it_has_its_own() {
    let column = |path| match path {
        Shared | Dedicated | Large | ClaimChecked | Deduplicated | Batch | Buffered | Outbox
        | Update | EventStore | Forwarder | HandlerOutput | Timer | NamedTimer | OutboxTimer
        | OutboxNamedTimer | HandlerTimer | HandlerNamedTimer | DueTimer | Request
        | TransactionalRequest | Reply | TransactionalReply | ReplayToTopic | ReplayToConsumer => {
            Applies
        }
    };

    check_column(column, &Setup::default(), |case| {
        let [current, own] = [1, 2].map(|n| Traceparent::new([n; 16], [n; 8], 1));
        case.streams.trace_with(move || Some(current)).unwrap();
        case.write(case.record()).unwrap();
        let traced = case.record().traceparent(own.to_string());
        case.write(traced).unwrap();

        let expected = match case.path {
            // A replay is the original message.
            ReplayToTopic | ReplayToConsumer => [None, Some(own)],
            // The handler returns a value, not a record.
            TransactionalReply => [Some(current); 2],
            _ => [Some(current), Some(own)],
        };
        let stored: Vec<_> = case.stored().into_iter().map(|m| m.traceparent).collect();
        assert_eq!(stored, expected.map(|t| t.map(|t| t.to_string())));
    });
}

#[derive(Clone, Default, Debug)]
struct RecordedSpan {
    name: String,
    attributes: Vec<(&'static str, String)>,
    /// Set at the end.
    has_failed: Option<bool>,
}

#[derive(Clone, Default)]
struct SpanRecorder(Arc<Mutex<Vec<RecordedSpan>>>);

impl SpanHooks for SpanRecorder {
    fn start(&self, span: &Span<'_>) -> u64 {
        let mut recorded = RecordedSpan {
            name: span.name().to_string(),
            ..RecordedSpan::default()
        };
        span.attributes(&mut |name, value| recorded.attributes.push((name, value.to_string())));
        let mut all = self.0.lock().unwrap();
        all.push(recorded);
        all.len() as u64 - 1
    }

    fn end(&self, span: u64, end: &SpanEnd<'_>) {
        let recorded = &mut self.0.lock().unwrap()[span as usize];
        end.attributes(&mut |name, value| recorded.attributes.push((name, value.to_string())));
        assert_eq!(recorded.has_failed.replace(end.error.is_some()), None);
    }
}

#[test]
fn call_has_one_span_with_its_result() {
    let column = |path| match path {
        Shared | Dedicated | Large | ClaimChecked | Deduplicated | Batch | Buffered | Outbox
        | Update | EventStore | Forwarder | Timer | NamedTimer | OutboxTimer | OutboxNamedTimer
        | Request | TransactionalRequest => Applies,
        HandlerOutput | HandlerTimer | HandlerNamedTimer | Reply | TransactionalReply => {
            Exempt("it belongs to the span of the handler call")
        }
        DueTimer | ReplayToTopic | ReplayToConsumer => Exempt("the first write has the span"),
    };

    check_column(column, &Setup::default(), |case| {
        let recorder = SpanRecorder::default();
        case.streams.trace_spans(recorder.clone()).unwrap();
        let spans = || recorder.0.lock().unwrap().clone();
        case.write(case.record()).unwrap();
        wait_until("the end of the span", || {
            spans().iter().all(|span| span.has_failed.is_some())
        });

        let [span] = &spans()[..] else {
            panic!("{:?}", spans())
        };
        assert_eq!(span.name, format!("streams.publish {}", case.topic));
        assert_eq!(span.has_failed, Some(false));
        let has = |name, value: String| span.attributes.contains(&(name, value));
        assert!(has("streams.message.type", "note-0".into()), "{span:?}");
        // A timer has no ID yet.
        for entry in stored_messages(&case.observer, &case.topic, 0).unwrap() {
            let id = entry.id().to_string();
            assert!(has("messaging.message.id", id), "{span:?}");
        }

        // A buffered publisher refuses this message before its sender, which has the span, sees it.
        if case.path != Buffered {
            case.write(case.record().partition(1)).unwrap_err();
            let results: Vec<_> = spans().iter().map(|span| span.has_failed).collect();
            assert_eq!(results, [Some(false), Some(true)]);
        }
    });
}

#[test]
fn message_is_counted_once() {
    const PUBLISHED: &str = "streams.published";
    const TIMED: &str = "streams.publish.duration";
    const SCHEDULED: &str = "streams.delayed.scheduled";
    const MOVED: &str = "streams.delayed.moved";
    const REQUESTED: &str = "streams.requests";
    const ANSWERED: &str = "streams.requests.answered";
    const REPLAYED: &str = "streams.dead.replayed";
    const OTHERS: [&str; 4] = [
        "streams.publish.refused",
        "streams.publish.unknown",
        "streams.publish.repeated",
        "streams.publish.possible_duplicates",
    ];

    let counters = |path| match path {
        Shared | Dedicated | Large | ClaimChecked | Deduplicated | Batch | Outbox | Update
        | EventStore | Forwarder => &[PUBLISHED, TIMED][..],
        Buffered | HandlerOutput => &[PUBLISHED],
        Timer | NamedTimer | OutboxTimer | OutboxNamedTimer => &[SCHEDULED, TIMED],
        HandlerTimer | HandlerNamedTimer => &[SCHEDULED],
        DueTimer => &[SCHEDULED, TIMED, MOVED],
        Request | TransactionalRequest => &[PUBLISHED, TIMED, REQUESTED],
        Reply | TransactionalReply => &[ANSWERED],
        ReplayToTopic | ReplayToConsumer => &[REPLAYED],
    };

    check_column(
        |_| Applies,
        &Setup::default(),
        |case| {
            for _ in 0..2 {
                case.write(case.record()).unwrap();
            }

            let all = [
                PUBLISHED, TIMED, SCHEDULED, MOVED, REQUESTED, ANSWERED, REPLAYED,
            ];
            for name in all.into_iter().chain(OTHERS) {
                let is_counted = counters(case.path).contains(&name);
                assert_metric(case, name, if is_counted { 2 } else { 0 });
            }
        },
    );
}
