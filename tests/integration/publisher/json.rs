//! JSON publishing, including serializers that fail, panic or publish reentrantly.

use std::panic::catch_unwind;

use serde::{Deserialize, Serialize, Serializer, ser::Error as _};
use streamlane::{
    message::Scratch,
    testing::{PrivateServer, TestMessage},
    *,
};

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
    let field = |fields: &[String], name: &str| {
        let at = fields.iter().step_by(2).position(|f| f == name).unwrap();
        fields[2 * at + 1].clone()
    };
    entries(server, topic, 0)
        .into_iter()
        .map(|(_, f)| (field(&f, "t"), field(&f, "b")))
        .collect()
}

fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    let own = |(t, b): &(&str, &str)| ((*t).to_owned(), (*b).to_owned());
    pairs.iter().map(own).collect()
}

const ONE: &str = r#"{"id":1,"customer":"Ada \"L\""}"#;
const TWO: &str = r#"{"id":2,"customer":"Ada \"L\""}"#;

#[test]
fn typed_value_goes_through_every_path() -> HandlerResult {
    let server = server();
    let streams = open(&server.url(), "values", 1);
    let publisher = streams.publisher("values")?;
    let buffered = streams.buffered("values")?;
    let one = || Record::typed(&placed(1)).map(|r| r.key("k").header("source", "web"));
    publisher.send(&one()?)?;
    publisher.send(&one()?.into_owned().dedupe("id", HOUR))?;
    publisher.dedicated().send(&one()?.clone())?;

    let receipt = buffered.enqueue_tracked(&one()?)?.wait(WAIT_TIMEOUT);
    receipt.unwrap()?;
    let transaction = streams.outbox("values")?.transaction().send(&one()?);
    assert!(transaction.commit()?.committed().is_some());

    for result in publisher.send_batch(&[one()?, Record::json("Renamed", &placed(2))?]) {
        result?;
    }

    let want = [&[("OrderPlaced", ONE); 6][..], &[("Renamed", TWO)]].concat();
    assert_eq!(messages(&server, "values"), pairs(&want));

    let seen = Seen::default();
    let record = seen.clone();
    let builder = streams.consumer("values").name("c");
    let builder = builder.filter([Placed::MESSAGE_TYPE]).handler(move |m| {
        let is_equal = m.decode_json::<Placed<'_>>(&mut Scratch::default())? == placed(1);
        record.push(is_equal && m.header("source").is_some_and(|source| source == "web"));
        Ok(())
    });
    builder.start()?.drain(WAIT_TIMEOUT)?;
    assert_eq!(seen.all(), [true; 6]);
    Ok(())
}

#[test]
fn typed_decodes_only_its_own_message_type() {
    #[derive(Deserialize)]
    struct Count(u8);

    impl MessageType for Count {
        const MESSAGE_TYPE: &'static str = "Count";
    }

    for (message_type, body, expected) in [
        ("Count", "7", Ok(Some(7))),
        ("Count", "seven", Err(ErrorKind::Malformed)),
        ("Counted", "7", Ok(None)),
        ("", "not JSON", Ok(None)),
    ] {
        let message = TestMessage::new("k", message_type, body);
        let count = message.message().typed().map_err(|e| e.kind());
        assert_eq!(count.map(|c| c.map(|Count(n)| n)), expected, "{body}");
        assert_eq!(message.message().header("absent"), None);
    }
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
                        publisher.send(&Record::typed(&placed(1)).unwrap()).unwrap();
                    }
                }
                serializer.serialize_str("done")
            }
        }

        ("before", Inner(*self), "after").serialize(serializer)
    }
}

impl MessageType for SerializeAction<'_> {
    const MESSAGE_TYPE: &'static str = "Done";
}

const DONE: (&str, &str) = ("Done", r#"["before","done","after"]"#);

#[test]
fn serializer_that_fails_panics_or_publishes_does_not_affect_other_records() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let publisher = streams.publisher("t").unwrap();
    let e = Record::typed(&SerializeAction::Fail).unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome(), e.is_retryable()),
        (ErrorKind::Argument, Outcome::NotApplied, false)
    );
    assert!(e.to_string().contains("not this one"), "{e}");

    catch_unwind(|| Record::typed(&SerializeAction::Panic)).unwrap_err();
    for action in [
        SerializeAction::Nothing,
        SerializeAction::Publish(&publisher),
    ] {
        publisher.send(&Record::typed(&action).unwrap()).unwrap();
    }

    let expected = pairs(&[DONE, ("OrderPlaced", ONE), DONE]);
    assert_eq!(messages(&server, "t"), expected);
}
