//! Corrupt and hostile data in Redis.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::{Value, json};
use streamlane::{
    ErrorKind, OrAction, Record, StreamId, Streams,
    admin::trim::TrimTo,
    config::{Delivery, OnError},
    consumer::LaneState,
    handler::Codec,
    message::{Json, MessagePack, Scratch},
    publisher::DeliveryTime,
    state::Command,
    testing::{PrivateServer, Reply},
};

use crate::support::{
    harness::{Stub, StubResponse},
    *,
};

const HOSTILE: &str = "a\nERROR forged \u{1b}[2J\u{9b}\u{2028}\u{202e}z";
const ESCAPED: &str = r"a\nERROR forged \u{1b}[2J\u{9b}\u{2028}\u{202e}z";

#[derive(Deserialize, Debug)]
enum Colour {
    Red,
}

fn run(server: &PrivateServer, command: &str) -> Reply {
    let words: Vec<_> = command.split(' ').map(|w| w.replace('~', " ")).collect();
    server.command(&words).unwrap()
}

/// Checks the error for `body` from each built-in decoder.
#[track_caller]
fn assert_error<T: DeserializeOwned>(body: &Value, expected: &str) {
    let json = body.to_string();
    let mut scratch = Scratch::default();
    let packed = scratch.encode(&MessagePack::new(), body).unwrap();
    let results: [streamlane::HandlerResult<T>; _] = [
        Json::default().decode(json.as_bytes(), &mut Vec::new()),
        MessagePack::new().decode(packed, &mut Vec::new()),
    ];
    for result in results {
        let error = result.err().unwrap();
        let text = format!("{error} {error:?}");
        assert!(!text.contains("secret") && !text.contains("4711"), "{text}");
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn decode_errors_describe_the_type_and_never_quote_the_body() {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Strict {
        #[serde(rename = "id")]
        _id: u8,
    }

    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Empty {}

    #[derive(Deserialize)]
    #[serde(tag = "kind")]
    enum Tagged {
        A,
    }

    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        A,
    }

    struct Custom;

    impl<'de> Deserialize<'de> for Custom {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            let text = String::deserialize(from)?;
            Err(serde::de::Error::custom(format!("bad card {text}")))
        }
    }

    for text in ["secret", "a`, expected secret\", expected secret"] {
        let string = json!(text);
        assert_error::<Colour>(&string, "unknown variant, expected `Red`");
        assert_error::<Tagged>(&json!({ "kind": text }), "unknown variant, expected `A`");
        assert_error::<Strict>(&json!({ text: 1 }), "unknown field, expected `id`");
        assert_error::<Empty>(&json!({ text: 1 }), "unknown field");
        assert_error::<Strict>(&string, "invalid type: string, expected struct Strict");
        assert_error::<char>(&string, "invalid value: string, expected a character");
        assert_error::<Untagged>(&string, "any variant of untagged enum Untagged");
        assert_error::<Custom>(&string, "Custom: the Deserialize implementation");
        assert_error::<StreamId>(&string, "StreamId");
        assert_error::<BTreeMap<u8, u8>>(&json!({ text: 1 }), "BTreeMap");
    }

    assert_error::<IpAddr>(&json!("secret"), "IpAddr");
    assert_error::<u8>(&json!(4711), "invalid value: integer, expected u8");
    assert_error::<u8>(&json!(4711.5), "invalid type: floating point, expected u8");
    assert_error::<String>(&json!(-4711), "invalid type: integer, expected a string");
    assert_error::<Strict>(&json!({}), "missing field `id`");
}

#[test]
fn errors_of_stored_events_and_views_never_quote_them() {
    use streamlane::event_sourcing::{Event, RedisViewStore, ViewStore};

    #[derive(serde::Serialize, Deserialize, Debug)]
    enum Change {
        Counted(u8),
    }

    let server = server();
    let outbox = open(&server.url(), "t", 1).outbox("t").unwrap();
    run(&server, "HSET re:{t}:view:o:v 1 \"secret\"");
    let views = RedisViewStore::<u8>::new(outbox, "o", "v").unwrap();
    for text in [
        Change::from_parts(b"Counted", b"\"secret\"")
            .unwrap_err()
            .to_string(),
        views.get("1").unwrap_err().to_string(),
        views.list().unwrap_err().to_string(),
    ] {
        assert!(
            text.contains("expected u8") && !text.contains("secret"),
            "{text}"
        );
    }
}

#[test]
fn errors_do_not_repeat_arguments_or_unexpected_replies() {
    let server = server();
    let mut session = connect_admin(&server).session().unwrap();
    let unknown = Command::new("XADDX").arg("secret");
    let text = session
        .call(&unknown, WAIT_TIMEOUT)
        .unwrap_err()
        .to_string();
    assert!(text.ends_with("unknown command 'XADDX'"), "{text}");

    let stub = Stub::start(|args, _| match &args[0][..] {
        b"ZRANGE" | b"ZRANGEBYLEX" => StubResponse::Bytes(b"+secret\r\n".into()),
        _ => StubResponse::Default,
    })
    .unwrap();
    let admin = Streams::connect(stub.url()).unwrap().admin();
    let e = admin.topics(None, 1).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Protocol, "{e}");
    assert!(!e.to_string().contains("secret"), "{e}");
}

impl streamlane::MessageType for Colour {
    const MESSAGE_TYPE: &'static str = "T";
}

fn undecodable_body_is_in_neither_the_log_nor_the_dead_letter_error(mode: Mode) {
    let server = server();
    let topic = &unique_topic();
    let streams = open(&server.url(), topic, 1);
    publish_to(&streams, topic, 0, &[&json!(HOSTILE).to_string()]);
    let builder = streams.consumer(topic).name("c").delivery(mode.delivery);
    let builder = builder
        .on_error(OnError::DeadLetter)
        .retries(5)
        .retry_backoff_with(|_| Duration::ZERO);
    let _consumer = builder.json_handler(|_: Colour, _| Ok(())).start().unwrap();
    let error = wait_for_dead_letters(&streams, topic, 1).remove(0).error;
    assert!(
        error.ends_with("expected `Red` at line 1 column 36"),
        "{error}"
    );
    wait_for_log(&[topic, "message_dead_lettered"]);
    assert_eq!(logged(&[topic, "forged"]), [""; 0]);
}
in_modes!(
    undecodable_body_is_in_neither_the_log_nor_the_dead_letter_error,
    undecodable_body_is_in_neither_the_log_nor_the_dead_letter_error,
    ordered,
    work_queue,
    leased_queue
);

fn control_characters_are_escaped_in_logs_and_health(mode: Mode) {
    let server = server();
    let topic = &unique_topic();
    let streams = open(&server.url(), topic, 1);
    let publisher = streams.publisher(topic).unwrap();
    publisher.publish("k", &"T".repeat(5000), "1").unwrap();

    let builder = streams.consumer(topic).name("c").delivery(mode.delivery);
    let consumer = builder
        .handler(|_| Err(HOSTILE).or_block())
        .start()
        .unwrap();
    let status = wait_for_state(&consumer, 0, LaneState::Blocked);
    let line = wait_for_log(&[topic, "partition_blocked"]).remove(0);
    for text in [line, status.reason, streams.health().to_string()] {
        assert!(text.contains(ESCAPED) && text.len() < 1000, "{text:?}");
    }
}
in_modes!(
    control_characters_are_escaped_in_logs_and_health,
    control_characters_are_escaped_in_logs_and_health,
    ordered,
    work_queue,
    leased_queue
);

#[test]
fn impossible_partition_count_is_an_error_until_it_is_repaired() {
    let server = server();
    for count in ["65537", "4000000000", "99999999999999999999999"] {
        let admin = admin_with_topic(&server, "t", 3);
        run(&server, &format!("HSET re:m:{{t}} partitions {count}"));
        let streams = Streams::connect(server.url()).unwrap();
        let publish = || streams.publisher("t")?.publish("k", "T", "1");
        let mut errors = vec![publish().unwrap_err()];
        for mode in [
            Delivery::Ordered,
            Delivery::WorkQueue,
            Delivery::LeasedQueue,
        ] {
            let builder = streams.consumer("t").name("c").delivery(mode);
            errors.push(builder.handler(|_| Ok(())).start().unwrap_err());
        }

        for e in errors {
            assert_eq!(e.kind(), ErrorKind::Config, "{e}");
            assert!(e.to_string().contains("`streamlane topics grow`"), "{e}");
        }
        assert_eq!(admin.describe("t").unwrap().unwrap().partitions.len(), 3);

        admin.grow("t", 3).apply().unwrap();
        assert_eq!(run(&server, "HGET re:m:{t} partitions").text(), "3");
        publish().unwrap();
        drop(streams);
        run(&server, "FLUSHALL");
    }
}

fn running_clients_restore_a_corrupt_partition_count(mode: Mode) {
    let server = server();
    let topic = &unique_topic();
    let settings = settings(&server.url(), topic, 2).topic_refresh(SHORT);
    let streams = Streams::open(settings).unwrap();
    let seen = Seen::default();
    let builder = streams.consumer(topic).name("c").delivery(mode.delivery);
    let consumer = recording(builder, &seen).start().unwrap();

    let meta = format!("re:m:{{{topic}}}");
    for (n, count) in (0..).zip(["4000000000", "65537", "1e3", "inf", "2.5", "-1"]) {
        run(&server, &format!("HSET {meta} partitions {count}"));
        wait_until(count, || {
            run(&server, &format!("HGET {meta} partitions")).text() == "2"
        });
        publish(&streams, topic, n..n + 1);
    }
    assert_eq!(seen.wait_for(6), numbers(0..6));
    assert_eq!(consumer.partitions().len(), total_lanes(mode.delivery, 2));
}
in_modes!(
    running_clients_restore_a_corrupt_partition_count,
    running_clients_restore_a_corrupt_partition_count,
    ordered,
    work_queue,
    leased_queue
);

#[test]
fn forged_stream_keys_do_not_lead_an_operator_to_other_streams() {
    // Columns: the victim's stream, and whether the forger also deletes the stream of its own topic.
    for (victim, deletes_own) in [
        ("re:s:{payments}:0", false),
        ("re:s:{payments}:0", true),
        ("re:s:spread:0", true),
        ("re:d:{payments}:c", true),
        ("site:s:{payments}:0", true),
        ("events", false),
    ] {
        let server = server();
        let admin = admin_with_topic(&server, "t", 1);
        run(&server, "HSET site:m:{payments} partitions 1");
        for _ in 0..3 {
            run(&server, &format!("XADD {victim} * b 1 t T"));
        }
        let metadata = "! 12 !since 1 !until 1 !topic t !partition 0 !consumer c !first 1-0 !last 1-0 \
                        !attempts 1 !deliveries 1 !error e !reason handler";
        run(&server, &format!("XADD re:d:{{t}}:c * {metadata} b 1 t T"));

        let forged = format!(r#"streamKeys ["{victim}"] fieldMap [null,null,null]"#);
        run(&server, &format!("HSET re:m:{{t}} {forged} v 0"));
        run(&server, "HSET re:m:{t} whenFull DropOldest");
        if deletes_own {
            run(&server, "DEL re:s:{t}:0");
        }

        let len = || run(&server, &format!("XLEN {victim}")).int();
        let letters = admin.dead_letters("t", "c").to_all_consumers();
        let replay = letters.replay_all(1000);
        assert_eq!(len(), Some(3), "replay to {victim}");
        assert_eq!(replay.is_err(), deletes_own, "{replay:?}");

        let trim = admin.trim("t", TrimTo::Length(1));
        trim.discard().apply().unwrap();
        assert_eq!(len(), Some(3), "trim of {victim}");

        let described = admin.describe("t").unwrap().unwrap();
        assert_eq!(described.partitions[0].key, "re:s:{t}:0");
    }
}

#[test]
fn forged_payload_index_deletes_only_payloads_of_its_topic() {
    let server = server();
    let admin = admin_with_topic(&server, "t", 1);
    let id = "a".repeat(32);
    let own = format!("re:x:{{t}}:{id}");
    let of_other_topic = format!("re:x:{{u}}:{id}");
    let foreign = [&*id, &*of_other_topic, "re:x:{t}:other", "re:m:{u}"];
    for key in foreign.into_iter().chain([&*own, "other"]) {
        run(&server, &format!("SET {key} 1"));
        run(&server, &format!("ZADD re:xi:{{t}}:0 1 1-0~{key}~1"));
    }
    run(&server, "ZADD re:xi:{t}:0 -6 bytes");

    add_many(&server, "re:s:{t}:0", 0..3);
    let trim = admin.trim("t", TrimTo::Length(1));
    trim.discard().apply().unwrap();
    assert!(!exists(&server, &own));
    assert!(foreign.iter().all(|key| exists(&server, key)));
}

#[test]
fn corrupt_topic_can_be_deleted() {
    let server = server();
    for damage in [
        "HSET re:m:{t} partitions 4000000000",
        "HSET re:m:{t} streamKeys [] fieldMap [null,null,null]",
        "HSET re:m:{t} streamKeys { fieldMap x v x maxLen -1",
        "HSET re:o:{t}:c 4294967295 x",
        "SET re:m:{t} x",
        "SET re:s:{t}:1 x",
        "SET re:c:{t} x",
        "SET re:o:{t}:c x",
        "SET re:p:{t}:c x",
        "SET re:dl:{t} x",
        "SET re:rt:{t}:c x",
        "SET re:d:{t}:c x",
    ] {
        let admin = admin_with_topic(&server, "t", 2);
        run(&server, "XADD re:s:{t}:0 * b 1 t T");
        run(&server, damage);
        let delete = admin.delete("t").dead_letters();
        let preview = delete.preview().unwrap_or_else(|e| panic!("{damage}: {e}"));
        assert!(!preview.unprocessed.is_empty(), "{damage}: {preview}");
        assert_eq!(delete.apply().unwrap_err().kind(), ErrorKind::Argument);
        delete.discard().apply().unwrap();
        assert_eq!(run(&server, "KEYS *").items(), [], "{damage}");
    }
}

fn extreme_numbers_stop_neither_consumers_nor_admin_calls(mode: Mode) {
    const MAX: &str = "18446744073709551615";

    let server = server();
    let damages = [
        "HSET re:o:{@}:c 4000000000 x 4294967295 x takes:x MAX",
        "ZADD re:e:{@}:c inf 4000000000 -inf 4294967295 1e30 i:x",
        "HSET re:p:{@}:c 4294967295 5-0",
        "HSET re:p:{@}:c:meta 0:ordinal LAST~MAX",
        "HSET re:p:{@}:c:meta 0:ordinal LAST~9223372036854775807",
        "HSET re:p:{@}:c:meta partitions 4294967295 0:deliveries 0-0~1-0~4294967295~1-0~4294967295",
        "HSET re:m:{@} maxLen 9223372036854775807 retentionSeconds 9223372036854775807",
        "HSET re:m:{@} retentionVersion 9223372036854775807 clampReleaseThreshold nan",
        "ZADD re:dl:{@} inf a 9e18 b -inf c",
        "ZADD re:r:{@}:c inf a 9e18 b -inf c",
        "XADD re:d:{@}:c MAX-1 ! 4 !since MAX !until MAX !partition 4294967295",
    ];
    for damage in damages {
        let topic = &unique_topic();
        let streams = open(&server.url(), topic, 1);
        let seen = Seen::default();
        let start = || {
            let builder = streams.consumer(topic).name("c").delivery(mode.delivery);
            recording(builder, &seen).start().unwrap()
        };

        let last = publish_to(&streams, topic, 0, &["0"])[0].to_string();
        start().drain(WAIT_TIMEOUT).unwrap();
        let command = damage.replace('@', topic).replace("LAST", &last);
        run(&server, &command.replace("MAX", MAX));

        let admin = streams.admin();
        let inspect = || {
            assert_eq!(admin.ownership(topic, "c").unwrap().owners.len(), 1);
            assert_eq!(admin.progress(topic, "c").unwrap().partitions.len(), 1);
            admin.consumers(topic).unwrap();
            admin.pending(topic, "c").count().unwrap();
            admin.alter(topic).max_len(100).preview().unwrap();
        };
        inspect();
        let consumer = start();
        wait_until_running(&consumer);

        let last = publish_to(&streams, topic, 0, &["1", "2"])[1];
        wait_until(damage, || {
            is_committed(&server, mode.delivery, topic, 0, last)
        });
        assert_eq!(seen.all(), numbers(0..3), "{damage}");
        assert_eq!(logged(&[topic, "panic"]), [""; 0], "{damage}");
        inspect();
    }
}
in_modes!(
    extreme_numbers_stop_neither_consumers_nor_admin_calls,
    extreme_numbers_stop_neither_consumers_nor_admin_calls,
    ordered,
    work_queue,
    leased_queue
);

#[test]
fn handler_never_sees_an_impossible_partition() {
    let server = server();
    let streams = open(&server.url(), "far", 1);
    let seen = Seen::default();
    let partitions = seen.clone();
    let consumer = worker(&streams, "far").handler(move |message| {
        partitions.push(message.partition());
        Ok(())
    });
    let _consumer = consumer.start().unwrap();

    for partition in ["4294967295", "65536"] {
        let metadata = format!("! 3 !partition {partition} !first 1-0");
        run(
            &server,
            &format!("XADD re:rt:{{far}}:c * {metadata} b {partition} t T"),
        );
    }
    assert_eq!(seen.wait_for(2), [0, 0]);
}

#[test]
fn scheduling_ends_despite_a_corrupt_item_id() {
    let server = server();
    let publisher = open(&server.url(), "t", 1).publisher("t").unwrap();
    let due = StreamId::starting_at(std::time::SystemTime::now() + HOUR);
    run(
        &server,
        &format!("ZADD re:dl:{{t}} {} 9999999999999999-x", due.ms()),
    );

    for _ in 0..2 {
        let message = Record::new("T", "1");
        publisher
            .schedule(&message, DeliveryTime::At(due.timestamp()))
            .unwrap();
    }
    assert_eq!(run(&server, "ZCARD re:dl:{t}").int(), Some(3));
}

#[test]
fn entry_released_by_another_client_has_no_idle_time_and_is_delivered() {
    let (server, streams, ids) = topic_with_messages("released", 1);
    let key = stream_key("released", 0);
    run(&server, &format!("XGROUP CREATE {key} c 0"));
    run(&server, &format!("XREADGROUP GROUP c m STREAMS {key} >"));

    // Before Redis 8.8, the entry stays with its member. The unit tests cover the reply itself.
    let id = ids[0].to_string();
    let is_released = server
        .command(&["XNACK", &key, "c", "FAIL", "IDS", "1", &id])
        .is_ok();
    let page = streams
        .admin()
        .pending("released", "c")
        .page(None, 1)
        .unwrap();
    assert_eq!(page.items[0].member.is_empty(), is_released);
    assert!(page.items[0].idle < HOUR, "{}", page.items[0]);

    let seen = Seen::default();
    let _consumer = recording(leased_worker(&streams, "released"), &seen)
        .start()
        .unwrap();
    assert_eq!(seen.wait_for(1), ["0"]);
}
