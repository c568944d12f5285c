//! Static assignment, including missing and duplicate indexes. The instances run in one process and
//! differ by `instance_name`.

use std::{
    collections::BTreeSet,
    sync::{Mutex, mpsc},
    thread,
    time::Duration,
};

use streamlane::{
    config::{Assignment, Commit},
    consumer::{ConsumerBuilder, LaneState, Ownership},
    health::{PartitionStatus, Status},
    testing::PrivateServer,
    *,
};

use crate::support::*;

const TTL: Duration = ms(2500);
const RENEW: Duration = ms(300);

/// A consumer instance that records the partition and body of each message.
struct Member {
    streams: Streams,
    consumer: Consumer,
    seen: Seen<(u32, String)>,
}

fn join_as(
    server: &PrivateServer,
    pod: &str,
    (topic, partitions): (&str, u32),
    [index, count]: [u32; 2],
    configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
) -> Member {
    let settings = settings(&server.url(), topic, partitions).topic_refresh(ms(100));
    let streams = Streams::open(settings.instance_name(pod)).unwrap();
    let builder = streams
        .consumer(topic)
        .name("c")
        .assignment(Assignment::Static { index, count });
    let builder = builder.lease_ttl(TTL).lease_renew(RENEW);
    let builder = builder.commit_interval(ms(50)).block_timeout(ms(500));
    let seen = Seen::default();
    let all = seen.clone();
    let consumer = configure(builder).handler(move |m: &Message<'_>| {
        let body = String::from_utf8_lossy(m.body()).into_owned();
        all.push((m.partition(), body));
        Ok(())
    });
    Member {
        consumer: consumer.start().unwrap(),
        streams,
        seen,
    }
}

fn join(server: &PrivateServer, pod: &str, topic: &str, static_slot: [u32; 2]) -> Member {
    join_as(server, pod, (topic, 8), static_slot, |b| b)
}

impl Member {
    fn map(&self) -> Ownership {
        self.consumer.ownership()
    }

    fn id(&self) -> String {
        self.map().me.unwrap().instance
    }

    fn status(&self, partition: u32) -> PartitionStatus {
        let all = self.consumer.partitions();
        all.into_iter().find(|p| p.partition == partition).unwrap()
    }
}

fn ownership_fields(server: &PrivateServer, topic: &str) -> BTreeSet<String> {
    let key = format!("re:o:{{{topic}}}:c");
    let all = server.command(&["HKEYS", &key]).unwrap();
    let names = all.items().iter().map(testing::Reply::text);
    names.filter(|name| !name.starts_with("process:")).collect()
}

fn errors(topic: &str) -> Vec<String> {
    let all = warned(&format!("topic={topic} consumer=c"));
    all.into_iter().filter(|l| l.starts_with("ERROR")).collect()
}

#[test]
fn partitions_are_divided_by_index() {
    let server = server();
    // The second instance must start within one interval, or its partitions are reported as unassigned.
    let renew = 3 * SECOND;
    let configure = |b: ConsumerBuilder| b.lease_ttl(4 * renew).lease_renew(renew);
    let a = join_as(&server, "svc-0", ("numbers", 8), [0, 2], configure);
    let b = join_as(&server, "svc-1", ("numbers", 8), [1, 2], configure);
    assert_eq!(a.consumer.owned(), [0, 1, 2, 3], "before start returns");
    assert_eq!(b.consumer.owned(), [4, 5, 6, 7]);
    wait_until("all partitions to be assigned", || {
        a.map().is_fully_assigned() && b.map().is_fully_assigned()
    });
    let line = "instance 0/2 (pod svc-0) owns partitions [0,1,2,3] of 8 | full map: 0->svc-0";
    assert_eq!(logged(&["INFO", "topic=numbers consumer=c", line]).len(), 1);
    for (pod, own) in [("svc-0", "0,1,2,3"), ("svc-1", "4,5,6,7")] {
        let claims = format!("INFO {pod}(");
        assert!(
            !logged(&[
                "INFO",
                "topic=numbers consumer=c",
                &claims,
                &format!("partitions={own})"),
                "full map:"
            ])
            .is_empty()
        );
    }
    let fields = ownership_fields(&server, "numbers");
    let numbers = fields.iter().filter(|f| f.parse::<u32>().is_ok());
    assert_eq!((numbers.count(), fields.len()), (8, 10), "{fields:?}");

    let publisher = open(&server.url(), "numbers", 8);
    for p in 0..8 {
        publish_to(&publisher, "numbers", p, &["0", "1"]);
    }
    wait_until("all to be handled", || a.seen.len() + b.seen.len() >= 16);
    thread::sleep(renew);
    assert_eq!((a.seen.len(), b.seen.len()), (8, 8));
    assert_eq!(errors("numbers"), [""; 0]);
    assert_eq!(a.streams.health().status, Status::Healthy);
    drop((a, b));
    assert_eq!(ownership_fields(&server, "numbers"), BTreeSet::new());
}

#[test]
fn missing_instance_is_reported_by_all_members() {
    let server = server();
    let a = join(&server, "svc-0", "missing", [0, 3]);
    let b = join(&server, "svc-1", "missing", [1, 3]);
    for m in [&a, &b] {
        wait_until("the unassigned partitions", || m.map().unowned() == [6, 7]);
        assert!(m.map().to_string().contains("6->(none)"));
        wait_until("a degraded status", || {
            let health = m.streams.health();
            health.status == Status::Degraded && health.to_string().contains("[6, 7]")
        });
    }
    wait_until("both instances to log the error", || {
        let gaps = errors("missing");
        let matching = |l: &&String| {
            l.contains("ownership gap: partitions 6,7 of 8")
                && l.contains("event=partitions_unassigned")
                && l.contains("the count in `assignment`")
        };
        gaps.iter().filter(matching).count() >= 2
    });
}

/// Starts two instances with the same index. The one with the higher ID must stop, and resume once
/// the other exits.
fn check_duplicate_index(topic: &str, configure: impl Fn(ConsumerBuilder) -> ConsumerBuilder) {
    let server = server();
    let configure = |b: ConsumerBuilder| {
        let b = b.contested_grace(Duration::ZERO);
        configure(b.contested_recheck(Duration::from_secs(1)))
    };
    let of = |pod: &str| join_as(&server, pod, (topic, 2), [0, 1], configure);
    let pods = [format!("{topic}-a"), format!("{topic}-b")];
    let mut both = pods.map(|pod| of(&pod));
    both.sort_by_key(Member::id);
    let [lower, higher] = both;
    for m in [&lower, &higher] {
        wait_until("the conflict", || m.map().contested.len() == 2);
        let other = if m.id() == lower.id() {
            &higher
        } else {
            &lower
        };
        let (_, by) = &m.map().contested[1];
        assert_eq!(by.pod, other.map().me.unwrap().pod);
        let health = m.streams.health();
        assert_eq!(health.status, Status::Degraded, "{health}");
    }
    for p in [0, 1] {
        let expected = format!("partition={p} ");
        // The ownership map is updated before the log is written.
        wait_until("both instances to log the error", || {
            let twice = errors(topic);
            let matching = twice.iter().filter(|l| l.contains(&expected));
            let matching =
                matching.filter(|l| l.contains("processed twice") && l.contains("StatefulSet"));
            matching.count() >= 2
        });
    }

    // Make both instances commit to both partitions.
    let publisher = open(&server.url(), topic, 2);
    let stopped_by_conflict = |p| {
        let status = higher.status(p);
        let reason = format!("yielded the partition to instance {}", lower.id());
        status.state == LaneState::Stopped && status.reason.contains(&reason)
    };
    wait_until("the higher ID to stop its lanes", || {
        for p in [0, 1] {
            publish_to(&publisher, topic, p, &["x"]);
        }
        stopped_by_conflict(0) && stopped_by_conflict(1)
    });
    wait_until("the higher ID to own no partitions", || {
        higher.consumer.owned().is_empty()
    });
    let yield_event = "event=conflict_yielded";
    assert_eq!(logged(&["ERROR", topic, yield_event]).len(), 2);
    wait_until("the ownership map to update", || {
        let owners = lower.map().owners;
        let ids = owners
            .iter()
            .map(|o| o.as_ref().map(|m| m.instance.clone()));
        ids.eq([Some(lower.id()), Some(lower.id())])
    });
    wait_until("the conflict recheck", || {
        !logged(&["WARN", topic, "event=conflict_persists"]).is_empty()
    });
    let seen = higher.seen.len();
    publish_to(&publisher, topic, 0, &["for the lesser"]);
    let last = (0, "for the lesser".to_owned());
    wait_until("the lower ID to continue", || {
        lower.seen.all().contains(&last)
    });
    assert_eq!(
        higher.seen.len(),
        seen,
        "the stopped instance processes nothing"
    );

    lower.consumer.stop();
    wait_until("the higher ID to resume", || {
        higher.consumer.owned() == [0, 1]
            && (0..2).all(|p| higher.status(p).state == LaneState::Running)
    });
    assert_eq!(logged(&["WARN", topic, "event=conflict_resolved"]).len(), 2);
    publish_to(&publisher, topic, 0, &["after"]);
    let after = (0, "after".to_owned());
    wait_until("the new message", || higher.seen.all().contains(&after));
    assert!(
        !higher.seen.all().contains(&last),
        "the lane resumes from the committed position"
    );
    wait_until("the conflict to clear", || {
        higher.map().contested.is_empty()
    });
}

#[test]
fn duplicate_index_stops_one_instance_with_async_commits() {
    check_duplicate_index("twobatch", |b| b);
}

#[test]
fn duplicate_index_stops_one_instance_with_sync_commits() {
    check_duplicate_index("twosync", |b| b.commit(Commit::Message));
}

#[test]
fn conflict_only_warns_during_grace_period() {
    let server = server();
    let a = join_as(&server, "grace-0", ("grace", 1), [0, 1], |b| b);
    let competitor = "00000000-0000-0000-0000-000000000001";
    let publisher = open(&server.url(), "grace", 1);
    let (presence, value) = (format!("i:{competitor}"), format!("{competitor}|other"));
    server
        .command(&["HSET", "re:o:{grace}:c", &presence, &value])
        .unwrap();
    let position = format!("1-0|{competitor}");
    wait_until("a warning", || {
        server
            .command(&["HSET", "re:p:{grace}:c", "0", &position])
            .unwrap();
        publish_to(&publisher, "grace", 0, &["x"]);
        thread::sleep(ms(60));
        !warned("event=position_conflict topic=grace consumer=c partition=0").is_empty()
    });
    let all = warned("event=position_conflict topic=grace consumer=c partition=0");
    assert!(
        all.len() == 1 && all[0].contains("other(00000000)"),
        "{all:?}"
    );
    assert_eq!(
        a.consumer.owned(),
        [0],
        "the partition is kept during the grace period"
    );
    assert_eq!(errors("grace"), [""; 0]);
}

#[test]
fn same_pod_name_is_conflict_only_after_startup() {
    let server = server();
    let hash = "re:o:{double}:c";
    let old_epoch_value = |id: &str| format!("{id}|double-0#deadbeef");
    let id = join(&server, "double-0", "double", [0, 1]).id();
    let claim = |p: &str| {
        let claim = ["HSET", hash, p, &old_epoch_value(&id)];
        server.command(&claim).unwrap();
    };
    claim("3");
    let a = join(&server, "double-0", "double", [0, 1]);
    assert_eq!(a.map().contested, []);
    thread::sleep(2 * RENEW);
    assert_eq!(errors("double"), [""; 0]);
    claim("5");
    wait_until("the conflict to be logged", || {
        let errors = errors("double");
        let matching = |l: &String| {
            l.contains("event=duplicate_owner topic=double consumer=c partition=5")
                && l.contains("deadbeef")
        };
        errors.iter().any(matching)
    });
    wait_until("the conflict to clear", || a.map().is_fully_assigned());
}

/// Growing from four to six partitions moves partition 2 from instance 1 to instance 0.
#[test]
fn growth_reassigns_partition_without_duplicates() {
    let server = server();
    let a = join_as(&server, "grow-0", ("grow", 4), [0, 2], |b| b);
    let b = join_as(&server, "grow-1", ("grow", 4), [1, 2], |b| b);
    let publisher = open(&server.url(), "grow", 4);
    publish_to(&publisher, "grow", 2, &["before"]);
    b.seen.wait_for(1);
    let publisher = open(&server.url(), "grow", 6);
    publisher
        .publisher("grow")
        .unwrap()
        .publish("k", "T", "x")
        .unwrap();
    wait_until("the new assignment", || {
        a.consumer.owned() == [0, 1, 2] && b.consumer.owned() == [3, 4, 5]
    });
    for p in 0..6 {
        publish_to(&publisher, "grow", p, &["after"]);
    }
    wait_until("all to be handled", || a.seen.len() + b.seen.len() >= 8);
    thread::sleep(2 * RENEW);
    let mut all = [a.seen.all(), b.seen.all()].concat();
    all.sort();
    assert_eq!(all.len(), 8, "{all:?}");
    assert!(a.seen.all().contains(&(2, "after".to_owned())));
    wait_until("all partitions to be assigned", || {
        a.map().is_fully_assigned() && b.map().is_fully_assigned()
    });
    assert_eq!(
        warned("event=duplicate_owner topic=grow consumer=c"),
        [""; 0]
    );
}

/// The logger panics on every ownership log line.
#[test]
fn static_assignment_survives_panicking_logger() {
    let server = server();
    on_log(|line| {
        assert!(!line.contains("topic=bad-logger consumer=c") || !line.contains("partition"));
    });
    let a = join_as(&server, "bad-logger-0", ("bad-logger", 2), [0, 1], |b| b);
    wait_until("the ownership map", || a.map().owners.len() == 2);
    assert_eq!(a.consumer.owned(), [0, 1]);
    let hash = ["HSET", "re:o:{bad-logger}:c", "0", "other"];
    server.command(&hash).unwrap();
    wait_until("the conflict", || !a.map().contested.is_empty());
    let publisher = open(&server.url(), "bad-logger", 2);
    publish_to(&publisher, "bad-logger", 0, &["x"]);
    a.seen.wait_for(1);
    wait_until("the conflict to clear", || a.map().is_fully_assigned());
    drop(a);
    assert_eq!(ownership_fields(&server, "bad-logger"), BTreeSet::new());
}

#[test]
fn start_rejects_missing_permission_and_invalid_index() {
    let server = server();
    server
        .command(&[
            "ACL", "SETUSER", "noclaims", "on", "nopass", "~*", "&*", "+@all", "-hgetall",
        ])
        .unwrap();
    let url = server
        .tcp_url()
        .replace("redis://", "redis://noclaims:any@");
    let streams = Streams::open(settings(&url, "wrong", 2)).unwrap();
    let consumer = streams
        .consumer("wrong")
        .name("c")
        .assignment(Assignment::Static { index: 0, count: 1 });
    let e = consumer
        .handler(|_: &Message<'_>| Ok(()))
        .start()
        .unwrap_err();
    assert!(e.to_string().contains("+hgetall"), "{e}");

    let consumer = streams
        .consumer("wrong")
        .name("c")
        .assignment(Assignment::Static { index: 2, count: 2 });
    let e = consumer
        .handler(|_: &Message<'_>| Ok(()))
        .start()
        .unwrap_err();
    let all = e.to_string();
    assert!(
        e.kind() == ErrorKind::Config && all.contains("consumers.c.assignment"),
        "{all}"
    );
}

/// Sync modes pipeline the commit and its conflict check with the next read.
#[test]
fn pipelined_commit_detects_conflicting_writer() {
    const COMPETITOR: &str = "00000000-0000-0000-0000-000000000001";
    let server = server();
    let configure = |b: ConsumerBuilder| {
        let b = b.commit(Commit::Batch);
        b.contested_grace(Duration::ZERO)
    };
    let a = join_as(&server, "alone", ("ontheway", 1), [0, 1], configure);
    let publisher = open(&server.url(), "ontheway", 1);
    let ids: Vec<_> = ["0", "1"]
        .iter()
        .enumerate()
        .map(|(n, body)| {
            let id = publish_to(&publisher, "ontheway", 0, &[body])[0];
            a.seen.wait_for(n + 1);
            id
        })
        .collect();
    wait_until("the first commits", || {
        stored_position(&server, "ontheway", "c", 0) == Some(ids[1])
    });
    let (presence, value) = (format!("i:{COMPETITOR}"), format!("{COMPETITOR}|rival"));
    let lives = ["HSET", "re:o:{ontheway}:c", &presence, &value];
    server.command(&lives).unwrap();
    let ends = ["ZADD", "re:e:{ontheway}:c", "1e15", &presence];
    server.command(&ends).unwrap();
    wait_until("the lane to stop", || {
        let competitor_position = format!("{}|{COMPETITOR}", ids[1]);
        let write = ["HSET", "re:p:{ontheway}:c", "0", &competitor_position];
        server.command(&write).unwrap();
        publish_to(&publisher, "ontheway", 0, &["more"]);
        let status = a.status(0);
        status.state == LaneState::Stopped && status.reason.contains(COMPETITOR)
    });
}

#[test]
fn batch_progress_is_not_committed_after_conflict_stop() {
    const COMPETITOR: &str = "00000000-0000-0000-0000-000000000001";
    let server = server();
    let settings = settings(&server.url(), "goeson", 1).instance_name("goeson-0");
    let streams = Streams::open(settings).unwrap();
    let ids = publish_to(&streams, "goeson", 0, &["0", "1", "2", "3"]);
    let (go, releases) = mpsc::channel::<usize>();
    let releases = Mutex::new(releases);
    let builder = streams
        .consumer("goeson")
        .name("c")
        .assignment(Assignment::Static { index: 0, count: 1 });
    let builder = builder.lease_ttl(TTL).lease_renew(RENEW);
    let builder = builder.commit_interval(ms(50)).block_timeout(ms(500));
    let consumer = builder
        .contested_grace(Duration::ZERO)
        .batch_handler(move |batch: &Batch<'_>| {
            let releases = releases.lock().unwrap();
            while let Ok(done @ 1..) = releases.recv_timeout(WAIT_TIMEOUT) {
                batch.done(done);
            }
            Ok(())
        })
        .start()
        .unwrap();
    let write = |id: StreamId| {
        let competitor_position = format!("{id}|{COMPETITOR}");
        let write = ["HSET", "re:p:{goeson}:c", "0", &competitor_position];
        server.command(&write).unwrap();
    };
    let (presence, value) = (format!("i:{COMPETITOR}"), format!("{COMPETITOR}|rival"));
    let lives = ["HSET", "re:o:{goeson}:c", &presence, &value];
    server.command(&lives).unwrap();
    let ends = ["ZADD", "re:e:{goeson}:c", "1e15", &presence];
    server.command(&ends).unwrap();
    write(ids[0]);
    go.send(1).unwrap();
    wait_until("the lane to stop", || {
        !logged(&["ERROR", "topic=goeson consumer=c", "event=conflict_yielded"]).is_empty()
    });
    write(ids[3]);
    go.send(2).unwrap();
    thread::sleep(ms(400));
    assert_eq!(stored_position(&server, "goeson", "c", 0), Some(ids[3]));
    go.send(0).unwrap();
    consumer.stop();
    assert_eq!(stored_position(&server, "goeson", "c", 0), Some(ids[3]));
}
