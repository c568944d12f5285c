//! Parses durations, timestamps and stream positions.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use streamlane::admin::reset::ResetTo;

use super::id::{EXPECTED_POSITION, parse_id};
use crate::clock::now;

/// Parses the value of `--from` or `--to`.
pub(crate) fn parse_position(text: &str) -> Result<ResetTo, &'static str> {
    match (text, parse_id(text)) {
        ("start", _) => Ok(ResetTo::Start),
        ("end", _) => Ok(ResetTo::End),
        (_, Ok(id)) => Ok(ResetTo::Id(id)),
        _ => parse_time(text)
            .map(ResetTo::Date)
            .map_err(|_| EXPECTED_POSITION),
    }
}

/// Parses an RFC 3339 timestamp or an age such as `90m`.
pub(crate) fn parse_time(text: &str) -> Result<SystemTime, String> {
    if let Ok(ago) = parse_duration(text) {
        return now()
            .checked_sub(ago)
            .ok_or_else(|| "time is out of range".into());
    }
    let date = text.parse::<Timestamp>();
    date.and_then(SystemTime::try_from)
        .map_err(|_| "expected an RFC 3339 timestamp (2026-01-31T08:00:00Z) or an age (90m)".into())
}

/// Parses a duration such as `500ms`, `1h30m` or `7d`. A day is 24 hours.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    const EXPECTED: &str =
        "expected a number with a unit and no comma, such as 500ms, 10s, 5m, 1h30m or 7d";

    // The settings accept `02:30:00`, but as an argument it may be meant as a time of day.
    if text.contains(':') {
        return Err(EXPECTED.into());
    }

    let duration = streamlane::__private::parse_duration(text).ok_or(EXPECTED)?;
    match duration.as_millis() {
        ..1 => Err("duration must be greater than zero (at least 1ms)".into()),
        ms if ms > 3650 * 86_400_000 => Err("duration must be at most 3650 days".into()),
        _ => Ok(duration),
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use streamlane::StreamId;

    use super::*;

    #[test]
    fn parses_position_arguments() {
        let date = UNIX_EPOCH + Duration::from_hours(491_624);
        for (text, position) in [
            ("start", ResetTo::Start),
            ("end", ResetTo::End),
            ("0-0", ResetTo::Id(StreamId::MIN)),
            (
                "1726000000000-42",
                ResetTo::Id(StreamId::new(1_726_000_000_000, 42)),
            ),
            ("2026-01-31T08:00:00Z", ResetTo::Date(date)),
            ("2026-01-31T10:00:00+02:00", ResetTo::Date(date)),
        ] {
            assert_eq!(parse_position(text), Ok(position), "{text}");
        }

        let Ok(ResetTo::Date(then)) = parse_position("2h") else {
            panic!("expected a timestamp")
        };

        let ago = now().duration_since(then).unwrap();
        assert!((7200..7260).contains(&ago.as_secs()), "{ago:?}");
        for text in [
            "",
            "Start",
            "5",
            "1-2-3",
            "2026-01-31",
            "2026-01-31T08:00:00",
            "-5m",
        ] {
            let e = parse_position(text).unwrap_err();
            assert!(e.contains("2026-01-31T08:00:00Z"), "{text}: {e}");
        }
    }

    #[test]
    fn durations_require_a_unit() {
        for (text, ms) in [
            ("1ms", 1),
            ("1.5s", 1500),
            ("1h30m", 5_400_000),
            ("10s", 10_000),
            ("5m", 300_000),
            ("2h", 7_200_000),
            ("7d", 604_800_000),
            ("3650d", 315_360_000_000),
        ] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(ms)),
                "{text}"
            );
        }

        for text in [
            "",
            "5",
            "s",
            "1us",
            "0s",
            "1mo",
            "5S",
            "3651d",
            "99999999999999999999s",
            "-1s",
            "1,200s",
            "1,5h",
            "PT1,200S",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
