//! The format of the event log.

use std::io;

use crate::support::harness::{Event, Kind, Line};

fn event() -> Event<'static> {
    Event {
        instance: "node a".into(),
        epoch: 7,
        ..Event::now(Kind::Handled, "orders", 3, (1_700_000_000_000, 2), b"k-1")
    }
}

fn line(event: &Event<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    event.write(&mut out);
    out
}

fn parse(line: &[u8]) -> io::Result<Vec<Line<'_>>> {
    Line::parse(line).collect()
}

#[test]
fn events_survive_a_round_trip() {
    let all: Vec<u8> = (0..=255).collect();
    for key in [&b""[..], b"-", b"--", b"a b>c%\n", &all, b"%41"] {
        for (kind, _) in Kind::ALL {
            let e = Event {
                kind,
                key: key.into(),
                topic: "bestellungen/ä".into(),
                id: (u64::MAX, u64::MAX),
                time_ns: u64::MAX,
                ..event()
            };
            assert_eq!(parse(&line(&e)).unwrap(), [Line::Event(e)]);
        }
    }
}

#[test]
fn the_format_is_stable_and_readable() {
    let e = Event {
        time_ns: 5,
        ..event()
    };
    let text = ">handled 5 orders 3 1700000000000-2 k-1 node%20a 7 .\n";
    assert_eq!(String::from_utf8(line(&e)).unwrap(), text);
    let e = Event {
        time_ns: 6,
        ..Event::killed("b")
    };
    assert_eq!(
        String::from_utf8(line(&e)).unwrap(),
        ">killed 6 - 0 0-0 - b 0 .\n"
    );
}

#[test]
fn torn_line_is_detected_and_next_event_survives() {
    let e = event();
    let whole = line(&e);
    for n in 1..whole.len() - 1 {
        assert_eq!(parse(&whole[..n]).unwrap(), [Line::Torn], "{n}");
        let glued = [&whole[..n], &whole].concat();
        assert_eq!(parse(&glued).unwrap(), [Line::Torn, Line::Event(e.clone())]);
    }
    let glued = [&whole[..whole.len() - 1], &whole].concat();
    assert_eq!(parse(&glued).unwrap().len(), 2);
}

#[test]
fn rejects_invalid_lines() {
    for bad in [
        "hello",
        "handled 5 orders 3 1-0 k a 7 .",
        ">handled 5 orders 3 1-0 k a .",
        ">handled 5 orders 3 1-0 k a 7 8 .",
        ">eaten 5 orders 3 1-0 k a 7 .",
        ">handled +5 orders 3 1-0 k a 7 .",
        ">handled 5 orders 4294967296 1-0 k a 7 .",
        ">handled 5 orders 3 10 k a 7 .",
        ">handled 5 orders 3 1-0  a 7 .",
        ">handled 5 orders 3 1-0 %4 a 7 .",
        ">handled 5 orders 3 1-0 %+1 a 7 .",
        ">handled 5 %FF 3 1-0 k a 7 .",
        ">handled 99999999999999999999 orders 3 1-0 k a 7 .",
    ] {
        assert!(parse(bad.as_bytes()).is_err(), "{bad}");
    }
    assert_eq!(parse(b"\n").unwrap(), []);
}
