//! A reader deletes a moved key, although upkeep has removed its deletion before the reader got there.

use std::time::Instant;

use streamlane::consumer::LaneState;

use super::*;

/// Does at once what takes upkeep several passes: removes keys from two indexes, and changes `removals` in the first.
const UPKEEP: &str = "
    redis.call('HDEL', KEYS[1], unpack(ARGV))
    redis.call('HDEL', KEYS[2], unpack(ARGV))
    local head = {cmsgpack.unpack(redis.call('HGET', KEYS[1], ''))}
    head[11] = head[11] + 1
    redis.call('HSET', KEYS[1], '', cmsgpack.pack(unpack(head)))";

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
        for key in &keys[1..] {
            delete(&grown, key);
        }
        run_command(&server, &["XTRIM", &stream_key("t", 1), "MAXLEN", "0"]);
        let (old, new) = (index_key(0), index_key(1));
        let mut upkeep = vec!["EVAL", UPKEEP, "2", &old, &new];
        upkeep.extend(keys[1..].iter().map(String::as_str));
        run_command(&server, &upkeep);

        may_load.turn_on();
        mirror.reader.resume_partition(1);
        let expected = values([("0", "1")]);
        if miss == Miss::FirstLoad {
            assert_eq!(mirror.loaded(), expected);
        }
        let now = Instant::now();
        wait_until("a current reader", || {
            mirror.reader.current_as_of().unwrap() >= Some(now)
        });
        assert_eq!(*mirror.values.lock().unwrap(), expected, "{miss:?}");
        assert_eq!(mirror.calls.len(), 2 * keys.len() - 1, "{miss:?}");
    }
}

#[test]
fn reader_is_loaded_after_a_rollback_only_with_the_values_that_it_uncovers() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(1, 1000));
    let keys = numbers(0..40);
    let all = |value| Vec::from_iter(keys.iter().map(|key| (&**key, value)));
    set(&streams, &all("old"));
    grow_topic(&server, "t", 2);
    run_command(&server, &["SAVE"]);
    set(&streams, &all("lost"));
    let mirror = Mirror::start(&streams);
    mirror.wait_for(&values(all("lost")));

    server.kill();
    server.restart().unwrap();
    wait_until("the lost values to be replaced", || {
        !mirror
            .values
            .lock()
            .unwrap()
            .values()
            .any(|value| value == "lost")
    });
    assert_eq!(mirror.loaded(), values(all("old")));
}
