//! Parses durations, timestamps and stream positions.

use std::{
    str::FromStr,
    time::{Duration, SystemTime},
};

use jiff::{Span, SpanRelativeTo, Timestamp};
use streamlane::{StreamId, admin::reset::ResetTo};

use crate::clock::now;

/// The value of `--from` or `--to`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PositionArg {
    Start,
    End,
    /// Strictly after this ID.
    After(StreamId),
    /// The first entry at or after this time.
    At(SystemTime),
}

impl FromStr for PositionArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "start" => return Ok(Self::Start),
            "end" => return Ok(Self::End),
            _ => {}
        }
        if let Ok(id) = text.parse() {
            return Ok(Self::After(id));
        }
        parse_time(text).map(Self::At).map_err(|_| {
            "expected start, end, an ID (1726000000000-0), an RFC 3339 timestamp \
             (2026-01-31T08:00:00Z) or an age (90m)"
                .into()
        })
    }
}

impl From<PositionArg> for ResetTo {
    fn from(position: PositionArg) -> Self {
        match position {
            PositionArg::Start => Self::Start,
            PositionArg::End => Self::End,
            PositionArg::After(id) => Self::Id(id),
            PositionArg::At(time) => Self::Date(time),
        }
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
    let duration = text
        .parse::<Span>()
        .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()))
        .map_err(|_| "expected a number with a unit, such as 500ms, 10s, 5m, 1h30m or 7d")?;
    match duration.as_millis() {
        ..1 => Err("duration must be greater than zero (at least 1ms)".into()),
        ms if ms > 366 * 86_400_000 => Err("duration must be at most 366 days".into()),
        _ => Ok(duration.unsigned_abs()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn parses_position_arguments() {
        let date = UNIX_EPOCH + Duration::from_hours(491_624);
        for (text, position) in [
            ("start", PositionArg::Start),
            ("end", PositionArg::End),
            ("0-0", PositionArg::After(StreamId::MIN)),
            (
                "1726000000000-42",
                PositionArg::After(StreamId::new(1_726_000_000_000, 42)),
            ),
            ("2026-01-31T08:00:00Z", PositionArg::At(date)),
            ("2026-01-31T10:00:00+02:00", PositionArg::At(date)),
        ] {
            assert_eq!(text.parse(), Ok(position), "{text}");
        }
        let Ok(PositionArg::At(then)) = "2h".parse() else {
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
            let e = text.parse::<PositionArg>().unwrap_err();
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
            "400d",
            "99999999999999999999s",
            "-1s",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
