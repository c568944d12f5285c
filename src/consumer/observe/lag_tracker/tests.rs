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
        entries: 0,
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
        state.fill_status(&self.tracker, self.lane, &mut status, now_ms, WALL + now_ms);
        status
    }
}

#[allow(clippy::unnecessary_wraps)]
fn seconds(n: u64) -> Option<Duration> {
    Some(Duration::from_secs(n))
}

#[test]
fn sampled_fields_are_unknown_before_first_sample() {
    let mut fixture = Fixture::new(false);
    fixture.record_progress(0);
    let status = fixture.status(7 * S);
    assert_eq!(
        (status.lag_entries, status.tail, status.stream_length),
        (None, None, None)
    );
    assert_eq!(status.sample_age, None);
    assert_eq!(status.behind_for, None);
    assert!(!status.caught_up && !status.sample_is_fresh);
    assert_eq!(status.position_unchanged, seconds(7));

    // Without a position, the lag is unknown too.
    fixture = Fixture::new(false);
    fixture.position = Position::default();
    let status = fixture.status(7 * S);
    assert_eq!((status.position_unchanged, status.lag), (None, None));
}

#[test]
fn starting_lane_has_lag_only_after_a_sample_shows_unread_entries() {
    let mut fixture = Fixture::new(false);
    fixture.running = LaneState::Starting;
    fixture.lane.is_reading = false;
    fixture.position = at(5 * S, 1);
    fixture.position.ordinal = None;
    fixture.record_progress(6 * S);
    assert_eq!(fixture.status(6 * S).lag, None);
    fixture.sample(stream(S, 7 * S, 9), 8 * S);
    let status = fixture.status(9 * S);
    assert_eq!((status.lag_entries, status.lag), (None, seconds(4)));
}

#[test]
fn behind_timer_runs_while_position_is_stuck() {
    let mut fixture = Fixture::new(false);
    fixture.position = at(5 * S, 1);
    fixture.record_progress(5 * S);
    fixture.sample(stream(5 * S, 5 * S, 1), 6 * S);
    assert_eq!(fixture.status(90 * S / 10).behind_for, None);

    // The timer starts when a new entry is seen, not when the idle period began.
    fixture.sample(stream(5 * S, 100 * S, 2), 105 * S);
    assert_eq!(fixture.status(105 * S).behind_for, seconds(0));
    assert_eq!(fixture.status(120 * S).behind_for, seconds(15));

    // Further entries do not restart the timer.
    fixture.sample(stream(5 * S, 119 * S, 3), 120 * S);
    assert_eq!(fixture.status(130 * S).behind_for, seconds(25));
    assert_eq!(fixture.status(130 * S).lag_entries, Some(2));

    // Any position change restarts the timer.
    fixture.position = at(100 * S, 2);
    fixture.record_progress(131 * S);
    assert_eq!(fixture.status(132 * S).behind_for, seconds(1));
    assert_eq!(fixture.status(132 * S).position_unchanged, seconds(1));

    fixture.position = at(5 * S, 1);
    fixture.record_progress(140 * S);
    assert_eq!(fixture.status(142 * S).behind_for, seconds(2));

    // Reaching the tail clears the timer.
    fixture.position = at(119 * S, 3);
    fixture.record_progress(143 * S);
    assert_eq!(fixture.status(150 * S).behind_for, None);

    fixture.position = at(500 * S, 3);
    fixture.record_progress(151 * S);
    assert_eq!(fixture.status(152 * S).behind_for, None, "past the end");
}

#[test]
fn stale_sample_is_ignored_without_resetting_timers() {
    let mut fixture = Fixture::new(false);
    fixture.record_progress(0);
    fixture.sample(stream(S, 2 * S, 2), 10 * S);
    assert_eq!(fixture.status(70 * S).behind_for, seconds(60));
    assert!(fixture.status(70 * S).sample_is_fresh);
    let status = fixture.status(70 * S + 1);
    assert_eq!((status.behind_for, status.sample_is_fresh), (None, false));
    assert_eq!(status.sample_age, Some(Duration::from_millis(60_001)));

    fixture.sample(stream(S, 2 * S, 2), 100 * S);
    assert_eq!(fixture.status(100 * S).behind_for, seconds(90));

    // A longer interval keeps samples fresh for longer.
    fixture.tracker.fresh_ms = LagTracker::new(false, Duration::from_mins(10)).fresh_ms;
    assert!(fixture.status(100 * S + 40 * 60 * S).sample_is_fresh);
    assert!(!fixture.status(100 * S + 40 * 60 * S + 1).sample_is_fresh);
}

#[test]
fn empty_or_missing_stream_has_no_lag() {
    let fixture = Fixture::new(false);
    fixture.record_progress(0);
    fixture.sample(stream(S, 2 * S, 2), 10 * S);
    assert_eq!(fixture.status(11 * S).behind_for, seconds(1));

    fixture.sample(stream(0, 2 * S, 0), 20 * S);
    let status = fixture.status(30 * S);
    assert_eq!((status.behind_for, status.lag_entries), (None, Some(0)));
    assert_eq!(status.tail, Some(StreamId::MIN));

    let reply = ServerSample::default();
    let position = Some((StreamId::MIN, None));
    fixture
        .tracker
        .state
        .lock()
        .apply_sample(position, &reply, 40 * S, WALL);
    let status = fixture.status(41 * S);
    assert_eq!(
        (status.lag_entries, status.stream_length),
        (Some(0), Some(0))
    );
}

#[test]
fn rejected_sample_clears_lag_and_is_logged_once() {
    let fixture = Fixture::new(false);
    fixture.record_progress(0);
    fixture.sample(stream(S, 2 * S, 2), 10 * S);
    assert!(fixture.tracker.record_rejection(20 * S));
    assert!(!fixture.tracker.record_rejection(30 * S));
    let status = fixture.status(31 * S);
    assert_eq!(
        (status.lag_entries, status.tail, status.stream_length),
        (None, None, None)
    );
    assert_eq!((status.behind_for, status.sample_age), (None, None));
    assert!(!fixture.tracker.is_due(29 * S) && fixture.tracker.is_due(30 * S));

    fixture
        .tracker
        .record_sample(fixture.position, &ServerSample::default(), 0);
    assert!(
        fixture.tracker.record_rejection(40 * S),
        "a successful sample re-enables logging"
    );
}

#[test]
fn caught_up_uses_last_read_or_sample_when_paused() {
    let mut fixture = Fixture::new(false);
    fixture.position = at(2 * S, 2);
    fixture.record_progress(0);
    fixture.sample(stream(S, 9 * S, 3), 10 * S);
    fixture.lane.last_read_empty = true;
    fixture.lane.last_empty_read_ms = Some(11 * S);
    let status = fixture.status(12 * S);
    assert!(status.caught_up, "the empty read is newer than the sample");
    assert_eq!((status.lag_entries, status.lag), (Some(0), seconds(0)));

    // The empty read one second ago bounds the lag.
    fixture.lane.last_read_empty = false;
    let status = fixture.status(12 * S);
    assert_eq!((status.caught_up, status.lag), (false, seconds(1)));
    assert_eq!(status.lag_entries, Some(1), "as of the sample");

    // Without an empty read, the position's timestamp bounds the lag.
    fixture.lane.last_empty_read_ms = None;
    assert_eq!(fixture.status(12 * S).lag, seconds(10));

    // The sampled tail is processed, so the sample's age bounds the lag.
    fixture.position = at(9 * S, 3);
    assert_eq!(fixture.status(600 * S).lag, seconds(590));
    fixture.sample(stream(S, 9 * S, 3), 598 * S);
    assert_eq!(fixture.status(600 * S).lag, seconds(2));

    fixture.sample(stream(S, 9 * S, 3), 12 * S);
    fixture.position = at(2 * S, 2);

    // The last read of a paused lane is ignored.
    fixture.running = LaneState::Paused;
    fixture.lane.is_reading = false;
    fixture.lane.last_read_empty = true;
    assert!(!fixture.status(13 * S).caught_up);

    fixture.position = at(9 * S, 3);
    assert!(fixture.status(13 * S).caught_up);
    assert!(!fixture.status(200 * S).caught_up, "the sample is stale");
}

#[test]
fn lag_is_measured_from_position_or_first_entry() {
    let mut fixture = Fixture::new(false);
    fixture.position = at(2 * S, 2);
    fixture.record_progress(0);
    assert_eq!(fixture.status(20 * S).lag, seconds(18));

    fixture.sample(stream(15 * S, 19 * S, 3), 20 * S);
    assert_eq!(
        fixture.status(20 * S).lag,
        seconds(5),
        "older entries were trimmed"
    );

    // No entry has been processed yet.
    fixture.position = Position {
        id: StreamId::MIN,
        ordinal: Some(0),
        version: 1,
    };
    assert_eq!(fixture.status(20 * S).lag, seconds(5));
    assert_eq!(Fixture::new(false).status(S).lag, seconds(1));
}

#[test]
fn group_reports_undelivered_and_pending_separately() {
    let fixture = Fixture::new(true);
    let group =
        |delivered, pending, read: u64| GroupSample::new(id(delivered), pending, Some(read));

    // One entry is undelivered, then becomes pending.
    fixture.sample_group(stream(S, S, 1), group(0, 0, 0), 10 * S);
    let status = fixture.status(11 * S);
    assert_eq!(
        (status.unread, status.pending, status.lag_entries),
        (Some(1), Some(0), Some(1))
    );
    assert_eq!((status.lag, status.caught_up), (seconds(9), false));
    assert_eq!(status.behind_for, seconds(1));

    fixture.sample_group(stream(S, S, 1), group(S, 1, 1), 20 * S);
    let status = fixture.status(21 * S);
    assert_eq!(
        (status.unread, status.pending, status.lag_entries),
        (Some(0), Some(1), Some(0))
    );
    assert_eq!((status.lag, status.behind_for), (seconds(0), None));
    assert_eq!(status.position_unchanged, seconds(1));

    // An empty read means caught up, even with pending entries.
    let mut fixture = fixture;
    fixture.sample_group(stream(S, 9 * S, 3), group(S, 1, 1), 30 * S);
    assert_eq!(fixture.status(30 * S).unread, Some(2));

    fixture.lane.last_read_empty = true;
    let status = fixture.status(31 * S);
    assert_eq!(
        (status.caught_up, status.unread, status.pending),
        (true, Some(0), Some(1))
    );

    // The counts of a deleted group are unknown.
    fixture.lane.last_read_empty = false;
    let reply = ServerSample {
        stream: Some(stream(S, 9 * S, 3)),
        ..ServerSample::default()
    };
    fixture
        .tracker
        .state
        .lock()
        .apply_sample(None, &reply, 40 * S, WALL);

    let status = fixture.status(41 * S);
    assert_eq!(
        (status.unread, status.pending, status.stream_length),
        (None, None, Some(3))
    );
}

#[test]
fn dead_letters_count_for_ten_minutes() {
    let mut counter = WindowCounter::default();
    let minute = |n: u64| n * MINUTE_MS;
    counter.update(0, minute(100));
    counter.update(3, minute(100) + 1);
    counter.update(5, minute(104));
    assert_eq!(counter.sum(minute(104)), 5);
    assert_eq!(counter.sum(minute(109)), 5);
    assert_eq!(counter.sum(minute(110)), 2);

    counter.update(5, minute(110));
    assert_eq!(counter.sum(minute(110)), 2);
    counter.update(6, minute(113));
    assert_eq!((counter.sum(minute(113)), counter.sum(minute(114))), (3, 1));
    assert_eq!(counter.sum(minute(123)), 0);

    counter.update(7, minute(1000));
    assert_eq!(counter.sum(minute(1000)), 1);

    // The first update may have a nonzero time and total.
    let mut counter = WindowCounter::default();
    counter.update(4, 5);
    assert_eq!(counter.sum(6), 4);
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
