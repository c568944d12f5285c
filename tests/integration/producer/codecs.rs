//! Publishing with custom codecs, and the values that JSON rejects.

use std::{collections::BTreeMap, error::Error as StdError};

use serde::Serialize;
use streamlane::{
    ErrorKind,
    message::{Json, Scratch},
    producer::{Encode, Enqueue, Publish, Record, WithType},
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
        Ok(value
            .0
            .is_ascii_alphabetic()
            .then_some(())
            .ok_or("not a letter")?)
    }
}

/// Publishes `value` on each of the nine paths.
fn publish_everywhere<V>(
    streams: &streamlane::Streams,
    codec: &impl Encode<V>,
    value: &V,
) -> [Option<ErrorKind>; 9] {
    let (shared, buffered) = (
        streams.publisher("t").unwrap(),
        streams.buffered("t").unwrap(),
    );
    let (mut dedicated, outbox) = (shared.dedicated(), streams.outbox("t").unwrap());
    let (typed, mut scratch) = (WithType("T", value), Scratch::default());
    let errors = [
        shared.publish_with(codec, "k", &typed).err(),
        shared
            .publish_batch_with(codec, &[("k", typed)])
            .remove(0)
            .err(),
        dedicated.publish_with(codec, "k", &typed).err(),
        dedicated
            .publish_batch_with(codec, &[("k", typed)])
            .remove(0)
            .err(),
        buffered.enqueue_with(codec, "k", &typed).err(),
        Publish::publish_with(&shared, codec, "k", &typed).err(),
        Enqueue::enqueue_with(&buffered, codec, "k", &typed).err(),
        scratch
            .encode(codec, value)
            .and_then(|body| shared.message("T", body).publish())
            .err(),
        scratch
            .encode(codec, value)
            .and_then(|body| {
                outbox
                    .transaction()
                    .publish(Record::new("T", body))
                    .commit()
            })
            .err(),
    ];
    let _ = buffered.flush(HOUR);
    errors.map(|e| e.map(|e| e.kind()))
}

#[test]
fn every_path_encodes_values_and_rejects_invalid_ones() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let rejected = [Some(ErrorKind::Argument); 9];
    assert_eq!(
        publish_everywhere(&streams, &Uppercase, &Letter(b'?')),
        rejected
    );
    assert_eq!(
        publish_everywhere(&streams, &Json::default(), &f64::NAN),
        rejected
    );
    assert_eq!(
        publish_everywhere(&streams, &Uppercase, &Letter(b'a')),
        [None; 9]
    );
    let letters = b"b?c".map(Letter);
    let batch = letters
        .each_ref()
        .map(|letter| ("k", WithType("T", letter)));
    let results = streams
        .publisher("t")
        .unwrap()
        .publish_batch_with(&Uppercase, &batch);
    assert!(matches!(results[..], [Ok(_), Err(_), Ok(_)]));
    assert_eq!(stored_bodies(&server, "t", 0).concat(), "AAAAAAAAABC");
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
                Scratch::default().encode_json(&shape).ok(),
                expected.as_deref()
            );
        }
    }
}
