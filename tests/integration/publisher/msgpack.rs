//! The MessagePack codec: RedisEvents vectors, limits and round trips.

use std::{fmt::Debug, sync::mpsc, time::Duration};

use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::{Value, json};
use streamlane::{
    Record,
    handler::Codec,
    handler::typed_owned,
    message::{MessagePack, Scratch},
    publisher::Encode,
};

use crate::support::*;

const CODEC: MessagePack = MessagePack::new();

#[derive(Serialize, Deserialize, PartialEq, Debug)]
#[serde(rename_all = "PascalCase")]
struct Item {
    id: u32,
    name: String,
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct Mixed {
    min: i64,
    max: u64,
    price: f64,
    ok: bool,
    none: Option<u8>,
    list: Vec<i32>,
    inner: Item,
}

fn decode<T: DeserializeOwned>(mut codec: MessagePack, body: &[u8]) -> Result<T, String> {
    codec
        .decode(body, &mut Vec::new())
        .map_err(|e| e.to_string())
}

fn check_vector<T: Serialize + DeserializeOwned + PartialEq + Debug>(vector: &Value) {
    let body = hex::decode(vector["hex"].as_str().unwrap()).unwrap();
    let value: T = serde_json::from_str(vector["value_json"].as_str().unwrap()).unwrap();
    let size = usize::deserialize(&vector["plain_bytes"]).unwrap();
    let codec = CODEC
        .structs_as_arrays(vector["layout"] == "Array")
        .max_decompressed_bytes(size);
    assert_eq!(decode::<T>(codec.clone(), &body).unwrap(), value);
    assert!((0..body.len()).all(|len| decode::<T>(CODEC, &body[..len]).is_err()));

    let mut scratch = Scratch::default();
    let encoded = scratch.encode(&codec, &value).unwrap();
    if vector["lz4"] == false {
        assert_eq!(encoded, body);
        return;
    }

    assert!(encoded.len() < 100);
    assert_eq!(decode::<T>(CODEC, encoded).unwrap(), value);
    let limited = codec.max_decompressed_bytes(size - 1);
    assert!(
        decode::<T>(limited.clone(), &body)
            .unwrap_err()
            .contains("exceeds")
    );

    scratch.encode(&limited, &value).unwrap_err();
    assert_eq!(
        scratch
            .encode(&limited.compress_above(None), &value)
            .unwrap()
            .len(),
        size
    );
}

#[test]
fn redisevents_vectors_decode_and_encode() {
    let file: Value = include_str!("../../../src/wire/vectors/msgpack.json")
        .parse()
        .unwrap();
    let vectors = file["messagepack"].as_array().unwrap();
    assert_eq!(vectors.len(), 9);

    for vector in vectors {
        if vector["name"] == "mixed" {
            check_vector::<Mixed>(vector);
        } else {
            check_vector::<Item>(vector);
        }
    }
}

#[test]
fn hostile_bodies_fail_without_large_allocations() {
    #[derive(Deserialize, PartialEq, Debug)]
    enum Chain {
        N(Box<Self>),
    }

    for (body, expected) in [
        ("c70663ceffffffff00", "exceeds"),
        ("c70663ce00ffffff00", "declared length"),
        ("c70363051001", "declared length"),
        ("92d462ffc40100", "invalid length"),
        ("92d46201c0", "not a binary"),
        ("92d5620101c4021001", "trailing"),
        ("ddffffffff00", "truncated"),
        ("7b7d", "trailing"), // JSON
        (&"81a14e".repeat(100_000), "nested"),
    ] {
        let body = hex::decode(body).unwrap();
        let mut scratch = Vec::new();
        let result: Result<Chain, _> = MessagePack::new().decode(&body, &mut scratch);
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
        assert!(scratch.capacity() < 100);
    }
}

#[test]
fn values_too_deep_to_decode_are_not_encoded() {
    for (depth, is_valid) in [(127, true), (128, false)] {
        let value = (0..depth).fold(json!(1), |inner, _| Value::Array(vec![inner]));
        assert_eq!(CODEC.encode(&value, &mut Vec::new()).is_ok(), is_valid);
    }
}

#[test]
fn every_marker_has_the_same_length_as_in_rmp_serde() {
    for marker in 0..=u8::MAX {
        let mut body = vec![marker];
        while body.len() < 40 && rmp_serde::from_slice::<IgnoredAny>(&body).is_err() {
            body.push(0);
        }
        assert_eq!(
            decode::<IgnoredAny>(CODEC, &body).is_ok(),
            marker != 0xc1,
            "{marker:x}"
        );
    }
}

#[test]
fn each_message_of_a_batch_is_compressed_and_consumed_separately() {
    #[derive(serde::Deserialize)]
    #[serde(transparent)]
    struct Document(Value);

    impl streamlane::MessageType for Document {
        const MESSAGE_TYPE: &'static str = "T";
    }

    let server = server();
    let streams = open(&server.url(), "t", 1);
    let values = [1, 100_000, 2, 2000].map(|n| json!({ "text": "x".repeat(n) }));
    let mut scratch = Scratch::default();
    let bodies = scratch.encode_batch(&CODEC, &values).unwrap();
    let batch: Vec<_> = bodies.map(|body| Record::new("T", body).key("k")).collect();
    let results = streams.publisher("t").unwrap().send_batch(&batch);
    assert!(results.iter().all(Result::is_ok));

    let (sender, received) = mpsc::channel();
    let consumer = worker(&streams, "t").handler_factory(move |_| {
        let sender = sender.clone();
        typed_owned(CODEC, move |Document(value), m| {
            Ok(sender.send((value, m.body()[0] == 0x92))?)
        })
    });
    consumer
        .start()
        .unwrap()
        .drain(Duration::from_secs(30))
        .unwrap();

    assert!(
        received
            .try_iter()
            .eq(values.into_iter().zip([false, true, false, true]))
    );
}

#[test]
fn floats_without_a_fraction_decode_as_integers() {
    #[derive(Deserialize, PartialEq, Debug)]
    #[serde(tag = "kind")]
    enum Tagged {
        A { at: Option<u64>, price: f64 },
    }

    fn convert<T: DeserializeOwned>(value: &impl Serialize) -> Option<T> {
        let codec = CODEC.compress_above(Some(20));
        decode(
            codec.clone(),
            Scratch::default().encode(&codec, value).unwrap(),
        )
        .ok()
    }

    macro_rules! check {
        ($($type:ty)+) => {$(
            assert_eq!(convert::<$type>(&100.0), Some(100));
            assert_eq!(convert::<$type>(&100.0_f32), Some(100));
            for invalid in [0.5, 1e300, -1e300, f64::NAN, f64::INFINITY] {
                assert_eq!(convert::<$type>(&invalid), None, "{invalid}");
            }
        )+};
    }

    check!(u8 u16 u32 u64 u128 usize i8 i16 i32 i64 i128);
    assert_eq!(convert(&1.7e12), Some(1_700_000_000_000_u64));
    assert_eq!(convert(&2_f32.powi(40)), Some(1_u64 << 40));
    assert_eq!(convert(&2_f64.powi(63)), Some(1_u64 << 63));
    assert_eq!(convert(&-(2_f64.powi(63))), Some(i64::MIN));
    assert_eq!(convert::<u64>(&2_f64.powi(64)), None);
    assert_eq!(convert::<i64>(&2_f64.powi(63)), None);
    assert_eq!(convert::<u8>(&256.0), None);
    assert_eq!(convert::<u64>(&-1.0), None);

    let nested = json!({ "list": [{ "kind": "A", "at": 1.7e12, "price": 2.0 }] });
    let at = Some(1_700_000_000_000);
    let price = 2.0;
    let expected =
        std::collections::BTreeMap::from([("list".to_owned(), [Tagged::A { at, price }])]);
    assert_eq!(convert(&nested), Some(expected));

    // A type that accepts floats still receives them.
    assert_eq!(convert(&nested), Some(nested));
    let (_, zero): (u8, f64) = convert(&(1.0, -0.0)).unwrap();
    assert!(zero.is_sign_negative());
}

#[test]
fn undefined_of_javascript_decodes_as_none() {
    #[derive(Deserialize, PartialEq, Debug)]
    struct Note {
        id: String,
        note: Option<String>,
    }

    let body = b"\xde\x00\x02\xa2id\xa1x\xa4note\xd4\x00\x00";
    let id = "x".into();
    let note = None;
    assert_eq!(decode(CODEC, body), Ok(Note { id, note }));
    assert_eq!(decode(CODEC, b"\xd4\x00\x00"), Ok(None::<u8>));

    // In an array, beside an integer that was encoded as a float.
    let body = b"\x92\xd4\x00\x00\xca\x40\x00\x00\x00";
    assert_eq!(decode(CODEC, body), Ok(vec![None, Some(2_u8)]));
    assert!(decode::<u8>(CODEC, b"\xd4\x00\x00").is_err());
    assert!(decode::<Option<u8>>(CODEC, b"\xd4\x01\x00").is_err());
}
