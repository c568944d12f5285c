//! Parses and formats durations, timestamps and stream positions.

use std::{
    str::FromStr,
    time::{Duration, SystemTime},
};

use crossbeam_channel::bounded;
use jiff::Timestamp;
use streamlane::{StreamId, admin::ResetTo};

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

pub(crate) fn now() -> SystemTime {
    SystemTime::try_from(Timestamp::now()).unwrap_or(SystemTime::UNIX_EPOCH)
}

pub(crate) fn sleep(time: Duration) {
    let (_open, never) = bounded::<()>(0);
    let _ = never.recv_timeout(time);
}

/// Parses an integer with a unit: 500ms, 10s, 5m, 2h, 7d.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || "expected an integer with a unit, such as 500ms, 10s, 5m, 2h or 7d".to_owned();
    let unit = text
        .find(|c: char| !c.is_ascii_digit())
        .ok_or_else(invalid)?;
    let (number, unit) = text.split_at(unit);
    let number: u64 = number.parse().map_err(|_| invalid())?;
    let ms = match unit {
        "ms" => 1,
        "s" => 1000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return Err(invalid()),
    };
    let ms = number.checked_mul(ms).filter(|ms| *ms <= 366 * 86_400_000);
    let ms = ms.ok_or("duration must be at most 366 days")?;
    if ms == 0 {
        return Err("duration must be greater than zero".into());
    }
    Ok(Duration::from_millis(ms))
}

/// Formats a time as RFC 3339 with milliseconds.
pub(crate) fn format_time(time: SystemTime) -> String {
    let time = Timestamp::try_from(time).unwrap_or(Timestamp::UNIX_EPOCH);
    format!("{time:.3}")
}

/// Formats a duration using its two largest units.
pub(crate) fn format_duration(d: Duration) -> String {
    let s = d.as_secs();
    match s {
        0 => format!("{} ms", d.as_millis()),
        1..60 => format!("{}.{} s", s, d.subsec_millis() / 100),
        60..3600 => format!("{} m {:02} s", s / 60, s % 60),
        3600..86_400 => format!("{} h {:02} m", s / 3600, s / 60 % 60),
        _ => format!("{} d {:02} h", s / 86_400, s / 3600 % 24),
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
            "1.5s",
            "0s",
            "5 s",
            "5S",
            "400d",
            "99999999999999999999s",
            "-1s",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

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
}
