//! Which stored counter gives a consumer's lag.
//!
//! The stream has the IDs 1-0 to 10-0, and the consumer is at 4-0. The counters are wrong on purpose, so the lag shows
//! which of them was used. A lag of 6 was counted.

use streamlane::config::TopicSettings;

use crate::support::*;

enum Progress {
    Position(&'static str),
    /// A group with this `entries-read`.
    Group(&'static str),
}

#[test]
fn lag_uses_only_the_counters_that_belong_to_the_position() {
    use Progress::{Group, Position};

    // Columns: progress, stored ordinal, lag, lag once the first entry is trimmed.
    let rows = [
        (Position("4-0"), Some("4-0 7"), Some(3), Some(3)),
        (Position("4-0|writer"), Some("4-0 7"), Some(3), Some(3)),
        (Position("4-0"), Some("3-0 7"), Some(6), Some(6)),
        (Position("4-0"), Some("5-0 7"), Some(6), Some(6)),
        (Position("4-0"), Some("4-0 x"), Some(6), Some(6)),
        (Position("4-0"), None, Some(6), Some(6)),
        (Position("x"), Some("4-0 7"), None, None),
        // The ordinal of the same ID takes precedence.
        (Group("8"), Some("4-0 7"), Some(3), Some(3)),
        (Group("-1"), Some("4-0 7"), Some(3), Some(3)),
        // `entries-read` has advanced since an earlier ordinal.
        (Group("8"), Some("2-0 7"), Some(2), Some(2)),
        // Otherwise it counts only in a complete stream.
        (Group("8"), Some("2-0 8"), Some(2), Some(6)),
        (Group("8"), Some("5-0 7"), Some(2), Some(6)),
        (Group("8"), Some("4-0 ?"), Some(2), Some(6)),
        (Group("8"), None, Some(2), Some(6)),
        (Group("-1"), Some("2-0 7"), Some(6), Some(6)),
        (Group("-1"), None, Some(6), Some(6)),
    ];

    let server = server();
    let admin = connect_admin(&server);
    let settings = TopicSettings::default().partitions(1);
    admin.create("t", settings).unwrap();
    let stream = stream_key("t", 0);
    let run = |args: &[&str]| drop(run_command(&server, args));
    for ms in 1..=10 {
        run(&["XADD", &stream, &format!("{ms}-0"), "b", "x"]);
    }

    for (row, (progress, ordinal, ..)) in rows.iter().enumerate() {
        let name = format!("c{row}");
        let key = format!("re:p:{{t}}:{name}");
        match progress {
            Position(value) => run(&["HSET", &key, "0", value]),
            Group(n) => run(&["XGROUP", "CREATE", &stream, &name, "4-0", "ENTRIESREAD", n]),
        }
        if let Some(ordinal) = ordinal {
            run(&["HSET", &format!("{key}:meta"), "0:ordinal", ordinal]);
        }
    }

    let lag = |row| admin.progress("t", format!("c{row}")).unwrap().partitions[0].lag;
    let lags = || (0..rows.len()).map(lag).collect::<Vec<_>>();
    assert_eq!(lags(), rows.each_ref().map(|row| row.2));
    run(&["XTRIM", &stream, "MINID", "2-0"]);
    assert_eq!(lags(), rows.each_ref().map(|row| row.3));
}
