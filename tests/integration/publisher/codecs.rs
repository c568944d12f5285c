//! Publishing with custom codecs, and the values that JSON rejects.

use std::{collections::BTreeMap, error::Error as StdError};

use serde::Serialize;
use streamlane::{
    ErrorKind, MessageType, Record,
    message::{Json, Scratch},
    publisher::Encode,
};

use crate::support::*;

/// Does not implement `Serialize`.
struct Letter(u8);

struct Uppercase;

impl Encode<Letter> for Uppercase {
    fn encode(
        &self,
        value: &Letter,
        out: &mut Vec<u8>,
    ) -> Result<(), Box<dyn StdError + Send + Sync>> {
        out.push(value.0.to_ascii_uppercase());
        if !value.0.is_ascii_alphabetic() {
            return Err("not a letter".into());
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Price(f64);

impl MessageType for Price {
    const MESSAGE_TYPE: &'static str = "Price";
}

#[test]
fn every_path_encodes_values_and_rejects_invalid_ones() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let shared = streams.publisher("t").unwrap();
    let mut scratch = Scratch::default();

    let rejected = Some(ErrorKind::Argument);
    for (price, letter, expected) in [(f64::NAN, b'?', rejected), (1.5, b'a', None)] {
        let price = Price(price);
        let letters = [b'b', letter].map(Letter);

        let errors = [
            Record::typed(&price).and_then(|r| shared.send(&r)).err(),
            scratch
                .encode(&Json::default(), &price)
                .and_then(|body| shared.publish("k", "T", body))
                .err(),
            scratch
                .encode(&Uppercase, &letters[1])
                .and_then(|body| shared.publish("k", "T", body))
                .err(),
            scratch
                .encode_batch(&Uppercase, &letters)
                .map(|bodies| {
                    let records: Vec<_> = bodies.map(|body| Record::new("T", body)).collect();
                    shared.send_batch(&records)
                })
                .err(),
        ];
        assert_eq!(errors.map(|e| e.map(|e| e.kind())), [expected; 4]);
    }
    assert_eq!(stored_bodies(&server, "t", 0).join(" "), "1.5 1.5 A B A");
}

#[test]
fn json_rejects_non_finite_floats_at_any_depth() {
    #[derive(Serialize)]
    struct Newtype(f32);

    #[derive(Serialize)]
    struct Pair(Option<u8>, Newtype);

    #[derive(Serialize)]
    struct Named {
        pair: Pair,
    }

    #[derive(Serialize)]
    enum Shape {
        Newtype(Vec<Option<f64>>),
        Tuple(u128, BTreeMap<u8, ((), f32)>),
        Struct { named: Named },
    }

    for x in [1.5, f32::MAX, f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
        let pair = Pair(None, Newtype(x));
        for shape in [
            Shape::Newtype(vec![None, Some(x.into())]),
            Shape::Tuple(u128::MAX, [(1, ((), x))].into()),
            Shape::Struct {
                named: Named { pair },
            },
        ] {
            let expected = x.is_finite().then(|| serde_json::to_vec(&shape).unwrap());
            assert_eq!(
                Record::json("T", &shape).as_ref().map(Record::body).ok(),
                expected.as_deref()
            );
        }
    }
}
