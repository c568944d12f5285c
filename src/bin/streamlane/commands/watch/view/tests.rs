use std::{env, fs, path::Path, time::Duration};

use ratatui::{Terminal, backend::TestBackend};
use streamlane::{StreamId, consumer::Member};

use super::*;
use crate::overview::rates::ConsumerRates;

const START_MS: u64 = 1_769_846_400_000;

fn partition(n: u32, state: ProgressState, lag: Option<u64>) -> PartitionProgress {
    let mut p = PartitionProgress::default();
    p.partition = n;
    p.state = state;
    p.lag = lag;
    p.added = 1_000_000;
    p.length = 10_000;
    p.tail = Some(StreamId::new(START_MS + 5_000, 3));
    p.position = lag.map(|lag| StreamId::new(START_MS + 5_000 - lag, 0));
    if !matches!(state, ProgressState::Unassigned | ProgressState::NoStream) {
        let mut owner = Member::default();
        owner.instance = format!("1b3a00{}7-aaaa-bbbb-cccc-000000000000", n % 2);
        owner.pod = format!("billing-{}", n % 2);
        p.owner = Some(owner);
    }
    p
}

/// Simulates watching a consumer whose partitions cover every state.
fn watched(partitions: u32, is_group: bool, seconds: u64) -> (ConsumerProgress, Vec<Rates>) {
    use ProgressState::{Ahead, Behind, CaughtUp, Gap, NoPosition, NoStream, Unassigned};
    let mut all = ConsumerProgress::default();
    all.topic = "orders".into();
    all.consumer = "billing".into();
    if is_group {
        all.kind = ConsumerKind::Group;
    }
    all.dead_letters = 12;
    all.retries = 3 * u64::from(is_group);
    all.partitions = (0..partitions)
        .map(|n| {
            let (state, lag) = match n % 10 {
                1 => (Behind, Some(5)),
                2 => (Behind, None),
                3 => (Unassigned, Some(4_900)),
                5 => (Gap, Some(1_234)),
                6 => (Ahead, Some(0)),
                7 => (NoPosition, None),
                8 => (NoStream, None),
                _ => (CaughtUp, Some(0)),
            };
            let mut p = partition(n, state, lag);
            p.pending = is_group.then_some(u64::from(n % 4));
            p
        })
        .collect();
    all.members = [0, 1]
        .map(|n| partition(n, CaughtUp, None).owner.unwrap())
        .into();
    let mut tracker = ConsumerRates::default();
    for second in 0..=seconds {
        all.at = StreamId::new(START_MS + 1000 * second, 0).timestamp();
        tracker.record(&all);
        for p in &mut all.partitions {
            // Each partition has a different rate, and the rates of even partitions fluctuate.
            let rate = u64::from(p.partition + 1) * 100;
            p.added += if p.partition % 2 == 0 {
                rate * (second % 8)
            } else {
                rate
            };
        }
    }
    (all, tracker.rates())
}

fn screen<'a>(all: &'a ConsumerProgress, rates: &'a [Rates], error: Option<&'a str>) -> Screen<'a> {
    Screen {
        endpoint: "redis.internal:6379",
        progress: all,
        rates,
        total: Totals {
            added: Some(rates.iter().filter_map(|r| r.added).sum()),
            processed: Some(rates.iter().filter_map(Rates::latest).sum()),
            catch_up: Some(Duration::from_secs(90)),
        },
        error,
    }
}

fn render(view: &mut View, screen: &Screen<'_>, width: usize, height: usize) -> Vec<String> {
    let (width, height) = (width as u16, height as u16);
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    let frame = terminal.draw(|frame| view.draw(screen, frame)).unwrap();
    let line = |y| {
        (0..width)
            .map(|x| frame.buffer[(x, y)].symbol())
            .collect::<String>()
    };
    (0..height).map(|y| line(y).trim_end().to_owned()).collect()
}

fn view(screen: &Screen<'_>, width: usize, height: usize) -> Vec<String> {
    render(&mut View::default(), screen, width, height)
}

#[test]
fn keys_scroll_within_the_table_and_quit() {
    use KeyCode::{Char, Down, End, Home, PageDown, PageUp, Up};
    let (mut all, rates) = watched(100, false, 1);
    for p in &mut all.partitions {
        p.state = ProgressState::CaughtUp;
    }
    let (screen, mut view) = (screen(&all, &rates, None), View::default());
    for (key, first) in [
        (Up, 0),
        (Down, 1),
        (Char('j'), 2),
        (PageDown, 20),
        (Char('c'), 20),
        (Home, 0),
        (End, 82),
        (Down, 82),
        (Char('k'), 81),
        (PageUp, 63),
    ] {
        assert!(view.handle_key(key.into()).is_continue());
        let lines = render(&mut view, &screen, 80, 24);
        assert_eq!(lines[5][..9].trim().parse(), Ok(first), "{key}");
        assert!(lines[23].starts_with(&format!("Rows {}-{} of 100", first + 1, first + 18)));
    }
    let enlarged = render(&mut view, &screen, 80, 200);
    assert_eq!(enlarged[5][..9].trim(), "0");
    for key in [
        Char('q').into(),
        KeyEvent::new(Char('c'), KeyModifiers::CONTROL),
    ] {
        assert!(view.handle_key(key).is_break());
    }
}

/// Compares a rendered screen with its golden file.
#[track_caller]
fn golden(name: &str, lines: &[String], width: usize, height: usize) {
    for line in lines {
        assert!(
            line.chars().count() <= width,
            "{line:?} is wider than {width}"
        );
    }
    assert_eq!(lines.len(), height);
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name);
    let text = lines.join("\n") + "\n";
    if env::var_os("STREAMLANE_WRITE").is_some() {
        fs::write(&path, &text).unwrap();
    }
    let expected = fs::read_to_string(&path).unwrap_or_default();
    assert!(
        text == expected,
        "{name} differs (set STREAMLANE_WRITE=1 to update it):\n{text}"
    );
}

#[test]
fn renders_ordered_consumer_at_80x24() {
    let (all, rates) = watched(10, false, 30);
    golden(
        "watch-ordered-80x24.txt",
        &view(&screen(&all, &rates, None), 80, 24),
        80,
        24,
    );
}

#[test]
fn renders_ordered_consumer_at_200x50() {
    let (all, rates) = watched(40, false, 100);
    golden(
        "watch-ordered-200x50.txt",
        &view(&screen(&all, &rates, None), 200, 50),
        200,
        50,
    );
}

#[test]
fn renders_work_queue_during_outage() {
    let (all, rates) = watched(10, true, 30);
    let error = "read consumer progress at redis.internal:6379: connect failed: connection refused";
    golden(
        "watch-queue-80x24.txt",
        &view(&screen(&all, &rates, Some(error)), 80, 24),
        80,
        24,
    );
}

#[test]
fn unhealthy_partitions_come_first_when_rows_overflow() {
    let (all, rates) = watched(100, true, 100);
    let lines = view(&screen(&all, &rates, None), 200, 50);
    golden("watch-queue-200x50.txt", &lines, 200, 50);
    let text = lines.join("\n");
    for word in ["ahead", "gap", "unassigned"] {
        assert_eq!(text.matches(word).count(), 10, "{word}");
    }
}

#[test]
fn output_fits_any_screen_size() {
    let (all, rates) = watched(30, true, 3);
    for (width, height) in [(0, 0), (1, 1), (10, 3), (40, 7), (79, 8), (1000, 300)] {
        let lines = view(&screen(&all, &rates, Some("away")), width, height);
        assert_eq!(lines.len(), height, "{width}x{height}");
        assert!(
            lines.iter().all(|l| l.chars().count() <= width.max(1)),
            "{width}x{height}"
        );
    }
    let nothing = ConsumerProgress::default();
    let lines = view(&screen(&nothing, &[], None), 80, 24);
    assert_eq!(lines.len(), 24);
}

#[test]
fn control_characters_in_names_are_escaped() {
    let (mut all, rates) = watched(1, false, 1);
    all.topic = "a\x1b[2J".into();
    all.partitions[0].owner.as_mut().unwrap().pod = "b\x1b]0;x\x07".into();
    let text = view(&screen(&all, &rates, Some("c\x1b[31m")), 200, 10).concat();
    assert!(!text.contains('\x1b') && !text.contains('\x07'), "{text:?}");
}

#[test]
fn rates_are_computed_between_samples() {
    let mut tracker = ConsumerRates::default();
    let mut all = ConsumerProgress::default();
    let mut sample = |second: u64, added: u64, lag: Option<u64>| {
        let mut p = PartitionProgress::default();
        (p.added, p.lag) = (added, lag);
        all.at = std::time::UNIX_EPOCH + Duration::from_secs(second);
        all.partitions = vec![p];
        tracker.record(&all);
        let rates = tracker.rates().remove(0);
        (rates.latest(), rates.added)
    };
    assert_eq!(sample(10, 100, Some(50)), (None, None));
    assert_eq!(
        sample(10, 200, Some(50)),
        (None, None),
        "no time has passed"
    );
    assert_eq!(sample(12, 300, Some(50)), (Some(100.0), Some(100.0)));
    assert_eq!(sample(13, 300, Some(20)), (Some(30.0), Some(0.0)));
    assert_eq!(
        sample(14, 310, None),
        (None, Some(10.0)),
        "an unknown rate must not be reported as 0"
    );
    assert_eq!(sample(15, 310, Some(10)), (None, Some(0.0)));
    assert_eq!(
        sample(16, 310, Some(310)),
        (Some(0.0), Some(0.0)),
        "a reset must not produce a negative rate"
    );
}

#[test]
fn sparkline_distinguishes_zero_from_low_rates() {
    let mut rates = Rates::default();
    rates.processed.extend([
        Some(9.0),
        Some(0.0),
        None,
        Some(0.01),
        Some(50.0),
        Some(100.0),
    ]);
    assert_eq!(sparkline(&rates, 5), "▁ ▂▅█");
    rates.processed = [Some(0.0), Some(0.0)].into();
    assert_eq!(sparkline(&rates, 5), "▁▁");
    assert_eq!(format_rate(Some(0.0)), "0");
    assert_eq!(format_rate(Some(0.25)), "0.2");
    assert_eq!(format_rate(Some(1234.5)), "1,235");
}

#[test]
fn narrow_screen_omits_columns_instead_of_cutting_numbers() {
    let (all, rates) = watched(10, true, 3);
    let lines = view(&screen(&all, &rates, None), 36, 24);
    assert_eq!(lines[8], "        3 unassigned       4,900");
}

#[test]
fn time_to_catch_up_follows_the_trend_of_the_lag() {
    for (lags, expected) in [
        (&[Some(100)][..], "?"),
        (&[Some(100), Some(90), Some(80)], "8.0 s"),
        (&[Some(100), Some(100)], "never"),
        (&[Some(100), Some(150)], "never"),
        (&[Some(100), Some(0)], "-"),
        (&[Some(100), None], "?"),
    ] {
        let (mut all, mut tracker) = (ConsumerProgress::default(), ConsumerRates::default());
        for lag in lags {
            all.at += Duration::from_secs(1);
            all.partitions = vec![partition(0, ProgressState::Behind, *lag)];
            tracker.record(&all);
        }
        assert_eq!(catch_up(tracker.total()), expected, "{lags:?}");
    }
}
