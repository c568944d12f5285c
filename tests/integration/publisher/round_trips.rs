//! The round trips of every blocking call, alone and on a shared handle.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    __private::forward_at,
    admin::reset::ResetTo,
    idempotency::Completion,
    publisher::DeliveryTime,
    state::{Command, KeyedState},
    testing::{Direction, Fault, PrivateServer, Relay, eventually},
    *,
};

use crate::support::{
    harness::PrivateCluster, replication::Replicated, round_trips::RoundTrips, *,
};

const TOPIC: &str = "t";
const THREADS: usize = 6;

/// A blocking call on its own handle.
struct Api {
    name: &'static str,
    /// A part of the name of its connections.
    client: &'static str,
    call: Box<dyn Fn() -> Result<()> + Sync>,
}

fn api<H: Sync + 'static, T>(
    name: &'static str,
    client: &'static str,
    handle: Result<H>,
    call: impl Fn(&H) -> Result<T> + Sync + 'static,
) -> Api {
    let handle = handle.unwrap();
    let call = Box::new(move || call(&handle).map(drop));
    Api { name, client, call }
}

fn unique() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Relaxed).to_string()
}

fn record() -> Record<'static> {
    Record::new("T", "body")
}

/// The calls that borrow a connection.
const POOLED: [fn(&Streams) -> Api; 11] = [
    |s| {
        api("dedupe", "streams-pub", s.publisher(TOPIC), |p| {
            p.send(&record().dedupe(unique(), HOUR))
        })
    },
    |s| {
        api("batch", "streams-pub", s.publisher(TOPIC), |p| {
            p.send_batch(&vec![record(); 3]).remove(2)
        })
    },
    |s| {
        api("large", "streams-pub", s.publisher(TOPIC), |p| {
            p.publish("k", "T", vec![0; 70_000])
        })
    },
    |s| {
        api("schedule", "streams-pub", s.publisher(TOPIC), |p| {
            p.schedule(&record(), DeliveryTime::After(HOUR))
        })
    },
    |s| {
        api("outbox", "streams-outbox", s.outbox(TOPIC), |outbox| {
            outbox.transaction().send(&record()).commit()
        })
    },
    |s| {
        api("outbox read", "streams-outbox", s.outbox(TOPIC), |outbox| {
            outbox.read(&Command::new("GET").key(outbox.state_key("k")?))
        })
    },
    |s| {
        api("update", "streams-outbox", s.outbox(TOPIC), |outbox| {
            outbox.update(|update| {
                update.read(&Command::new("GET").key(outbox.state_key("k")?))?;
                update.send(&record());
                Ok(())
            })
        })
    },
    |s| {
        api(
            "event store",
            "streams-outbox",
            s.event_store(TOPIC),
            |store| store.append(unique(), 0, &[record()]),
        )
    },
    |s| {
        api(
            "forwarder",
            "streams-forward",
            s.forwarder(TOPIC),
            |forwarder| forward_at(forwarder, (&unique(), StreamId::new(1, 0)), &[record()]),
        )
    },
    |s| {
        api(
            "idempotency",
            "streams-dedupe",
            s.idempotency("scope"),
            |ids| ids.try_begin(unique(), HOUR),
        )
    },
    |s| {
        let reader = s.state_reader(KeyedState::<u64>::new("state"));
        api("state reader", "streams-state", Ok(reader), |reader| {
            reader.get("k")
        })
    },
];

/// Starts each call while the replies to the earlier ones are held back, which leaves a connection per call.
fn call_concurrently(server: &PrivateServer, relay: &Relay, api: &Api) {
    (api.call)().unwrap();

    thread::scope(|s| {
        for _ in 1..THREADS {
            // Calls on the existing connections block, so one of these has to pass them on a new connection.
            relay.fault_existing(Direction::Replies, Fault::BlackHole);
            let calls = [(); 2].map(|()| s.spawn(|| (api.call)().unwrap()));
            wait_until(api.name, || {
                calls.iter().any(thread::ScopedJoinHandle::is_finished)
            });
        }
        relay.heal();
    });
    assert!(connections(server, api.client).len() > 2, "{}", api.name);
}

#[test]
fn threads_take_turns_on_one_connection_while_the_server_refuses_more() {
    for create in POOLED {
        let server = server();
        let relay = Relay::to(&server).unwrap();
        let streams = open_with_timeout(&relay.url(), TOPIC, WAIT_TIMEOUT);
        let api = create(&streams);
        (api.call)().unwrap();

        // The delay makes the calls overlap.
        relay.fault_existing(Direction::Replies, Fault::Delay(ms(5)));
        run_command(&server, &["CONFIG", "SET", "maxclients", "1"]);
        thread::scope(|s| {
            for _ in 0..THREADS {
                s.spawn(|| (0..3).for_each(|_| (api.call)().expect(api.name)));
            }
        });
    }
}

#[test]
fn threads_that_share_a_handle_do_not_wait_for_each_other() {
    for create in POOLED {
        let server = server();
        let relay = Relay::to(&server).unwrap();
        let streams = open_with_timeout(&relay.url(), TOPIC, 3 * WAIT_TIMEOUT);
        call_concurrently(&server, &relay, &create(&streams));
    }
}

#[test]
fn pool_of_silent_or_closed_connections_costs_at_most_one_timeout() {
    let check = |create: fn(&Streams) -> Api| {
        let server = server();
        let relay = Relay::to(&server).unwrap();
        let streams = open_with_timeout(&relay.url(), TOPIC, 12 * SECOND);
        let api = create(&streams);
        call_concurrently(&server, &relay, &api);

        relay.fault_existing(Direction::Replies, Fault::Swallow);
        if api.name == "outbox" {
            thread::sleep(ms(150)); // A busy outbox sends its commands without a first round trip.
        }
        let result = (api.call)();
        if api.name == "idempotency" {
            // Its socket has just been used. A second copy of the write would report the first as a duplicate.
            assert_publish_fails(result, ErrorKind::Timeout, Outcome::Unknown);
        } else {
            result.expect(api.name);
        }

        // A publisher may also have its multiplexed connection.
        wait_until(api.name, || connections(&server, api.client).len() <= 2);
        call_concurrently(&server, &relay, &api);

        relay.close();
        thread::sleep(SHORT);
        for _ in 0..THREADS {
            (api.call)().unwrap();
        }
    };
    thread::scope(|s| {
        for create in POOLED {
            s.spawn(move || check(create));
        }
    });
}

#[test]
fn call_that_cannot_be_repeated_replaces_a_socket_that_went_silent_while_idle() {
    const TIMEOUT: Duration = Duration::from_secs(5);

    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_timeout(&relay.url(), TOPIC, TIMEOUT);
    streams.publisher(TOPIC).unwrap().send(&record()).unwrap();

    // Each handle has its own socket.
    let ids = || streams.idempotency("scope").unwrap();
    let claim = |id| ids().claim(id, HOUR).unwrap().acquired().unwrap();
    let (to_begin, to_claim) = (ids(), ids());
    let (to_complete, to_release) = (claim("complete"), claim("release"));
    let admin = streams.admin().with_timeout(TIMEOUT);
    let mut session = admin.session().unwrap();
    let mut tail = admin.tail(TOPIC, ResetTo::Start).unwrap();
    let monitoring = admin.for_monitoring();
    monitoring.describe(TOPIC).unwrap();

    relay.fault_existing(Direction::Replies, Fault::Swallow);
    thread::sleep(TIMEOUT + SHORT);

    let increment = Command::new("INCR").key("count");
    thread::scope(|s| {
        s.spawn(|| assert!(to_begin.try_begin("begin", HOUR).unwrap()));
        s.spawn(|| drop(to_claim.claim("claim", HOUR).unwrap().acquired().unwrap()));
        s.spawn(|| assert_eq!(to_complete.complete(HOUR).unwrap(), Completion::InTime));
        s.spawn(|| assert!(to_release.release().unwrap()));
        s.spawn(|| assert_eq!(session.call(&increment, TIMEOUT).unwrap().int(), Some(1)));
        s.spawn(|| assert_eq!(tail.next(Duration::ZERO).unwrap().len(), 1));
        s.spawn(|| assert!(monitoring.describe(TOPIC).unwrap().is_some()));
    });
}

#[test]
fn forward_has_an_unknown_outcome_if_its_second_attempt_is_rejected() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_timeout(&relay.url(), TOPIC, 3 * WAIT_TIMEOUT);
    let forwarder = streams.forwarder(TOPIC).unwrap();
    let source = ("source", StreamId::new(1, 0));

    relay.fault_existing(Direction::Replies, Fault::Swallow);
    thread::scope(|s| {
        let call = s.spawn(|| forward_at(&forwarder, source, &[record()]));
        wait_until("the write", || stream_len(&server, TOPIC, 0) == 1);
        run_command(&server, &["ACL", "SETUSER", "default", "-evalsha", "-eval"]);
        relay.close();
        assert_publish_fails(call.join().unwrap(), ErrorKind::Server, Outcome::Unknown);
    });
}

#[test]
fn new_connections_after_a_quiet_period_do_not_wait_for_each_other() {
    // At one attempt per second, this many would outlast the wait.
    const CALLERS: u64 = 40;

    let server = server();
    let relay = Relay::to(&server).unwrap();
    let settings = settings(&relay.url(), TOPIC, 1).connect_timeout(3 * WAIT_TIMEOUT);
    let streams = Streams::open(settings.publish_timeout(3 * WAIT_TIMEOUT)).unwrap();
    let dedupe = POOLED[0](&streams);
    (dedupe.call)().unwrap();
    thread::sleep(ms(2500));

    let before = relay.accepted();
    relay.fault(Direction::Replies, Fault::BlackHole);
    thread::scope(|s| {
        for _ in 0..CALLERS {
            s.spawn(|| (dedupe.call)().unwrap());
        }

        // One caller has the pooled connection.
        let have_connected = eventually(WAIT_TIMEOUT, || relay.accepted() >= before + CALLERS - 1);
        relay.heal();
        assert!(have_connected);
    });
}

#[test]
fn concurrent_flushes_share_a_round_trip() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let settings = settings(&relay.url(), TOPIC, 1).publish_timeout(3 * WAIT_TIMEOUT);
    let lingering = config::BufferedPublisherSettings::default().linger(NEVER);
    let streams = Streams::open(settings.with_buffered_publisher(TOPIC, lingering)).unwrap();
    let buffered = streams.buffered(TOPIC).unwrap();
    let send = || {
        let mut own = buffered.clone();
        own.enqueue(&record()).unwrap();
        own.flush(WAIT_TIMEOUT).into_result().unwrap();
    };

    // After the first transaction, each round trip stores one entry with a token.
    buffered.enqueue(&record()).unwrap();
    send();

    let monitor = Monitor::of(&server);
    relay.fault_existing(Direction::Replies, Fault::BlackHole);
    thread::scope(|s| {
        s.spawn(send);
        wait_until("the first write", || stream_len(&server, TOPIC, 0) == 3);
        for queued in 2..=16 {
            s.spawn(send);
            wait_until("the next message", || buffered.queued() == queued);
        }
        relay.heal();
    });

    let writes = monitor.commands(&server, &["XADD"]);
    let round_trips = writes.iter().filter(|args| args.contains(&"u".to_owned()));
    assert_eq!((writes.len(), round_trips.count()), (16, 2));
}

/// The other calls.
const UNPOOLED: [fn(&Streams) -> Api; 3] = [
    |s| {
        api("send", "streams-pub", s.publisher(TOPIC), |p| {
            p.send(&record())
        })
    },
    |s| {
        let dedicated = s.publisher(TOPIC).map(|p| p.dedicated());
        api("dedicated", "streams-pub", dedicated, |p| p.send(&record()))
    },
    |s| {
        api("buffered", "streams-sender", s.buffered(TOPIC), |p| {
            p.enqueue_tracked(&record())?.wait(WAIT_TIMEOUT)
        })
    },
];

#[test]
fn first_call_takes_effect_before_any_reply() {
    for create in POOLED.into_iter().chain(UNPOOLED) {
        let server = server();
        let relay = Relay::to(&server).unwrap();
        let streams = open_with_timeout(&relay.url(), TOPIC, 3 * WAIT_TIMEOUT);
        let api = create(&streams);
        let command = match api.name {
            "schedule" => "zadd",
            "outbox" | "event store" => "multi",
            "outbox read" | "update" | "state reader" => "get",
            "idempotency" => "set",
            _ => "xadd",
        };

        let before = call_count(&server, command);
        relay.fault(Direction::Replies, Fault::BlackHole);
        thread::scope(|s| {
            s.spawn(|| (api.call)().unwrap());
            wait_until(api.name, || call_count(&server, command) > before);
            relay.heal();
        });
    }
}

#[test]
fn wait_for_replicas_is_sent_with_the_write() {
    let check = |primary: &PrivateServer, relay: &Relay| {
        let topic = config::TopicSettings::default().partitions(1);
        let settings = Settings::default().url(relay.url());
        let settings = settings.with_topic(TOPIC, topic.wait_for_replicas(1));
        let streams = Streams::open(settings.publish_timeout(3 * WAIT_TIMEOUT)).unwrap();

        for create in POOLED[..3].iter().chain(&UNPOOLED) {
            let api = create(&streams);
            (api.call)().unwrap();

            let before = stream_len(primary, TOPIC, 0);
            relay.fault(Direction::Replies, Fault::BlackHole);
            thread::scope(|s| {
                let call = s.spawn(|| (api.call)().unwrap());
                wait_until(api.name, || stream_len(primary, TOPIC, 0) > before);
                let has_waited = eventually(WAIT_TIMEOUT, || {
                    let clients = command_text(primary, &["CLIENT", "LIST"]);
                    let own = clients.lines().filter(|line| line.contains(api.client));
                    // The connection of the set-up can still be unused.
                    let mut used = own.filter(|line| !line.contains("cmd=script|load"));
                    used.clone().count() > 0 && used.all(|line| line.contains("cmd=wait"))
                });

                let is_held_back = !call.is_finished();
                relay.heal();
                assert!(has_waited && is_held_back, "{}", api.name);
            });
        }
    };

    let pair = Replicated::start();
    check(&pair.primary, &Relay::to(&pair.primary).unwrap());

    let cluster = PrivateCluster::start(1, 1).unwrap();
    let primary = cluster.owner(TOPIC).unwrap();
    let relay = Relay::to(primary).unwrap();
    let port = relay.addr().port().to_string();
    run_command(primary, &["CONFIG", "SET", "cluster-announce-port", &port]);
    check(primary, &relay);
}

#[test]
fn wait_for_replicas_is_sent_with_a_commit_and_a_forward() {
    let pair = Replicated::start();
    let trips = RoundTrips::to(&pair.primary);
    let topic = config::TopicSettings::default().partitions(1);
    let settings = Settings::default().url(trips.url());
    let settings = settings.with_topic(TOPIC, topic.wait_for_replicas(1));
    let streams = Streams::open(settings.publish_timeout(WAIT_TIMEOUT)).unwrap();

    for create in POOLED {
        let api = create(&streams);
        if !matches!(api.client, "streams-outbox" | "streams-forward") {
            continue;
        }
        (api.call)().unwrap();

        let mut writes = trips.of(api.client);
        writes.retain(|requests| is_write(requests));
        let has_wait = |requests: &String| requests.contains("\r\nWAIT\r\n");
        let is_pipelined = !writes.is_empty() && writes.iter().all(has_wait);
        assert!(is_pipelined, "{}: {writes:?}", api.name);
    }
}

/// Returns whether a request has the body, as an argument or as a string in a script's entry.
fn is_write(requests: &str) -> bool {
    requests.contains("\r\nbody\r\n") || requests.contains("\u{fffd}body\u{fffd}")
}

#[test]
fn wrong_settings_fail_at_creation() {
    let server = server();
    open(&server.url(), TOPIC, 4).publisher(TOPIC).unwrap();

    let packed = config::TopicSettings::default().format(config::EntryFormat::Packed);
    assert_handles_are_rejected(&open_with_topic(&server.url(), TOPIC, packed), TOPIC);
}

#[test]
fn handles_of_an_outage_share_one_timeout_and_are_set_up_without_a_call() {
    let outages: [fn(&PrivateServer, &Relay); 3] = [
        |_, relay| relay.refuse_new(true).unwrap(),
        |_, relay| relay.fault(Direction::Requests, Fault::BlackHole),
        |server, _| drop(run_command(server, &["CLIENT", "PAUSE", "60000", "WRITE"])),
    ];
    for begin_outage in outages {
        let server = server();
        let relay = Relay::to(&server).unwrap();
        let streams =
            Streams::open(settings(&relay.url(), TOPIC, 1).connect_timeout(SECOND)).unwrap();
        begin_outage(&server, &relay);

        let start = Instant::now();
        let publishers: Vec<_> = (0..50)
            .map(|n| streams.publisher(format!("t{n}")).unwrap())
            .collect();
        let apis: Vec<_> = POOLED
            .iter()
            .chain(&UNPOOLED)
            .map(|create| create(&streams))
            .collect();
        assert!(start.elapsed() < 8 * SECOND);

        relay.refuse_new(false).unwrap();
        relay.heal();
        run_command(&server, &["CLIENT", "UNPAUSE"]);
        for publisher in &publishers {
            wait_until("the topic", || {
                exists(&server, &stream_key(publisher.topic(), 0))
            });
        }
        for api in apis {
            (api.call)().unwrap();
        }
    }
}

#[test]
fn timeout_of_a_call_does_not_cancel_the_setup() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_timeout(&relay.url(), TOPIC, 4 * SHORT);

    // After a permanent error, only a call starts another attempt soon.
    run_command(&server, &["SET", "re:m:{t}", "wrong type"]);
    let publisher = streams.publisher(TOPIC).unwrap();
    run_command(&server, &["DEL", "re:m:{t}"]);

    relay.fault(Direction::Replies, Fault::Delay(SHORT));
    assert_publish_fails(
        publisher.send(&record()),
        ErrorKind::Timeout,
        Outcome::NotApplied,
    );
    wait_until("the last step", || call_count(&server, "script|load") > 0);
    wait_until("a publish", || publisher.send(&record()).is_ok());
}

#[test]
fn call_moves_its_topic_ahead_and_does_not_repeat_the_setup() {
    const TOPICS: u64 = 40;
    const SCRIPTS_PER_SETUP: u64 = 6;

    let server = server();
    let relay = Relay::to(&server).unwrap();
    let settings = settings(&relay.url(), TOPIC, 1).connect_timeout(SECOND);
    let streams = Streams::open(settings.publish_timeout(WAIT_TIMEOUT)).unwrap();
    relay.refuse_new(true).unwrap();
    let publishers: Vec<_> = (0..TOPICS)
        .map(|n| streams.publisher(format!("t{n}")).unwrap())
        .collect();
    let created = || {
        let exists = |p: &&Publisher| exists(&server, &stream_key(p.topic(), 0));
        publishers.iter().filter(exists).count() as u64
    };

    // More callers than the handle has slots, so that a set-up that needed one would never start.
    relay.fault(Direction::Replies, Fault::Delay(SOON));
    thread::scope(|s| {
        for _ in 0..70 {
            s.spawn(|| {
                publishers[30]
                    .send(&record().dedupe(unique(), HOUR))
                    .unwrap()
            });
        }
        relay.refuse_new(false).unwrap();
    });
    assert!(created() < 30);

    relay.heal();
    wait_until("the other topics", || created() == TOPICS);
    let loads = || call_count(&server, "script|load");
    wait_until("the last step", || loads() >= TOPICS * SCRIPTS_PER_SETUP);
    assert!(!eventually(SHORT, || loads() > TOPICS * SCRIPTS_PER_SETUP));
}
