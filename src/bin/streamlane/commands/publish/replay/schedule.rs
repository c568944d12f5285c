//! Converts the original times of messages to offsets from the start of a replay.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::output::format::{format_duration, truncate};

/// How far a time can be before an earlier line's. This allows for partitions that were read or timed independently.
const MAX_DISORDER: SignedDuration = SignedDuration::from_secs(1);

/// Parses the value of `--speed`.
pub(crate) fn parse_speed(text: &str) -> Result<f64, &'static str> {
    let speed = text.parse().ok();
    speed
        .filter(|speed: &f64| speed.is_finite() && *speed > 0.0)
        .ok_or("expected a number above 0, such as 1 (the original speed), 10 or 0.5")
}

/// Returns the time of a line. The error completes the sentence "line N".
pub(super) fn parse_at(object: &Value) -> Result<Timestamp, String> {
    match &object["at"] {
        Value::Null => Err(r#"has no "at", which --speed needs; export the messages with `tail --json`"#.into()),
        at => at.as_str().and_then(|at| at.parse().ok()).ok_or_else(|| {
            let at = truncate(&at.to_string(), 40);
            format!(r#"has an invalid "at" ({at}); use an RFC 3339 timestamp such as "2026-01-31T08:00:00.000Z""#)
        }),
    }
}

pub(super) struct Schedule {
    speed: f64,
    /// The time of the first line, and the latest time so far.
    range: Option<(Timestamp, Timestamp)>,
}

impl Schedule {
    pub(super) fn new(speed: f64) -> Self {
        Self { speed, range: None }
    }

    /// Returns how long after the first line the next line is due. Offsets never decrease.
    ///
    /// The error completes the sentence "line N".
    pub(super) fn add(&mut self, at: Timestamp) -> Result<Duration, String> {
        let (first, latest) = self.range.get_or_insert((at, at));
        let disorder = latest.duration_since(at);
        if disorder > MAX_DISORDER {
            return Err(format!(
                "has an \"at\" that is {} before that of an earlier line, but --speed needs lines in time order; \
                 publish other input, such as that of `latest`, without --speed",
                format_duration(disorder.unsigned_abs())
            ));
        }

        *latest = at.max(*latest);
        let seconds = latest.duration_since(*first).as_secs_f64() / self.speed;
        Ok(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_are_scaled_from_the_first_line_and_never_decrease() {
        const DAY: i64 = 86_400_000;
        let ms = |ms| Some(Duration::from_millis(ms));
        for (speed, times, last) in [
            (1.0, &[5000][..], ms(0)),
            (1.0, &[5000, 5001, 5003], ms(3)),
            (0.5, &[0, 10], ms(20)),
            (3.0, &[0, 1, 2, DAY], ms(28_800_000)),
            (1.0, &[0, 2000, 1000], ms(2000)),
            (1.0, &[0, 2000, 1000, 2001], ms(2001)),
            (1.0, &[1000, 0], ms(0)),
            (1.0, &[0, 2000, 1500, 999], None),
            (f64::MAX, &[0, DAY], ms(0)),
            (5e-324, &[0, 0], ms(0)),
            (5e-324, &[0, 1], Some(Duration::MAX)),
        ] {
            let mut schedule = Schedule::new(speed);
            let mut offset = None;
            for ms in times {
                offset = schedule.add(Timestamp::from_millisecond(*ms).unwrap()).ok();
            }
            assert_eq!(offset, last, "{speed}: {times:?}");
        }
    }
}
