//! Losses that a lane reads past, and their absence, while the traffic continues.

use streamlane::{
    admin::reset::ResetTo,
    config::{TopicSettings, Trim},
    consumer::{GapCause, LaneState},
    health::Cause,
    testing::{PrivateServer, Relay},
    *,
};

use super::{
    Case, Instance,
    trimmed::{Gaps, pause, start, uncounted_start},
};
use crate::support::{
    replication::{self, *},
    retention::dropping,
    traffic::Traffic,
    *,
};

/// More messages than a lane reads while its calls are held.
const BURST: u64 = 2 * FAR;

/// Starts the traffic, and an instance that has processed some of it. The filter hides the end of the stream at every check.
fn start_busy(case: &Case) -> (Traffic, Instance, Gaps) {
    let traffic = case.start_traffic().unwrap();
    let (instance, gaps) = start(case, |b| b.filter(["a"]));
    wait_until("a call", || instance.total(|p| p.handled) > 0);
    (traffic, instance, gaps)
}

/// Trims a burst before the lane can read it, and leaves the lane as far behind as it was.
fn trim_unread(case: &Case, traffic: &Traffic) {
    traffic.hold(|publish| {
        // One read could take a whole burst of few packed entries.
        for _ in 0..BURST / 24 {
            publish(24);
        }
        let kept = publish(case.mode.distance.unwrap())[0];
        let key = case.stream_key(0);
        case.redis(&format!("XTRIM {key} MINID {kept}"));
    });
}

fn delete_unread(case: &Case, traffic: &Traffic) {
    traffic.hold(|publish| {
        let last = *publish(BURST).last().unwrap();
        case.redis(&format!("XDEL {} {last}", case.stream_key(0)));
    });
}

/// Ends the traffic and the instance. Returns the number of messages that it has not read.
fn finish(case: &Case, traffic: Traffic, instance: &Instance) -> u64 {
    drop(traffic);
    instance.finish();
    case.pace.published() - instance.total(|p| p.handled + p.filtered)
}

/// Waits until the stored count gives the true lag.
fn wait_for_exact_count(case: &Case) {
    let meta = positions_key(&case.topic) + ":meta";
    wait_until("an exact count", || {
        let has_count = case.redis(&format!("HGET {meta} 0:ordinal")).text();
        let progress = case.streams.admin().progress(&case.topic, "c").unwrap();
        let partition = &progress.partitions[0];

        let stored = stored_messages(&case.streams, &case.topic, 0).unwrap();
        let is_backlog = |id| Some(id) > partition.position && Some(id) <= partition.tail;
        let lag = stored.iter().filter(|m| is_backlog(m.id())).count() as u64;
        has_count.contains(' ') && partition.lag == Some(lag)
    });
}

fn assert_counted_once(mode: Mode, remove: fn(&Case, &Traffic)) {
    let case = Case::new(mode, 1);
    let (traffic, instance, gaps) = start_busy(&case);
    remove(&case, &traffic);

    gaps.wait_for(1);
    instance.wait_for_cause(Cause::Lost);
    if !mode.is_live {
        wait_for_exact_count(&case);
    }

    let lost = finish(&case, traffic, &instance);
    assert_eq!(gaps.all(), [(GapCause::Removed, Some(lost))]);
    assert_eq!(instance.total(|p| p.lost), lost);
    case.only_line(&["ERROR", "event=gap_detected"]);
}

pub fn trim_between_checks_is_counted_once(mode: Mode) {
    assert_counted_once(mode, trim_unread);
}

pub fn deleted_message_is_counted_once(mode: Mode) {
    assert_counted_once(mode, delete_unread);
}

/// Far behind, the lane's count stays below that of the new stream.
pub fn recreated_stream_is_reported_once(mode: Mode) {
    let case = Case::new(mode, 1);
    let (traffic, instance, gaps) = start_busy(&case);
    traffic.hold(|publish| {
        case.redis(&format!("DEL {}", case.stream_key(0)));
        publish(mode.distance.unwrap());
    });

    gaps.wait_for(1);
    instance.wait_for_cause(Cause::Lost);
    wait_for_exact_count(&case);

    finish(&case, traffic, &instance);
    assert_eq!(gaps.all(), [(GapCause::Recreated, None)]);
}

pub fn burst_that_drops_the_oldest_messages_is_counted(mode: Mode) {
    let topic = dropping().partitions(1).max_len(BURST).trim(Trim::Exact);
    let case = Case::with_topic(mode, topic);
    let (traffic, instance, gaps) = start_busy(&case);
    traffic.hold(|publish| drop(publish(2 * BURST)));

    // The lane resumes at the oldest message, so the next publishes can drop a few more.
    wait_until("the count", || instance.total(|p| p.lost) > BURST / 2);
    instance.wait_for_cause(Cause::Lost);
    wait_for_exact_count(&case);

    let lost = finish(&case, traffic, &instance);
    assert_eq!(instance.total(|p| p.lost), lost);
    assert!(gaps.all().iter().all(|gap| gap.0 == GapCause::Removed));
}

pub fn lost_messages_leave_the_backlog(mode: Mode) {
    const LIMIT: u64 = 10_000;

    let topic = TopicSettings::default().partitions(1).max_backlog(LIMIT);
    let mut case = Case::with_topic(mode, topic);
    case.settings = case.settings.clone().topic_refresh(SHORT);
    let (traffic, _instance, gaps) = start_busy(&case);
    traffic.hold(|publish| {
        let last = *publish(LIMIT / 2).last().unwrap();
        let key = case.stream_key(0);
        case.redis(&format!("XTRIM {key} MINID {last}"));
    });
    gaps.wait_for(1);
    wait_for_exact_count(&case);

    // A new client measures the backlog before it publishes.
    let streams = Streams::open(case.settings.clone()).unwrap();
    traffic.hold(|_| publish_batch(&streams, &case.topic, 0..LIMIT as u32 * 6 / 10));
}

pub fn lane_that_starts_at_a_time_gets_a_count_before_it_catches_up(mode: Mode) {
    let case = Case::new(mode, 1);
    let from = uncounted_start(&case);
    let _traffic = case.start_traffic();
    let (_instance, gaps) = start(&case, |b| b.start_from(from).filter(["a"]));

    wait_for_exact_count(&case);
    assert_eq!(gaps.all(), []);
}

/// Waits until the lane has compared its count with the end of the stream at its last check.
fn wait_for_comparison(case: &Case, instance: &Instance) {
    instance.wait_for_all(LaneState::Running);
    case.wait_until_backlog_is_committed();
}

fn assert_no_gap(case: &Case, gaps: &[&Gaps]) {
    assert!(gaps.iter().all(|gaps| gaps.len() == 0), "{gaps:?}");
    for event in ["event=gap_", "event=unread_trimmed", "event=tail_lost"] {
        assert_eq!(case.logged(&[event]), [""; 0]);
    }
}

pub fn retention_pauses_and_handovers_are_no_gap(mode: Mode) {
    let topic = TopicSettings::default().partitions(1);
    let mut case = Case::with_topic(mode, topic.max_len(1).trim(Trim::Exact));
    case.settings = case.settings.clone().topic_refresh(SHORT);
    case.streams = Streams::open(case.settings.clone()).unwrap();
    let (_traffic, first, gaps) = start_busy(&case);

    wait_until("a trim", || {
        let progress = case.streams.admin().progress(&case.topic, "c").unwrap();
        progress.partitions[0].added > progress.partitions[0].length
    });
    let checks = || {
        call_count(
            &case.server,
            if mode.is_queue() { "xpending" } else { "pttl" },
        )
    };
    let earlier = checks();
    wait_until("a check", || checks() > earlier);
    wait_for_comparison(&case, &first);

    pause(&case, &first);
    first.with(Consumer::resume);
    wait_for_comparison(&case, &first);

    let _ = first.stop();
    let (second, later_gaps) = start(&case, |b| b.filter(["a"]));
    wait_for_comparison(&case, &second);
    assert_no_gap(&case, &[&gaps, &later_gaps]);
}

pub fn resets_are_no_gap(mode: Mode) {
    let case = Case::new(mode, 1);
    let id = case.publish(0, &["a"; 3])[1];
    let (_traffic, instance, gaps) = start_busy(&case);

    let targets = [ResetTo::End, ResetTo::Id(id), ResetTo::Start];
    for (earlier, to) in targets.into_iter().enumerate() {
        let reset = case.streams.admin().reset(&case.topic, "c", to);
        reset.force().repeat().discard().apply().unwrap();
        wait_until("the reset", || {
            case.logged(&["reset committed"]).len() > earlier
        });
        wait_for_comparison(&case, &instance);
    }

    wait_for_exact_count(&case);
    assert_no_gap(&case, &[&gaps]);
}

pub fn clean_failover_is_no_gap(mode: Mode) {
    let mut case = Case::new(mode, 1);
    case.redis("CONFIG SET repl-diskless-sync no");
    let link = Relay::to(&case.server).unwrap();
    let replica = PrivateServer::builder().tcp().start().unwrap();
    replication::link(&replica, link.addr().port()).unwrap();

    let address = Relay::to(&case.server).unwrap();
    case.settings = case.settings.clone().url(address.url());
    case.streams = Streams::open(case.settings.clone()).unwrap();
    let (traffic, instance, gaps) = start_busy(&case);

    traffic.hold(|_| {
        case.redis("CLIENT PAUSE 60000 WRITE");
        let offset = |server| {
            let info = command_text(server, &["INFO", "replication"]);
            let line = info.lines().find(|l| l.starts_with("master_repl_offset"));
            line.unwrap().to_owned()
        };
        wait_until("equal offsets", || offset(&replica) == offset(&case.server));

        promote(&replica);
        address.redirect_to(&replica).unwrap();
        address.reset();
    });

    // The first admin call can use a connection that was reset.
    let admin = case.streams.admin();
    wait_until("a reply", || admin.progress(&case.topic, "c").is_ok());
    wait_for_comparison(&case, &instance);
    assert_no_gap(&case, &[&gaps]);
}
