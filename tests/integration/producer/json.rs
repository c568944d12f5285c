//! JSON publishing, including serializers that fail, panic or publish reentrantly.

use std::{
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    thread,
};

use serde::{Deserialize, Serialize, Serializer, ser::Error as _};
use streamlane::{message::Scratch, testing::PrivateServer, *};

use crate::support::*;

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct Placed<'a> {
    id: u32,
    customer: &'a str,
}

impl MessageType for Placed<'_> {
    const MESSAGE_TYPE: &'static str = "OrderPlaced";
}

fn placed(id: u32) -> Placed<'static> {
    Placed {
        id,
        customer: "Ada \"L\"",
    }
}

/// The type and the body of every message of partition 0.
fn messages(server: &PrivateServer, topic: &str) -> Vec<(String, String)> {
    let of = |fields: &[String], name: &str| {
        let at = fields.iter().step_by(2).position(|f| f == name).unwrap();
        fields[2 * at + 1].clone()
    };
    let entries = entries(server, topic, 0).into_iter();
    entries.map(|(_, f)| (of(&f, "t"), of(&f, "b"))).collect()
}

fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    let own = |(t, b): &(&str, &str)| ((*t).to_owned(), (*b).to_owned());
    pairs.iter().map(own).collect()
}

const ONE: &str = r#"{"id":1,"customer":"Ada \"L\""}"#;
const TWO: &str = r#"{"id":2,"customer":"Ada \"L\""}"#;

#[test]
fn value_is_published_with_default_or_overridden_type() {
    let server = server();
    let streams = open(&server.url(), "values", 1);
    let publisher = streams.publisher("values").unwrap();
    let mut dedicated = publisher.dedicated();
    let runtime = format!("Order{}", "Noted");
    publisher.publish_json("k", &placed(1)).unwrap();
    publisher
        .send(&Record::json("Renamed", &placed(2)).unwrap().key("k"))
        .unwrap();
    dedicated.publish_json(b"k", &&placed(1)).unwrap();
    dedicated
        .send(&Record::json(&runtime, "text").unwrap().key(""))
        .unwrap();
    let want = [
        ("OrderPlaced", ONE),
        ("Renamed", TWO),
        ("OrderPlaced", ONE),
        ("OrderNoted", r#""text""#),
    ];
    assert_eq!(messages(&server, "values"), pairs(&want));

    // Round trip.
    let seen = Seen::default();
    let record = seen.clone();
    let builder = streams.consumer("values").name("c");
    let builder = builder.filter([Placed::MESSAGE_TYPE]).handler(move |m| {
        let mut scratch = Scratch::default();
        record.push(m.decode_json::<Placed<'_>>(&mut scratch)? == placed(1));
        Ok(())
    });
    builder.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), [true, true]);
}

#[test]
fn encoded_json_can_be_published_with_headers() {
    let server = server();
    let streams = open(&server.url(), "options", 1);
    let publisher = streams.publisher("options").unwrap();
    let mut scratch = Scratch::default();
    for id in [1, 2] {
        let value = placed(id);
        let body = scratch.encode_json(&value).unwrap();
        let message = Record::new(Placed::MESSAGE_TYPE, body).key("k");
        publisher.send(&message.header("source", "web")).unwrap();
    }
    let want = pairs(&[("OrderPlaced", ONE), ("OrderPlaced", TWO)]);
    assert_eq!(messages(&server, "options"), want);
    let (_, fields) = &entries(&server, "options", 0)[1];
    assert!(fields.iter().any(|f| f.contains("source")), "{fields:?}");
}

/// The action that the serializer takes partway through a value.
#[derive(Clone, Copy)]
enum SerializeAction<'a> {
    Nothing,
    Fail,
    Panic,
    Publish(&'a Publisher),
}

impl Serialize for SerializeAction<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        struct Inner<'a>(SerializeAction<'a>);
        impl Serialize for Inner<'_> {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self.0 {
                    SerializeAction::Nothing => {}
                    SerializeAction::Fail => return Err(S::Error::custom("not this one")),
                    SerializeAction::Panic => panic!("a bug in a serializer"),
                    SerializeAction::Publish(publisher) => {
                        publisher.publish_json("k", &placed(1)).unwrap();
                    }
                }
                serializer.serialize_str("done")
            }
        }
        ("before", Inner(*self), "after").serialize(serializer)
    }
}

impl fmt::Debug for SerializeAction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Does")
    }
}

impl MessageType for SerializeAction<'_> {
    const MESSAGE_TYPE: &'static str = "Done";
}

const DONE: (&str, &str) = ("Done", r#"["before","done","after"]"#);

/// Publishes `value` through a shared and a dedicated publisher.
fn publish_with_each_api(
    publisher: &Publisher,
    value: SerializeAction<'_>,
) -> Vec<Result<StreamId>> {
    vec![
        publisher.publish_json("k", &value),
        publisher.dedicated().publish_json("k", &value),
    ]
}

#[test]
fn serialization_error_sends_nothing() {
    let server = server();
    let streams = open(&server.url(), "refusing", 1);
    let publisher = streams.publisher("refusing").unwrap();
    let mut results = publish_with_each_api(&publisher, SerializeAction::Fail);
    let shared: &dyn producer::Publish = &publisher;
    results.push(producer::Publish::publish_json(
        &shared,
        "k",
        &SerializeAction::Fail,
    ));
    for result in results {
        let e = assert_publish_fails(result, ErrorKind::Argument, Outcome::NotApplied);
        assert!(!e.is_retryable());
        let error_text = e.to_string();
        for part in ["publish on refusing at ", "serialize", "not this one"] {
            assert!(error_text.contains(part), "{part}: {error_text}");
        }
    }
    assert_eq!(streams.publish_stats()[0].refused, 3);
    let keys = server.command(&["KEYS", "*"]).unwrap();
    assert!(keys.items().is_empty(), "the topic must not be created");
    let mut scratch = Scratch::default();
    let e = scratch.encode_json(&SerializeAction::Fail).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Argument);
    assert_eq!(scratch.encode_json("next").unwrap(), br#""next""#);
}

#[test]
fn publisher_survives_serializer_panic() {
    let server = server();
    let streams = open(&server.url(), "panicking", 1);
    let publisher = streams.publisher("panicking").unwrap();
    thread::scope(|s| {
        for _ in 0..2 {
            s.spawn(|| {
                for _ in 0..20 {
                    let panics = || publish_with_each_api(&publisher, SerializeAction::Panic);
                    catch_unwind(AssertUnwindSafe(panics)).unwrap_err();
                    publisher
                        .publish_json("k", &SerializeAction::Nothing)
                        .unwrap();
                }
            });
        }
    });
    assert_eq!(messages(&server, "panicking"), pairs(&[DONE; 40]));
}

#[test]
fn serializer_can_publish_reentrantly() {
    let server = server();
    let streams = open(&server.url(), "nested", 1);
    let publisher = streams.publisher("nested").unwrap();
    for result in publish_with_each_api(&publisher, SerializeAction::Publish(&publisher)) {
        result.unwrap();
    }
    let expected = [("OrderPlaced", ONE), DONE].repeat(2);
    assert_eq!(messages(&server, "nested"), pairs(&expected));
}

#[test]
fn enqueue_json_rejects_unserializable_values() {
    let server = server();
    let streams = open(&server.url(), "queued", 1);
    let publisher = streams.buffered("queued").unwrap();
    let e = publisher
        .enqueue_json("k", &SerializeAction::Fail)
        .unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Argument, Outcome::NotApplied)
    );
    producer::Enqueue::enqueue_json(&&publisher, "k", &SerializeAction::Fail).unwrap_err();
    let panics = || publisher.enqueue_json("k", &SerializeAction::Panic);
    catch_unwind(AssertUnwindSafe(panics)).unwrap_err();
    publisher.enqueue_json("k", &placed(1)).unwrap();
    publisher
        .enqueue(&Record::json("Renamed", &placed(2)).unwrap().key("k"))
        .unwrap();
    let flushed = publisher.flush(WAIT_TIMEOUT);
    assert!(flushed.is_clean(), "{flushed:?}");
    assert_eq!((flushed.stored, streams.publish_stats()[0].refused), (2, 2));
    let want = pairs(&[("OrderPlaced", ONE), ("Renamed", TWO)]);
    assert_eq!(messages(&server, "queued"), want);
}
