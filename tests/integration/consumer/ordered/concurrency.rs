//! Concurrency with order per key. The conformance suite covers one key in its `keyed` mode.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    fs::{self, File},
    io::{self, Write},
    process,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    thread,
};

use streamlane::{
    admin::reset::ResetTo,
    config::{Commit, Delivery, OnError},
    consumer::{ConsumerBuilder, LaneState},
    event_sourcing::{RedisViewStore, ViewStore},
    testing::{Disposition::*, TestConsumer},
    *,
};

use crate::support::{
    case::{Case, bodies},
    instance::Instance,
    process::Process,
    *,
};

fn keyed() -> Case {
    Case::for_replays(Mode::KEYED, 1)
}

/// Publishes each body with its own key.
fn publish_keys(case: &Case, bodies: impl IntoIterator<Item: AsRef<str>>) -> Vec<StreamId> {
    let bodies: Vec<_> = bodies.into_iter().collect();
    let records: Vec<_> = bodies
        .iter()
        .map(|body| {
            Record::new("T", body.as_ref())
                .key(body.as_ref())
                .partition(0)
        })
        .collect();
    case.send_all(&records)
}

fn position(case: &Case) -> Option<StreamId> {
    stored_position(&case.server, &case.topic, "c", 0)
}

fn wait_until_held(instance: &Instance, id: StreamId) {
    wait_until("the status to name the message", || {
        instance.streams.partitions()[0].held_by == Some(id)
    });
}

#[test]
fn keys_and_keyless_messages_use_all_workers_but_no_more() {
    for (mode, has_keys) in [
        (Mode::KEYED, true),
        (Mode::KEYED, false),
        (Mode::LIVE_KEYED, true),
    ] {
        let case = Case::new(mode, 1);
        for n in 0..2 * WORKERS {
            let key = if has_keys {
                n.to_string()
            } else {
                String::new()
            };
            case.send(&Record::new("T", "hold").key(key).partition(0));
        }

        let instance = case.start(|b| b);
        case.gate.wait_for(WORKERS as usize - 1);
        thread::sleep(SHORT);
        assert_eq!(case.calls.len(), WORKERS as usize);

        case.gate.open();
        instance.finish();
        assert_eq!(case.processed.len(), 2 * WORKERS as usize);
    }
}

/// Except for `hold`, more keys wait than there are workers.
#[test]
fn waiting_keys_delay_only_themselves_until_they_fill_the_look_ahead() {
    const LOOK_AHEAD: usize = 64; // 32 reads of 2 messages.

    for (word, keys) in [("hold", 3), ("block", 9), ("later", 9), ("fail", 9)] {
        let case = keyed();
        let first = publish_keys(&case, ["first"])[0];
        let waiting: Vec<_> = (0..keys).map(|n| format!("{word} key{n}")).collect();
        let holder = publish_keys(&case, &waiting)[0];
        publish_keys(&case, numbers(0..100));
        let follower = Record::new("T", "same key").key(&waiting[0]).partition(0);
        case.send_all(&vec![follower; LOOK_AHEAD]);

        let last = publish_keys(&case, ["last"])[0];
        let release = Switch::default();
        let obey = case.handler();
        let released = release.clone();
        let handler = move |m: &Message<'_>| if released.is_on() { Ok(()) } else { obey(m) };

        let configure = |b: ConsumerBuilder| {
            let b = b.on_error(OnError::DeadLetter).retries(1_000_000);
            b.retry_backoff_with(|_| ms(5)).batch_size(2)
        };
        let instance = case.start_as("a", configure, handler).unwrap();

        let processed = 101;
        case.processed.wait_for(processed);
        wait_until_held(&instance, holder);
        wait_until("the commit", || position(&case) == Some(first));
        let progress = case.streams.admin().progress(&case.topic, "c").unwrap();
        assert!(!progress.partitions[0].is_caught_up());

        thread::sleep(3 * SHORT);
        assert_eq!(case.processed.len(), processed, "{word}");
        assert_eq!(
            (position(&case), case.attempts("same key")),
            (Some(first), vec![])
        );
        let status = instance.streams.partitions().remove(0);
        assert_eq!(status.state == LaneState::Blocked, word == "block");
        assert_eq!(status.reason.contains(&holder.to_string()), word == "block");

        release.turn_on();
        case.gate.open();
        wait_until("the last commit", || position(&case) == Some(last));
        let status = instance.streams.partitions().remove(0);
        assert_eq!((status.state, status.held_by), (LaneState::Running, None));
        assert_eq!(case.processed.len(), keys + 102 + LOOK_AHEAD);
    }
}

#[test]
fn look_ahead_is_limited_in_bytes() {
    let case = keyed();
    let holder = publish_keys(&case, ["hold"])[0];
    for n in 0..100 {
        let key = if n < 50 { "other" } else { "hold" };
        case.send(&Record::new("T", "x".repeat(4096)).key(key).partition(0));
    }

    publish_keys(&case, ["last"]);
    let instance = case.start(|b| b.batch_bytes(4096).batch_size(10));
    case.processed.wait_for(50);
    wait_until_held(&instance, holder);

    thread::sleep(3 * SHORT);
    assert_eq!(case.processed.len(), 50);
    case.gate.open();
    instance.finish();
    assert_eq!(case.processed.len(), 102);
}

#[test]
fn drain_and_stop_do_not_pass_a_waiting_message_or_repeat_dead_letters() {
    let case = keyed();
    let ids = publish_keys(&case, ["a", "later", "dead x", "b", "dead y"]);
    case.send(&Record::new("Filtered", "").partition(0));
    let run = || {
        // As after a crash before the commit.
        let meta = format!("{}:meta", positions_key(&case.topic));
        case.redis(&format!("HDEL {meta} 0:processed"));
        let instance = case.start(|b| b.filter(["T"]));
        wait_until("the dead letters", || {
            instance.total(|p| p.dead_lettered) == 2
        });
        let e = instance.with(|c| c.drain(SECOND)).unwrap_err();
        assert!(e.to_string().contains(&ids[1].to_string()), "{e}");
        assert_eq!(position(&case), Some(ids[0]));

        let letters = case.dead_letters();
        assert_eq!(
            sorted(letters.iter().map(|l| l.first_id).collect()),
            [ids[2], ids[4]]
        );
        letters.iter().map(|l| l.id).collect::<Vec<_>>()
    };

    let stored = run();
    assert_eq!(run(), stored);

    // A message whose dead letter was deleted would otherwise be lost.
    dead_letter_admin(&case.streams, &case.topic)
        .delete_all()
        .unwrap();
    assert_ne!(run(), stored);

    // A lane without workers also finds them.
    let mut case = case;
    case.mode = Mode::ORDERED;
    let obey = case.handler();
    let handler = move |m: &Message<'_>| {
        if m.body() == b"later" {
            Ok(())
        } else {
            obey(m)
        }
    };
    assert_eq!(case.consume(|b| b, handler), 2);
}

/// Unless the stored ranges belong to the position and the stream, the processed message `b` runs again.
#[test]
fn processed_messages_are_skipped_only_for_the_same_position_and_entries() {
    fn reset_to_position(case: &Case) {
        let to = ResetTo::Id(position(case).unwrap());
        let reset = case.streams.admin().reset(&case.topic, "c", to);
        reset.force().repeat().apply().unwrap();
    }

    fn replace_stream(case: &Case, last: &str) {
        let key = stream_key(&case.topic, 0);
        case.redis(&format!("DEL {key}"));
        for (id, body) in [("1-0", "a"), ("2-0", "later"), ("3-0", "b"), ("4-0", last)] {
            case.redis(&format!("XADD {key} {id} t T k {body} b {body}"));
        }
    }

    type Change = fn(&Case);

    let changes: [(&str, Change, &[&str]); 8] = [
        ("nothing", |_| {}, &["later"]),
        (
            "a reset to the same position",
            reset_to_position,
            &["b", "c", "later"],
        ),
        (
            "a reset that the same instance has committed",
            |case| {
                reset_to_position(case);
                let builder = Mode::ORDERED.configure(
                    Streams::open(case.settings.clone().instance_name("a"))
                        .unwrap()
                        .consumer(&case.topic),
                );

                let calls = Seen::default();
                let record = calls.clone();
                let consumer = builder.handler(move |_| {
                    record.push(());
                    Err(LedgerDown).or_block()
                });
                let _consumer = consumer.start().unwrap();
                calls.wait_for(1);
            },
            &["b", "c", "later"],
        ),
        (
            "another client's commit",
            |case| {
                case.redis(&format!("HSET {} 0 1-0", positions_key(&case.topic)));
            },
            &["b", "c", "later"],
        ),
        (
            "other entries with the same IDs",
            |case| replace_stream(case, "d"),
            &["b", "d", "later"],
        ),
        (
            "a deleted last entry",
            |case| {
                case.redis(&format!("XDEL {} 4-0", stream_key(&case.topic, 0)));
            },
            &["b", "later"],
        ),
        (
            "a trimmed waiting message",
            |case| {
                case.redis(&format!("XTRIM {} MINID 3", stream_key(&case.topic, 0)));
            },
            &[],
        ),
        (
            "a damaged value",
            |case| {
                let meta = format!("{}:meta", positions_key(&case.topic));
                let value = case.redis(&format!("HGET {meta} 0:processed")).text() + " x";
                run_command(&case.server, &["HSET", &meta, "0:processed", &value]);
            },
            &["b", "c", "later"],
        ),
    ];
    for (name, change, expected) in changes {
        let case = keyed();
        replace_stream(&case, "c");
        let instance = case.start(|b| b);
        case.processed.wait_for(3);
        let _ = instance.stop();
        change(&case);
        case.consume(|b| b, |_| Ok(()));
        assert_eq!(bodies(&case.processed.all()[3..]), expected, "{name}");
    }
}

/// The second owner has no room to read as far as the first. The last one follows a crash, so its lane also commits.
#[test]
fn processed_messages_survive_an_owner_that_has_not_reached_them() {
    let case = keyed();
    publish_keys(&case, ["later"; 40]);
    publish_keys(&case, numbers(0..10));
    let first = case.start(|b| b);
    case.processed.wait_for(10);
    let _ = first.stop();

    let obey = case.handler();
    let once = Switch::default();
    let handler = move |m: &Message<'_>| {
        let result = if once.is_on() { obey(m) } else { Ok(()) };
        once.turn_on();
        result
    };
    let second = case.start_as("b", |b| b.batch_size(1), handler).unwrap();
    case.processed.wait_for(11);
    let _ = second.stop();

    let meta = format!("{}:meta", positions_key(&case.topic));
    let count = format!("0-0 {} 1", StreamId::MAX);
    run_command(&case.server, &["HSET", &meta, "0:deliveries", &count]);
    case.consume(|b| b.batch_size(1), |_| Ok(()));
    assert_eq!(bodies(&case.processed.all()[10..]), ["later"; 40]);
}

/// A lane that loses its lease ends without a commit, as in a crash.
#[test]
fn committed_messages_after_a_waiting_one_do_not_run_again_after_a_crash() {
    let case = keyed();
    publish_keys(&case, ["later"]);
    let last = publish_keys(&case, numbers(0..100))[99].to_string();
    let first = case.start(|b| b);
    case.processed.wait_for(100);
    let ranges = format!("HGET {}:meta 0:processed", positions_key(&case.topic));
    wait_until("the commit of one range", || {
        let value = case.redis(&ranges).text();
        value.ends_with(&last) && value.split(' ').count() == 5
    });

    let owners = format!("re:o:{{{}}}:c", case.topic);
    case.redis(&format!("HSET {owners} 0 thief"));
    wait_until("the loss of the lease", || {
        first.with(Consumer::owned).is_empty()
    });

    let _ = first.stop();
    case.redis(&format!("HDEL {owners} 0"));
    case.consume(|b| b, |_| Ok(()));
    assert_eq!(bodies(&case.processed.all()[100..]), ["later"]);
}

/// Instances join and stop at random, which also causes rebalances. In the second half, lanes also lose their leases.
#[test]
fn random_handovers_lose_nothing_keep_order_and_repeat_only_after_a_lost_lease() {
    const PER_STEP: usize = 150;

    let seed = fastrand::u64(..);
    let mut random = fastrand::Rng::with_seed(seed);
    let case = Case::new(Mode::KEYED, 3);
    let release = Switch::default();
    let publisher = case.streams.publisher(&case.topic).unwrap();

    let start = |pod: usize, batch_size| {
        let released = release.clone();
        let handler = move |m: &Message<'_>| {
            thread::sleep(ms(fastrand::u64(..2)));
            let waits = m.key() == "7" && !released.is_on();
            if waits || fastrand::u8(..20) == 0 {
                return Err(LedgerDown).or_retry_after(ms(5));
            }
            Ok(())
        };

        let configure = |b: ConsumerBuilder| b.lease_renew(SHORT).batch_size(batch_size);
        case.start_as(&format!("pod{pod}"), configure, handler)
            .unwrap()
    };

    let mut published = BTreeMap::<String, Vec<StreamId>>::new();
    let mut instances = vec![start(0, 10)];
    let mut graceful_calls = 0;
    for step in 1..=16 {
        let key = |_| (random.u32(..8) * random.u32(..8)).to_string();
        let keys: Vec<_> = (0..PER_STEP).map(key).collect();
        let records: Vec<_> = keys.iter().map(|k| Record::new("T", "").key(k)).collect();
        for (key, ack) in keys.iter().zip(publisher.send_batch(&records)) {
            let ids = published.entry(key.clone()).or_default();
            ids.push(ack.unwrap().id);
        }
        case.processed.wait_for((step - 1) * PER_STEP / 2 + 1);

        thread::sleep(ms(random.u64(..150)));
        if step == 10 {
            graceful_calls = case.processed.len();
        }

        if step >= 10 && random.bool() {
            // The lane ends without a commit, as in a crash.
            let p = random.u32(..3);
            let key = format!("re:o:{{{}}}:c", case.topic);
            case.redis(&format!("HSET {key} {p} thief"));
            wait_until("the loss of the lease", || {
                instances
                    .iter()
                    .all(|i| !i.with(Consumer::owned).contains(&p))
            });
            case.redis(&format!("HDEL {key} {p}"));
        } else if instances.len() == 1 || instances.len() == 2 && random.bool() {
            instances.push(start(step, random.u32(5..20)));
        } else {
            instances.swap_remove(random.usize(..instances.len()));
        }
    }

    release.turn_on();
    instances[0].wait_until_committed();

    // By key: the number of leading messages that are processed.
    let mut done = BTreeMap::<&str, usize>::new();
    let calls = case.processed.all();
    for (n, call) in calls.iter().enumerate() {
        let index = published[&call.key].binary_search(&call.id).unwrap();
        let done = done.entry(&call.key).or_default();
        let may_repeat = n >= graceful_calls;
        assert!(
            index == *done || may_repeat && index < *done,
            "seed {seed}: {call:?} is number {index}, after {done}"
        );
        *done = (*done).max(index + 1);
    }
    assert_eq!(done.values().sum::<usize>(), 16 * PER_STEP, "seed {seed}");
}

#[test]
fn records_of_deleted_dead_letters_are_pruned() {
    let case = keyed();
    let key = format!("re:d:{{{}}}:c:meta", case.topic);
    let fill =
        "for i = 1, 1500 do redis.call('HSET', KEYS[1], 'm0:' .. i .. '-0:0', i .. '-0') end";
    run_command(&case.server, &["EVAL", fill, "1", &key]);
    publish_keys(&case, (0..10).map(|n| format!("dead key{n}")));
    assert_eq!(case.consume(|b| b, case.handler()), 10);
    assert!(command_int(&case.server, &["HLEN", &key]) <= 1021);
}

#[test]
fn gap_does_not_move_the_position_past_a_running_call() {
    const ADD_AND_TRIM: &str =
        "redis.call('XADD', KEYS[1], '*', 'b', '') redis.call('XTRIM', KEYS[1], 'MAXLEN', 0)";

    let case = keyed();
    let ids = publish_keys(&case, ["a", "hold"]);
    let instance = case.start(|b| b);
    wait_until_held(&instance, ids[1]);

    run_command(
        &case.server,
        &["EVAL", ADD_AND_TRIM, "1", &stream_key(&case.topic, 0)],
    );
    wait_until("the gap", || instance.total(|p| p.lost) == 1);

    thread::sleep(3 * SHORT);
    assert_eq!(position(&case), Some(ids[0]));
    case.gate.open();
    wait_until("the position to pass the gap", || {
        position(&case) > Some(ids[1])
    });
    assert_eq!(instance.total(|p| p.gaps), 1);
}

#[test]
fn message_of_a_replaced_stream_does_not_move_the_position() {
    let case = keyed();
    let key = stream_key(&case.topic, 0);
    let old = publish_keys(&case, ["hold"])[0];
    let instance = case.start(|b| b);
    wait_until_held(&instance, old);

    case.redis(&format!("DEL {key}"));
    case.redis(&format!("XADD {key} 5-0 t T k new b new"));
    wait_until("the gap", || instance.total(|p| p.gaps) == 1);

    case.gate.open();
    assert_eq!(case.processed.wait_for(2)[1].body, "new");
    let _ = instance.stop();
    assert_eq!(position(&case), Some(StreamId::new(5, 0)));
}

#[test]
fn restored_copy_of_the_stream_does_not_move_the_position_past_a_waiting_message() {
    let case = keyed();
    let key = stream_key(&case.topic, 0);
    let ids = publish_keys(&case, ["a", "later", "b"]);
    case.redis(&format!("COPY {key} copy"));
    publish_keys(&case, ["lost"]);
    let instance = case.start(|b| b);
    case.processed.wait_for(3);

    case.redis(&format!("COPY copy {key} REPLACE"));
    wait_until("the gap", || instance.total(|p| p.gaps) == 1);
    publish_keys(&case, ["new"]);
    wait_until("the new message", || !case.attempts("new").is_empty());

    let _ = instance.stop();
    assert!(position(&case) < Some(ids[1]));
    assert_eq!(instance.total(|p| p.gaps), 1);
    assert_eq!(bodies(&case.restart()), ["b", "later", "new"]);
}

#[test]
fn reset_discards_the_look_ahead_after_the_running_calls() {
    let case = keyed();
    let ids = publish_keys(&case, ["later", "hold", "a", "b"]);
    let instance = case.start(|b| b);
    case.processed.wait_for(2);

    let reset = case
        .streams
        .admin()
        .reset(&case.topic, "c", ResetTo::Id(ids[2]));
    reset.discard().repeat().force().apply().unwrap();
    wait_for_log(&["event=reset_found", &case.topic]);

    thread::sleep(3 * SHORT);
    assert_eq!(case.attempts("b"), [1]);
    case.gate.open();
    wait_until("the commit", || position(&case) == Some(ids[3]));

    instance.finish();
    assert_eq!(bodies(&case.processed.all()), ["a", "b", "b", "hold"]);
}

/// Dead-letters a message for each key and body, and replays them. No consumer is running afterwards.
fn replay_keys(case: &Case, messages: &[(&str, &str)]) {
    for (key, body) in messages {
        case.send(&Record::new("T", *body).key(*key).partition(0));
    }
    case.consume(|b| b, |_| Err(LedgerDown).or_dead_letter());
    let admin = dead_letter_admin(&case.streams, &case.topic);
    admin.replay_all(10_000).unwrap();
}

#[test]
fn replay_waits_only_for_a_running_call_of_its_key() {
    let case = keyed();
    for (key, body) in [
        ("held", "dead held"),
        ("held", "hold"),
        ("blocked", "dead blocked"),
        ("blocked", "block"),
    ] {
        case.send(&Record::new("T", body).key(key).partition(0));
    }
    let obey = case.handler();
    let handler = move |m: &Message<'_>| {
        if m.replay_id().is_some() {
            Ok(())
        } else {
            obey(m)
        }
    };
    let _instance = case.start_as("a", |b| b, handler).unwrap();
    let mut letters = wait_for_dead_letters(&case.streams, &case.topic, 2);
    letters.sort_by_key(|letter| letter.first_id);
    case.gate.wait_for(0);

    let admin = dead_letter_admin(&case.streams, &case.topic);
    for letter in letters {
        admin.replay(&[letter.id]).unwrap();
    }
    assert_eq!(bodies(&case.processed.wait_for(1)), ["dead blocked"]);

    case.gate.open();
    let calls = case.processed.wait_for(3).into_iter();
    let order: Vec<_> = calls.map(|call| call.body).collect();
    assert_eq!(order, ["dead blocked", "hold", "dead held"]);
}

#[test]
fn replays_use_all_workers_and_a_blocked_one_delays_only_the_replays_of_its_key() {
    let case = keyed();
    let keys = numbers(0..WORKERS);
    let mut messages = vec![("blocked", "block"), ("blocked", "behind")];
    messages.extend(keys.iter().map(|key| (&**key, "hold")));
    replay_keys(&case, &messages);

    let instance = case.start(|b| b);
    case.gate.wait_for(WORKERS as usize - 1);

    // A crash would count for each running call.
    let counts = case.redis(&format!("HVALS re:d:{{{}}}:c:meta", case.topic));
    let unfinished = counts.items().iter().filter(|count| count.text() == "1");
    assert_eq!(unfinished.count(), WORKERS as usize);

    case.gate.open();
    let id = case.send(&Record::new("T", "new").key("blocked").partition(0));
    wait_until("the position", || position(&case) == Some(id));
    instance.wait_for_state(LaneState::Blocked);
    wait_until("the other replays to be removed", || {
        case.redis(&format!("XLEN re:rt:{{{}}}:c", case.topic))
            .int()
            == Some(2)
    });

    let _ = instance.stop();
    let calls = case.restart().into_iter();
    let left: Vec<_> = calls.map(|call| call.body).collect();
    assert_eq!(left, ["block", "behind"]);
}

#[test]
fn replays_that_wait_for_room_in_the_dead_letters_occupy_no_worker() {
    let case = keyed();
    let keys = numbers(0..2 * WORKERS);
    let messages: Vec<_> = keys.iter().map(|key| (&**key, "dead")).collect();
    replay_keys(&case, &messages);

    let instance = case.start(|b| b.dead_letters_max_len(messages.len() as u64));
    case.calls.wait_for(2 * messages.len());
    instance.wait_for_state(LaneState::Blocked);
    publish_keys(&case, ["a"]);
    case.processed.wait_for(1);

    let ids: Vec<_> = case.dead_letters().iter().map(|l| l.id).collect();
    let admin = dead_letter_admin(&case.streams, &case.topic);
    admin.delete(&ids).unwrap();
    instance.finish();
    assert_eq!(case.dead_letters().len(), messages.len());
    assert_eq!(case.calls.len(), 2 * messages.len() + 1);
}

#[test]
fn unsupported_combinations_are_refused_with_the_reason() {
    type Configure = fn(ConsumerBuilder) -> ConsumerBuilder;

    let cases: [(Configure, &str); 4] = [
        (|b| b.commit(Commit::Batch), "commit"),
        (|b| b.commit(Commit::Message), "commit"),
        (|b| b.delivery(Delivery::LeasedQueue), "leased_queue"),
        (|b| b.max_in_flight(2), "max_in_flight"),
    ];
    for (configure, reason) in cases {
        let e = TestConsumer::new("t", |b| configure(b.concurrency(2)).handler(|_| Ok(())));
        let e = e.unwrap_err().to_string();
        assert!(e.contains("concurrency") && e.contains(reason), "{e}");
    }
}

#[test]
fn test_consumer_holds_up_only_the_waiting_key() {
    for mode in [
        Mode::KEYED,
        Mode::DOUBLE_KEYED,
        Mode::KEYED_BATCH,
        Mode::DOUBLE_KEYED_BATCH,
    ] {
        let case = Case::new(mode, 1);
        for (key, body) in [
            ("a", "block"),
            ("b", "b"),
            ("a", "a"),
            ("", "block"),
            ("", "c"),
        ] {
            case.send(&Record::new("T", body).key(key).partition(0));
        }

        if case.mode.is_double {
            case.expect(|b| b, &[Blocked, Processed, Pending, Blocked, Processed]);
        } else {
            let _instance = case.start(|b| b);
            assert_eq!(bodies(&case.processed.wait_for(2)), ["b", "c"]);
        }
    }
}

#[test]
fn concurrent_views_of_one_partition_do_not_fence_each_other() {
    let case = keyed();
    publish_keys(&case, numbers(0..40));
    let outbox = case.streams.outbox(&case.topic).unwrap();
    let views = RedisViewStore::new(outbox, "service", "views").unwrap();
    let store = views.clone();
    let project = move |m: &Message<'_>| Ok(store.set_fenced(m, &body_text(m), &1)?);
    assert_eq!(case.consume(|b| b, project), 0);
    assert_eq!(views.list().unwrap().len(), 40);
}

const CHILD: &str = "STREAMLANE_KEYED_CONSUMER";

/// Runs the current test in a child process, where [`child_builder`] returns `Some`.
fn start_child(case: &Case, name: &str) -> Process {
    let job = format!("{} {} {name}", case.server.url(), case.topic);
    let log = case.server.dir().join("calls");
    let vars = [(CHILD, &*job), ("LOG", log.to_str().unwrap())];
    Process::start(thread::current().name().unwrap(), &vars)
}

/// The consumer that a child process runs.
struct ChildConsumer {
    streams: Streams,
    builder: ConsumerBuilder,
    name: String,
}

fn child_builder() -> Option<ChildConsumer> {
    let job = env::var(CHILD).ok()?;
    let [url, topic, name] = job.split(' ').collect::<Vec<_>>().try_into().unwrap();
    let streams = Streams::open(Settings::default().url(url).instance_name(name)).unwrap();
    let builder = Mode::KEYED.configure(streams.consumer(topic));
    Some(ChildConsumer {
        streams,
        builder: builder.concurrency(16),
        name: name.into(),
    })
}

#[test]
fn only_the_poison_message_among_many_keys_fails() {
    if let Some(ChildConsumer {
        streams: _streams,
        builder,
        ..
    }) = child_builder()
    {
        let consumer = builder.batch_size(20).handler(|m| {
            thread::sleep(if m.key() == "slow" { SOON } else { ms(1) });
            if m.body() == b"poison" {
                process::exit(9);
            }
            Ok(())
        });
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
        return;
    }

    // The slow key keeps the position more than one read before the poison message.
    let case = keyed();
    publish_keys(&case, ["slow"; 10]);
    publish_keys(&case, numbers(0..40));
    let poison = publish_keys(&case, ["poison", "last"])[0];
    let mut exits = (0..8).map(|_| start_child(&case, "a").0.wait().unwrap().code());
    assert_eq!(exits.find(|code| *code != Some(9)), Some(Some(0)));

    let letters = case.dead_letters();
    assert_eq!(
        letters.iter().map(|l| l.first_id).collect::<Vec<_>>(),
        [poison]
    );
}

#[test]
fn reads_are_not_counted_while_a_key_of_the_backlog_waits() {
    let case = keyed();
    let meta = format!("{}:meta", positions_key(&case.topic));
    let record = || command_text(&case.server, &["HGET", &meta, "0:deliveries"]);
    publish_keys(&case, ["block", "a"]);
    let _instance = case.start(|b| b);
    case.processed.wait_for(1);
    publish_keys(&case, ["b"]);
    case.processed.wait_for(2);

    let before = record();
    publish_keys(&case, ["c"]);
    case.processed.wait_for(3);
    assert_eq!(record(), before);
}

#[test]
fn unrelated_kills_do_not_isolate_a_deferred_key() {
    if let Some(ChildConsumer {
        streams, builder, ..
    }) = child_builder()
    {
        let consumer = builder.handler(|m| match m.body() {
            b"later" => Err(LedgerDown).or_retry_after(SOON),
            _ => Ok(()),
        });
        let consumer = consumer.start().unwrap();
        let record = Record::new("T", "a").partition(0);
        let topic = streams.partitions().remove(0).topic;
        streams.publisher(&*topic).unwrap().send(&record).unwrap();
        wait_until("the other key", || {
            streams.partitions().iter().any(|p| p.handled == 1)
        });

        thread::sleep(SECOND);
        consumer.pause(); // A kill during a call would not be unrelated.
        thread::sleep(SECOND);
        process::exit(9);
    }

    let case = keyed();
    publish_keys(&case, ["later"]);
    for _ in 0..3 {
        assert_eq!(start_child(&case, "a").0.wait().unwrap().code(), Some(9));
    }

    let _instance = case.start(|b| b);
    publish_keys(&case, ["b"]);
    assert_eq!(bodies(&case.processed.wait_for(1)), ["b"]);
    assert_eq!(case.logged(&["event=poison_suspected"]), [""; 0]);
}

/// Each child keeps a worker busy with a message that arrives after its start.
#[test]
fn unrelated_kills_do_not_isolate_the_look_ahead_of_a_busy_partition() {
    if let Some(ChildConsumer {
        streams, builder, ..
    }) = child_builder()
    {
        let own = process::id().to_string();
        let publishing = streams.clone();
        let consumer = builder.handler(move |m| {
            if m.body() == b"later" {
                return Err(LedgerDown).or_retry_after(HOUR);
            } else if m.body() == b"a" {
                thread::sleep(5 * SHORT);
                let record = Record::new("T", own.as_str()).partition(0);
                publishing.publisher(m.topic())?.send(&record)?;
                thread::sleep(5 * SHORT);
            } else if m.body() == own.as_bytes() {
                thread::sleep(2 * SECOND);
                process::exit(9);
            }

            Ok(())
        });
        let _consumer = consumer.start().unwrap();
        thread::sleep(WAIT_TIMEOUT);
        return;
    }

    let case = keyed();
    publish_keys(&case, ["later"]);
    for _ in 0..2 {
        publish_keys(&case, ["a"]);
        assert_eq!(start_child(&case, "a").0.wait().unwrap().code(), Some(9));
    }

    let _instance = case.start(|b| b);
    case.processed.wait_for(1);
    assert_eq!(case.logged(&["event=poison_suspected"]), [""; 0]);
}

#[test]
fn poison_message_behind_a_retried_message_of_its_key_fails() {
    if let Some(ChildConsumer {
        streams: _streams,
        builder,
        ..
    }) = child_builder()
    {
        let builder = builder.on_error(OnError::DeadLetter).retries(1);
        let consumer = builder
            .retry_backoff_with(|_| 5 * SHORT)
            .handler(|m| match m.body() {
                b"poison" => process::exit(9),
                _ => Err(LedgerDown.into()),
            });
        // A commit between the two messages would hide the retried one from the next start.
        let consumer = consumer.commit_interval(5 * SECOND).start().unwrap();
        consumer.drain(WAIT_TIMEOUT).unwrap();
        return;
    }

    let case = keyed();
    let send = |body| case.send(&Record::new("T", body).key("k").partition(0));
    let ids = ["fail", "poison"].map(send);
    let mut exits = (0..8).map(|_| start_child(&case, "a").0.wait().unwrap().code());
    assert_eq!(exits.find(|code| *code != Some(9)), Some(Some(0)));
    let letters = case.dead_letters();
    assert_eq!(letters.iter().map(|l| l.first_id).collect::<Vec<_>>(), ids);
}

/// Each body is the number of the message within its key.
#[test]
fn order_per_key_holds_through_rebalances_and_kills() {
    const KEYS: u32 = 40;
    const PER_KEY: u32 = 150;

    if let Some(ChildConsumer {
        streams: _streams,
        builder,
        name,
    }) = child_builder()
    {
        let log = File::options()
            .create(true)
            .append(true)
            .open(env::var("LOG").unwrap());
        let log = log.unwrap();
        let epochs = Arc::<[AtomicU32; 4]>::default();
        let assigned = Arc::clone(&epochs);
        let has_joined = format!("{}.{name}", env::var("LOG").unwrap());
        let consumer = builder
            .lease_ttl(2 * leases::TTL)
            .lease_renew(SHORT)
            .on_assigned(move |p| {
                assigned[p as usize].fetch_add(1, SeqCst);
                fs::write(&has_joined, "").unwrap();
            })
            .handler(move |m| {
                let p = m.partition();
                let n = body_text(m).parse::<u64>()?;
                let owner = format!("{name}{}", epochs[p as usize].load(SeqCst));
                let write = |event| {
                    (&log).write_all(format!("{event} {owner} {p} {} {n}\n", m.key()).as_bytes())
                };
                write("start")?;

                let choice = (m.id().seq() + n) % 20;
                thread::sleep(ms(choice));
                if choice == 0 && m.attempt() == 1 {
                    write("deferred")?;
                    return Err("later").or_retry_after(SOON);
                }
                if n == 3 {
                    write("done")?;
                    return Err("invalid").or_dead_letter();
                }
                Ok(write("done")?)
            });
        let _consumer = consumer.start().unwrap();
        let _ = io::stdin().read_line(&mut String::new());
        return;
    }

    let case = Case::new(Mode::KEYED, 4);
    let record =
        |n: u32| Record::new("T", (n / KEYS + 1).to_string()).key(format!("k{}", n % KEYS));
    let records: Vec<_> = (0..KEYS * PER_KEY).map(record).collect();
    let publisher = case.streams.publisher(&case.topic).unwrap();
    let mut parts = records.chunks(records.len() / 3);

    let log = || fs::read_to_string(case.server.dir().join("calls")).unwrap_or_default();
    let wait_for_calls = |name: &str| {
        let done = format!("done {name}");
        wait_until(name, || log().matches(&done).count() > 100);
    };
    let [a, mut b, _c] = ["a", "b", "c"].map(|name| {
        // Each instance joins during the previous part. On a busy machine, that part can end first.
        let child = start_child(&case, name);
        wait_until("its first partition", || {
            case.server.dir().join(format!("calls.{name}")).exists()
        });

        let acks = publisher.send_batch(parts.next().unwrap());
        assert!(acks.iter().all(Result::is_ok));
        wait_for_calls(name);
        child
    });
    a.kill();
    writeln!(b.0.stdin.as_mut().unwrap()).unwrap();
    assert!(b.0.wait().unwrap().success());

    wait_up_to(3 * WAIT_TIMEOUT, "all commits", || {
        let progress = case.streams.admin().progress(&case.topic, "c").unwrap();
        progress
            .partitions
            .iter()
            .all(admin::consumers::PartitionProgress::is_caught_up)
    });

    let log = log();
    // By partition: the owner and the keys of its running calls. By key: the last owner, its last number and the highest.
    let mut running = BTreeMap::new();
    let mut keys = BTreeMap::new();
    for line in log.lines() {
        let [event, owner, p, key, n] = line.split(' ').collect::<Vec<_>>().try_into().unwrap();
        let n: u32 = n.parse().unwrap();
        let (previous, calls) = running.entry(p).or_insert((owner, BTreeSet::new()));
        if *previous != owner {
            assert!(
                event == "start" && (calls.is_empty() || previous.starts_with('a')),
                "{line}"
            );
            *previous = owner;
            calls.clear();
        }

        let (last_owner, last, highest) = keys.entry(key).or_insert((owner, 0, 0));
        if event == "start" {
            assert!(calls.insert(key), "{line} overlaps");
            // A new owner may repeat messages.
            let is_next = if *last_owner == owner {
                n == *last + 1
            } else {
                n <= *highest + 1
            };
            assert!(is_next, "{line} follows {last}");
            *last_owner = owner;
            *last = n - 1;
        } else {
            assert!(calls.remove(key), "{line}");
        }

        if event == "done" {
            *last = n;
            *highest = n.max(*highest);
        }
    }

    assert_eq!(keys.len(), KEYS as usize);
    assert!(
        keys.values().all(|(_, last, _)| *last == PER_KEY),
        "{keys:?}"
    );
    assert_eq!(case.dead_letters().len(), KEYS as usize);
}

#[test]
fn call_that_fails_during_a_pause_releases_its_worker() {
    for mode in [Mode::KEYED, Mode::POOL] {
        let case = Case::new(mode, 2);
        case.publish(0, &["a"]);
        let gate = case.gate.clone();
        let handler = move |m: &Message<'_>| match m.partition() {
            0 => gate.enter(m).and(Err(LedgerDown).or_dead_letter()),
            _ => Ok(()),
        };
        let instance = case.start_as("a", |b| b.concurrency(1), handler).unwrap();
        case.gate.wait_for(0);
        assert!(instance.with(|c| c.pause_partition(0)));

        case.gate.open();
        case.publish(1, &["b"]);
        wait_until(&format!("the other partition in mode {mode:?}"), || {
            case.processed.len() == 1
        });
        assert!(instance.with(|c| c.resume_partition(0)));

        instance.finish();
        assert_eq!(case.dead_letters().len(), 1);
    }
}
