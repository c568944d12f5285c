//! A gap is a loss only if a reload cannot heal it.

use streamlane::{consumer::LaneState, health::Status};

use super::*;
use crate::support::instance::metric;

#[test]
fn gap_is_a_loss_only_if_the_index_lacks_its_messages() {
    capture_logs();
    for (name, start, is_foreign, is_lost) in [
        ("healed-gap", StartFrom::LatestPerKey, false, false),
        ("unhealed-gap", StartFrom::LatestPerKey, true, true),
        ("plain-gap", StartFrom::Beginning, false, true),
    ] {
        let server = server();
        let topic = short_topic(1, 100);
        let writer = Streams::open(
            Settings::default()
                .url(server.url())
                .with_topic(name, topic),
        );
        let publisher = writer.as_ref().unwrap().publisher(name).unwrap();
        publisher.publish("a", "T", "1").unwrap();

        let viewer = open_with_fast_sampling(&server, name, 1);
        let (seen, gaps) = (Seen::default(), Seen::default());
        let reported = gaps.clone();
        let reader = viewer.reader(name).start_from(start);
        let reader = reader.on_gap(move |_| reported.push(()));
        let reader = recording(reader, &seen).start().unwrap();
        reader.wait_until_loaded(WAIT_TIMEOUT).unwrap();

        reader.pause();
        wait_for_state(&reader, 0, LaneState::Paused);
        wait_until("the pause", || blocked_lanes(&server).is_empty());
        let stream = stream_key(name, 0);
        if is_foreign {
            let add = "redis.call('XADD', KEYS[1], 'MAXLEN', 1, '*', 'b', '2', 't', 'T', 'k', 'a')";
            run_command(&server, &["EVAL", &format!("{add} {add}"), "1", &stream]);
        } else {
            publisher.publish("a", "T", "2").unwrap();
            publisher.publish("b", "T", "2").unwrap();
            run_command(&server, &["XTRIM", &stream, "MAXLEN", "1"]);
        }

        wait_until("a sample", || {
            fresh_sample(&viewer, name, 0).lag_entries >= Some(1)
        });
        let is_missing = metric(&viewer, "streams.missing") > 0;
        assert_eq!(is_missing, start == StartFrom::Beginning, "{name}");

        reader.resume();
        gaps.wait_for(1);
        if is_lost {
            wait_for_log(&["ERROR", "gap_detected", &format!("topic={name}")]);
            assert_eq!(metric(&viewer, "streams.lost"), 1, "{name}");
            assert_ne!(viewer.health().status, Status::Healthy, "{name}");
            continue;
        }

        assert_eq!(seen.wait_for(3), ["1", "2", "2"]);
        reader.wait_until_loaded(WAIT_TIMEOUT).unwrap();
        for name in ["streams.gaps", "streams.lost", "streams.missing"] {
            assert_eq!(metric(&viewer, name), 0, "{name}");
        }
        wait_until("health", || viewer.health().status == Status::Healthy);
        assert_eq!(logged(&["ERROR", &format!("topic={name}")]), [""; 0]);
    }
}
