use super::*;

const S: u64 = 1000;
/// The offset of the wall clock, which IDs use, from the coarse clock.
const WALL: u64 = 1_700_000_000_000;

fn id(ms: u64) -> StreamId {
    StreamId::new(WALL + ms, 0)
}

fn at(ms: u64, ordinal: u64) -> Position {
    Position {
        id: id(ms),
        ordinal: Some(ordinal),
        version: 2,
    }
}

/// A stream whose first and last entries were added at these coarse-clock times.
fn stream(first: u64, last: u64, length: u64) -> StreamInfo {
    StreamInfo {
        is_packed: false,
        first: (length > 0).then(|| id(first)),
        newest: (length > 0).then(|| id(last)),
        deleted: None,
        last: id(last),
        added: length,
        removed: 0,
    }
}

/// A partition with a simulated clock.
struct Fixture {
    tracker: LagTracker,
    position: Position,
    lane: LaneReads,
    running: LaneState,
}

impl Fixture {
    fn new(is_queue: bool) -> Self {
        let tracker = LagTracker::new(is_queue, Duration::from_secs(15));
        *tracker.state.lock() = LagState::default();
        Self {
            tracker,
            position: at(0, 0),
            lane: LaneReads {
                is_reading: true,
                last_read_empty: false,
                last_empty_read_ms: None,
            },
            running: LaneState::Running,
        }
    }

    fn record_progress(&self, now_ms: u64) {
        self.tracker
            .state
            .lock()
            .update_position(self.position.id, now_ms);
    }

    fn sample(&self, stream: StreamInfo, now_ms: u64) {
        let reply = ServerSample {
            stream: Some(stream),
            ..ServerSample::default()
        };
        let position = (self.position.id, self.position.ordinal);
        let mut state = self.tracker.state.lock();
        state.apply_sample(Some(position), &reply, now_ms, WALL + now_ms);
    }

    fn sample_group(&self, stream: StreamInfo, group: GroupSample, now_ms: u64) {
        let reply = ServerSample {
            stream: Some(stream),
            group: Some(group),
            ..ServerSample::default()
        };
        let mut state = self.tracker.state.lock();
        state.apply_sample(None, &reply, now_ms, WALL + now_ms);
    }

    fn status(&self, now_ms: u64) -> PartitionStatus {
        let mut status = PartitionStatus {
            state: self.running,
            position: if self.tracker.is_queue {
                Position::default()
            } else {
                self.position
            },
            ..PartitionStatus::default()
        };

        let state = self.tracker.state.lock();
        let now = (now_ms, WALL + now_ms);
        state.fill_status(&self.tracker, self.lane, &mut status, now);
        status
    }
}

#[allow(clippy::unnecessary_wraps)]
fn seconds(n: u64) -> Option<Duration> {
    Some(Duration::from_secs(n))
}

#[test]
fn sampled_fields_are_unknown_before_first_sample() {
    let mut w = Fixture::new(false);
    w.record_progress(0);
    let s = w.status(7 * S);
    assert_eq!((s.lag_entries, s.tail, s.stream_length), (None, None, None));
    assert_eq!(s.sample_age, None);
    assert_eq!((s.stream_exists, s.behind_for), (None, None));
    assert!(!s.caught_up && !s.sample_is_fresh);
    assert_eq!(s.position_unchanged, seconds(7));

    // Without a position, the lag is unknown too.
    w = Fixture::new(false);
    w.position = Position::default();
    let s = w.status(7 * S);
    assert_eq!((s.position_unchanged, s.lag), (None, None));
}

#[test]
fn starting_lane_has_lag_only_after_a_sample_shows_unread_entries() {
    let mut w = Fixture::new(false);
    w.running = LaneState::Starting;
    w.lane.is_reading = false;
    w.position = at(5 * S, 1);
    w.position.ordinal = None;
    w.record_progress(6 * S);
    assert_eq!(w.status(6 * S).lag, None);
    w.sample(stream(S, 7 * S, 9), 8 * S);
    let s = w.status(9 * S);
    assert_eq!((s.lag_entries, s.lag), (None, seconds(4)));
}

#[test]
fn behind_timer_runs_while_position_is_stuck() {
    let mut w = Fixture::new(false);
    w.position = at(5 * S, 1);
    w.record_progress(5 * S);
    w.sample(stream(5 * S, 5 * S, 1), 6 * S);
    assert_eq!(w.status(90 * S / 10).behind_for, None);

    // The timer starts when a new entry is seen, not when the idle period began.
    w.sample(stream(5 * S, 100 * S, 2), 105 * S);
    assert_eq!(w.status(105 * S).behind_for, seconds(0));
    assert_eq!(w.status(120 * S).behind_for, seconds(15));

    // Further entries do not restart the timer.
    w.sample(stream(5 * S, 119 * S, 3), 120 * S);
    assert_eq!(w.status(130 * S).behind_for, seconds(25));
    assert_eq!(w.status(130 * S).lag_entries, Some(2));

    // Any position change restarts the timer.
    w.position = at(100 * S, 2);
    w.record_progress(131 * S);
    assert_eq!(w.status(132 * S).behind_for, seconds(1));
    assert_eq!(w.status(132 * S).position_unchanged, seconds(1));

    w.position = at(5 * S, 1);
    w.record_progress(140 * S);
    assert_eq!(w.status(142 * S).behind_for, seconds(2));

    // Reaching the tail clears the timer.
    w.position = at(119 * S, 3);
    w.record_progress(143 * S);
    assert_eq!(w.status(150 * S).behind_for, None);

    w.position = at(500 * S, 3);
    w.record_progress(151 * S);
    assert_eq!(w.status(152 * S).behind_for, None, "past the end");
}

#[test]
fn stale_sample_is_ignored_without_resetting_timers() {
    let mut w = Fixture::new(false);
    w.record_progress(0);
    w.sample(stream(S, 2 * S, 2), 10 * S);
    assert_eq!(w.status(70 * S).behind_for, seconds(60));
    assert!(w.status(70 * S).sample_is_fresh);
    let s = w.status(70 * S + 1);
    assert_eq!((s.behind_for, s.sample_is_fresh), (None, false));
    assert_eq!(s.sample_age, Some(Duration::from_millis(60_001)));

    w.sample(stream(S, 2 * S, 2), 100 * S);
    assert_eq!(w.status(100 * S).behind_for, seconds(90));

    // A longer interval keeps samples fresh for longer.
    w.tracker.fresh_ms = LagTracker::new(false, Duration::from_mins(10)).fresh_ms;
    assert!(w.status(100 * S + 40 * 60 * S).sample_is_fresh);
    assert!(!w.status(100 * S + 40 * 60 * S + 1).sample_is_fresh);
}

#[test]
fn empty_or_missing_stream_has_no_lag() {
    let w = Fixture::new(false);
    w.record_progress(0);
    w.sample(stream(S, 2 * S, 2), 10 * S);
    assert_eq!(w.status(11 * S).behind_for, seconds(1));

    w.sample(stream(0, 2 * S, 0), 20 * S);
    let s = w.status(30 * S);
    assert_eq!((s.behind_for, s.lag_entries), (None, Some(0)));
    assert_eq!(s.tail, Some(StreamId::MIN));

    let reply = ServerSample::default();
    let position = Some((StreamId::MIN, None));
    w.tracker
        .state
        .lock()
        .apply_sample(position, &reply, 40 * S, WALL);
    let s = w.status(41 * S);
    assert_eq!(s.stream_exists, Some(false));
    assert_eq!((s.lag_entries, s.stream_length), (Some(0), Some(0)));
}

#[test]
fn rejected_sample_clears_lag_and_is_logged_once() {
    let w = Fixture::new(false);
    w.record_progress(0);
    w.sample(stream(S, 2 * S, 2), 10 * S);
    assert!(w.tracker.record_rejection(20 * S));
    assert!(!w.tracker.record_rejection(30 * S));
    let s = w.status(31 * S);
    assert_eq!((s.lag_entries, s.tail, s.stream_length), (None, None, None));
    assert_eq!((s.behind_for, s.sample_age), (None, None));
    assert!(!w.tracker.is_due(29 * S) && w.tracker.is_due(30 * S));

    w.tracker
        .record_sample(w.position, &ServerSample::default(), 0);
    assert!(
        w.tracker.record_rejection(40 * S),
        "a successful sample re-enables logging"
    );
}

#[test]
fn caught_up_uses_last_read_or_sample_when_paused() {
    let mut w = Fixture::new(false);
    w.position = at(2 * S, 2);
    w.record_progress(0);
    w.sample(stream(S, 9 * S, 3), 10 * S);
    w.lane.last_read_empty = true;
    w.lane.last_empty_read_ms = Some(11 * S);
    let s = w.status(12 * S);
    assert!(s.caught_up, "the empty read is newer than the sample");
    assert_eq!((s.lag_entries, s.lag), (Some(0), seconds(0)));

    // The empty read one second ago bounds the lag.
    w.lane.last_read_empty = false;
    let s = w.status(12 * S);
    assert_eq!((s.caught_up, s.lag), (false, seconds(1)));
    assert_eq!(s.lag_entries, Some(1), "as of the sample");

    // Without an empty read, the position's timestamp bounds the lag.
    w.lane.last_empty_read_ms = None;
    assert_eq!(w.status(12 * S).lag, seconds(10));

    // The sampled tail is processed, so the sample's age bounds the lag.
    w.position = at(9 * S, 3);
    assert_eq!(w.status(600 * S).lag, seconds(590));
    w.sample(stream(S, 9 * S, 3), 598 * S);
    assert_eq!(w.status(600 * S).lag, seconds(2));

    w.sample(stream(S, 9 * S, 3), 12 * S);
    w.position = at(2 * S, 2);

    // The last read of a paused lane is ignored.
    w.running = LaneState::Paused;
    w.lane.is_reading = false;
    w.lane.last_read_empty = true;
    assert!(!w.status(13 * S).caught_up);

    w.position = at(9 * S, 3);
    assert!(w.status(13 * S).caught_up);
    assert!(!w.status(200 * S).caught_up, "the sample is stale");
}

#[test]
fn lag_is_measured_from_position_or_first_entry() {
    let mut w = Fixture::new(false);
    w.position = at(2 * S, 2);
    w.record_progress(0);
    assert_eq!(w.status(20 * S).lag, seconds(18));

    w.sample(stream(15 * S, 19 * S, 3), 20 * S);
    assert_eq!(
        w.status(20 * S).lag,
        seconds(5),
        "older entries were trimmed"
    );

    // No entry has been processed yet.
    w.position = Position {
        id: StreamId::MIN,
        ordinal: Some(0),
        version: 1,
    };
    assert_eq!(w.status(20 * S).lag, seconds(5));
    assert_eq!(Fixture::new(false).status(S).lag, seconds(1));
}

#[test]
fn group_reports_undelivered_and_pending_separately() {
    let w = Fixture::new(true);
    let group = |delivered, pending, read: u64| GroupSample {
        delivered: id(delivered),
        pending,
        read: Some(read),
    };

    // One entry is undelivered, then becomes pending.
    w.sample_group(stream(S, S, 1), group(0, 0, 0), 10 * S);
    let s = w.status(11 * S);
    assert_eq!(
        (s.unread, s.pending, s.lag_entries),
        (Some(1), Some(0), Some(1))
    );
    assert_eq!((s.lag, s.caught_up), (seconds(9), false));
    assert_eq!(s.behind_for, seconds(1));

    w.sample_group(stream(S, S, 1), group(S, 1, 1), 20 * S);
    let s = w.status(21 * S);
    assert_eq!(
        (s.unread, s.pending, s.lag_entries),
        (Some(0), Some(1), Some(0))
    );
    assert_eq!((s.lag, s.behind_for), (seconds(0), None));
    assert_eq!(s.position_unchanged, seconds(1));

    // An empty read means caught up, even with pending entries.
    let mut w = w;
    w.sample_group(stream(S, 9 * S, 3), group(S, 1, 1), 30 * S);
    assert_eq!(w.status(30 * S).unread, Some(2));

    w.lane.last_read_empty = true;
    let s = w.status(31 * S);
    assert_eq!((s.caught_up, s.unread, s.pending), (true, Some(0), Some(1)));

    // The counts of a deleted group are unknown.
    w.lane.last_read_empty = false;
    let reply = ServerSample {
        stream: Some(stream(S, 9 * S, 3)),
        ..ServerSample::default()
    };
    w.tracker
        .state
        .lock()
        .apply_sample(None, &reply, 40 * S, WALL);

    let s = w.status(41 * S);
    assert_eq!(
        (s.unread, s.pending, s.stream_length),
        (None, None, Some(3))
    );
}

#[test]
fn dead_letters_count_for_ten_minutes() {
    let mut r = WindowCounter::default();
    let minute = |n: u64| n * MINUTE_MS;
    r.update(0, minute(100));
    r.update(3, minute(100) + 1);
    r.update(5, minute(104));
    assert_eq!(r.sum(minute(104)), 5);
    assert_eq!(r.sum(minute(109)), 5);
    assert_eq!(r.sum(minute(110)), 2);

    r.update(5, minute(110));
    assert_eq!(r.sum(minute(110)), 2);
    r.update(6, minute(113));
    assert_eq!((r.sum(minute(113)), r.sum(minute(114))), (3, 1));
    assert_eq!(r.sum(minute(123)), 0);

    r.update(7, minute(1000));
    assert_eq!(r.sum(minute(1000)), 1);

    // The first update may have a nonzero time and total.
    let mut r = WindowCounter::default();
    r.update(4, 5);
    assert_eq!(r.sum(6), 4);
}

#[test]
fn group_rejection_is_logged_once_although_stream_samples_succeed() {
    let tracker = Fixture::new(true).tracker;
    let logged = [true, true, false, true].map(|rejected| {
        tracker.record_sample(Position::default(), &ServerSample::default(), 0);
        tracker.record_group_result(rejected)
    });
    assert_eq!(logged, [true, false, false, true]);
}
