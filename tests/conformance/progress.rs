//! Operators copy and move a consumer's progress without losing or repeating a message.

use std::time::SystemTime;

use streamlane::{
    admin::{reset::ResetTo, trim::TrimTo},
    config::{StartFrom, TopicSettings},
    *,
};

use crate::{
    Instance,
    case::{Case, assert_contains, bodies},
    support::*,
};

pub fn copy_resumes_where_the_consumer_stopped(mode: Mode) {
    let case = Case::new(mode, 2);
    let admin = case.streams.admin();
    case.publish(0, &["a", "b"]);
    case.start(|b| b).finish();
    case.publish(0, &["c"]);
    case.publish(1, &["d"]);
    if mode.is_transactional {
        // After a crash, the position is behind the high-water mark.
        case.redis(&format!("HSET {} 0 0-0", positions_key(&case.topic)));
    }

    let copy = admin.copy_consumer(&case.topic, "c", "new");
    assert_eq!(copy.preview().unwrap(), copy.apply().unwrap());
    let delete = admin.delete_consumer(&case.topic, "c");
    delete.discard().repeat().apply().unwrap();
    assert!(admin.progress(&case.topic, "new").unwrap().registered);

    case.start(|b| b.name("new").start_from(StartFrom::Now))
        .finish();
    assert_eq!(bodies(&case.calls.all()), ["a", "b", "c", "d"]);
    assert_eq!(case.logged(&["WARN", "consumer=new"]), [""; 0]);
    assert_eq!(logged(&["ERROR", &case.topic]), [""; 0]);
}

pub fn copy_that_could_lose_or_repeat_messages_is_refused(mode: Mode) {
    let case = Case::new(mode, 1);
    let topic = &*case.topic;
    let admin = case.streams.admin();
    let assert_refused = |to, reason| {
        let e = admin.copy_consumer(topic, "c", to).apply().unwrap_err();
        assert_contains(&e.to_string(), &[reason]);
        assert!(
            admin
                .delete_consumer(topic, "new")
                .preview()
                .unwrap()
                .is_empty()
        );
    };
    assert_refused("new", "no stored progress");

    case.publish(0, &["a", "dead"]);
    let instance = case.start(|b| b);
    case.processed.wait_for(1);
    assert_refused("new", "is running");

    instance.finish();
    assert_refused("c", "already exists");
    assert_refused("c:meta", "reserved suffix");
    assert_refused("new", "1 unreplayed dead letters");

    let letter = case.dead_letters()[0].id;
    admin.dead_letters(topic, "c").replay(&[letter]).unwrap();
    assert_refused("new", "1 retry");

    if mode.is_queue() {
        case.append_bodies(0, &["b"]);
        let key = case.stream_key(0);
        case.redis(&format!("XREADGROUP GROUP c gone#0a1b2c3d STREAMS {key} >"));
        assert_refused("new", "1 pending message");
    }
}

#[test]
fn copy_keeps_pauses_and_messages_processed_after_the_position() {
    let case = Case::new(Mode::KEYED, 1);
    let topic = &*case.topic;
    case.publish(0, &["later"]);
    case.send(&Record::new("T", "a").key("other").partition(0));
    let instance = case.start(|b| b);
    case.processed.wait_for(1);
    let _ = instance.stop();
    case.redis(&format!("HSET re:pa:{{{topic}}}:c all 1"));

    let copy = case.streams.admin().copy_consumer(topic, "c", "new");
    copy.apply().unwrap();
    let instance = case.start_as("a", |b| b.name("new"), |_| Ok(())).unwrap();
    instance.wait_for_all(consumer::LaneState::Paused);

    case.redis(&format!("DEL re:pa:{{{topic}}}:new"));
    case.processed.wait_for(2);
    instance.finish();
    assert_eq!(bodies(&case.processed.all()), ["a", "later"]);
}

#[test]
fn copy_resumes_on_spread_and_existing_streams_of_a_cluster() {
    capture_logs();
    let cluster = harness::PrivateCluster::start(3, 0).unwrap();
    for mode in [Mode::ORDERED, Mode::WORK_QUEUE] {
        for is_existing in [false, true] {
            let topic = unique_topic();
            let prefix = if is_existing { "app" } else { "re:s" };
            let keys = [0, 1, 2, 3].map(|p| format!("{prefix}:{topic}:{p}"));
            let settings = TopicSettings::default();
            let settings = if is_existing {
                settings.stream_keys(&keys).body_field("b")
            } else {
                settings.partitions(4).co_locate_partitions(false)
            };
            let streams = open_with_topic(&cluster.url(), &topic, settings.clone());
            let admin = streams.admin();

            let append = |body| {
                for key in &keys {
                    let node = cluster.owner(key).unwrap();
                    run_command(node, &["XADD", key, "*", "b", body, "t", "T"]);
                }
            };
            let consume = |name, start| {
                let seen = Seen::default();
                let builder = mode.builder(&streams, &topic).name(name).start_from(start);
                let consumer = recording(builder, &seen).start().unwrap();
                consumer.drain(WAIT_TIMEOUT).unwrap();
                seen.all()
            };

            if !is_existing {
                admin.create(&topic, settings).unwrap();
            }
            append("a");
            assert_eq!(consume("c", StartFrom::Beginning), ["a"; 4]);
            append("b");

            // A rename, and its rollback.
            for (from, to) in [("c", "new"), ("new", "c")] {
                admin.copy_consumer(&topic, from, to).apply().unwrap();
                let delete = admin.delete_consumer(&topic, from);
                delete.discard().repeat().apply().unwrap();
                assert_eq!(consume(to, StartFrom::Now), ["b"; 4]);
                append("b");
            }
            assert_eq!(logged(&["ERROR", &format!("topic={topic} ")]), [""; 0]);
        }
    }
}

#[test]
fn transactional_consumer_needs_a_name() {
    let case = Case::new(Mode::TRANSACTIONAL, 2);
    let unnamed = case.streams.consumer(&case.topic);
    let e = unnamed
        .transactional_handler(|_, _| Ok(()))
        .start()
        .unwrap_err();
    assert_contains(&e.to_string(), &["needs a name"]);
}

/// Resets to the end without `repeat`. Calls `meanwhile` after the target is chosen and checked.
fn reset_to_end(case: &Case, meanwhile: impl FnOnce()) {
    let checked = Switch::default();
    let resumed = Switch::default();
    let admin = case.streams.admin().on_progress({
        let checked = checked.clone();
        let resumed = resumed.clone();
        move |_| {
            checked.turn_on();
            testing::eventually(WAIT_TIMEOUT, || resumed.is_on())
        }
    });

    let reset = admin.reset(&case.topic, "c", ResetTo::End);
    let applied = std::thread::spawn(|| reset.force().discard().drop_pending().apply());
    wait_until("the checks of the reset", || checked.is_on());
    meanwhile();
    resumed.turn_on();
    applied.join().unwrap().unwrap();
}

fn wait_until_reset_is_applied(case: &Case) {
    let marker = format!("HGET {} __reset:0", positions_key(&case.topic));
    wait_until("the reset", || case.redis(&marker).text().is_empty());
}

pub fn forward_reset_repeats_no_committed_message(mode: Mode) {
    for is_stopped in [false, true] {
        let case = Case::new(mode, 1);
        case.publish(0, &["a"]);
        let mut instance = case.start(|b| b);
        instance.wait_until_committed();

        reset_to_end(&case, || {
            case.publish(0, &["b"]);
            instance.wait_until_committed();
            if is_stopped {
                let _ = instance.stop();
            }
        });
        if is_stopped {
            instance = case.start(|b| b);
        }

        wait_until_reset_is_applied(&case);
        case.publish(0, &["c"]);
        instance.finish();
        assert_eq!(bodies(&case.calls.all()), ["a", "b", "c"]);
    }
}

pub fn messages_trimmed_after_a_reset_are_counted_as_lost(mode: Mode) {
    // Columns: the messages at the reset, and the index of its target unless that is the end.
    let table: [(&[&str], _); _] = [(&["a", "b"], None), (&["a", "b"], Some(0)), (&[], None)];
    for (earlier, target) in table {
        for is_trimmed in [true, false] {
            let case = Case::new(mode, 1);
            case.start(|b| b).finish();
            let ids: Vec<_> = earlier
                .iter()
                .map(|body| case.publish(0, &[body])[0])
                .collect();
            let to = target.map_or(ResetTo::End, |index| ResetTo::Id(ids[index]));
            let reset = case.streams.admin().reset(&case.topic, "c", to);
            reset.discard().apply().unwrap();

            case.publish(0, &["c", "d", "e"]);
            let last = case.publish(0, &["f"])[0];
            let unread = 4 + u64::from(target.is_some());
            if is_trimmed {
                case.redis(&format!("XTRIM {} MINID {last}", case.stream_key(0)));
            }

            let _traffic = case.start_traffic();
            let instance = case.start(|b| b);
            if is_trimmed {
                instance.wait_for_cause(health::Cause::Lost);
            }
            instance.finish();

            let lost = if is_trimmed { unread - 1 } else { 0 };
            assert_eq!(instance.total(|p| p.lost), lost, "{earlier:?} {to:?}");
            assert_eq!(case.processed.len() as u64, unread - lost);
            assert_eq!(instance.total(|p| p.gaps), u64::from(is_trimmed));
        }
    }
}

/// Returns a paused instance that has read messages of partition 0, and whose periodic checks find no reset.
fn pause_within_a_batch(case: &Case) -> Instance {
    case.publish(0, &[["quick"; 40], ["hold"; 40]].concat());
    let instance = case.start(|b| b.commit_interval(HOUR));
    case.gate.wait_for(0);
    case.streams.admin().pause(&case.topic, "c", None).unwrap();
    instance.wait_for_all(consumer::LaneState::Paused);

    case.gate.open();
    wait_until("the calls to end", || {
        instance.with(Consumer::in_flight) == 0
    });
    case.publish(0, &["unread"; 5]);
    instance
}

pub fn resume_runs_no_message_that_a_reset_has_discarded(mode: Mode) {
    let case = Case::new(mode, 1);
    let instance = pause_within_a_batch(&case);
    reset_to_end(&case, || ());
    case.publish(0, &["new"]);

    let earlier = case.calls.len();
    case.streams.admin().resume(&case.topic, "c", None).unwrap();
    wait_until("the new message", || !case.attempts("new").is_empty());
    let _ = instance.stop();
    assert_eq!(bodies(&case.calls.all()[earlier..]), ["new"]);
}

#[test]
fn pause_lasts_until_the_check_for_a_reset_succeeds() {
    for (mode, command) in [(Mode::ORDERED, "hmget"), (Mode::LEASED_QUEUE, "xclaim")] {
        let case = Case::new(mode, 1);
        let instance = pause_within_a_batch(&case);
        let earlier = case.calls.len();

        case.redis(&format!("ACL SETUSER default -{command}"));
        case.redis(&format!("DEL re:pa:{{{}}}:c", case.topic));
        wait_until("the failed check", || {
            !case.logged(&["cannot read pauses", "reset"]).is_empty()
        });
        assert_eq!(case.calls.len(), earlier);

        // There was no reset, so every message runs once.
        case.redis(&format!("ACL SETUSER default +{command}"));
        instance.finish();
        assert_eq!(case.calls.len(), 85);
    }
}

pub fn forward_reset_repeats_no_running_call(mode: Mode) {
    let case = Case::new(mode, 1);
    let instance = case.start(|b| b);
    reset_to_end(&case, || {
        case.publish(0, &["a", "hold"]);
        case.gate.wait_for(0);
    });
    if mode.is_queue() {
        assert!(pending_count(&case.server, &case.stream_key(0)) > 0);
    } else {
        wait_for_log(&["event=reset_found", &case.topic]);
    }

    case.gate.open();
    wait_until_reset_is_applied(&case);
    case.publish(0, &["z"]);
    instance.finish();
    assert_eq!(bodies(&case.processed.all()), ["a", "hold", "z"]);
}

pub fn forward_reset_repeats_nothing_if_the_instance_stops_before_applying_it(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a"]);
    let instance = case.start(|b| b.commit_interval(HOUR));
    case.processed.wait_for(1);

    reset_to_end(&case, || ());
    case.publish(0, &["b"]);
    wait_until("both messages", || instance.total(|p| p.handled) == 2);
    let _ = instance.stop();

    case.publish(0, &["c"]);
    case.start(|b| b).finish();
    assert_eq!(bodies(&case.calls.all()), ["a", "b", "c"]);
}

#[test]
fn stop_during_a_reset_commits_the_running_call_unless_it_is_rewound() {
    for mode in [Mode::ORDERED, Mode::BATCH, Mode::KEYED, Mode::POLLING] {
        for is_rewound in [false, true] {
            let case = Case::new(mode, 1);
            let until_stop = |m: &Message<'_>| {
                wait_until("the stop", || m.is_interrupted());
                Ok(())
            };
            let instance = case.start_as("a", |b| b, until_stop).unwrap();
            let start_call = || {
                case.publish(0, &["a"]);
                case.calls.wait_for(1);
            };

            if is_rewound {
                start_call();
                let reset = case.streams.admin().reset(&case.topic, "c", ResetTo::Start);
                reset.force().repeat().apply().unwrap();
            } else {
                reset_to_end(&case, start_call);
            }
            wait_for_log(&["event=reset_found", &format!("topic={} ", case.topic)]);
            let _ = instance.stop();

            assert_eq!(case.processed.len(), 1);
            assert_eq!(case.restart().len(), usize::from(is_rewound));
        }
    }
}

pub fn forward_reset_needs_no_repeat_if_the_consumer_passes_the_preview(mode: Mode) {
    let case = Case::new(mode, 1);
    let instance = case.start(|b| b);
    let reset = case.streams.admin().reset(&case.topic, "c", ResetTo::End);
    let preview = reset.preview().unwrap();

    let ids = case.publish(0, &["a"]);
    instance.finish();
    case.publish(0, &["b"]);
    assert_eq!(
        reset.limit_to(&preview).apply().unwrap().targets,
        [(0, ids[0])]
    );
}

#[test]
fn forward_reset_keeps_what_workers_processed_behind_a_waiting_message() {
    let case = Case::new(Mode::KEYED, 1);
    case.publish(0, &["later skipped"]);
    let instance = case.start(|b| b);
    reset_to_end(&case, || {
        case.publish(0, &["a"]);
        case.send(&Record::new("T", "b").key("other").partition(0));
        case.processed.wait_for(1);
    });

    wait_until_reset_is_applied(&case);
    instance.finish();
    assert_eq!(bodies(&case.processed.all()), ["a", "b"]);
}

#[test]
fn forward_reset_moves_a_high_water_mark_back_only_after_a_requested_rewind() {
    for (is_rewound, target, expected) in [
        (false, 0, &["a", "b", "c", "d"][..]),
        (false, 2, &["a", "b", "d"]),
        (true, 0, &["a", "b", "b", "c", "d"]),
    ] {
        let case = Case::new(Mode::TRANSACTIONAL, 1);
        let reset = |to| case.streams.admin().reset(&case.topic, "c", to);
        let mut ids = case.publish(0, &["a", "b"]);
        case.start(|b| b).finish();
        ids.extend(case.publish(0, &["c", "d"]));

        // After a crash, the position is behind the high-water mark.
        case.redis(&format!("HSET {} 0 0-0", positions_key(&case.topic)));
        if is_rewound {
            reset(ResetTo::Start).repeat().apply().unwrap();
        }

        reset(ResetTo::Id(ids[target])).discard().apply().unwrap();
        case.start(|b| b).finish();
        assert_eq!(bodies(&case.calls.all()), expected);
    }
}

pub fn start_in_the_future_is_refused_and_stores_nothing(mode: Mode) {
    let case = Case::new(mode, 1);
    let future = SystemTime::now() + HOUR;
    let configure = |b: consumer::ConsumerBuilder| b.start_from(StartFrom::Timestamp(future));
    let error = if mode.is_double {
        let complete = |b| mode.set_handler(configure(mode.configure(b)), case.handler());
        testing::TestConsumer::new(&case.topic, complete).err()
    } else {
        case.start_as("a", configure, case.handler()).err()
    };
    assert_contains(
        &error.unwrap().to_string(),
        &["start_from", "in the future"],
    );

    let stored = case.streams.admin().delete_consumer(&case.topic, "c");
    assert!(stored.preview().unwrap().is_empty());
}

#[test]
fn future_ids_and_resets_to_the_future_are_refused() {
    let case = Case::new(Mode::ORDERED, 1);
    let admin = case.streams.admin();
    let future = SystemTime::now() + HOUR;
    let id = StreamId::starting_at(future);
    let read_after = |id| {
        case.streams
            .reader(&case.topic)
            .start_after([id])
            .start_polling()
    };
    let reset = |to| admin.reset(&case.topic, "c", to).create().apply();

    for error in [
        read_after(id).err(),
        read_after(id.before()).err(),
        reset(ResetTo::Date(future)).err(),
        reset(ResetTo::Id(id)).err(),
        reset(ResetTo::Id(StreamId::MAX)).err(),
    ] {
        assert_contains(&error.unwrap().to_string(), &["in the future"]);
    }
    assert_eq!(admin.consumers(&case.topic).unwrap(), [""; 0]);

    // A stream has such IDs after the clock was set back, or if its writer chooses them.
    case.redis(&format!("XADD {} {id} t T b a", case.stream_key(0)));
    drop(read_after(id).unwrap());
    reset(ResetTo::Id(id)).unwrap();
}

/// Waits until the queue has stored a checkpoint at `id`.
fn wait_for_checkpoint(case: &Case, id: StreamId) {
    let get = format!("HGET {}:meta 0:group", positions_key(&case.topic));
    wait_until("the checkpoint", || {
        case.redis(&get).text().ends_with(&id.to_string())
    });
}

#[test]
fn queue_whose_start_time_follows_the_last_message_is_not_ahead() {
    for time in [SystemTime::now() - HOUR, SystemTime::now() + 30 * SECOND] {
        let case = Case::new(Mode::WORK_QUEUE, 1);
        let instance = case.start(|b| b.start_from(StartFrom::Timestamp(time)));
        wait_for_checkpoint(&case, StreamId::starting_at(time).before());
        instance.wait_for_all(consumer::LaneState::Running);
    }
}

#[test]
fn queue_replaces_a_corrupt_ordinal() {
    for ordinal in ["1-0 1234567890123456", "x 1", "1 1"] {
        let case = Case::new(Mode::WORK_QUEUE, 1);
        case.publish(0, &["a"]);
        case.start(|b| b).finish();
        let meta = format!("{}:meta", positions_key(&case.topic));
        run_command(&case.server, &["HSET", &meta, "0:ordinal", ordinal]);

        let ids = case.publish(0, &["b"]);
        let _instance = case.start(|b| b);
        wait_for_checkpoint(&case, ids[0]);
    }
}

#[test]
fn trim_of_a_packed_topic_deletes_only_the_previewed_messages() {
    let case = Case::new(Mode::PACKED, 1);
    for entry in [["a", "b"], ["c", "d"], ["e", "f"]] {
        case.publish(0, &entry);
    }
    let admin = case.streams.admin();
    let trim = admin.trim(&case.topic, TrimTo::Length(2)).discard();
    let preview = trim.preview().unwrap();

    case.publish(0, &["g", "h"]);
    case.redis(&format!("XTRIM {} MAXLEN 3", case.stream_key(0)));
    trim.limit_to(&preview).apply().unwrap();
    case.start(|b| b.start_from(StartFrom::Beginning)).finish();
    assert_eq!(bodies(&case.calls.all()), ["e", "f", "g", "h"]);
}

#[test]
fn preview_of_a_replay_warns_of_trimmed_history() {
    let case = Case::new(Mode::ORDERED, 1);
    case.publish(0, &["a", "b"]);
    case.start(|b| b).finish();
    let warns = |to| {
        let preview = case.streams.admin().reset(&case.topic, "c", to).preview();
        preview
            .unwrap()
            .to_string()
            .contains("Warning: the history is incomplete")
    };

    for kept in [2, 1, 0] {
        case.redis(&format!("XTRIM {} MAXLEN {kept}", case.stream_key(0)));
        assert_eq!(warns(ResetTo::Start), kept < 2, "{kept}");
        assert!(!warns(ResetTo::End), "{kept}");
    }
}

#[cfg(feature = "event-sourcing")]
#[test]
fn projector_reports_trimmed_history() {
    #[derive(serde::Serialize, serde::Deserialize)]
    enum Event {
        Opened,
    }

    for mode in [Mode::ORDERED, Mode::KEYED, Mode::POLLING] {
        let case = Case::new(mode, 1);
        let reports_after_run = |name: &str| {
            case.publish(0, &["a", "b"]);
            let projector = event_sourcing::Projector::<Event>::new();
            case.consume(
                |b| b.name(name).start_from(StartFrom::Beginning),
                move |m| projector.handle(m),
            );
            case.logged(&["ERROR", "event=projection_incomplete"]).len()
        };
        assert_eq!(reports_after_run("c"), 0);

        case.redis(&format!("XTRIM {} MAXLEN 1", case.stream_key(0)));
        assert_eq!(reports_after_run("c"), 0);
        assert_eq!(reports_after_run("new"), 1);

        let reset = case.streams.admin().reset(&case.topic, "c", ResetTo::Start);
        let reset = reset.repeat();
        reset.apply().unwrap();
        assert_eq!(reports_after_run("c"), 2);

        reset.apply().unwrap();
        case.redis(&format!("XTRIM {} MAXLEN 1", case.stream_key(0)));
        assert_eq!(reports_after_run("c"), 3);
    }
}
