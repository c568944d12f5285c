//! Parses, formats and describes setting values.

use std::{
    fmt::Display,
    marker::PhantomData,
    str::FromStr,
    time::{Duration, SystemTime},
};

use super::{secret::Secret, tls::PemSource, url::ConnectionString};
use crate::{
    runtime::{clock, clock::IsoTimestamp},
    wire::DEFAULT_PREFIX,
};

/// The value type and limits of a setting.
pub(crate) trait SettingCodec {
    type Value;
    const LIST: bool = false;
    const SECRET: bool = false;

    /// Describes the allowed values, as a phrase that follows "expected".
    fn allowed(&self) -> String;

    fn unit(&self) -> &'static str {
        ""
    }

    /// Returns `None` for an invalid value.
    fn read(&self, text: &str) -> Option<Self::Value>;

    /// Returns one string per value or list item, and none if unset.
    fn write(&self, value: &Self::Value) -> Vec<String>;

    /// Like `write`, with secrets masked.
    fn show(&self, value: &Self::Value) -> Vec<String> {
        self.write(value)
    }

    fn put(&self, slot: &mut Self::Value, item: Option<usize>, text: &str) -> bool {
        match (item, self.read(text)) {
            (None, Some(value)) => {
                *slot = value;
                true
            }
            _ => false,
        }
    }
}

pub(crate) const fn is_list<C: SettingCodec>(_: &C) -> bool {
    C::LIST
}

pub(crate) const fn is_secret<C: SettingCodec>(_: &C) -> bool {
    C::SECRET
}

/// An integer with a unit, a minimum and a maximum.
pub(crate) struct Integer<T>(pub(crate) &'static str, pub(crate) T, pub(crate) T);

impl<T: Copy + PartialOrd + Display + FromStr> SettingCodec for Integer<T> {
    type Value = T;

    fn allowed(&self) -> String {
        format!("an integer from {} to {}", self.1, self.2)
    }

    fn unit(&self) -> &'static str {
        self.0
    }

    fn read(&self, text: &str) -> Option<T> {
        let n = text.trim().parse().ok()?;
        (self.1 <= n && n <= self.2).then_some(n)
    }

    fn write(&self, value: &T) -> Vec<String> {
        vec![value.to_string()]
    }
}

/// A value without a unit or limits of its own.
pub(crate) struct Scalar<T> {
    allowed: &'static str,
    read: fn(&str) -> Option<T>,
    write: fn(&T) -> String,
}

pub(crate) const FLAG: Scalar<bool> = Scalar {
    allowed: "true or false",
    read: |text| text.trim().to_ascii_lowercase().parse().ok(),
    write: bool::to_string,
};
pub(crate) const FRACTION: Scalar<f64> = Scalar {
    allowed: "a number from 0 to 1",
    read: |text| text.trim().parse().ok().filter(|n| (0.0..=1.0).contains(n)),
    write: f64::to_string,
};
pub(crate) const STRING: Scalar<String> = Scalar {
    allowed: "a string",
    read: |text| Some(text.into()),
    write: String::clone,
};
/// The Redis key prefix. A blank value selects the default. Braces would become the hash tag of every key.
pub(crate) const PREFIX: Scalar<String> = Scalar {
    allowed: "a string without braces",
    read: |text| match text.trim() {
        "" => Some(DEFAULT_PREFIX.into()),
        _ => (!text.contains(['{', '}'])).then(|| text.into()),
    },
    write: String::clone,
};
pub(crate) const TIMESTAMP: Scalar<SystemTime> = Scalar {
    allowed: "a date and time with offset, such as 2026-01-31T08:00:00Z",
    read: |text| clock::parse_timestamp(text.trim()).ok(),
    write: |time| IsoTimestamp(*time).to_string(),
};

impl<T> SettingCodec for Scalar<T> {
    type Value = T;

    fn allowed(&self) -> String {
        self.allowed.into()
    }

    fn read(&self, text: &str) -> Option<T> {
        (self.read)(text)
    }

    fn write(&self, value: &T) -> Vec<String> {
        vec![(self.write)(value)]
    }
}

/// A duration, written as a bounded integer in a fixed unit.
pub(crate) struct DurationCodec {
    nanos: u64,
    limits: Integer<u64>,
}

pub(crate) const fn millis(min: u64, max: u64) -> DurationCodec {
    DurationCodec {
        nanos: 1_000_000,
        limits: Integer("milliseconds", min, max),
    }
}

pub(crate) const fn seconds(min: u64, max: u64) -> DurationCodec {
    DurationCodec {
        nanos: 1_000_000_000,
        limits: Integer("seconds", min, max),
    }
}

pub(crate) const fn micros(min: u64, max: u64) -> DurationCodec {
    DurationCodec {
        nanos: 1000,
        limits: Integer("microseconds", min, max),
    }
}

impl SettingCodec for DurationCodec {
    type Value = Duration;

    fn allowed(&self) -> String {
        self.limits.allowed()
    }

    fn unit(&self) -> &'static str {
        self.limits.unit()
    }

    fn read(&self, text: &str) -> Option<Duration> {
        let n = self.limits.read(text)?;
        Some(Duration::from_nanos(n.checked_mul(self.nanos)?))
    }

    fn write(&self, value: &Duration) -> Vec<String> {
        // Round up so that a short duration never becomes zero.
        vec![value.as_nanos().div_ceil(self.nanos.into()).to_string()]
    }
}

/// A string that may contain a secret, which the `Display` implementation of `T` masks.
pub(crate) struct Masked<T> {
    allowed: &'static str,
    reveal: fn(&T) -> String,
}

pub(crate) const PASSWORD: Masked<Secret> = Masked {
    allowed: "a string",
    reveal: |password| password.reveal().into(),
};
pub(crate) const PEM: Masked<PemSource> = Masked {
    allowed: "the path of a PEM file, or PEM text",
    reveal: PemSource::reveal,
};
pub(crate) const ADDRESS: Masked<ConnectionString> = Masked {
    allowed: "a redis:// URL or host:port,name=value,...",
    reveal: |address| address.reveal().into(),
};

impl<T: From<String> + Display> SettingCodec for Masked<T> {
    type Value = T;
    const SECRET: bool = true;

    fn allowed(&self) -> String {
        self.allowed.into()
    }

    fn read(&self, text: &str) -> Option<T> {
        Some(text.to_owned().into())
    }

    fn write(&self, value: &T) -> Vec<String> {
        vec![(self.reveal)(value)]
    }

    fn show(&self, value: &T) -> Vec<String> {
        vec![value.to_string()]
    }
}

pub(crate) struct StringList;

impl SettingCodec for StringList {
    type Value = Vec<String>;
    const LIST: bool = true;

    fn allowed(&self) -> String {
        "a list of strings, indexed from 0".into()
    }

    fn read(&self, _: &str) -> Option<Vec<String>> {
        None
    }

    fn write(&self, value: &Vec<String>) -> Vec<String> {
        value.clone()
    }

    fn put(&self, slot: &mut Vec<String>, item: Option<usize>, text: &str) -> bool {
        match item {
            Some(i) if i < slot.len() => slot[i] = text.into(),
            Some(i) if i == slot.len() => slot.push(text.into()),
            _ => return false,
        }
        true
    }
}

/// The variants of an enum made by `choices!`.
pub(crate) trait Named: Copy + PartialEq + 'static {
    const ALL: &'static [(&'static str, Self)];
    /// Other spellings that are accepted as input.
    const ALIASES: &'static [(&'static str, Self)];
}

/// A case-insensitive enum variant name.
pub(crate) struct Choice<T>(PhantomData<T>);

pub(crate) const fn choice<T: Named>() -> Choice<T> {
    Choice(PhantomData)
}

impl<T: Named> SettingCodec for Choice<T> {
    type Value = T;

    fn allowed(&self) -> String {
        let names: Vec<_> = T::ALL.iter().map(|(name, _)| *name).collect();
        format!("one of {}", names.join(", "))
    }

    fn read(&self, text: &str) -> Option<T> {
        let same = |name: &str| name.eq_ignore_ascii_case(text.trim());
        T::ALL
            .iter()
            .chain(T::ALIASES)
            .find(|(n, _)| same(n))
            .map(|(_, value)| *value)
    }

    fn write(&self, value: &T) -> Vec<String> {
        let names = T::ALL.iter().filter(|(_, v)| v == value);
        names.map(|(name, _)| (*name).into()).collect()
    }
}

/// A value that may be unset; blank counts as unset.
pub(crate) struct Opt<C>(pub(crate) C);

impl<C: SettingCodec> SettingCodec for Opt<C> {
    type Value = Option<C::Value>;
    const SECRET: bool = C::SECRET;

    fn allowed(&self) -> String {
        self.0.allowed()
    }

    fn unit(&self) -> &'static str {
        self.0.unit()
    }

    fn read(&self, text: &str) -> Option<Self::Value> {
        if text.trim().is_empty() {
            return Some(None);
        }
        self.0.read(text).map(Some)
    }

    fn write(&self, value: &Self::Value) -> Vec<String> {
        value.iter().flat_map(|v| self.0.write(v)).collect()
    }

    fn show(&self, value: &Self::Value) -> Vec<String> {
        value.iter().flat_map(|v| self.0.show(v)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_range_checked() {
        let c = Integer("messages", 1u32, 100);
        for (text, value) in [
            ("1", Some(1)),
            (" 100 ", Some(100)),
            ("0", None),
            ("101", None),
            ("-1", None),
            ("4294967297", None),
            ("1.5", None),
            ("", None),
            ("ten", None),
        ] {
            assert_eq!(c.read(text), value, "{text:?}");
        }
        assert_eq!(c.allowed(), "an integer from 1 to 100");
    }

    #[test]
    fn fraction_must_be_between_zero_and_one() {
        for (text, value) in [
            ("0", Some(0.0)),
            (" 0.8", Some(0.8)),
            ("1", Some(1.0)),
            ("1.01", None),
            ("-0.1", None),
            ("80%", None),
            ("NaN", None),
            ("", None),
        ] {
            assert_eq!(FRACTION.read(text), value, "{text:?}");
        }
        assert_eq!(FRACTION.write(&0.8), ["0.8"]);
    }

    #[test]
    fn park_is_an_alias_of_dead_letter() {
        let codec = choice::<crate::config::OnError>();
        for text in ["Park", " park", "DeadLetter"] {
            assert_eq!(codec.write(&codec.read(text).unwrap()), ["DeadLetter"]);
        }
    }

    #[test]
    fn durations_round_up() {
        let c = millis(0, 5000);
        assert_eq!(c.write(&Duration::from_micros(1)), ["1"]);
        assert_eq!(c.write(&Duration::from_micros(1500)), ["2"]);
        assert_eq!(c.read("1500"), Some(Duration::from_millis(1500)));
        assert_eq!(micros(0, 9).read("9"), Some(Duration::from_micros(9)));
        assert_eq!(seconds(0, u64::MAX).read("18446744073709551615"), None);
        assert_eq!(c.read(&c.write(&Duration::MAX)[0]), None);
    }

    #[test]
    fn parses_booleans_timestamps_and_lists() {
        assert_eq!(FLAG.read(" True"), Some(true));
        assert_eq!(FLAG.read("FALSE"), Some(false));
        assert_eq!(FLAG.read("1"), None);
        let t = TIMESTAMP.read("2026-01-31T10:00:00+02:00").unwrap();
        assert_eq!(TIMESTAMP.write(&t), ["2026-01-31T08:00:00.0000000+00:00"]);
        assert_eq!(TIMESTAMP.read("2026-01-31"), None);
        let mut list = vec![];
        assert!(StringList.put(&mut list, Some(0), "a"));
        assert!(!StringList.put(&mut list, Some(2), "c"));
        assert!(StringList.put(&mut list, Some(0), "b"));
        assert!(!StringList.put(&mut list, None, "b"));
        assert_eq!(list, ["b"]);
    }

    #[test]
    fn blank_means_unset_or_default_prefix() {
        assert_eq!(Opt(STRING).read("  "), Some(None));
        assert_eq!(Opt(Integer("", 0u32, 9)).read(""), Some(None));
        assert_eq!(PREFIX.read(" ").as_deref(), Some("re:"));
        assert_eq!(PREFIX.read(" x ").as_deref(), Some(" x "));
        assert_eq!(PREFIX.read("a{b"), None);
    }
}
