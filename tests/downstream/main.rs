//! Uses streamlane in a program that enables more features of its dependencies.
//!
//! Cargo builds each crate once, with the features that any dependent requests. These tests cover the
//! behaviour that such a feature could change. They also run the guide's examples that need another crate.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    net::TcpStream,
    sync::{Arc, mpsc},
    time::Duration,
};

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, value::RawValue};
use streamlane::{
    MessageType, Record, Settings, Streams,
    event_sourcing::{Event, RedisViewStore, ViewStore},
    handler::{Codec, typed_owned},
    message::{Json, MessagePack, Scratch},
    testing::PrivateServer,
};

mod settings;
mod sql_outbox;
mod sql_sink;
#[path = "../support/tls.rs"]
#[allow(dead_code)]
mod tls;

const TIMEOUT: Duration = Duration::from_secs(30);

/// serde buffers a tagged enum, and `arbitrary_precision` turns a buffered float into a map.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
#[serde(tag = "kind")]
enum Price {
    Fixed { amount: f64 },
}

impl MessageType for Price {
    const MESSAGE_TYPE: &'static str = "Price";
}

const PRICE: Price = Price::Fixed { amount: 0.3 };

fn decode<T: DeserializeOwned>(json: &str) -> Option<T> {
    Json::default()
        .decode(json.as_bytes(), &mut Vec::new())
        .ok()
}

fn connect() -> (PrivateServer, Streams) {
    let server = PrivateServer::start().unwrap();
    let streams = Streams::connect(server.url()).unwrap();
    (server, streams)
}

/// Publishes [`PRICE`] with each codec and checks that a consumer receives it.
fn assert_round_trip(streams: &Streams, topic: &str) {
    let (sender, received) = mpsc::channel();
    let json = format!("{topic}-json");
    let packed = format!("{topic}-packed");
    let handler = move |price: Price, _: &streamlane::Message<'_>| Ok(sender.send(price)?);
    let codec = MessagePack::new().compress_above(Some(0));
    let publisher = |topic| streams.publisher(topic).unwrap();
    publisher(&json)
        .send(&Record::typed(&PRICE).unwrap())
        .unwrap();

    let mut scratch = Scratch::default();
    publisher(&packed)
        .publish("k", "Price", scratch.encode(&codec, &PRICE).unwrap())
        .unwrap();
    let consumer = |topic| streams.consumer(topic).name("c");
    let _json = consumer(&json)
        .json_handler(handler.clone())
        .start()
        .unwrap();
    let _packed = consumer(&packed)
        .handler_factory(move |_| typed_owned(codec.clone(), handler.clone()))
        .start()
        .unwrap();

    for _ in 0..2 {
        assert_eq!(received.recv_timeout(TIMEOUT), Ok(PRICE));
    }
}

#[test]
fn messages_round_trip() {
    let (_server, streams) = connect();
    assert_round_trip(&streams, "prices");
}

#[test]
fn tls_works_before_and_after_the_application_installs_a_provider() {
    let pki = tls::Pki::new();
    let server = pki.server().start().unwrap();
    let settings = pki.trust(Settings::default().url(server.tcp_url()));
    assert_round_trip(&Streams::open(settings.clone()).unwrap(), "default");
    assert!(CryptoProvider::get_default().is_none());

    aws_lc_rs::default_provider().install_default().unwrap();
    let streams = Streams::open(settings).unwrap();
    let _session = streams.admin().session().unwrap();
    let references = Arc::strong_count(CryptoProvider::get_default().unwrap());
    assert!(references > 1, "no connection uses the installed provider");
    assert_round_trip(&streams, "installed");
}

#[test]
fn settings_accept_every_unambiguous_number() {
    let json = r#"{"max_message_bytes": 2e3, "topics": {"t": {"max_len": 5000.0, "clamp_release_threshold": 0.25}}}"#;
    let quoted = r#"{"max_message_bytes": "2000", "topics": {"t": {"max_len": "5000", "clamp_release_threshold": "0.25"}}}"#;
    let [json, quoted] = [json, quoted].map(|text| serde_json::from_str::<Settings>(text).unwrap());
    assert_eq!(json, quoted);

    // This may mean 50 or 50,000.
    let ambiguous = r#"{"topics": {"t": {"max_len": 50.000}}}"#;
    let e = serde_json::from_str::<Settings>(ambiguous).unwrap_err();
    assert!(e.to_string().contains("max_len"), "{e}");
}

#[test]
fn json_numbers_are_exact() {
    for text in ["0.3", "1.1e-7", "123456.789", "-0.0", "1e40"] {
        let bits = decode::<f64>(text).map(f64::to_bits);
        assert_eq!(bits, text.parse().map(f64::to_bits).ok(), "{text}");
        let tagged = decode(&format!(r#"{{"kind":"Fixed","amount":{text}}}"#));
        let amount = text.parse().unwrap();
        assert_eq!(tagged, Some(Price::Fixed { amount }), "{text}");
    }

    let mixed = r#"["1, \"2\\", true, null, 7, {"3": 0.3}, 0.7]"#;
    let expected = (
        "1, \"2\\".to_owned(),
        true,
        (),
        7,
        BTreeMap::from([(3, 0.3)]),
        0.7,
    );
    assert_eq!(decode(mixed), Some(expected));
    assert_eq!(decode::<f64>("1e400"), None);
    assert_eq!(decode(&u128::MAX.to_string()), Some(u128::MAX));
    assert_eq!(decode(&"9".repeat(40)), Some(1e40));
    assert_eq!(decode::<u128>(&"9".repeat(40)), None);
}

#[test]
fn json_values_keep_what_the_application_enabled() {
    let json = r#"{"z":0.10000000000000000000001,"a":[1e400]}"#;
    let expected = serde_json::from_str::<Value>(json).unwrap().to_string();
    assert_eq!(decode::<Value>(json).unwrap().to_string(), expected);
    assert_eq!(decode::<Box<RawValue>>("[1, 2]").unwrap().get(), "[1, 2]");
}

#[test]
fn json_depth_stays_limited() {
    let json = "[".repeat(100_000) + &"]".repeat(100_000);
    assert_eq!(decode::<Value>(&json), None);
}

#[test]
fn stored_events_and_views_round_trip() {
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    enum Change {
        Priced { price: Price },
    }

    let event = Change::Priced { price: PRICE };
    let (name, body) = event.to_parts().unwrap();
    assert_eq!(
        Change::from_parts(name.as_bytes(), &body).unwrap(),
        Some(event)
    );

    let (_server, streams) = connect();
    let views = RedisViewStore::new(streams.outbox("t").unwrap(), "shop", "prices").unwrap();
    views.set("tea", &PRICE).unwrap();
    assert_eq!(views.get("tea").unwrap(), Some(PRICE));
    assert_eq!(views.list().unwrap()["tea"], PRICE);
}

#[test]
fn status_fields_are_sorted() {
    let (_server, streams) = connect();
    let http = streams.serve_http("127.0.0.1:0").unwrap();
    let mut socket = TcpStream::connect(http.addr()).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(b"GET /status HTTP/1.0\r\n\r\n").unwrap();

    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    let status: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    for object in [&status, &status["health"]] {
        assert!(object.as_object().unwrap().keys().is_sorted(), "{status}");
    }
}
