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

    buffered.enqueue_tracked(&one()?)?.wait(WAIT_TIMEOUT)?;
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
        ("Count", "7", Ok(7)),
        ("Count", "seven", Err(ErrorKind::Malformed)),
        ("Counted", "7", Err(ErrorKind::Malformed)),
        ("", "7", Err(ErrorKind::Malformed)),
    ] {
        let message = TestMessage::new("k", message_type, body);
        let count = message.message().typed().map_err(|e| e.kind());
        assert_eq!(count.map(|Count(n)| n), expected, "{body}");
        assert_eq!(message.message().header("absent"), None);
    }
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
enum Color {
    Red,
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct Size {
    width: u8,
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
#[serde(rename_all = "snake_case", rename_all_fields = "camelCase")]
enum Change {
    #[serde(alias = "Emptied")]
    ClearedAll,
    #[serde(rename = "Shop.\"Painted\"")]
    Painted(Color),
    Noted(Option<String>),
    Moved(u8, f64),
    Added {
        item_id: u8,
        color: Color,
    },
    Resized {
        #[serde(flatten)]
        size: Size,
    },
}

#[test]
fn variants_reach_ordinary_and_transactional_handlers() -> HandlerResult {
    let added = Change::Added {
        item_id: 7,
        color: Color::Red,
    };
    let resized = Change::Resized {
        size: Size { width: 3 },
    };
    let cases = [
        (Change::ClearedAll, "cleared_all", "{}"),
        (Change::Painted(Color::Red), r#"Shop."Painted""#, r#""Red""#),
        (Change::Noted(None), "noted", "null"),
        (Change::Moved(1, 0.5), "moved", "[1,0.5]"),
        (added, "added", r#"{"itemId":7,"color":"Red"}"#),
        (resized, "resized", r#"{"width":3}"#),
    ];

    let server = server();
    let streams = open(&server.url(), "changes", 1);
    let publisher = streams.publisher("changes")?;
    for (change, ..) in &cases {
        publisher.send(&Record::variant(change)?)?;
    }
    let stored: Vec<_> = cases.iter().map(|(_, name, body)| (*name, *body)).collect();
    assert_eq!(messages(&server, "changes"), pairs(&stored));
    publisher.publish("k", "Future", "not JSON")?;

    let copier = streams.consumer("changes").name("c").retries(0);
    let copier = copier.transactional_handler(|m, tx| {
        let change: Change = m.variant()?;
        tx.send("copies", &Record::variant(&change)?.partition(0))?;
        Ok(())
    });
    copier.start()?.drain(WAIT_TIMEOUT)?;
    let dead_letters = read_dead_letters(&streams, "changes");
    assert_eq!(dead_letters.len(), 1);
    for part in ["\"Future\"", "::Change;", "`filter`"] {
        assert!(dead_letters[0].error.contains(part), "{dead_letters:?}");
    }

    let (sender, received) = std::sync::mpsc::channel();
    let reader = streams.consumer("copies").name("reader");
    let reader = reader.handler(move |m| Ok(sender.send(m.variant::<Change>()?)?));
    reader.start()?.drain(WAIT_TIMEOUT)?;
    let received: Vec<_> = received.try_iter().collect();
    assert_eq!(received, cases.map(|(change, ..)| change));
    Ok(())
}

#[test]
fn unknown_type_and_invalid_body_are_errors() {
    let malformed = || Err(ErrorKind::Malformed);
    let cases: [(&[u8], _, _); 10] = [
        (b"Emptied", r#"{"new":1}"#, Ok(Change::ClearedAll)),
        (b"ClearedAll", "{}", malformed()),
        (b"Red", "{}", malformed()),
        (b"", "not JSON", malformed()),
        (b"\xff", "", malformed()),
        (b"cleared_all", "secret", malformed()),
        (b"moved", "[1,2,3]", malformed()),
        (b"added", "{}", malformed()),
        (b"added", r#"{"itemId":7,"color":"secret"}"#, malformed()),
        (br#"Shop."Painted""#, r#""secret""#, malformed()),
    ];

    for (message_type, body, expected) in cases {
        let message = TestMessage::from_record(&Record::new(message_type, body));
        let change = message.message().variant::<Change>();
        assert!(!format!("{change:?}").contains("secret"), "{change:?}");
        assert_eq!(change.map_err(|e| e.kind()), expected, "{message:?}");
    }
}

#[test]
fn value_without_a_variant_name_is_refused() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Internal {
        A,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type", content = "body")]
    enum Adjacent {
        A(u8),
    }

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        A(String),
    }

    fn check<T: Serialize + serde::de::DeserializeOwned>(value: &T) {
        let expected = format!("{} must be an enum", std::any::type_name::<T>());
        let encoded = Record::variant(value).err();
        let decoded = TestMessage::new("k", "A", "1")
            .message()
            .variant::<T>()
            .err();
        for e in [encoded, decoded].map(|e| e.expect(&expected)) {
            assert_eq!(e.kind(), ErrorKind::Argument);
            assert!(e.to_string().contains(&expected), "{e}");
        }
    }

    check(&Internal::A);
    check(&Adjacent::A(1));
    check(&Untagged::A("A".into()));
    check(&Size { width: 1 });
    check(&Some(Color::Red));
    check(&serde_json::json!({"A": 1}));

    let e = Record::variant(&Change::Moved(1, f64::NAN)).unwrap_err();
    assert!(e.to_string().contains("NaN"), "{e}");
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
