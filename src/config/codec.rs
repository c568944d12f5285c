//! Parses, formats and describes setting values.

use std::{fmt, str::FromStr, time::Duration};

use super::{
    secret::Secret,
    tls::PemSource,
    units::{parse_duration, parse_size},
    url::ConnectionString,
};
use crate::wire::Keys;

pub(super) const MILLISECOND: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const HOUR: Duration = Duration::from_hours(1);
pub(super) const DAY: Duration = Duration::from_hours(24);
pub(super) const TEN_YEARS: Duration = Duration::from_hours(3650 * 24);

/// The value type and limits of a setting.
pub(super) trait SettingCodec {
    type Value;

    /// Describes the allowed values, as a phrase that follows "expected".
    fn allowed(&self) -> String;

    /// Returns whether the exact spelling of a value matters, so that a document must have it as a string.
    fn is_text(&self) -> bool {
        false
    }

    /// Returns `None` for an invalid value.
    fn read(&self, text: &str) -> Option<Self::Value>;

    /// Returns one string per value or list item, and none if unset.
    fn write(&self, value: &Self::Value) -> Vec<String>;

    /// The inverse of `write`.
    fn read_all(&self, values: &[String]) -> Option<Self::Value> {
        match values {
            [text] => self.read(text),
            _ => None,
        }
    }

    /// Like `write`, with secrets masked.
    fn show(&self, value: &Self::Value) -> Vec<String> {
        self.write(value)
    }
}

/// A value that is written as it displays.
pub(super) struct Scalar<T> {
    pub(super) allowed: fn() -> String,
    pub(super) read: fn(&str) -> Option<T>,
}

pub(super) const FLAG: Scalar<bool> = Scalar {
    allowed: || "true or false".into(),
    read: |text| text.trim().to_ascii_lowercase().parse().ok(),
};
pub(super) const FRACTION: Scalar<f64> = Scalar {
    allowed: || "a number from 0 to 1".into(),
    read: |text| text.trim().parse().ok().filter(|n| (0.0..=1.0).contains(n)),
};

impl<T: fmt::Display> SettingCodec for Scalar<T> {
    type Value = T;

    fn allowed(&self) -> String {
        (self.allowed)()
    }

    fn read(&self, text: &str) -> Option<T> {
        (self.read)(text)
    }

    fn write(&self, value: &T) -> Vec<String> {
        vec![value.to_string()]
    }
}

/// A string that is used verbatim.
pub(super) struct Text {
    allowed: &'static str,
    is_valid: fn(&str) -> bool,
}

pub(super) const STRING: Text = Text {
    allowed: "a string",
    is_valid: |_| true,
};
pub(super) const PREFIX: Text = Text {
    allowed: "a non-blank string with braces only around one hash tag",
    is_valid: |text| !text.trim().is_empty() && Keys::with_prefix(text).is_ok(),
};

impl SettingCodec for Text {
    type Value = String;

    fn allowed(&self) -> String {
        self.allowed.into()
    }

    fn is_text(&self) -> bool {
        true
    }

    fn read(&self, text: &str) -> Option<String> {
        (self.is_valid)(text).then(|| text.into())
    }

    fn write(&self, value: &String) -> Vec<String> {
        vec![value.clone()]
    }
}

/// A value with a minimum and a maximum.
pub(super) struct Bounded<T> {
    noun: &'static str,
    min: T,
    max: T,
    parse: fn(&str) -> Option<T>,
    format: fn(T) -> String,
}

pub(super) fn integer<T: FromStr + fmt::Display>(min: T, max: T) -> Bounded<T> {
    Bounded {
        noun: "an integer",
        min,
        max,
        parse: |text| text.parse().ok(),
        format: |n| n.to_string(),
    }
}

pub(super) const SIZE_NOUN: &str = "a size";

/// A number of bytes, such as `4096` or `256MiB`.
pub(super) fn size<T: TryFrom<u64> + Into<u64>>(min: T, max: T) -> Bounded<T> {
    Bounded {
        noun: SIZE_NOUN,
        min,
        max,
        parse: |text| parse_size(text)?.try_into().ok(),
        format: |bytes| FormattedSize(bytes.into()).to_string(),
    }
}

/// A duration such as `250ms` or `1h30m`.
pub(super) fn duration(min: Duration, max: Duration) -> Bounded<Duration> {
    Bounded {
        noun: "a duration",
        min,
        max,
        parse: parse_duration,
        format: |time| FormattedDuration(time).to_string(),
    }
}

impl<T: Copy + PartialOrd> SettingCodec for Bounded<T> {
    type Value = T;

    fn allowed(&self) -> String {
        let min = (self.format)(self.min);
        let max = (self.format)(self.max);
        format!("{} from {min} to {max}", self.noun)
    }

    fn read(&self, text: &str) -> Option<T> {
        (self.parse)(text.trim()).filter(|value| (self.min..=self.max).contains(value))
    }

    fn write(&self, value: &T) -> Vec<String> {
        vec![(self.format)(*value)]
    }
}

/// A number of calls per period, such as `20/1s`.
pub(super) struct Rate;

impl SettingCodec for Rate {
    type Value = (u32, Duration);

    fn allowed(&self) -> String {
        "a rate such as 20/1s, with at least 1 call and a period from 1ms to 1d".into()
    }

    fn read(&self, text: &str) -> Option<Self::Value> {
        let (calls, period) = text.split_once('/')?;
        let calls = integer(1, u32::MAX).read(calls)?;
        let period = duration(MILLISECOND, DAY).read(period)?;
        Some((calls, period))
    }

    fn write(&self, value: &Self::Value) -> Vec<String> {
        let (calls, period) = value;
        vec![format!("{calls}/{}", FormattedDuration(*period))]
    }
}

/// Displays a duration as a settings file has it: exactly, in the largest possible unit.
pub(crate) struct FormattedDuration(pub(crate) Duration);

impl fmt::Display for FormattedDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [
            ("us", 1000),
            ("ms", 1000),
            ("s", 1000),
            ("m", 60),
            ("h", 60),
            ("d", 24),
        ];
        match self.0.as_nanos() {
            0 => f.write_str("0s"),
            nanos => write_in_largest_unit(f, nanos, "ns", &units),
        }
    }
}

/// Like [`FormattedDuration`], for a number of bytes.
pub(crate) struct FormattedSize(pub(crate) u64);

impl fmt::Display for FormattedSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = ["KiB", "MiB", "GiB", "TiB"].map(|unit| (unit, 1024));
        write_in_largest_unit(f, self.0.into(), "B", &units)
    }
}

fn write_in_largest_unit(
    f: &mut fmt::Formatter<'_>,
    mut count: u128,
    mut unit: &'static str,
    larger_units: &[(&'static str, u128)],
) -> fmt::Result {
    for &(larger, factor) in larger_units {
        if count == 0 || !count.is_multiple_of(factor) {
            break;
        }
        count /= factor;
        unit = larger;
    }
    write!(f, "{count}{unit}")
}

/// A string that may contain a secret, which the `Display` implementation of `T` masks. Every string is valid, so
/// that no error quotes it.
pub(super) struct Masked<T> {
    allowed: &'static str,
    reveal: fn(&T) -> String,
}

pub(super) const PASSWORD: Masked<Secret> = Masked {
    allowed: "a string",
    reveal: |password| password.reveal().into(),
};
pub(super) const PEM: Masked<PemSource> = Masked {
    allowed: "the path of a PEM file, or PEM text",
    reveal: PemSource::reveal,
};
pub(super) const ADDRESS: Masked<ConnectionString> = Masked {
    allowed: "a redis:// URL or host:port,name=value,...",
    reveal: |address| address.reveal().into(),
};

impl<T: From<String> + fmt::Display> SettingCodec for Masked<T> {
    type Value = T;

    fn allowed(&self) -> String {
        self.allowed.into()
    }

    fn is_text(&self) -> bool {
        true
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

pub(super) struct StringList;

impl StringList {
    pub(super) const ALLOWED: &str = "a list of strings";

    /// Splits comma-separated text. Returns `None` if it seems to use another syntax for lists.
    pub(super) fn split(text: &str) -> Option<Vec<String>> {
        let is_syntax = |c: char| c.is_whitespace() || "[]()\"';|".contains(c);
        let mut items = Vec::new();
        for item in text
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
        {
            // A pair of braces is the hash tag of a key.
            if item.contains(is_syntax) || item.contains('{') != item.contains('}') {
                return None;
            }
            items.push(item.to_owned());
        }
        Some(items)
    }

    /// Returns whether `items` seem to be the text of a list, either whole or split at its commas.
    pub(super) fn is_unparsed(items: &[String]) -> bool {
        let has_syntax = |item: &String| {
            let name = item.trim();
            let is_padded = !name.is_empty() && name != item;
            is_padded || name.starts_with(['"', '\''])
        };
        let is_opened =
            |item: &String| item.starts_with('[') && !item.trim_end_matches(']').contains(']');
        items.iter().any(|item| has_syntax(item) || is_opened(item))
    }
}

impl SettingCodec for StringList {
    type Value = Vec<String>;

    fn allowed(&self) -> String {
        Self::ALLOWED.into()
    }

    fn is_text(&self) -> bool {
        true
    }

    fn read(&self, text: &str) -> Option<Vec<String>> {
        Some(vec![text.into()])
    }

    fn write(&self, value: &Vec<String>) -> Vec<String> {
        value.clone()
    }

    fn read_all(&self, values: &[String]) -> Option<Vec<String>> {
        Some(values.to_vec())
    }
}

/// A value that may be unset; blank counts as unset.
pub(super) struct Opt<C>(pub(super) C);

impl<C: SettingCodec> SettingCodec for Opt<C> {
    type Value = Option<C::Value>;

    fn allowed(&self) -> String {
        self.0.allowed()
    }

    fn is_text(&self) -> bool {
        self.0.is_text()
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
    use crate::config::{Assignment, Commit, StartFrom};

    /// Checks how each valid input is written back, and that each invalid input is rejected.
    #[track_caller]
    fn check(codec: &impl SettingCodec, valid: &[(&str, &str)], invalid: &[&str]) {
        let rewrite = |text| codec.read(text).map(|value| codec.write(&value).concat());
        for (text, written) in valid {
            assert_eq!(rewrite(text).as_deref(), Some(*written), "{text:?}");
        }
        for text in invalid {
            assert_eq!(rewrite(text), None, "{text:?}");
        }
    }

    #[test]
    fn values_are_parsed_range_checked_and_formatted() {
        let invalid = ["0", "101", "-1", "4294967297", "1.5", "", "ten", "1,0"];
        check(
            &integer(1u32, 100),
            &[("1", "1"), (" 100 ", "100")],
            &invalid,
        );

        check(
            &FRACTION,
            &[(" 0.8", "0.8"), ("1", "1")],
            &["1.01", "-0.1", "80%", "NaN", "", "0,8"],
        );
        check(&FLAG, &[(" True", "true"), ("FALSE", "false")], &["1"]);
        check(&PREFIX, &[(" x ", " x ")], &[" ", "a{b"]);
        check(&Opt(FLAG), &[(" ", "")], &["no"]);
        check(
            &duration(Duration::ZERO, 7 * DAY),
            &[
                ("0", "0s"),
                ("50us", "50us"),
                ("1.5s", "1500ms"),
                ("1h 30m", "90m"),
                ("168h", "7d"),
            ],
            &[
                "",
                "5",
                "-1s",
                "8d",
                "1mo",
                "99999999999999999999s",
                "1,200s",
                "PT1,200S",
                "1h, 30m",
            ],
        );

        check(
            &size(1u32, 1 << 30),
            &[
                ("4096", "4KiB"),
                ("256MiB", "256MiB"),
                ("1 kB", "1000B"),
                ("0.5GiB", "512MiB"),
                ("1.5k", "1500B"),
            ],
            &[
                "",
                "0",
                "-1",
                "2GiB",
                "5GiB",
                "1 parsec",
                "4,096",
                "1,5MiB",
                "4.096",
                "4.096B",
                "4.096 b",
                "4.096 ",
                "4.096B\t",
                "4096.",
                "4.096.000",
            ],
        );

        check(
            &Rate,
            &[("1200/1.5s", "1200/1500ms")],
            &["1,200/1s", "1/1,200s"],
        );
        check(&Commit::CODEC, &[("batch", "batch")], &["Batch", ""]);
        check(
            &StartFrom::CODEC,
            &[
                ("now", "now"),
                (
                    "2026-01-31T10:00:00+02:00",
                    "2026-01-31T08:00:00.0000000+00:00",
                ),
            ],
            &["2026-01-31", "date"],
        );

        check(
            &Assignment::CODEC,
            &["lease", "static 1/3", "stateful_set 3"].map(|text| (text, text)),
            &[
                "static",
                "static 3/3",
                "static 0/0",
                "stateful_set 0",
                "lease 1",
            ],
        );
    }
}
