//! The round trips of every blocking call, alone and on a shared handle.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
    time::Instant,
};

use streamlane::{
    idempotency::SourcePosition,
    publisher::DeliveryTime,
    state::{Command, KeyedState},
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::*;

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
const POOLED: [fn(&Streams) -> Api; 10] = [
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
            |forwarder| {
                let source = SourcePosition::in_order(unique(), StreamId::new(1, 0));
                forwarder.forward(&source, &[record()])
            },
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
        let _ = (api.call)();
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

/// The other calls.
const UNPOOLED: [fn(&Streams) -> Api; 3] = [
    |s| {
        api("send", "streams-pub", s.publisher(TOPIC), |p| {
            p.send(&record())
        })
    },
    |s| {
        let dedicated = s
            .publisher(TOPIC)
            .map(|p| parking_lot::Mutex::new(p.dedicated()));
        api("dedicated", "streams-pub", dedicated, |p| {
            p.lock().send(&record().dedupe(unique(), HOUR))
        })
    },
    |s| {
        api("buffered", "streams-sender", s.buffered(TOPIC), |p| {
            p.enqueue(&record())?;
            p.flush(WAIT_TIMEOUT).into_result()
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
            "outbox read" | "state reader" => "get",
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

    // After a permanent error, only calls start another attempt.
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
