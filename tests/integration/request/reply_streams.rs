//! The keys that hold replies: who writes them, and how long and large they are.

use streamlane::{config::AclRole, *};

use super::*;
use crate::{
    config::acl::{assert_nothing_denied, user_with},
    support::instance::metric,
};

const NAME: &str = "0123456789abcdef0123456789abcdef";

#[test]
fn handler_writes_only_to_an_existing_reply_stream() {
    let server = server();
    run_command(&server, &["XADD", "victim", "*", "a", "b"]);

    for kind in [Kind::Ordered, Kind::Transactional] {
        let topic = &format!("{kind:?}");
        let (streams, seen) = (open(&server.url(), topic, 1), Seen::default());
        let _engine = kind.engine(&streams, topic, echo(&seen)).start().unwrap();
        let other_type = NAME.replace('0', "1");
        set_wrong_type(&server, &format!("re:rp:{{{topic}}}:{other_type}"));
        let before = reply_streams(&server);

        let publisher = streams.publisher(topic).unwrap();
        let names = [
            "victim",
            &stream_key(topic, 0),
            &format!("{NAME}}}x"),
            NAME,
            &other_type,
        ];
        for name in names {
            let header = format!("{name} 1 60000000");
            publisher
                .send(&Record::new("T", name).header("streamlane-request", header))
                .unwrap();
        }

        publisher.publish("", "T", "last").unwrap();
        assert_eq!(seen.wait_for(3), [NAME, &other_type, "last"]);
        assert_eq!(wait_for_dead_letters(&streams, topic, 3).len(), 3);
        assert_eq!(reply_streams(&server), before);
        assert_eq!(command_int(&server, &["XLEN", "victim"]), 1);

        assert_eq!(
            ask(&streams.requester(topic).unwrap(), "next").unwrap(),
            "next"
        );
        assert_eq!(stream_len(&server, topic, 0), 7);
        assert_eq!(
            metric(&streams, "streams.replies.unsent"),
            u64::from(kind == Kind::Ordered)
        );
        wait_until("the stream to be deleted", || {
            reply_streams(&server) == before
        });
    }
}

#[test]
fn stream_is_renewed_trimmed_recreated_and_deleted() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let _engine = Kind::Ordered
        .engine(&streams, "t", echo(&Seen::default()))
        .start()
        .unwrap();
    let idle = streams.requester("t").unwrap();
    let idle_key = reply_streams(&server).remove(0);

    let requester = streams.requester("t").unwrap();
    let key = &reply_streams(&server)
        .into_iter()
        .find(|key| *key != idle_key)
        .unwrap();
    let ttl = || command_int(&server, &["PTTL", key]);
    assert!((1..=30_000).contains(&ttl()));
    run_command(&server, &["PEXPIRE", key, "10000"]);
    wait_until("a renewal", || ttl() > 10_000);

    let large = "x".repeat(100_000);
    for _ in 0..20 {
        ask(&requester, &large).unwrap();
        assert!(command_int(&server, &["XLEN", key]) <= 4);
    }
    wait_until("the trim", || command_int(&server, &["XLEN", key]) == 0);
    let info = run_command(&server, &["XINFO", "STREAM", &idle_key]);
    assert_eq!(queue::xinfo_field(&info, "entries-added").int(), Some(1));

    run_command(&server, &["DEL", key]);
    wait_until("a new stream", || ttl() > 0);
    assert_eq!(ask(&requester, "again").unwrap(), "again");

    drop((idle, requester));
    wait_until("the streams to be deleted", || {
        reply_streams(&server).is_empty()
    });
    wait_until("the readers to close", || {
        connections(&server, "streams-replies").is_empty()
    });
}

#[test]
fn stream_that_is_not_read_stays_bounded() {
    let server = server();
    let key = &format!("re:rp:{{t}}:{NAME}");
    add_many(&server, key, 0..11_000);

    let (streams, seen) = (open(&server.url(), "t", 1), Seen::default());
    let _engine = Kind::Ordered
        .engine(&streams, "t", echo(&seen))
        .start()
        .unwrap();
    let request = Record::new("T", "").header("streamlane-request", format!("{NAME} 1 60000000"));
    streams.publisher("t").unwrap().send(&request).unwrap();

    wait_until("the trim", || {
        command_int(&server, &["XLEN", key]) <= 10_100
    });
}

#[test]
fn documented_rules_suffice_for_both_sides() {
    use AclRole::{FieldExpiry, OrderedConsumer, Publisher, QueueConsumer, TransactionalHandler};

    let server = server();
    let engines: [(_, &[_]); 3] = [
        (Kind::Ordered, &[OrderedConsumer, FieldExpiry]),
        (Kind::WorkQueue, &[QueueConsumer, FieldExpiry]),
        (
            Kind::Transactional,
            &[
                OrderedConsumer,
                FieldExpiry,
                Publisher,
                TransactionalHandler,
            ],
        ),
    ];
    for (kind, roles) in engines {
        let topic = &format!("{kind:?}");
        let open = |roles| Streams::open(user_with(&server, topic, roles)).unwrap();
        let _engine = kind
            .engine(&open(roles), topic, echo(&Seen::default()))
            .start()
            .unwrap();

        let requester = open(&[Publisher, AclRole::Requester])
            .requester(topic)
            .unwrap();
        assert_eq!(ask(&requester, "x").unwrap(), "x");
    }
    assert_nothing_denied(&server);
}

#[test]
fn missing_permission_fails_the_creation_and_names_the_rules() {
    let server = server();
    for rule in ["-xread", "-pexpire", "-time"] {
        let settings = user_with(&server, "t", &[AclRole::Publisher, AclRole::Requester]);
        run_command(&server, &["ACL", "SETUSER", "[Publisher,Requester]", rule]);

        let e = Streams::open(settings).unwrap().requester("t").unwrap_err();
        case::assert_contains(&e.to_string(), &["+xread", "+pexpire", "~re:rp:{t}:*"]);
    }
}

#[test]
fn stream_is_deleted_with_its_topic() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    streams.publisher("t").unwrap();
    let other = format!("re:rp:{{other}}:{NAME}");
    for key in [&format!("re:rp:{{t}}:{NAME}"), &other] {
        add_many(&server, key, 0..1);
    }

    let delete = streams.admin().delete("t");
    let preview = delete.preview().unwrap();
    assert!(preview.deleted.contains(&("replies to requests".into(), 1)));
    delete.apply().unwrap();
    assert_eq!(reply_streams(&server), [other]);
}
