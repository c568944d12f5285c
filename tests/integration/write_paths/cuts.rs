//! Closes the connection at each command of each path, before and after the server runs it.
//!
//! The reported outcome must be true, and no message may be lost, changed, stored twice or reordered.

use std::time::Duration;

use streamlane::{
    config::{EntryFormat, TopicSettings},
    testing::PrivateServer,
    *,
};

use super::{
    Cell::{self, *},
    WritePath::{self, *},
    case::{Case, NAME_PREFIX, Setup, name_of},
    check_all, check_on_threads, rows,
    writers::WriteResult,
};
use crate::support::{
    cluster::single_node_cluster,
    harness::{CutPlan, Cutter, Demotion, Moment, Sequel},
    replication::Replicated,
    *,
};

const BEFORE_AND_AFTER: &[Moment] = &[Moment::Before, Moment::After];

/// The paths that are cut at the same time. Most of their time is backoff, but more threads would starve other tests.
const THREADS: usize = 6;

/// The timeout of a call whose server stays down.
const OUTAGE: Duration = ms(500);

/// A path that needs more runs repeats a command without end.
const MAX_RUNS: usize = 1000;

/// What a path promises for a call that loses one connection.
#[derive(PartialEq)]
enum Recovery {
    /// The call succeeds.
    Resends,
    /// The call can fail, with a true outcome, and stores all its messages or none.
    FailsAtomically,
    /// The call can fail after it has stored some messages, and is safe to repeat.
    FailsPartly,
}

fn recovery(path: WritePath) -> Recovery {
    match path {
        Shared | Dedicated | Large | ClaimChecked | Deduplicated | Batch | Buffered | Forwarder
        | HandlerOutput | Timer | NamedTimer | HandlerTimer | HandlerNamedTimer | DueTimer
        | Request | TransactionalRequest | Reply | TransactionalReply => Recovery::Resends,
        Outbox | Update | EventStore | OutboxTimer | OutboxNamedTimer => Recovery::FailsAtomically,
        ReplayToTopic | ReplayToConsumer => Recovery::FailsPartly,
    }
}

/// Returns the messages of one call.
fn records(case: &Case<'_>) -> Vec<Record<'static>> {
    let count = match case.path {
        Batch | Buffered | Outbox | Update | EventStore | Forwarder | OutboxTimer
        | OutboxNamedTimer | ReplayToTopic | ReplayToConsumer => 2,
        Shared | Dedicated | Large | ClaimChecked | Deduplicated | HandlerOutput | Timer
        | NamedTimer | HandlerTimer | HandlerNamedTimer | DueTimer | Request
        | TransactionalRequest | Reply | TransactionalReply => 1,
    };
    (0..count).map(|_| case.record()).collect()
}

/// The calls of a case so far.
#[derive(Default)]
struct Ledger {
    calls: Vec<Call>,
    /// Whether calls can run out of time, whatever their path promises.
    has_outages: bool,
}

struct Call {
    cut: String,
    bodies: Vec<String>,
    results: Vec<WriteResult>,
}

impl Ledger {
    fn add(&mut self, cut: String, records: &[Record<'_>], results: Vec<WriteResult>) {
        let body = |record: &Record<'_>| String::from_utf8(record.body().into()).unwrap();
        self.calls.push(Call {
            cut,
            bodies: records.iter().map(body).collect(),
            results,
        });
    }

    /// Makes a call without a cut, which must succeed. After an outage, it may have to be repeated.
    fn write(&mut self, case: &Case<'_>) {
        let previous = self.calls.last().map_or("no cut", |call| &call.cut);
        let cut = format!("the call after {previous}");
        wait_until("a call to succeed", || {
            let records = [case.record()];
            let results = case.write_all(&records);
            assert!(results[0].is_ok() || self.has_outages, "{cut}: {results:?}");
            self.add(cut.clone(), &records, results);
            self.has_last_call_succeeded()
        });
    }

    /// Makes a call with the next cut. Returns `false` if there was no cut left.
    fn write_with_cut(&mut self, case: &Case<'_>, cutter: &Cutter) -> bool {
        let records = records(case);
        let (results, cut) = cutter.run(|| case.write_all(&records));
        let text = cut.as_ref().map_or("no cut".into(), ToString::to_string);
        self.add(text, &records, results);
        cut.is_some()
    }

    fn has_last_call_succeeded(&self) -> bool {
        self.calls.last().unwrap().results.iter().all(Result::is_ok)
    }

    fn check(&self, case: &Case<'_>) {
        let stored: Vec<_> = case.stored().into_iter().map(|m| m.body).collect();
        let recovery = match recovery(case.path) {
            // The messages of a buffered publisher can have different attempts.
            Recovery::Resends if self.has_outages => Recovery::FailsPartly,
            promised => promised,
        };
        let copies = |body| stored.iter().filter(|other| *other == body).count();

        let (mut expected, mut unordered) = (Vec::new(), Vec::new());
        for Call {
            cut,
            bodies,
            results,
        } in &self.calls
        {
            for (body, result) in bodies.iter().zip(results) {
                let allowed = match result {
                    Ok(()) => 1..=1,
                    Err(e) if recovery == Recovery::Resends => panic!("{cut}: {}", e.text),
                    Err(e) if e.outcome == Outcome::NotApplied => 0..=0,
                    Err(_) => 0..=1,
                };
                let (name, copies) = (name_of(body.as_bytes()), copies(body));
                assert!(
                    allowed.contains(&copies),
                    "{cut}: the body of {name} is stored {copies} times after {result:?}"
                );
            }

            let is_whole = bodies.iter().all(|body| copies(body) == copies(&bodies[0]));
            assert!(is_whole || recovery == Recovery::FailsPartly, "{cut}");
            // A call that has timed out can be stored after later ones.
            if self.has_outages && results.iter().any(Result::is_err) {
                unordered.extend(bodies);
            }
            expected.extend(bodies.iter().filter(|body| copies(body) > 0).cloned());
        }

        let names = |bodies: &[String]| {
            let ordered = bodies.iter().filter(|body| !unordered.contains(body));
            Vec::from_iter(ordered.map(|body| name_of(body.as_bytes())))
        };
        assert_eq!(names(&stored), names(&expected), "the order has changed");
    }
}

/// Repeats `run` until it finds no command left to cut.
fn repeat(mut run: impl FnMut() -> bool) {
    assert!((0..MAX_RUNS).any(|_| !run()), "the commands do not end");
}

/// One column of the table.
struct Column<'a> {
    server: &'a PrivateServer,
    topic: TopicSettings,
    moments: &'static [Moment],
    replica: Option<&'a PrivateServer>,
    /// Whether the server loses its scripts before each cut.
    flushes_scripts: bool,
    sequel: Sequel,
}

impl<'a> Column<'a> {
    fn on(server: &'a PrivateServer) -> Self {
        Self {
            server,
            topic: TopicSettings::default(),
            moments: BEFORE_AND_AFTER,
            replica: None,
            flushes_scripts: false,
            sequel: Sequel::Recovery,
        }
    }

    fn has_outages(&self) -> bool {
        matches!(self.sequel, Sequel::Outage)
    }

    /// Runs `work` with a proxy and its setup on each of `threads`. Together they must make all cuts of the path.
    fn cut_all(&self, path: WritePath, threads: usize, work: impl Fn(&Cutter, &Setup) + Sync) {
        // The periodic work is no part of a write, and would never run out of commands.
        let mut spared = vec![
            "streams-leases",
            "streams-monitor",
            "streams-positions",
            "streams-rd",
            "streams-replicas",
            "streams-sampler",
            "streams-topics",
            "streams-wakeups",
        ];
        spared.extend((path != DueTimer).then_some("streams-delays"));

        let plan = CutPlan::new(self.moments, spared);
        check_all(&vec![path; threads], |_| {
            let cutter = Cutter::start(self.server, &plan, self.sequel.clone()).unwrap();
            let setup = Setup {
                topic: self.topic.clone(),
                url: Some(cutter.url()),
                timeout: if self.has_outages() {
                    OUTAGE
                } else {
                    WAIT_TIMEOUT
                },
                ..Setup::default()
            };
            work(&cutter, &setup);
        });
        assert!(plan.count() >= self.moments.len(), "no command was cut");
        println!("{path:?}: {} cuts", plan.count());
    }

    fn check(&self, path: WritePath) {
        self.cut_all(path, 1, |cutter, setup| {
            self.check_case(&Case::new(path, self.server, setup), cutter);
        });
    }

    fn check_case(&self, case: &Case<'_>, cutter: &Cutter) {
        let mut ledger = Ledger {
            has_outages: self.has_outages(),
            ..Ledger::default()
        };
        repeat(|| {
            // Replace the connection that the previous cut has closed. Each admin call has a new one.
            if !matches!(case.path, ReplayToTopic | ReplayToConsumer) {
                ledger.write(case);
            }
            if self.flushes_scripts {
                run_command(self.server, &["SCRIPT", "FLUSH"]);
            }

            let is_cut = ledger.write_with_cut(case, cutter);
            if let Some(replica) = self.replica.filter(|_| ledger.has_last_call_succeeded()) {
                case.assert_is_on(replica);
            }
            ledger.check(case);
            is_cut
        });
    }

    #[track_caller]
    fn check_all(&self, column: fn(WritePath) -> Cell) {
        check_on_threads(THREADS, &rows(column), |path| self.check(*path));
    }
}

#[test]
fn plain_topic() {
    let server = server();
    let column = Column {
        moments: &[Moment::Before, Moment::After, Moment::InReply],
        ..Column::on(&server)
    };
    column.check_all(|_| Applies);
}

#[test]
fn packed_topic() {
    let server = server();
    let column = Column {
        topic: TopicSettings::default().format(EntryFormat::Packed),
        ..Column::on(&server)
    };
    column.check_all(|path| match path {
        Shared | Dedicated | Large | Batch | Buffered | Request => Applies,
        ReplayToTopic => Exempt("it sends the same commands as for a plain topic"),
        ClaimChecked | Deduplicated | Outbox | Update | EventStore | Forwarder | HandlerOutput
        | Timer | NamedTimer | OutboxTimer | OutboxNamedTimer | HandlerTimer
        | HandlerNamedTimer | DueTimer => Exempt("a packed topic refuses it"),
        TransactionalRequest => Exempt("it appends like a plain request"),
        Reply | TransactionalReply | ReplayToConsumer => Exempt("it is stored in no partition"),
    });
}

#[test]
fn topic_with_keep_latest() {
    let server = server();
    let column = Column {
        topic: TopicSettings::default().keep_latest(true),
        ..Column::on(&server)
    };
    column.check_all(|path| match path {
        Shared | Dedicated | Large | Deduplicated | Batch | Buffered | Outbox | Forwarder
        | HandlerOutput | DueTimer => Applies,
        Update | EventStore => Exempt("it appends like the outbox"),
        Request | TransactionalRequest => Exempt("it appends like the shared connection"),
        ClaimChecked => Exempt("such a topic stores every body inline"),
        ReplayToTopic => Exempt("such a topic refuses it"),
        Timer | NamedTimer | OutboxTimer | OutboxNamedTimer | HandlerTimer | HandlerNamedTimer
        | Reply | TransactionalReply | ReplayToConsumer => Exempt("it is stored in no partition"),
    });
}

#[test]
fn server_with_a_slow_replica() {
    let pair = Replicated::start();
    pair.slow_down(ms(20));
    let column = Column {
        replica: Some(&pair.replica),
        ..Column::on(&pair.primary)
    };
    column.check_all(|path| {
        if path == ReplayToConsumer {
            return Exempt("it waits like a replay to the topic");
        }
        super::waits_for_replicas(path)
    });
}

#[test]
fn cluster() {
    capture_logs();
    let server = single_node_cluster();
    Column::on(&server).check_all(|path| match path {
        Shared | Dedicated | Large | ClaimChecked | Deduplicated | Batch | Buffered | Outbox
        | Update | EventStore | Forwarder | Timer | NamedTimer | OutboxTimer | OutboxNamedTimer
        | DueTimer | Request | TransactionalRequest | Reply | TransactionalReply
        | ReplayToTopic | ReplayToConsumer => Applies,
        HandlerOutput | HandlerTimer | HandlerNamedTimer => {
            Exempt("its input is another topic, and so in another slot")
        }
    });
}

#[test]
fn request_that_arrives_late() {
    let server = server();
    let column = Column {
        moments: &[Moment::Late],
        ..Column::on(&server)
    };
    column.check_all(|_| Applies);
}

#[test]
fn server_that_stays_down() {
    let server = server();
    let column = Column {
        moments: &[Moment::After],
        sequel: Sequel::Outage,
        ..Column::on(&server)
    };
    column.check_all(|path| match path {
        Shared | Dedicated | Large | ClaimChecked | Deduplicated | Batch | Buffered | Outbox
        | Update | EventStore | Forwarder | Timer | NamedTimer | OutboxTimer | OutboxNamedTimer => {
            Applies
        }
        HandlerOutput | HandlerTimer | HandlerNamedTimer | DueTimer | Reply
        | TransactionalReply => {
            Exempt("it is retried until it succeeds, and no caller gets an outcome")
        }
        Request | TransactionalRequest => Exempt("its outcome is about the handler, not the entry"),
        ReplayToTopic | ReplayToConsumer => Exempt("it fails at the cut, without a retry"),
    });
}

fn copy_keys(from: &PrivateServer, to: &PrivateServer) {
    let port = to.port().to_string();
    for key in run_command(from, &["KEYS", "*"]).items() {
        run_command(
            from,
            &[
                "MIGRATE",
                "127.0.0.1",
                &port,
                &key.text(),
                "0",
                "10000",
                "COPY",
            ],
        );
    }
}

/// The interim primary lacks the messages, and the first one still has them when it returns.
#[test]
fn primary_that_changes_twice() {
    let paths = rows(|path| match path {
        Shared | Dedicated | Large | ClaimChecked | Deduplicated | Batch | Buffered | Timer
        | NamedTimer => Applies,
        Request | TransactionalRequest => Exempt("it appends like the shared connection"),
        Outbox | Update | EventStore | OutboxTimer | OutboxNamedTimer | ReplayToTopic
        | ReplayToConsumer => Exempt("it resends nothing that may have run"),
        Forwarder | HandlerOutput | HandlerTimer | HandlerNamedTimer | DueTimer | Reply
        | TransactionalReply => Exempt("a server that has the write also has its progress"),
    });
    // The cut on the first primary, the fault on the second, and the number of replicas to wait for.
    let variants: [(&[Moment], _, _); 5] = [
        (&[Moment::After], Demotion::Cut(Moment::Before), None),
        (&[Moment::After], Demotion::Cut(Moment::After), None),
        (&[Moment::Late], Demotion::Cut(Moment::Before), None),
        (&[Moment::After, Moment::Late], Demotion::Refusal, None),
        (&[Moment::After], Demotion::Refusal, Some(0)),
    ];
    let cells = variants
        .iter()
        .flat_map(|variant| paths.iter().map(move |path| (*path, *variant)));

    check_on_threads(
        THREADS,
        &Vec::from_iter(cells),
        |&(path, (moments, fault, replicas))| {
            let [first, interim] = [server(), server()];
            let topic = TopicSettings::default();
            let column = Column {
                topic: replicas.map_or(topic.clone(), |n| topic.wait_for_replicas(n)),
                moments,
                sequel: Sequel::TwoFailovers {
                    interim: interim.socket_path(),
                    marker: NAME_PREFIX.as_bytes(),
                    fault,
                },
                ..Column::on(&first)
            };
            column.cut_all(path, 1, |cutter, setup| {
                let case = Case::new(path, &first, setup);
                case.open().unwrap();
                copy_keys(&first, &interim);
                column.check_case(&case, cutter);
                assert!(
                    cutter.double_failovers() > 0,
                    "no resend has reached the interim primary"
                );
            });
        },
    );
}

#[test]
fn server_that_has_lost_its_scripts() {
    // With `keep_latest`, every message is appended by a script.
    let paths = rows(|path| match path {
        Shared | ClaimChecked | Deduplicated | Batch | Buffered | Outbox | Forwarder
        | HandlerOutput | Timer | OutboxTimer | DueTimer => Applies,
        Dedicated | Large | Update | EventStore | NamedTimer | OutboxNamedTimer | HandlerTimer
        | HandlerNamedTimer | Request | TransactionalRequest | Reply | TransactionalReply
        | ReplayToTopic | ReplayToConsumer => Exempt("it loads scripts like a path above"),
    });

    check_all(&paths, |&path| {
        let server = server(); // A flush would disturb the other paths.
        let column = Column {
            topic: TopicSettings::default().keep_latest(path != ClaimChecked),
            flushes_scripts: true,
            ..Column::on(&server)
        };
        column.check(path);
    });
}

/// Also cuts the creation of the handle and of the topic, and each handshake. Each cut needs a new client, so there
/// is only one per command.
#[test]
fn first_call_of_a_client() {
    let paths = rows(|path| match path {
        Shared | Buffered | Outbox | HandlerOutput | Request => Applies,
        Dedicated | Large | ClaimChecked | Deduplicated | Batch | Timer | NamedTimer | DueTimer
        | Update | EventStore | Forwarder | OutboxTimer | OutboxNamedTimer | HandlerTimer
        | HandlerNamedTimer | TransactionalRequest => Exempt("it is set up like a path above"),
        Reply | TransactionalReply | ReplayToTopic | ReplayToConsumer => {
            Exempt("it creates neither a handle nor a topic")
        }
    });

    let server = server();
    let column = Column {
        moments: &[Moment::After],
        ..Column::on(&server)
    };
    check_all(&paths, |&path| {
        // A failed set-up is repeated after a backoff.
        column.cut_all(path, 4, |cutter, setup| {
            repeat(|| {
                let case = Case::new(path, &server, setup);
                if path == HandlerOutput {
                    case.open().unwrap(); // The start of a consumer is no write.
                }

                let mut ledger = Ledger::default();
                let is_cut = ledger.write_with_cut(&case, cutter);
                ledger.check(&case);
                ledger.write(&case);
                ledger.check(&case);
                is_cut
            });
        });
    });
}
