//! Checks that every encoder and decoder accepts the same depth.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Json, Scratch, decode_owned, encode_variant, variant::VariantSeed};

#[derive(Serialize, Deserialize)]
enum Event {
    Whole(Value),
    Field { inner: Value },
}

/// Returns values with `depth` levels, each with whether that is allowed.
fn cases() -> Vec<(Value, bool)> {
    let in_array = |inner| Value::Array(vec![inner]);
    let in_object = |inner| Value::Object([("inner".to_owned(), inner)].into_iter().collect());

    let mut cases = Vec::new();
    for (depth, is_valid) in [(127, true), (128, false), (200, false)] {
        for innermost in [json!([1]), json!([]), json!({})] {
            for wrap in [in_array, in_object] {
                let inner = (2..depth).fold(innermost.clone(), |inner, _| wrap(inner));
                cases.push((in_object(inner), is_valid));
            }
        }
    }

    // Siblings do not add up.
    cases.push((in_object(vec![json!([{}]); 200].into()), true));
    cases
}

#[test]
fn json_decoders_have_the_limit_of_serde_json() {
    for (value, is_valid) in cases() {
        let json = serde_json::to_vec(&value).unwrap();
        let variant = |name| VariantSeed::<Event>::find(name).unwrap().unwrap();
        let results = [
            decode_owned::<Value>(&json).is_ok(),
            Scratch::default().decode::<Value>(&json).is_ok(),
            variant(b"Whole").decode(&json).is_ok(),
            variant(b"Field").decode(&json).is_ok(),
        ];
        assert_eq!(results, [is_valid; 4], "{value}");
    }
}

#[test]
fn json_encoders_reject_what_decoders_would() {
    for (value, is_valid) in cases() {
        let json = Json::default();
        let variant = |event: Event| {
            encode_variant(&event, |fields| {
                Scratch::default().encode(&json, fields).map(drop)
            })
        };
        let inner = value["inner"].clone();
        let results = [
            Scratch::default().encode(&json, &value).is_ok(),
            variant(Event::Whole(value.clone())).is_ok(),
            variant(Event::Field { inner }).is_ok(),
        ];
        assert_eq!(results, [is_valid; 3], "{value}");
    }
}

#[cfg(feature = "msgpack")]
#[test]
fn message_pack_has_the_same_limit() {
    let codec = super::MessagePack::new();
    for (value, is_valid) in cases() {
        let body = rmp_serde::to_vec(&value).unwrap();
        let results = [
            Scratch::default().encode(&codec, &value).is_ok(),
            codec.parse::<Value>(&body, &mut Vec::new()).is_ok(),
        ];
        assert_eq!(results, [is_valid; 2], "{value}");
    }
}
