//! Listing and deleting consumers.

use std::time::Duration;

use streamlane::{
    admin::consumers::ConsumerKind,
    config::{Commit, Delivery, OnError, StartFrom},
    testing::PrivateServer,
    *,
};

use crate::support::{retention::*, *};

fn keys(server: &PrivateServer, topic: &str) -> Vec<String> {
    let all = server
        .command(&["KEYS", &format!("re:*{{{topic}}}*")])
        .unwrap();
    let mut all: Vec<_> = all.items().iter().map(testing::Reply::text).collect();
    all.sort();
    all
}

#[test]
fn all_consumer_kinds_are_listed_with_progress() {
    let server = server();
    let streams = open(&server.url(), "listed", 2);
    let ids: Vec<_> = (0..2)
        .map(|p| publish_to(&streams, "listed", p, &["a", "b", "c"]))
        .collect();
    let seen = Seen::default();
    let through = recording(streams.consumer("listed").name("through"), &seen)
        .start()
        .unwrap();
    seen.wait_for(6);

    let group = streams
        .consumer("listed")
        .name("work")
        .delivery(Delivery::WorkQueue);
    let group = recording(group, &seen).start().unwrap();
    seen.wait_for(12);

    let nothing = streams.consumer("listed").name("nothing");
    let nothing = nothing.commit(Commit::Never).start_from(StartFrom::Now);
    let nothing = recording(nothing, &seen).start().unwrap();
    for p in 0..2 {
        let key = format!("re:s:{{listed}}:{p}");
        server
            .command(&["XGROUP", "CREATE", &key, "foreign", "0"])
            .unwrap();
    }

    let read = [
        "XREADGROUP",
        "GROUP",
        "foreign",
        "m",
        "COUNT",
        "2",
        "STREAMS",
        "re:s:{listed}:0",
        ">",
    ];
    server.command(&read).unwrap();

    let position = ids[0][0].to_string();
    server
        .command(&["HSET", "re:p:{listed}:stranger", "0", &position])
        .unwrap();
    let admin = streams.admin();
    let progress = |name| admin.progress("listed", name).unwrap();
    wait_until("both consumers to catch up", || {
        [progress("through"), progress("work")]
            .iter()
            .all(|c| c.lag() == Some(0) && c.pending() == 0)
    });
    let names = ["foreign", "nothing", "stranger", "through", "work"];
    assert_eq!(
        admin.consumers("listed").unwrap(),
        ["foreign", "nothing", "through", "work"]
    );

    for (name, kind) in [
        ("through", ConsumerKind::Positions),
        ("work", ConsumerKind::Group),
    ] {
        let c = progress(name);
        assert_eq!(
            (c.kind, c.registered, c.members.len()),
            (kind, true, 1),
            "{c:?}"
        );
        assert_eq!(
            (c.time_lag(), c.pending()),
            (Some(Duration::ZERO), 0),
            "{c:?}"
        );
        assert!(c.last_seen.is_some() && c.committed().is_some(), "{c:?}");
    }

    let c = progress("nothing");
    assert_eq!(
        (c.kind, c.time_lag(), c.lag()),
        (ConsumerKind::Ephemeral, None, None)
    );
    let c = progress("foreign");
    assert_eq!(
        (c.kind, c.registered, c.pending()),
        (ConsumerKind::Group, false, 2)
    );
    assert_eq!((c.lag(), c.committed()), (Some(4), Some(StreamId::MIN)));
    assert!(c.members.is_empty() && c.time_lag().is_some_and(|b| b < HOUR));

    let all = admin.require_complete_scan().consumers("listed").unwrap();
    assert_eq!(all, names);
    admin.share("listed").unwrap();
    assert_eq!(admin.consumers("listed").unwrap(), names);
    let c = progress("stranger");
    assert_eq!((c.kind, c.registered), (ConsumerKind::Positions, false));
    assert_eq!((c.committed(), c.lag(), c.last_seen), (None, None, None));
    let e = admin.consumers("unheard").unwrap_err();
    assert!(e.to_string().contains("does not exist"), "{e}");
    drop((through, group, nothing));
}

#[test]
fn delete_rejects_live_consumer_and_removes_keys_of_stopped_one() {
    let server = server();
    let streams = open(&server.url(), "gone", 1);
    publish(&streams, "gone", 0..3);
    let queue = |name: &str, on: OnError| {
        let c = streams
            .consumer("gone")
            .name(name)
            .delivery(Delivery::WorkQueue);
        let c = c.on_error(on).lease_ttl(5 * SECOND).lease_renew(ms(300));

        c.handler_factory(|_| {
            |m: &Message<'_>| -> HandlerResult {
                match m.body() {
                    b"0" => Err(std::io::Error::other("no")).or_dead_letter(),
                    b"1" => Err(std::io::Error::other("no")).or_retry_after(HOUR),
                    _ => Err(std::io::Error::other("no")).or_block(),
                }
            }
        })
    };

    let before = keys(&server, "gone");
    let stays = recording(streams.consumer("gone").name("stays"), &Seen::default());
    let stays = stays.start().unwrap();
    let consumer = queue("leaves", OnError::Retry).start().unwrap();
    let admin = streams.admin();
    let delete = || admin.delete_consumer("gone", "leaves");
    wait_until(
        "one dead letter, one scheduled retry and one pending entry",
        || {
            let found = delete().preview().unwrap();
            (found.dead_letters, found.scheduled_retries, found.pending) == (1, 1, 1)
        },
    );
    let e = delete().apply().unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Argument);

    for part in ["affect the running ", "1 pending message", "topic=gone"] {
        assert!(e.to_string().contains(part), "{e}");
    }
    drop(consumer);

    // An instance that fails to deregister counts as live until its lease expires.
    wait_until("no live instances", || {
        delete().preview().unwrap().alive.is_empty()
    });
    let found = delete().preview().unwrap();
    assert!(found.registered && found.groups == [0], "{found}");
    assert_eq!(delete().apply().unwrap_err().kind(), ErrorKind::Argument);

    let done = delete().discard().repeat().apply().unwrap();
    assert_eq!(done, found);
    let left: Vec<_> = keys(&server, "gone")
        .into_iter()
        .filter(|k| k.contains("leaves"))
        .collect();
    assert_eq!(left[0], "re:d:{gone}:leaves", "{left:?}");
    assert!(left.iter().all(|k| k.starts_with("re:d:")), "{left:?}");

    let groups = server
        .command(&["XINFO", "GROUPS", &stream_key("gone", 0)])
        .unwrap();
    assert_eq!(groups.items().len(), 0);
    assert_eq!(
        command_int(&server, &["HEXISTS", "re:c:{gone}", "leaves"]),
        0
    );

    let letters = delete().dead_letters().discard().apply().unwrap();
    assert_eq!((letters.dead_letters, letters.registered), (1, false));
    assert!(delete().preview().unwrap().is_empty());
    assert_eq!(
        command_int(&server, &["XLEN", &stream_key("gone", 0)]),
        3,
        "the topic's messages are not deleted"
    );

    drop(stays);
    let others = keys(&server, "gone");
    assert!(others.contains(&"re:p:{gone}:stays".into()), "{others:?}");
    assert!(before.iter().all(|k| others.contains(k)));

    admin
        .delete_consumer("gone", "stays")
        .repeat()
        .apply()
        .unwrap();

    let after: Vec<_> = keys(&server, "gone")
        .into_iter()
        .filter(|k| !k.contains("{gone}:mover"))
        .collect();
    assert!(after.iter().all(|k| before.contains(k)), "{after:?}");
}

#[test]
fn consumer_progress_ignores_empty_partitions() {
    let server = server();
    let streams = open(&server.url(), "sparse", 2);
    let ids = publish_to(&streams, "sparse", 1, &["a", "b"]);
    let consumer = recording(streams.consumer("sparse").name("c"), &Seen::default());
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    let c = streams.admin().progress("sparse", "c").unwrap();
    assert_eq!((c.committed(), c.lag()), (Some(ids[1]), Some(0)), "{c:?}");
}

#[test]
fn recently_active_external_group_counts_as_live() {
    let server = server();
    add_old_topic(&server, "tongue", 5);
    let key = stream_key("tongue", 0);
    server
        .command(&["XGROUP", "CREATE", &key, "theirs", "0"])
        .unwrap();

    let read = ["XREADGROUP", "GROUP", "theirs", "m", "STREAMS", &key, ">"];
    server.command(&read).unwrap();
    let admin = Streams::connect(server.url()).unwrap().admin();
    let e = admin
        .delete_consumer("tongue", "theirs")
        .apply()
        .unwrap_err();
    assert!(
        e.to_string()
            .contains("affect the running m (needs --force)"),
        "{e}"
    );

    let done = admin
        .delete_consumer("tongue", "theirs")
        .discard()
        .force()
        .apply()
        .unwrap();
    assert_eq!((done.pending, done.registered), (5, false));
    assert!(admin.consumers("tongue").unwrap().is_empty());
}

#[test]
fn deleting_consumer_unblocks_retention() {
    let server = server();
    add_expired_topic(&server, "freed", 100);
    set_position(&server, "freed", "dead", 9);
    set_position(&server, "freed", "fast", 99);
    let (streams, _publisher) = open_trimmer(&server.url(), "freed", retention_settings(HOUR), "p");
    wait_for_trim("the entries read by both consumers to be trimmed", || {
        stream_len(&server, "freed", 0) == 91
    });

    let done = streams
        .admin()
        .delete_consumer("freed", "dead")
        .discard()
        .repeat()
        .apply()
        .unwrap();
    assert_eq!(done.keys, ["re:p:{freed}:dead"]);
    wait_for_trim("the remaining entries to be trimmed", || {
        stream_len(&server, "freed", 0) == 0
    });
    assert!(streams.trim_stats().iter().all(|t| t.unread == 0));
}
