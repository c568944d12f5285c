//! A reader deletes a moved key, although upkeep has removed its deletion before the reader got there.

use streamlane::consumer::LaneState;

use super::*;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Miss {
    FirstLoad,
    NewPartition,
    Gap,
}

#[test]
fn reader_deletes_the_keys_whose_deletion_another_lane_has_missed() {
    for miss in [Miss::FirstLoad, Miss::NewPartition, Miss::Gap] {
        let server = server();
        let streams = open_latest(&server.url(), short_topic(1, 1000));
        let keys = numbers(0..20);
        set(
            &streams,
            &Vec::from_iter(keys.iter().map(|key| (&**key, "1"))),
        );
        if miss != Miss::NewPartition {
            grow_topic(&server, "t", 2);
        }

        let may_load = Switch::default();
        let waiting = may_load.clone();
        let viewer = open_latest(&server.url(), TopicSettings::default());
        let mirror = Mirror::start_with(viewer.reader("t").on_assigned(move |partition| {
            wait_until("the removal", || {
                partition == 0 || miss == Miss::Gap || waiting.is_on()
            });
        }));
        mirror.calls.wait_for(keys.len());
        match miss {
            Miss::FirstLoad => {}
            Miss::NewPartition => grow_topic(&server, "t", 2),
            Miss::Gap => {
                mirror.loaded();
                mirror.reader.pause_partition(1);
                wait_for_state(&mirror.reader, 1, LaneState::Paused);
                wait_until("the pause", || blocked_lanes(&server).len() == 1);
            }
        }

        let grown = open_latest(&server.url(), TopicSettings::default());
        let _publisher = grown.publisher("t").unwrap();
        for key in &keys[1..] {
            delete(&grown, key);
        }
        run_command(&server, &["XTRIM", &stream_key("t", 1), "MAXLEN", "0"]);
        let is_stored = |p, key| command_int(&server, &["HEXISTS", &index_key(p), key]) == 1;
        wait_until("the upkeep", || {
            (keys[1..].iter()).all(|key| !is_stored(0, key) && !is_stored(1, key))
        });

        may_load.turn_on();
        mirror.reader.resume_partition(1);
        let expected = values([("0", "1")]);
        if miss == Miss::FirstLoad {
            assert_eq!(mirror.loaded(), expected);
        }
        mirror.wait_for(&expected);
        assert_eq!(mirror.calls.len(), 2 * keys.len() - 1, "{miss:?}");
    }
}
