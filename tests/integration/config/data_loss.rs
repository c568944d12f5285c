//! Writes that a server would lose are refused, and everything else keeps working.

use std::time::Duration;

use streamlane::{
    __private::open_as_remote,
    config::{TopicSettings, Trim},
    publisher::DeliveryTime,
    state::{Command, KeyedState},
    testing::{Aof, PrivateServer},
    *,
};

use crate::support::{harness::PrivateCluster, replication::*, retention::dropping, *};

const WAIVER: &str = "to accept the loss instead, add allowDataLoss=true to the URL";
const ANY_KEY: &str = "allkeys-lru";
const EXPIRING: &str = "volatile-lru";
const SAFE: &str = "noeviction";
const ENABLE_AOF: &str = "CONFIG SET appendonly yes";
const REFRESH: Duration = ms(100);

/// Opens a client that treats a server on TCP like one on another machine.
fn remote(url: &str) -> Streams {
    open_as_remote(settings(url, "t", 1).topic_refresh(REFRESH)).unwrap()
}

fn rejected_calls(server: &PrivateServer, command: &str) -> u64 {
    let stats = command_text(server, &["INFO", "commandstats"]);
    let (_, line) = stats.split_once(&format!("cmdstat_{command}:")).unwrap();
    let (_, count) = line.split_once("rejected_calls=").unwrap();
    count.split(',').next().unwrap().parse().unwrap()
}

fn set_policy(server: &PrivateServer, policy: &str) {
    let command = [
        "CONFIG",
        "SET",
        "maxmemory",
        "1gb",
        "maxmemory-policy",
        policy,
    ];
    run_command(server, &command);
}

fn server_with_policy(policy: &str) -> PrivateServer {
    let server = server();
    set_policy(&server, policy);
    server
}

/// The policy is in the configuration, so that it applies after a restart.
fn stopped_evicting_server() -> PrivateServer {
    let builder = PrivateServer::builder().tcp().config("maxmemory 1gb");
    let server = builder
        .config("maxmemory-policy allkeys-lru")
        .start()
        .unwrap();
    server.kill();
    server
}

fn publish_one(streams: &Streams, topic: &str) -> Result<StreamId> {
    streams.publisher(topic)?.publish("k", "T", "")
}

fn deduped(id: &str) -> Record<'_> {
    Record::new("T", "").dedupe(id, HOUR)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T>, remedy: &str) {
    let e = assert_publish_fails(result, ErrorKind::Config, Outcome::NotApplied);
    let text = e.to_string();
    assert!(text.contains(remedy) && text.contains(WAIVER), "{text}");
}

#[test]
fn every_writer_is_refused_until_the_server_is_corrected() {
    let evicting = server_with_policy(ANY_KEY);
    let without_aof = server();
    for (server, setting, value) in [
        (&evicting, "maxmemory-policy", SAFE),
        (&without_aof, "appendonly", "yes"),
    ] {
        let mut settings = settings(&server.tcp_url(), "t", 1);
        settings = settings.with_topic("events", TopicSettings::default());
        let streams = if value == SAFE {
            Streams::open(settings)
        } else {
            open_as_remote(settings)
        };
        let streams = streams.unwrap();
        let claims = streams.idempotency("s").unwrap();
        let attempts = || {
            [
                publish_one(&streams, "t").map(drop),
                streams.buffered("t").map(drop),
                streams.outbox("t").map(drop),
                streams.event_store("events").map(drop),
                streams.forwarder("t").map(drop),
                claims.try_begin("a", HOUR).map(drop),
                claims.claim("b", HOUR).map(drop),
            ]
        };

        for result in attempts() {
            assert_refused(result, &format!("CONFIG SET {setting} {value}"));
        }
        assert_eq!(stream_len(server, "t", 0), 0);

        run_command(server, &["CONFIG", "SET", setting, value]);
        for result in attempts() {
            result.unwrap();
        }
    }
}

#[test]
fn backlog_can_be_rescued_from_a_refused_server() {
    let server = server_with_policy(ANY_KEY);
    let url = format!("{}?allowDataLoss=true", server.tcp_url());
    let accepting = open(&url, "t", 1);
    for (name, publish) in publish_apis(&accepting, "t") {
        publish(TestMessage::default()).expect(name);
    }
    accepting.admin().create("prices", dropping()).unwrap();

    let streams = open(&server.tcp_url(), "t", 1);
    let seen = Seen::default();
    let record = seen.clone();
    let consumer = streams.consumer("t").name("c").handler(move |m| {
        record.push(m.id());
        Ok(())
    });
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all().len(), entries(&server, "t", 0).len());

    // Only the stored metadata has `drop_oldest`, which does not cover markers and state.
    publish_one(&streams, "prices").unwrap();
    assert_refused(
        streams.publisher("prices").unwrap().send(&deduped("a")),
        SAFE,
    );
    assert_refused(streams.outbox("prices"), SAFE);
    assert_refused(streams.requester("prices").map(drop), SAFE);
    assert_refused(publish_one(&streams, "t"), SAFE);

    let address = format!(":{})", server.port());
    assert_eq!(
        logged(&["WARN", "any key", &address]).len(),
        2,
        "one per client"
    );
}

#[test]
fn safe_servers_pass_but_a_denied_check_does_not() {
    let server = server();
    run_command(&server, &["CONFIG", "SET", "maxmemory-policy", ANY_KEY]);
    publish_one(&remote(&server.url()), "t").unwrap();
    for host in ["127.0.0.1", "localhost"] {
        let url = format!("redis://{host}:{}", server.port());
        publish_one(&open(&url, "t", 1), "t").unwrap();
    }

    set_policy(&server, ANY_KEY);
    run_command(&server, &["ACL", "SETUSER", "default", "-info"]);
    assert_refused(publish_one(&remote(&server.tcp_url()), "t"), "grant +info");
}

#[test]
fn replica_replaces_the_aof_only_on_a_managed_server() {
    let [primary, replica] = replicated_pair(PrivateServer::builder().config("save 60 1"));
    let managed = |server: &PrivateServer| remote(&format!("{}?managed=true", server.tcp_url()));
    let publish = |server: &PrivateServer| publish_one(&managed(server), "t");
    assert_refused(publish(&primary), ENABLE_AOF);

    for server in [&primary, &replica] {
        run_command(server, &["ACL", "SETUSER", "default", "-config"]);
    }
    assert_refused(publish_one(&remote(&primary.tcp_url()), "t"), ENABLE_AOF);
    let running = managed(&primary);
    publish_one(&running, "t").unwrap();

    promote(&replica);
    publish(&replica).unwrap();

    // A running client continues while the replica is replaced.
    let checks = || rejected_calls(&primary, "config|get");
    let before = checks();
    wait_until("later checks", || checks() > before + 2);
    wait_until("a publish", || publish_one(&running, "t").is_ok());
}

#[test]
fn backup_is_no_replica() {
    for rule in [
        "",
        "user default on nopass ~* &* +@all -config",
        "rename-command CONFIG \"\"",
    ] {
        let builder = PrivateServer::builder().tcp().config(rule);
        let server = builder
            .config("repl-diskless-sync-delay 0")
            .start()
            .unwrap();

        // This is what `redis-cli --rdb` sends.
        let mut backup = server.client().unwrap();
        backup.command(&["REPLCONF", "rdb-only", "1"]).unwrap();
        backup.send(&["SYNC"]).unwrap();
        wait_until("the end of the backup", || {
            let info = command_text(&server, &["INFO", "replication"]);
            info.contains("repl_backlog_active:1") && info.contains("connected_slaves:0")
        });

        assert_refused(publish_one(&remote(&server.tcp_url()), "t"), ENABLE_AOF);
    }
}

#[test]
fn only_a_topic_that_accepts_losses_is_exempt() {
    let claim_check = |topic: TopicSettings| topic.claim_check_above(1024);
    let expiring = |topic| claim_check(topic).claim_check_ttl(HOUR);
    let default = TopicSettings::default;
    let server = server();

    #[rustfmt::skip]
    let rows = [
        ("trimmed", ANY_KEY, dropping(), false),
        ("table", ANY_KEY, dropping().keep_latest(true), true),
        ("untrimmed", ANY_KEY, dropping().trim(Trim::None), true),
        ("table", EXPIRING, dropping().keep_latest(true), false),
        ("bodies", EXPIRING, claim_check(default()), false),
        ("expiring", EXPIRING, expiring(default()), true),
        ("trimmed-expiring", EXPIRING, expiring(dropping()), false),
    ];
    for (name, policy, topic, is_refused) in rows {
        set_policy(&server, policy);
        let result = publish_one(&open_with_topic(&server.url(), name, topic), name);
        assert_eq!(result.is_err(), is_refused, "{name}, {policy}: {result:?}");
        if is_refused {
            assert_refused(result, SAFE);
        }
    }

    // Only the stored metadata has `keep_latest`.
    set_policy(&server, ANY_KEY);
    let streams = Streams::connect(server.url()).unwrap();
    assert_refused(publish_one(&streams, "table"), SAFE);
}

#[test]
fn requester_is_refused_if_the_policy_evicts_replies_in_use() {
    for (policy, is_refused) in [
        (EXPIRING, false),
        ("volatile-ttl", true),
        ("volatile-random", true),
    ] {
        let server = server_with_policy(policy);
        let streams = open(&server.url(), "t", 1);
        publish_one(&streams, "t").unwrap();

        let requester = streams.requester("t").map(drop);
        assert_eq!(requester.is_err(), is_refused, "{policy}");
        if is_refused {
            assert_refused(requester, SAFE);
        }
    }
}

#[test]
fn running_writers_are_refused_until_a_later_change_is_corrected() {
    let aof = || PrivateServer::builder().tcp().aof(Aof::EverySecond);
    for [setting, lossy, safe] in [
        ["maxmemory-policy", ANY_KEY, SAFE],
        ["appendonly", "no", "yes"],
    ] {
        let server = aof().config("maxmemory 1gb").start().unwrap();
        let streams = remote(&server.tcp_url());
        let mut apis = publish_apis(&streams, "t");
        apis.retain(|(name, _)| *name != "buffered");
        let mut buffered = streams.buffered("t").unwrap();
        let claims = streams.idempotency("s").unwrap();
        let attempts = || {
            let results = apis
                .iter()
                .map(|(_, publish)| publish(TestMessage::default()).map(drop));
            let claim = claims.try_begin("a", HOUR).map(drop);
            results.chain([claim]).collect::<Vec<_>>()
        };
        attempts().into_iter().for_each(Result::unwrap);

        run_command(&server, &["CONFIG", "SET", setting, lossy]);
        wait_until("the refusal", || apis[0].1(TestMessage::default()).is_err());
        let stored = stream_len(&server, "t", 0);
        buffered.enqueue(&Record::new("T", "")).unwrap();

        // Refused calls share a connection.
        let connection_count = || {
            server
                .client()
                .unwrap()
                .command(&["CLIENT", "ID"])
                .unwrap()
                .int()
                .unwrap()
        };
        let before = connection_count();
        for result in (0..20).flat_map(|_| attempts()) {
            assert_refused(result, &format!("CONFIG SET {setting} {safe}"));
        }
        assert!(connection_count() - before < 20);
        assert_eq!(stream_len(&server, "t", 0), stored);

        run_command(&server, &["CONFIG", "SET", setting, safe]);
        buffered.flush(WAIT_TIMEOUT).into_result().unwrap();
        assert_eq!(stream_len(&server, "t", 0), stored + 1);
        attempts().into_iter().for_each(Result::unwrap);
    }
}

#[test]
fn health_reports_a_refusal_before_any_call_fails() {
    let server = server();
    let (publishing, claiming) = (remote(&server.url()), remote(&server.url()));
    let _publisher = publishing.publisher("t").unwrap();
    let _claims = claiming.idempotency("s").unwrap();

    for (policy, expected) in [
        (ANY_KEY, [true, true]),
        (EXPIRING, [false, true]),
        (SAFE, [false, false]),
    ] {
        set_policy(&server, policy);
        wait_until(policy, || {
            let causes = [&publishing, &claiming].map(|streams| streams.health().cause);
            causes.map(|cause| cause == health::Cause::Misconfigured) == expected
        });
    }
}

#[test]
fn refused_calls_do_not_each_query_the_server() {
    const CALLS: u64 = 5000;

    let server = server();
    let publisher = remote(&server.url()).publisher("t").unwrap();
    set_policy(&server, ANY_KEY);
    wait_until("the refusal", || publisher.publish("", "T", "").is_err());

    let (before, started) = (call_count(&server, "info"), std::time::Instant::now());
    for _ in 0..CALLS {
        assert_refused(publisher.publish("", "T", ""), SAFE);
    }

    // The limit is 20 checks in 100 ms, and the background adds a few.
    let checks = call_count(&server, "info") - before;
    let periods = started.elapsed().as_millis() as u64 / 100 + 2;
    assert!(checks <= 25 * periods, "{checks} in {periods} periods");
}

#[test]
fn handler_cannot_bypass_a_refusal_with_a_buffered_publisher() {
    let server = server();
    let streams = remote(&server.url());
    let publisher = streams.publisher("t").unwrap();
    let buffered = streams.buffered("t").unwrap();
    publisher.publish("", "Input", "").unwrap();
    set_policy(&server, ANY_KEY);
    wait_until("the refusal", || publisher.publish("", "T", "").is_err());
    let stored = stream_len(&server, "t", 0);

    // Such a handler is exempt from the backlog limit of its own topic.
    let results = Seen::default();
    let record = results.clone();
    let consumer = streams.consumer("t").name("c").filter(["Input"]);
    let consumer = consumer.handler(move |_| {
        let mut receipt = buffered.enqueue_tracked(&Record::new("T", ""))?;
        record.push(receipt.wait(ms(500)).is_ok());
        Ok(())
    });
    let _consumer = consumer.start().unwrap();
    assert_eq!(results.wait_for(1), [false]);
    assert_eq!(stream_len(&server, "t", 0), stored);

    set_policy(&server, SAFE);
    wait_until("the message", || stream_len(&server, "t", 0) == stored + 1);
}

#[test]
fn later_change_is_noticed_without_an_open_publisher_and_ignored_with_the_waiver() {
    let server = server();
    let waiver = format!("{}?allowDataLoss=true", server.tcp_url());
    let accepting = remote(&waiver).publisher("t").unwrap();
    let claims = remote(&server.url()).idempotency("s").unwrap();
    claims.try_begin("a", HOUR).unwrap();
    let without_handles = remote(&server.url());
    publish_one(&without_handles, "t").unwrap();

    set_policy(&server, ANY_KEY);
    wait_until("the refusal of a new handle", || {
        publish_one(&without_handles, "t").is_err()
    });
    wait_until("the refusal", || claims.try_begin("a", HOUR).is_err());
    assert_refused(claims.try_begin("a", HOUR), SAFE);
    accepting.publish("", "T", "").unwrap();
}

#[test]
fn promoted_replica_is_checked() {
    let [primary, replica] = replicated_pair(PrivateServer::builder());
    set_policy(&replica, ANY_KEY);
    let settings = settings(&host_list([&primary, &replica]), "t", 1);
    let streams = Streams::open(settings.topic_refresh(REFRESH)).unwrap();
    let publisher = streams.publisher("t").unwrap();
    publisher.publish("", "T", "").unwrap();

    primary.kill();
    promote(&replica);
    wait_until("the refusal", || {
        let result = publisher.publish("", "T", "");
        result.is_err_and(|e| e.kind() == ErrorKind::Config)
    });
    assert_refused(publisher.publish("", "T", ""), SAFE);
}

#[test]
fn server_that_starts_later_is_refused_and_buffered_messages_wait() {
    capture_logs();
    let server = stopped_evicting_server();
    let url = format!("{}?abortConnect=false", server.tcp_url());
    let streams = Streams::open(settings(&url, "t", 1).connect_timeout(SECOND)).unwrap();
    let publisher = streams.publisher("t").unwrap();
    let dedicated = publisher.dedicated();
    let mut buffered = streams.buffered("t").unwrap();
    buffered.enqueue(&Record::new("T", "")).unwrap();
    server.restart().unwrap();

    let record = Record::new("T", "");
    wait_until("the refusal", || {
        publisher.send(&record).unwrap_err().kind() == ErrorKind::Config
    });
    assert_refused(dedicated.send(&record), SAFE);
    assert_refused(
        publisher
            .send_batch(std::slice::from_ref(&record))
            .remove(0),
        SAFE,
    );
    assert_refused(publisher.schedule(&record, DeliveryTime::After(HOUR)), SAFE);
    wait_until("the cause of the delay", || {
        let e = buffered.flush(ms(10)).into_result().unwrap_err();
        e.to_string().contains(WAIVER)
    });
    assert_eq!(stream_len(&server, "t", 0), 0);

    set_policy(&server, SAFE);
    publisher.send(&record).unwrap();
    buffered.flush(WAIT_TIMEOUT).into_result().unwrap();
    assert_eq!(stream_len(&server, "t", 0), 2);
}

#[test]
fn volatile_policy_refuses_only_expiring_keys() {
    let server = server_with_policy(EXPIRING);
    let streams = open(&server.url(), "t", 1);
    let publisher = streams.publisher("t").unwrap();
    let claims = streams.idempotency("s").unwrap();
    let later = DeliveryTime::After(HOUR);
    let attempts = || {
        let batch = [deduped("a"), Record::new("T", ""), deduped("b")];
        let mut batch = publisher.send_batch(&batch);
        batch.remove(1).unwrap();
        publisher.schedule(&Record::new("T", ""), later).unwrap();
        [
            batch.remove(0).map(drop),
            batch.remove(0).map(drop),
            publisher.send(&deduped("c")).map(drop),
            publisher.schedule(&deduped("d"), later).map(drop),
            claims.try_begin("e", HOUR).map(drop),
        ]
    };

    for result in attempts() {
        assert_refused(result, SAFE);
    }
    assert_eq!(stream_len(&server, "t", 0), 1);

    set_policy(&server, SAFE);
    for result in attempts() {
        result.unwrap();
    }
    assert_eq!(stream_len(&server, "t", 0), 5);
}

#[test]
fn refused_write_of_a_transactional_handler_blocks_its_message() {
    const STATE: KeyedState<u32> = KeyedState::new("state");

    for (policy, write) in [
        (EXPIRING, "ttl"),
        (ANY_KEY, "state"),
        (ANY_KEY, "command"),
        (ANY_KEY, "message"),
    ] {
        let server = server();
        publish(&open(&server.url(), "t", 1), "t", 0..1);
        set_policy(&server, policy);

        let streams = open(&server.url(), "t", 1);
        let errors = Seen::default();
        let record = errors.clone();
        let builder = streams.consumer("t").name("c");
        let builder = builder.transactional_handler(move |_, tx| {
            tx.delete(STATE.ttl(HOUR), "deleted").unwrap();
            let written = match write {
                "ttl" => {
                    tx.set(STATE, "permanent", &1).unwrap();
                    tx.set(STATE.ttl(HOUR), "expiring", &1)
                }
                "state" => tx.set(STATE, "other", &1),
                "command" => tx.command(Command::new("INCR").key("counter")),
                _ => tx.send("out", &Record::new("T", "")),
            };
            written.inspect_err(|e| record.push(e.clone()))?;
            Ok(tx.set(STATE, "permanent", &1)?)
        });
        let consumer = builder.start().unwrap();

        wait_until("the refusal", || !errors.all().is_empty());
        assert_refused::<()>(Err(errors.all().remove(0)), SAFE);
        assert!(!exists(&server, "re:kv:{state}:permanent"));

        set_policy(&server, SAFE);
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert!(exists(&server, "re:kv:{state}:permanent"));
    }
}

#[test]
fn each_cluster_node_of_a_topic_is_checked() {
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let spread = TopicSettings::default().partitions(8);
    let spread = spread.co_locate_partitions(false);
    let home = cluster.owner("{t}").unwrap();

    for node in cluster.nodes() {
        set_policy(node, ANY_KEY);
        let streams = open_with_topic(&cluster.url(), "spread", spread.clone());
        assert_refused(streams.publisher("spread"), &format!(":{}", node.port()));
        assert_eq!(streams.publisher("t").is_err(), node.port() == home.port());

        set_policy(node, EXPIRING);
        let publisher = streams.publisher("spread").unwrap();
        for p in 0..8 {
            let owner = cluster.owner(&format!("re:s:spread:{p}")).unwrap();
            let result = publisher.send(&deduped("a").partition(p));
            assert_eq!(result.is_err(), owner.port() == node.port(), "{result:?}");
        }
        set_policy(node, SAFE);
    }
}

#[test]
fn cluster_node_that_was_down_is_checked_before_its_first_write() {
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let spread = TopicSettings::default().partitions(8);
    let spread = spread.co_locate_partitions(false);
    let home = cluster.owner("{spread}").unwrap();
    let key = |p| format!("re:s:spread:{p}");
    let is_away = |p: &u32| cluster.owner(&key(*p)).unwrap().port() != home.port();
    let partition = (0..8).find(is_away).unwrap();
    let away = cluster.owner(&key(partition)).unwrap();
    publish_one(
        &open_with_topic(&cluster.url(), "spread", spread.clone()),
        "spread",
    )
    .unwrap();
    let stored = command_int(away, &["XLEN", &key(partition)]);

    // The node refuses connections without leaving the cluster.
    set_policy(away, ANY_KEY);
    let mut operator = away.client().unwrap();
    operator
        .command(&["CONFIG", "SET", "maxclients", "1"])
        .unwrap();
    let streams = open_with_topic(&home.tcp_url(), "spread", spread);
    let publisher = streams.publisher("spread").unwrap();
    let mut buffered = streams.buffered("spread").unwrap();
    operator
        .command(&["CONFIG", "SET", "maxclients", "100"])
        .unwrap();

    let record = Record::new("T", "").partition(partition);
    wait_until("the refusal", || {
        publisher.send(&record).unwrap_err().kind() == ErrorKind::Config
    });
    assert_refused(publisher.dedicated().send(&record), SAFE);
    assert_refused(
        publisher
            .send_batch(std::slice::from_ref(&record))
            .remove(0),
        SAFE,
    );
    assert_refused(publisher.schedule(&record, DeliveryTime::After(HOUR)), SAFE);
    buffered.enqueue(&record).unwrap();
    wait_until("the buffered refusal", || {
        let e = buffered.flush(ms(10)).into_result().unwrap_err();
        e.to_string().contains(WAIVER)
    });
    assert_eq!(command_int(away, &["XLEN", &key(partition)]), stored);

    // The other node's partitions continue.
    let other = (0..8).find(|p| !is_away(p)).unwrap();
    let receipt = buffered.enqueue_tracked(&Record::new("T", "").partition(other));
    receipt.unwrap().wait(WAIT_TIMEOUT).unwrap();

    set_policy(away, SAFE);
    buffered.flush(WAIT_TIMEOUT).into_result().unwrap();
    assert_eq!(command_int(away, &["XLEN", &key(partition)]), stored + 1);
    publisher.send(&record).unwrap();
}

#[test]
fn outbox_is_refused_although_a_publisher_has_set_up_its_topic() {
    let server = stopped_evicting_server();
    let url = format!("{}?abortConnect=false", server.tcp_url());
    let settings = Settings::default().url(url).connect_timeout(SECOND);
    let streams = Streams::open(settings.with_topic("t", dropping())).unwrap();
    let outbox = streams.outbox("t").unwrap();
    let publisher = streams.publisher("t").unwrap();
    server.restart().unwrap();

    wait_until("the publisher", || publisher.publish("", "T", "").is_ok());
    let set = Command::new("SET")
        .key(outbox.state_key("a").unwrap())
        .arg("1");
    assert_refused(outbox.transaction().command(set).commit(), SAFE);
}

#[test]
fn wait_for_fsync_needs_a_server_that_syncs_before_it_confirms() {
    capture_logs();
    let builder = PrivateServer::builder().tcp().aof(Aof::EverySecond);
    let server = builder.start().unwrap();
    if !has_waitaof(&server) {
        return;
    }

    let info = command_text(&server, &["INFO", "server"]);
    let affected = ["valkey_version", ":7.4.0\r", ":7.4.1\r", ":7.4.2\r"];
    let is_affected = affected.iter().any(|text| info.contains(text));

    // Accepting the loss of data does not make a false confirmation acceptable.
    let url = format!("{}?allowDataLoss=true", server.tcp_url());
    let open = || open_with_topic(&url, "t", TopicSettings::default().wait_for_fsync(true));
    let streams = open();
    let assert_refused_if_affected = |streams: &Streams| {
        let e = publish_one(streams, "t").err();
        assert_eq!(e.is_some(), is_affected, "{e:?}");
        assert!(e.is_none_or(|e| {
            e.kind() == ErrorKind::Config && e.to_string().contains("CONFIG SET appendfsync always")
        }));
    };
    assert_refused_if_affected(&streams);
    publish_one(&streams, "plain").unwrap();

    run_command(&server, &["CONFIG", "SET", "appendfsync", "always"]);
    publish_one(&streams, "t").unwrap();

    run_command(&server, &["ACL", "SETUSER", "default", "-config", "-info"]);
    publish_one(&streams, "t").unwrap();
    assert_refused_if_affected(&open());
}
