//! The round trips of a handover, and the wake-ups that start it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
};

use streamlane::{
    config::Delivery,
    consumer::{ConsumerBuilder, LaneState},
    testing::{PrivateServer, Relay},
    *,
};

use crate::support::{
    case::Case,
    cluster::single_node_cluster,
    harness::{Hook, tap},
    instance::Instance,
    leases::add_foreign_member,
    *,
};

/// The first bytes that a client has sent after a reply.
#[derive(Clone, Debug)]
struct RoundTrip {
    connection: usize,
    client: String,
    words: Vec<String>,
}

impl RoundTrip {
    fn has(&self, word: &str) -> bool {
        self.words.iter().any(|w| w == word)
    }

    fn is_release(&self) -> bool {
        let is_renewal = self.has("first") || self.has("again");
        self.client.contains("leases") && self.words[0].starts_with("EVAL") && !is_renewal
    }

    fn is_handshake(&self) -> bool {
        self.words[0] == "HELLO"
    }
}

/// A proxy that records the round trips of all its connections in order.
struct Recorder {
    url: String,
    round_trips: Seen<RoundTrip>,
    _relay: Relay,
}

impl Recorder {
    fn to(server: &PrivateServer) -> Self {
        let relay = Relay::to(server).unwrap();
        let round_trips = Seen::default();
        let (mut numbers, all) = (0.., round_trips.clone());
        let address = tap(relay.addr(), move |_| {
            record(numbers.next().unwrap(), all.clone())
        });
        let url = format!("redis://{address}");

        Self {
            url,
            round_trips,
            _relay: relay,
        }
    }
}

fn record(connection: usize, all: Seen<RoundTrip>) -> [Hook; 2] {
    let has_replied = Arc::new(AtomicBool::new(true));
    let replied = Arc::clone(&has_replied);
    let on_reply = move |_: &[u8]| {
        replied.store(true, SeqCst);
        Ok(())
    };

    let mut name = None;
    let on_request = move |bytes: &[u8]| {
        if !has_replied.swap(false, SeqCst) {
            return Ok(());
        }
        let text = String::from_utf8_lossy(bytes);
        let words = text.lines().filter(|line| !line.starts_with(['*', '$']));
        let words: Vec<_> = words
            .map(|w| w.chars().take(60).collect::<String>())
            .collect();
        let named = || words.iter().find(|w| w.starts_with("streams")).cloned();
        let client = name.get_or_insert_with(named).clone().unwrap_or_default();
        all.push(RoundTrip {
            connection,
            client,
            words,
        });
        Ok(())
    };
    [Box::new(on_request), Box::new(on_reply)]
}

/// What the message of a moved partition has waited for.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Handover {
    /// The polls of the members before the successor's lane has started.
    polls: usize,
    /// From the release to the first call. Opening a socket counts as one.
    round_trips: usize,
}

impl Handover {
    /// `all` ends with the first call of `successor`.
    fn of(all: &[RoundTrip], successor: &str) -> Self {
        let is_own = |r: &RoundTrip| r.client.contains(successor);
        let is_lane = |r: &RoundTrip| {
            let is_partition = r.client.contains("streams-rd") && !r.client.contains("retr");
            is_own(r) && (is_partition || r.client.contains("streams-txn"))
        };

        let release = all.iter().position(RoundTrip::is_release).unwrap();
        let opens_lane = |r: &RoundTrip| is_lane(r) && r.is_handshake();
        let start = release + all[release..].iter().position(opens_lane).unwrap();

        let leases = all[release..start].iter();
        let leases = leases.filter(|r| is_own(r) && r.client.contains("leases"));
        let lane = all[start..].iter();
        let lane = lane.filter(|r| is_lane(r) && r.connection >= all[start].connection);
        let path: Vec<_> = [&all[release]]
            .into_iter()
            .chain(leases)
            .chain(lane)
            .collect();

        Self {
            polls: all[..start].iter().filter(|r| r.has("HLEN")).count(),
            round_trips: path.len() + path.iter().filter(|r| r.is_handshake()).count(),
        }
    }
}

fn without_renewals(builder: ConsumerBuilder) -> ConsumerBuilder {
    builder.lease_ttl(3 * NEVER).lease_renew(NEVER)
}

fn start(case: &Case, pod: &str) -> Instance {
    let handler = case.handler();
    case.start_as(pod, without_renewals, handler).unwrap()
}

fn owned(instance: &Instance) -> Vec<u32> {
    instance.with(Consumer::owned)
}

/// Publishes a message that `owner` leaves to its successor, and measures the handover that `cause` starts.
fn measure<T>(
    case: &Case,
    recorder: &Recorder,
    owner: &Instance,
    (successor, calls): (&str, &Seen<usize>),
    cause: impl FnOnce() -> T,
) -> (Handover, T) {
    owner.wait_for_all(LaneState::Running);
    owner.with(Consumer::pause);
    owner.wait_for_all(LaneState::Paused);
    case.publish(1, &["a"]);

    let earlier_calls = calls.len();
    let start = recorder.round_trips.len();
    let result = cause();
    let end = calls.wait_for(earlier_calls + 1)[earlier_calls];

    let all = recorder.round_trips.all();
    (Handover::of(&all[start..end], successor), result)
}

fn join_and_stop_need_no_poll_and_few_round_trips(mode: Mode) {
    /// The first round loads the scripts. A member polls within 500 ms of any wake-up, so on a busy machine a poll
    /// coincides with most handovers. One that depends on a poll has it in every round.
    const ROUNDS: usize = 40;

    let expected = Handover {
        polls: 0,
        round_trips: match mode.delivery {
            Delivery::Ordered if mode.is_transactional => 14,
            // The next read can precede the call of a worker.
            Delivery::Ordered => 8 + usize::from(mode.has_pool),
            // The message can be pending, which takes one more than a new one.
            _ => 10,
        },
    };

    let mut case = Case::new(mode, 2);
    let recorder = Recorder::to(&case.server);
    case.settings = case.settings.clone().url(&recorder.url);
    let calls = Seen::default();
    let start = |pod| {
        let (calls, round_trips) = (calls.clone(), recorder.round_trips.clone());
        let handler = move |_: &Message<'_>| {
            calls.push(round_trips.len());
            Ok(())
        };
        case.start_as(pod, without_renewals, handler).unwrap()
    };

    let stays = start("stays");
    let (mut joins, mut stops) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let (join, visits) = measure(&case, &recorder, &stays, ("visits", &calls), || {
            start("visits")
        });
        joins.push(join);
        stays.with(Consumer::resume);
        visits.wait_until_committed();

        let (stop, _) = measure(&case, &recorder, &visits, ("stays", &calls), || {
            visits.stop()
        });
        stops.push(stop);
        stays.wait_until_committed();

        if [&joins, &stops]
            .iter()
            .all(|all| all.iter().any(|h| h.polls == 0 && *h <= expected))
        {
            return;
        }
    }

    panic!("expected {expected:?}\njoins: {joins:?}\nstops: {stops:?}");
}
in_modes!(join_and_stop_need_no_poll_and_few_round_trips: ordered, keyed, transactional, leased_queue);

fn refused_wakeups_cost_only_time(mode: Mode) {
    // Members that cannot read wake-ups poll. If none are written, the renewals remain.
    let mut faults = vec![
        ("SET KEY text", NEVER),
        ("ACL SETUSER default -pexpire", NEVER),
        ("CONFIG SET maxmemory 1", NEVER),
        ("ACL SETUSER default -xadd", SHORT),
    ];
    if mode.is_queue() {
        faults.push(("ACL SETUSER default -xread", NEVER));
    }

    for (fault, renew) in faults {
        let case = Case::new(mode, 2);
        let start = |pod| {
            let configure = |b| without_renewals(b).lease_renew(renew);
            case.start_as(pod, configure, case.handler()).unwrap()
        };
        case.redis(&fault.replace("KEY", &format!("re:w:{{{}}}:c", case.topic)));

        let (a, b) = (start("a"), start("b"));
        wait_until(fault, || owned(&a) == [0] && owned(&b) == [1]);
        let _ = a.stop();
        wait_until(fault, || owned(&b) == [0, 1]);

        assert_eq!(case.logged(&["event=lease_renewal_failed"]), [""; 0]);
        assert_eq!(case.logged(&["event=release_failed"]), [""; 0]);
    }
}
in_modes!(refused_wakeups_cost_only_time: ordered, leased_queue);

#[test]
fn member_polls_only_beside_a_foreign_member() {
    let case = Case::new(Mode::ORDERED, 2);
    let polls = || {
        let before = call_count(&case.server, "hlen");
        thread::sleep(ms(1200));
        call_count(&case.server, "hlen") - before
    };

    let a = start(&case, "a");
    wait_until("the polls to end", || polls() == 0);

    // The foreign member appends no wake-up, so only the join of `b` reveals it.
    add_foreign_member(&case.server, &case.topic, "3600000", &[]);
    let _ = start(&case, "b").stop();
    let members = || a.with(|c| c.ownership().members.len());
    wait_until("the foreign member", || members() == 2 && polls() > 0);

    case.redis(&format!("HDEL re:o:{{{}}}:c i:f", case.topic));
    wait_until("its exit", || members() == 1 && owned(&a) == [0, 1]);
    wait_until("the polls to end again", || polls() == 0);
}

#[test]
fn consumers_of_a_client_wait_on_one_connection_until_the_last_stops() {
    let case = Case::new(Mode::ORDERED, 1);
    let start = |n| {
        let builder = case.streams.consumer(&case.topic).name(format!("c{n}"));
        without_renewals(builder)
            .handler(|_| Ok(()))
            .start()
            .unwrap()
    };
    let consumers: Vec<_> = (0..10).map(start).collect();
    let waiting = || connections(&case.server, "streams-wakeups").len();

    wait_until("one connection for all", || {
        let before = call_count(&case.server, "hlen");
        thread::sleep(ms(700));
        waiting() == 1 && call_count(&case.server, "hlen") == before
    });

    let key = format!("re:w:{{{}}}:c0", case.topic);
    assert_eq!(command_int(&case.server, &["XLEN", &key]), 1);
    assert!(command_int(&case.server, &["PTTL", &key]) > 0);

    drop(consumers);
    wait_until("the connection to close", || waiting() == 0);
    assert!(!exists(&case.server, &key));
}

#[test]
fn cluster_wakes_the_consumers_of_one_slot_and_the_others_poll() {
    let server = single_node_cluster();
    let start = |pod| {
        let two = config::TopicSettings::default().partitions(2);
        let settings = settings(&server.tcp_url(), "woken", 2).with_topic("polls", two);
        let streams = Streams::open(settings.instance_name(pod)).unwrap();
        ["woken", "polls"].map(|topic| {
            let builder = without_renewals(streams.consumer(topic).name("c"));
            builder.handler(|_| Ok(())).start().unwrap()
        })
    };
    let all_own = |consumers: &[Consumer], n| consumers.iter().all(|c| c.owned().len() == n);

    let (a, b) = (start("a"), start("b"));
    wait_until("the join", || all_own(&a, 1) && all_own(&b, 1));
    drop(b);
    wait_until("the stop", || all_own(&a, 2));

    wait_until("only one consumer to poll", || {
        let monitor = Monitor::of(&server);
        thread::sleep(ms(1200));
        let polls = monitor.commands(&server, &["HLEN"]);
        !polls.is_empty() && polls.iter().all(|poll| poll[1] == "re:o:{polls}:c")
    });
}
