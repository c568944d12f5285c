//! Formats values for the terminal.

use std::time::{Duration, SystemTime};

use indicatif::{HumanBytes, HumanCount};
use jiff::Timestamp;
use streamlane::{
    __private::Escaped,
    StreamId,
    admin::{
        consumers::ConsumerProgress,
        topics::{LatestDescription, TopicDescription},
    },
};

/// Formats a number with thousands separators.
pub(crate) fn with_commas(n: u64) -> String {
    HumanCount(n).to_string()
}

/// Formats a number that may be unknown.
pub(crate) fn format_count(n: Option<u64>) -> String {
    n.map_or("?".into(), with_commas)
}

/// Formats the retention limits of a topic. Existing streams have recorded ones, which have no effect.
pub(crate) fn format_limits(topic: &TopicDescription) -> String {
    if topic.has_existing_streams {
        return "none (existing streams)".into();
    }
    topic.limits.to_string()
}

/// Formats the size of a topic's latest messages.
pub(crate) fn format_latest(latest: &LatestDescription) -> String {
    format!(
        "{}, {} of memory",
        counted(latest.keys, "key", "keys"),
        format_bytes(latest.memory)
    )
}

/// Formats how many dead letters of these consumers have not been replayed, as in `3 (+75 replayed)`.
pub(crate) fn format_dead_letters(consumers: &[&ConsumerProgress]) -> String {
    let (mut stored, mut unreplayed, mut bound) = (0, 0, "");
    for consumer in consumers {
        stored += consumer.dead_letters;
        unreplayed += consumer.unreplayed_dead_letters.unwrap_or_else(|| {
            bound = "at most ";
            consumer.dead_letters
        });
    }

    let count = format!("{bound}{}", with_commas(unreplayed));
    match stored.saturating_sub(unreplayed) {
        0 => count,
        replayed => format!("{count} (+{} replayed)", with_commas(replayed)),
    }
}

/// Formats a size that may be unknown, as in `1.50 MiB`.
pub(crate) fn format_bytes(n: Option<u64>) -> String {
    n.map_or("?".into(), |n| HumanBytes(n).to_string())
}

/// Formats a number with the singular or plural of its noun.
pub(crate) fn counted(n: u64, one: &str, many: &str) -> String {
    format!("{} {}", with_commas(n), if n == 1 { one } else { many })
}

pub(crate) fn format_id(id: Option<StreamId>) -> String {
    id.map_or("-".into(), |id| id.to_string())
}

/// Formats a time as RFC 3339 with milliseconds. The latest time is in the year 9999.
pub(crate) fn format_time(time: SystemTime) -> String {
    let time = Timestamp::try_from(time).unwrap_or(Timestamp::MAX);
    format!("{time:.3}")
}

/// Formats a duration using its two largest units.
pub(crate) fn format_duration(d: Duration) -> String {
    let s = d.as_secs();
    match s {
        0 if (1..1000).contains(&d.as_micros()) => format!("{} µs", d.as_micros()),
        0 => format!("{} ms", d.as_millis()),
        1..60 => format!("{}.{} s", s, d.subsec_millis() / 100),
        60..3600 => format!("{} m {:02} s", s / 60, s % 60),
        3600..86_400 => format!("{} h {:02} m", s / 3600, s / 60 % 60),
        _ => format!("{} d {:02} h", s / 86_400, s / 3600 % 24),
    }
}

/// Escapes stored bytes. Only text that is truncated, has several lines or bypasses `Output` needs this.
pub(crate) fn escape(bytes: impl AsRef<[u8]>) -> String {
    Escaped(String::from_utf8_lossy(bytes.as_ref())).to_string()
}

/// Truncates text to a number of characters, ending it with an ellipsis.
pub(crate) fn truncate(text: &str, max_chars: usize) -> String {
    if text.chars().count() <= max_chars {
        return text.to_owned();
    }
    let kept = text.chars().take(max_chars.saturating_sub(1));
    kept.chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn formats_durations_and_timestamps() {
        for (ms, text) in [
            (0, "0 ms"),
            (999, "999 ms"),
            (1_500, "1.5 s"),
            (61_000, "1 m 01 s"),
            (3_660_000, "1 h 01 m"),
            (90_000_000, "1 d 01 h"),
        ] {
            assert_eq!(format_duration(Duration::from_millis(ms)), text);
        }

        assert_eq!(
            format_time(UNIX_EPOCH + Duration::from_millis(1_500)),
            "1970-01-01T00:00:01.500Z"
        );
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            escape(b"a\x1b[2J\n\xff\xc2\x9b"),
            "a\\u{1b}[2J\\n\u{fffd}\\u{9b}"
        );
        assert_eq!(escape("grün {}".as_bytes()), "grün {}");
        assert_eq!(
            (truncate("abc", 3), truncate("abcd", 3)),
            ("abc".into(), "ab…".into())
        );
    }
}
