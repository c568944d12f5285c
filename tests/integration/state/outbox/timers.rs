//! The timers of an outbox transaction.

use streamlane::{
    config::TopicSettings,
    publisher::DeliveryTime,
    state::{Command, CommitResult, Condition},
    *,
};

use crate::support::{replication::Replicated, round_trips::RoundTrips, timers::*, *};

const STATE: &str = "re:{t}:state:order";

fn record(body: &str) -> Record<'_> {
    Record::new("T", body)
}

fn set_state() -> Command {
    Command::new("SET").key(STATE).arg("set")
}

#[test]
fn timers_are_committed_with_the_state_in_two_round_trips() {
    let server = server();
    let relay = RoundTrips::to(&server);
    let streams = open(relay.url(), "t", 2);
    let publisher = streams.publisher("t").unwrap();
    let handle = publisher.schedule(&record("old"), IN_AN_HOUR).unwrap();
    for name in ["cancelled", "replaced"] {
        publisher
            .schedule_named(name, &record("old"), IN_AN_HOUR)
            .unwrap();
    }

    let outbox = streams.outbox("t").unwrap();
    let commit = |condition| {
        let transaction = outbox.transaction().when(condition).command(set_state());
        transaction
            .cancel(&handle)
            .cancel_named("cancelled")
            .schedule_named("replaced", &record("new"), IN_AN_HOUR)
            .send(&record("now"))
            .schedule(&record("new"), IN_AN_HOUR)
            .commit()
            .unwrap()
    };
    assert_eq!(
        commit(Condition::key_exists(STATE)),
        CommitResult::ConditionFailed
    );
    assert_eq!(
        timers(&streams, "t"),
        ["old", "cancelled=old", "replaced=old"]
    );

    run_command(&server, &["SCRIPT", "FLUSH"]);
    let before = relay.of("streams-outbox").len();
    let done = commit(Condition::key_not_exists(STATE))
        .committed()
        .unwrap();
    assert_eq!(relay.of("streams-outbox").len() - before, 2);
    assert_eq!((done.ids.len(), done.replies.len()), (1, 1));
    assert_eq!(timers(&streams, "t"), ["new", "replaced=new"]);
    assert_eq!(publish_stats(&streams).scheduled, 5);
}

#[test]
fn update_that_conflicts_schedules_once() {
    let server = server();
    let streams = open_with_timeout(&server.url(), "t", WAIT_TIMEOUT);
    let mut attempts = 0;
    let updated = streams.outbox("t").unwrap().update(|update| {
        attempts += 1;
        update.read(&Command::new("GET").key(STATE))?;
        run_command(&server, &["SET", STATE, "changed"]);
        update.schedule(&record(&attempts.to_string()), IN_AN_HOUR);
        update.schedule_named("a", &record("x"), IN_AN_HOUR);
        update
            .schedule_named("b", &record("x"), IN_AN_HOUR)
            .cancel_named("a");
        Ok::<_, Error>(())
    });
    updated.unwrap();
    assert_eq!(timers(&streams, "t"), ["2", "b=x"]);
}

#[test]
fn refused_timer_applies_nothing() {
    let far = DeliveryTime::After(4000 * DAY);
    for (fault, name, when, cause) in [
        ("PING", "", IN_AN_HOUR, "blank"),
        ("PING", "a", far, "10 years"),
        ("SET re:di:{t} x", "a", IN_AN_HOUR, "sorted set"),
        ("ACL SETUSER default -hdel", "a", IN_AN_HOUR, "+hdel"),
        ("CONFIG SET maxmemory 1", "a", IN_AN_HOUR, "maxmemory"),
    ] {
        let server = server();
        let outbox = open(&server.url(), "t", 1).outbox("t").unwrap();
        run_command(&server, &["SET", STATE, "old"]);
        run_command(&server, &fault.split(' ').collect::<Vec<_>>());

        // A full server would accept this command alone.
        let transaction = outbox.transaction().command(Command::new("DEL").key(STATE));
        let transaction = transaction.schedule_named(name, &record("x"), when);
        let e = transaction.commit().unwrap_err();
        assert_eq!(e.outcome(), Outcome::NotApplied, "{e}");
        assert!(e.to_string().contains(cause), "{e}");
        assert!(
            exists(&server, STATE) && !exists(&server, "re:dl:{t}"),
            "{e}"
        );
    }
}

#[test]
fn timers_of_a_spread_topic_stay_in_the_partition_of_the_transaction() {
    let server = server();
    let topic = TopicSettings::default()
        .partitions(4)
        .co_locate_partitions(false);
    let streams = open_with_topic(&server.url(), "t", topic);
    let outbox = streams.outbox("t").unwrap();
    let transaction = || outbox.transaction().send(&record("now").partition(2));

    let elsewhere = transaction().schedule(&record("x").partition(1), IN_AN_HOUR);
    assert_eq!(elsewhere.commit().unwrap_err().kind(), ErrorKind::Argument);
    let named = transaction().schedule_named("a", &record("x"), IN_AN_HOUR);
    assert_eq!(named.commit().unwrap_err().kind(), ErrorKind::Config);

    let keyless = transaction().schedule(&record("x"), IN_AN_HOUR);
    keyless.commit().unwrap().committed().unwrap();
    assert_eq!(timers(&streams, "t"), ["x"]);
    assert!(exists(&server, "re:dl:{re:s:t:2}"));
    assert_eq!(command_int(&server, &["XLEN", "re:s:t:2"]), 1);
}

/// On a cluster, another partition can be on another node, whose replica proves nothing.
#[test]
fn timers_without_messages_wait_for_the_replica_of_their_partition() {
    let pair = Replicated::start();
    let relay = RoundTrips::to(&pair.primary);
    let topic = TopicSettings::default()
        .partitions(4)
        .co_locate_partitions(false)
        .wait_for_replicas(1);
    let settings = Settings::default().url(relay.url()).with_topic("t", topic);
    let streams = Streams::open(settings.publish_timeout(WAIT_TIMEOUT)).unwrap();
    let timer = record("x").partition(2);
    let publisher = streams.publisher("t").unwrap();
    let handle = publisher.schedule(&timer, IN_AN_HOUR).unwrap();

    // A cancellation may write nothing, so it needs a barrier.
    let outbox = streams.outbox("t").unwrap();
    for (transaction, barriers, stored) in [
        (outbox.transaction().cancel(&handle), 1, 0),
        (outbox.transaction().schedule(&timer, IN_AN_HOUR), 0, 1),
    ] {
        let before = relay.of("streams-outbox").len();
        transaction.commit().unwrap().committed().unwrap();
        let replicated = command_int(&pair.replica, &["ZCARD", "re:dl:{re:s:t:2}"]);
        assert_eq!(replicated, stored);

        let mut trips = relay.of("streams-outbox").split_off(before);
        trips.retain(|trip| trip.contains("\nSET\r"));
        assert_eq!(trips.len(), barriers, "{trips:?}");
        assert!(trips.iter().all(|t| t.contains("{re:s:t:2}")), "{trips:?}");
    }
}
