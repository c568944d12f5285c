//! Compares JSON decoding with `serde_json`. Shared by the property test and the `json` fuzz target.
#![allow(dead_code, reason = "fields are compared through `Debug`")]

use std::{any::type_name, collections::BTreeMap, fmt::Debug};

use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

use super::scratch::Scratch;

#[derive(Deserialize, Debug)]
struct Record<T> {
    a: Option<T>,
}

#[derive(Deserialize, Debug)]
struct Flattened {
    a: Option<u128>,
    #[serde(flatten)]
    rest: BTreeMap<String, Untagged>,
}

#[derive(Deserialize, Debug)]
#[serde(rename_all = "lowercase")]
enum Tagged {
    A,
    B(f32),
    C(Value, Value),
    D { a: Value },
}

#[derive(Deserialize, Debug)]
#[serde(untagged)]
enum Untagged {
    Integer(i64),
    Float(f32),
    Other(Value),
}

/// Panics if `serde_json` decodes `json` into one of many types and [`Scratch`] does not produce the same value.
pub(crate) fn check(json: &[u8]) {
    let mut scratch = Scratch::default();
    macro_rules! compare_as {
        ($($type:ty),+) => {$(compare::<$type>(json, &mut scratch);)+};
    }
    compare_as! {
        Value, IgnoredAny, (), bool, u8, i64, u64, i128, u128, f32, f64, char, String, &str, &[u8],
        Vec<f32>, (IgnoredAny, Value), Record<Value>, Record<&str>, Flattened, Tagged, Untagged,
        BTreeMap<i128, Value>, BTreeMap<bool, Value>
    }
}

fn compare<'a, T: Deserialize<'a> + Debug>(json: &'a [u8], scratch: &'a mut Scratch) {
    let actual = scratch.decode::<T>(json);
    let expected = serde_json::from_slice::<T>(json);
    if expected.is_ok() {
        let input = json.escape_ascii();
        let name = type_name::<T>();
        // Unlike `==`, `Debug` distinguishes 0.0 from -0.0.
        assert_eq!(
            format!("{actual:?}"),
            format!("{expected:?}"),
            "{input} as {name}"
        );
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;

    const EDGE_CASES: &[&str] = &[
        "20000000000000000000",
        "-9223372036854775809",
        "340282366920938463463374607431768211456",
        "1152921573326323713",
        "-0",
        "7.038531e-26",
        "1.00000005960464478",
        "7.006492321624086e-46",
        "3.4028235677973366e38",
        "1e999",
        "null",
        "true",
        r#""a""#,
        r#""\ud800""#,
        r#"{"true":1}"#,
        r#"{"d":[1]}"#,
        r#"{"z":1e999,"a":"x"}"#,
    ];

    fn document() -> impl Strategy<Value = String> {
        let regex = |pattern| proptest::string::string_regex(pattern).unwrap();
        let leaf = prop_oneof![
            select(EDGE_CASES).prop_map(String::from),
            regex(r"-?(0|[1-9][0-9]{0,40})"),
            regex(r"-?(0|[1-9][0-9]{0,20})(\.[0-9]{1,22})?(e-?[0-9]{1,3})?"),
            regex(r#""([abé]|\\[n"/]|\\u[0d][08c][0-9a-f]{2}){0,4}""#),
        ];

        leaf.prop_recursive(3, 12, 3, |value| {
            let key = select(&["a", "b", "c", "d", "true", "-0", "17"][..]);
            let entry = (key, value.clone()).prop_map(|(k, v)| format!("\"{k}\": {v}"));
            prop_oneof![
                vec(value, 0..3).prop_map(|items| format!("[{}]", items.join(","))),
                vec(entry, 0..3).prop_map(|entries| format!("{{{}}}", entries.join(","))),
            ]
        })
    }

    proptest! {
        #[test]
        fn generated_documents_match_serde_json(json in document()) {
            check(json.as_bytes());
        }
    }

    #[test]
    fn edge_cases_match_serde_json() {
        for json in EDGE_CASES {
            check(json.as_bytes());
        }
        check(b"{\"z\":\"\xff\"}");
        check(format!("{{\"z\":{}{}}}", "[".repeat(2000), "]".repeat(2000)).as_bytes());
    }

    /// `serde_json` cannot borrow an escaped string, so the fallback cannot make this test pass.
    #[test]
    fn escaped_strings_are_borrowed_next_to_any_value() {
        type Row<'a> = (u128, f64, BTreeMap<bool, Vec<Tagged>>, Record<&'a str>);
        let json =
            br#"[20000000000000000000,-0,{"true":["a",{"b":1.5}]},{"z":[[],{"y":{}}],"a":"\n"}]"#;
        let mut scratch = Scratch::default();
        let row: Row<'_> = scratch.decode(json).unwrap();
        assert_eq!((row.0, row.3.a), (20_000_000_000_000_000_000, Some("\n")));
    }

    #[test]
    fn errors_name_the_type_and_position_but_not_string_values() {
        for (json, expected, column) in [
            (r#"{"a":"secret"}"#, "expected u8", 13),
            (r#"{"a":300}"#, "expected u8", 8),
            (r#"{"a":"#, "Record<u8>", 5),
        ] {
            let e = Scratch::default()
                .decode::<Record<u8>>(json.as_bytes())
                .unwrap_err();
            let text = e.to_string();
            assert!(text.contains(expected) && !text.contains("secret"), "{e}");
            assert_eq!((e.line(), e.column()), (1, column), "{e}");
        }
    }
}
