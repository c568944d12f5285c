//! The contents of dead letters, replays, and faults while a failed message is stored.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::SeqCst},
    },
    thread,
};

use streamlane::{
    admin::{consumers::SkipState, dead_letters::DeadLetterReason},
    config::OnError,
    consumer::{ConsumerBuilder, LaneState},
    health::{Cause, Status},
    testing::{Direction, Disposition::*, Fault, Relay},
    *,
};

use super::{
    Case,
    case::{assert_contains, bodies, retrying, retrying_policies},
};
use crate::support::*;

pub fn dead_letter_has_the_message_and_its_history(mode: Mode) {
    for policy in retrying_policies(mode) {
        let case = Case::new(mode, 2);
        let record = Record::new("T", "fail").key("k").header("a", "b");
        let id = case.send(&record.correlation_id("c").partition(1));
        case.expect(retrying(policy, 2), &[DeadLettered]);
        let letter = case.dead_letters().remove(0);
        assert_eq!((&letter.topic, &*letter.consumer), (&case.topic, "c"));
        assert_eq!((letter.partition, letter.first_id), (1, id));
        assert!(letter.last_id == id || mode.is_retry || policy == OnError::Retry);
        assert_eq!((letter.attempts, letter.deliveries), (2, 3));
        assert_eq!(letter.reason, Some(DeadLetterReason::Retries));
        assert_eq!(letter.error, "the ledger is down");
        assert_eq!((letter.omitted, &letter.replayed), (0, &None));

        let mut fields = letter.fields.clone();
        fields.retain(|(name, _)| name != b"u"); // `Call` omits the token.
        for call in case.calls.all() {
            assert_eq!((call.partition, call.id, &call.fields), (1, id, &fields));
        }

        let times = [
            id.timestamp() - SECOND,
            letter.first_failure,
            letter.last_failure,
            letter.id.timestamp(),
        ];
        assert!(times.is_sorted(), "{times:?}");

        let line = case.only_line(&["ERROR", "event=message_dead_lettered"]);
        let command = format!(" dead-letters show {} c {}`", case.topic, letter.id);
        let fields = format!("id={id} type=T dead_letter={} attempt=3", letter.id);
        assert_contains(
            &line,
            &[
                &fields,
                "after its last retry",
                "`streamlane --url=",
                "the ledger is down",
                &command,
                "then replay or delete",
            ],
        );

        if mode.is_queue() {
            assert_eq!(pending_count(&case.server, &case.stream_key(1)), 0);
            queue::assert_drained(&case.server, &case.topic, 0);
        }
    }
}

pub fn replayed_message_restarts_its_attempts_and_keeps_its_first_id(mode: Mode) {
    // With `keep_latest`, a replay to all consumers is refused.
    for to_all in [false, true]
        .into_iter()
        .filter(|all| !(*all && mode.keeps_latest))
    {
        for policy in retrying_policies(mode) {
            let case = Case::for_replays(mode, 2);
            let id = case.publish(1, &["fail"])[0];
            let _instance = case.start(retrying(policy, 1));
            let letter = wait_for_dead_letters(&case.streams, &case.topic, 1).remove(0);
            replaying(dead_letter_admin(&case.streams, &case.topic), to_all)
                .replay(&[letter.id])
                .unwrap();

            let again = wait_for_dead_letters(&case.streams, &case.topic, 2).remove(1);
            assert_eq!(case.attempts("fail"), [1, 2, 1, 2]);
            assert_eq!(
                (again.partition, again.first_id),
                (1, id),
                "{to_all} {policy:?}"
            );
        }
    }
}

/// Dead-letters one message for each partition and body, then replays them while the consumer is stopped.
fn replay_while_stopped(case: &Case, messages: &[(u32, &str)]) -> Vec<StreamId> {
    let ids = messages
        .iter()
        .map(|(p, body)| case.publish(*p, &[body])[0])
        .collect();
    let dead = |_: &Message<'_>| Err(LedgerDown).or_dead_letter();
    assert_eq!(case.consume(|b| b, dead), messages.len());
    let admin = dead_letter_admin(&case.streams, &case.topic);
    assert_eq!(
        admin.replay_all(10_000).unwrap().replayed,
        messages.len() as u64
    );
    ids
}

pub fn replay_reaches_only_the_consumer_that_failed(mode: Mode) {
    let case = Case::for_replays(mode, 2);
    let messages: Vec<_> = (0..30).map(|n| (n / 20, "a")).collect();
    let ids = replay_while_stopped(&case, &messages);
    let topic = case.streams.admin().describe(&case.topic).unwrap().unwrap();
    let length = |p: usize| topic.partitions[p].length;
    let lengths = if mode.is_retry { [0, 0] } else { [20, 10] };
    assert_eq!([0, 1].map(length), lengths);

    let replay_ids = Seen::default();
    let first = case.calls.all();
    let record = replay_ids.clone();
    let handler = move |m: &Message<'_>| {
        record.push((m.body() == b"a", m.replay_id().is_some()));
        Ok(())
    };

    case.publish(1, &["b"]);
    case.start_as("a", |b| b, handler).unwrap().finish();
    let mut calls = case.processed.all();
    calls.retain(|call| call.body == "a");
    let expected = messages.iter().zip(ids).map(|((p, _), id)| (*p, id));
    let found = calls.iter().map(|call| (call.partition, call.id));
    assert_eq!(sorted(found.collect()), expected.collect::<Vec<_>>());
    assert!(
        calls
            .iter()
            .all(|c| c.attempt == 1 && c.fields == first[0].fields)
    );

    for (is_replay, has_id) in replay_ids.all() {
        assert_eq!(has_id, is_replay && !mode.is_queue());
    }
    assert_eq!(case.restart().len(), 0);
}

pub fn replay_stays_unprocessed_while_it_blocks_or_stops(mode: Mode) {
    for (body, state) in [("block", LaneState::Blocked), ("stop", LaneState::Stopped)] {
        let case = Case::for_replays(mode, 1);
        replay_while_stopped(&case, &[(0, body)]);
        // These deliveries return, so they do not count towards the limit.
        for _ in 0..4 {
            let instance = case.start(|b| b.max_deliveries(3));
            instance.wait_for_state(state);
            let _ = instance.stop();
        }
        assert_eq!(case.dead_letters().len(), 1);
        assert_eq!(bodies(&case.restart()), [body]);
    }
}

pub fn bulk_replay_does_not_stop_new_messages(mode: Mode) {
    // Workers take many replays ahead of the new messages.
    let replays = if mode.has_pool { 200 } else { 30 };
    assert_few_pass_many(mode, replays, "old", "new");
}

pub fn backlog_does_not_stop_replays(mode: Mode) {
    assert_few_pass_many(mode, 200, "new", "old");
}

/// Adds a few messages while many slow ones are being delivered. The `old` ones are replays. All have the same key.
fn assert_few_pass_many(mode: Mode, total: usize, many: &'static str, few: &str) {
    const FEW: usize = 3;

    let case = Case::for_replays(mode, 1);
    let count = |body| if body == many { total } else { FEW };
    let publish = |body| {
        // A lane delivers a whole packed entry at once.
        for chunk in vec![body; count(body)].chunks(FEW) {
            case.publish(0, chunk);
        }
    };
    publish("old");
    case.consume(|b| b, |_| Err(LedgerDown).or_dead_letter());
    let add = |body| {
        if body == "old" {
            let admin = dead_letter_admin(&case.streams, &case.topic);
            admin.replay_all(10_000).unwrap();
        } else {
            publish(body);
        }
    };

    let is_slow = Arc::new(AtomicBool::new(true));
    let most_calls = Arc::new(AtomicU32::new(0));
    let (slow, most) = (Arc::clone(&is_slow), Arc::clone(&most_calls));
    let running = AtomicU32::new(0);
    let added = Switch::default();
    let is_added = added.clone();
    let handler = move |m: &Message<'_>| {
        most.fetch_max(running.fetch_add(1, SeqCst) + 1, SeqCst);
        while !is_added.is_on() && !m.is_interrupted() {
            thread::sleep(SOON);
        }
        if m.body() == many.as_bytes() && slow.load(SeqCst) {
            thread::sleep(ms(300));
        }
        running.fetch_sub(1, SeqCst);
        Ok(())
    };
    let processed = |body| {
        let calls = case.processed.all().into_iter();
        let ids = calls.filter(|call| call.body == body).map(|call| call.id);
        ids.collect::<Vec<_>>()
    };

    add(many);
    let instance = case.start_as("a", |b| b.batch_size(3), handler).unwrap();
    case.calls.wait_for(1);
    add(few);
    added.turn_on();
    wait_until("the few messages", || processed(few).len() >= FEW);

    // Each message has its own deadline, because the total time depends on the machine.
    is_slow.store(false, SeqCst);
    for n in 1..=total + FEW {
        wait_until("the next message", || case.processed.len() >= n);
    }
    instance.finish();
    assert_eq!((processed(many).len(), processed(few).len()), (total, FEW));
    assert_eq!(case.processed.all().last().unwrap().body, many);
    if !mode.is_queue() {
        assert!(processed(many).is_sorted() && processed(few).is_sorted());
        assert_eq!(most_calls.load(SeqCst), 1);
    }
}

pub fn blocked_replay_does_not_hold_up_other_keys(mode: Mode) {
    for body in ["block", "later", "fail"] {
        let case = Case::for_replays(mode, 1);
        replay_while_stopped(&case, &[(0, body)]);
        let instance = case.start(|b| b.retries(100).retry_backoff(SHORT));
        case.calls.wait_for(3);
        assert_eq!(case.attempts(body)[1..3], [1, 2]);

        case.send(&Record::new("T", "a").key("other").partition(0));
        case.processed.wait_for(1);
        if body == "block" {
            instance.wait_for_state(LaneState::Blocked);
        }
    }
}

pub fn skip_dead_letters_only_the_named_message_or_replay(mode: Mode) {
    let case = Case::for_replays(mode, 2);
    let ids = case.publish(1, &["a", "deferred", "b", "unseen", "c"]);
    let admin = case.streams.admin();
    let skip = |n: usize| admin.skip(&case.topic, "c", 1, ids[n]);

    let apply = |n| {
        let state = skip(n).apply().unwrap();
        // A busy machine can take longer than the call waits.
        wait_until("the request to be applied", || {
            case.redis(&format!("EXISTS re:pa:{{{}}}:c", case.topic))
                .int()
                == Some(0)
        });
        assert_ne!(state, SkipState::Passed);
    };

    // A request survives a stop and a resume.
    case.redis(&format!(
        "HSET re:pa:{{{}}}:c all 1 skip:1:{} 1",
        case.topic, ids[3]
    ));

    let handler = |m: &Message<'_>| match m.body() {
        b"deferred" if m.replay_id().is_none() => Err(LedgerDown).or_retry_after(HOUR),
        b"deferred" => Err(LedgerDown).or_block(),
        _ => Ok(()),
    };
    let instance = case.start_as("a", |b| b, handler).unwrap();
    admin.resume(&case.topic, "c", None).unwrap();
    wait_until("the deferral", || !case.attempts("deferred").is_empty());
    assert_eq!(skip(1).preview().unwrap(), SkipState::Waiting);

    apply(1);
    let letters = case.dead_letters();
    assert_eq!(
        sorted(letters.iter().map(|l| l.first_id).collect()),
        [ids[1], ids[3]]
    );
    assert!(
        letters
            .iter()
            .all(|l| l.reason == Some(DeadLetterReason::Operator))
    );
    instance.wait_until_committed();

    for n in 0..ids.len() {
        assert_eq!(skip(n).apply().unwrap(), SkipState::Passed);
    }
    assert_eq!(bodies(&case.processed.all()), ["a", "b", "c"]);

    // The requests do not apply to the replays, until one is withdrawn.
    let calls = case.attempts("deferred").len();
    dead_letter_admin(&case.streams, &case.topic)
        .replay_all(1000)
        .unwrap();
    wait_until("the replay", || case.attempts("deferred").len() > calls);

    apply(1);
    case.processed.wait_for(4);
    instance.finish();
    assert_eq!(bodies(&case.processed.all()), ["a", "b", "c", "unseen"]);
    assert_eq!((case.dead_letters().len(), case.restart().len()), (3, 0));
}

/// Only this consumer's limit is too low, so the dead letter must have the whole body.
pub fn oversized_message_is_named_and_can_be_skipped(mode: Mode) {
    check_oversized_skip(&mut Case::for_replays(mode, 2));
}

pub fn oversized_payload_is_named_and_can_be_skipped(mode: Mode) {
    let topic = config::TopicSettings::default().partitions(2);
    let mut case = Case::with_topic(mode, topic.claim_check_above(1024));
    case.settings = case.settings.clone().topic_refresh(SHORT);
    check_oversized_skip(&mut case);
}

fn check_oversized_skip(case: &mut Case) {
    let body = "x".repeat(1_200_000);
    let publisher = case.streams.publisher(&case.topic).unwrap();
    let send = |body: &str| {
        let record = Record::new("T", body).key("k").partition(1);
        publisher.send(&record).unwrap().id
    };
    let id = ["a", &body, "b"].map(send)[1];

    let usual = case.settings.clone();
    case.settings = usual.clone().max_message_bytes(1000);
    let configure = |b: consumer::ConsumerBuilder| b.batch_bytes(64 * 1024);
    let skip = case.streams.admin().skip(&case.topic, "c", 1, id);
    let name = format!("message {id} ");
    let command = format!("{id} --partition 1");
    let errors = || case.logged(&[&name, "max_message_bytes", &command]).len();

    // The second round skips the replay, which is as large as the message.
    for round in 0..2 {
        let earlier_errors = errors();
        let instance = case.start_as("a", configure, |_| Ok(())).unwrap();
        wait_until("the error", || errors() > earlier_errors);
        assert_eq!(case.dead_letters().len(), round);

        assert_ne!(skip.apply().unwrap(), SkipState::Passed);
        wait_until("the request to be applied", || {
            let key = format!("re:pa:{{{}}}:c", case.topic);
            case.redis(&format!("EXISTS {key}")).int() == Some(0)
        });
        case.processed.wait_for(2);
        instance.finish();

        let stored = case.dead_letters();
        let found: Vec<_> = stored.iter().map(|l| (l.first_id, l.reason)).collect();
        assert_eq!(
            found,
            [(id, Some(DeadLetterReason::Operator))].repeat(round + 1)
        );
        let letters = dead_letter_admin(&case.streams, &case.topic);
        letters.replay_all(1000).unwrap();
    }

    case.settings = usual;
    let _instance = case.start_as("a", configure, |_| Ok(())).unwrap();
    let processed = case.processed.wait_for(3);
    assert!(sorted(bodies(&processed)) == ["a", "b", &body]);
}

pub fn oversized_replay_stops_only_its_partition(mode: Mode) {
    let mut case = Case::for_replays(mode, 2);
    let large = "x".repeat(1_200_000);
    let configure = |b: ConsumerBuilder| b.batch_bytes(64 * 1024);
    let letters = dead_letter_admin(&case.streams, &case.topic);
    let reject = |_: &Message<'_>| Err("no").or_dead_letter();

    let instance = case.start_as("a", configure, reject).unwrap();
    let id = case.publish(1, &[&large])[0];
    wait_for_dead_letters(&case.streams, &case.topic, 1);
    case.publish(0, &["replayed"]);
    wait_for_dead_letters(&case.streams, &case.topic, 2);
    instance.finish();
    letters.replay_all(1000).unwrap();

    case.settings = case.settings.clone().max_message_bytes(1000);
    let _instance = case.start_as("a", configure, |_| Ok(())).unwrap();
    case.processed.wait_for(1);
    case.publish(0, &["new"]);
    assert_eq!(bodies(&case.processed.wait_for(2)), ["new", "replayed"]);

    let admin = case.streams.admin();
    wait_until("the report", || {
        let progress = admin.progress(&case.topic, "c").unwrap();
        let lanes = progress.partitions[1].lanes.iter();
        let mut problems = lanes.flat_map(|lane| &lane.problems);
        problems.any(|p| p.cause == health::Cause::Blocked && p.message_id == Some(id))
    });
}

/// A remaining request would dead-letter the message again after a replay or a reset.
pub fn skip_request_ends_with_the_call_that_it_came_too_late_for(mode: Mode) {
    for (body, caller_waits) in [("ok", false), ("no", false), ("ok", true)] {
        let case = Case::for_replays(mode, 2);
        let id = case.publish(1, &[body])[0];
        let key = format!("re:pa:{{{}}}:c", case.topic);
        let (release, released) = std::sync::mpsc::channel::<()>();
        let released = parking_lot::Mutex::new(released);

        let handler = move |m: &Message<'_>| {
            let _ = released.lock().recv();
            if m.body() == b"ok" {
                return Ok(());
            }
            Err(LedgerDown).or_dead_letter()
        };
        let instance = case.start_as("a", |b| b, handler).unwrap();
        wait_until("the call", || !case.attempts(body).is_empty());

        let skip = case.streams.admin().skip(&case.topic, "c", 1, id);
        let caller = if caller_waits {
            Some(thread::spawn(move || skip.apply().unwrap()))
        } else {
            case.redis(&format!("HSET {key} skip:1:{id} 1"));
            None
        };

        let is_stored = || case.redis(&format!("HEXISTS {key} skip:1:{id}")).int() == Some(1);
        wait_until("the request", is_stored);

        // The instance reads a pause together with the request.
        case.redis(&format!("HSET {key} 0 1"));
        instance.wait_for_cause(Cause::Paused);

        drop(release);
        wait_until("the request to be deleted", || !is_stored());
        assert_ne!(
            caller.map(|c| c.join().unwrap()),
            Some(SkipState::DeadLettered)
        );
        assert_eq!(case.dead_letters().len(), usize::from(body == "no"));
    }
}

pub fn dead_letters_degrade_health_and_their_log_is_throttled(mode: Mode) {
    let mut case = Case::new(mode, 1);
    case.settings = case.settings.clone().sample_interval(SAMPLE_INTERVAL);
    let instance = case.start(|b| b.degraded_dead_letters(9));
    case.publish(0, &["dead"; 9]); // With more, the first cause is `failing`.
    instance.wait_for_cause(Cause::DeadLetters);
    instance.finish();
    case.only_line(&["ERROR", "event=message_dead_lettered"]);
    case.only_line(&["WARN", "event=dead_letters_suppressed", "count=8)"]);
}

pub fn full_dead_letter_stream_blocks_until_there_is_room(mode: Mode) {
    let mut case = Case::new(mode, 1);
    case.settings = case.settings.clone().sample_interval(SAMPLE_INTERVAL);
    case.redis("CONFIG SET stream-node-max-entries 1");
    let mut ids = case.publish(0, &["dead"; 2]);
    let instance = case.start(|b| b.dead_letters_max_len(4).dead_letters_max_age(HOUR));
    instance.wait_for_cause(Cause::DeadLetters);

    ids.extend(case.publish(0, &["dead"; 3]));
    let lane = instance.wait_for_state(LaneState::Blocked);
    assert_contains(&lane.reason, &["dead_letters_max_len", "delete"]);
    instance.wait_for_cause(Cause::DeadLetters);
    assert_eq!(instance.streams.health().status, Status::Unhealthy);
    let first = case.dead_letters();
    assert_eq!(first.len(), 4);

    let admin = dead_letter_admin(&case.streams, &case.topic);
    admin.delete_all().unwrap();
    instance.wait_for_cause(Cause::Healthy);

    instance.finish();
    let stored = first.into_iter().chain(case.dead_letters());
    assert_eq!(sorted(stored.map(|l| l.first_id).collect()), ids);
    assert_eq!(case.calls.len(), 5);
}

pub fn largest_limit_of_dead_letters_is_accepted(mode: Mode) {
    for evicts in [false, true] {
        let case = Case::new(mode, 1);
        case.publish(0, &["dead"]);
        let configure = |builder: ConsumerBuilder| {
            let builder = builder.dead_letters_max_len(1_000_000_000);
            builder.dead_letters_evict(evicts)
        };
        assert_eq!(case.consume(configure, case.handler()), 1);
    }
}

pub fn waiting_for_room_occupies_no_worker(mode: Mode) {
    let case = Case::new(mode, 1);
    let send = |body, key: &str| case.send(&Record::new("T", body).key(key).partition(0));
    let keys = numbers(0..2 * WORKERS + 1);
    let failed: Vec<_> = keys.iter().map(|key| send("dead", key)).collect();
    let instance = case.start(|b| b.dead_letters_max_len(5));
    case.calls.wait_for(failed.len());
    instance.wait_for_cause(Cause::DeadLetters);

    send("a", "other");
    case.processed.wait_for(1);
    wait_until("the refused dead letters to count as errors", || {
        instance.metric("streams.errors") > instance.total(|p| p.failures)
    });

    let first = wait_for_dead_letters(&case.streams, &case.topic, 5);
    let ids: Vec<_> = first.iter().map(|letter| letter.id).collect();
    let admin = dead_letter_admin(&case.streams, &case.topic);
    admin.delete(&ids).unwrap();
    instance.finish();
    let stored = first.into_iter().chain(case.dead_letters());
    assert_eq!(sorted(stored.map(|l| l.first_id).collect()), failed);
    assert_eq!(case.calls.len(), failed.len() + 1);
}

pub fn evicted_dead_letters_are_reported(mode: Mode) {
    let case = Case::new(mode, 1);
    case.redis("CONFIG SET stream-node-max-entries 5");
    case.publish(0, &["dead"; 30]);
    let instance = case.start(|b| {
        b.dead_letters_max_len(10)
            .dead_letters_max_age(HOUR)
            .dead_letters_evict(true)
    });

    // A worker that exits resets the shared log throttle.
    wait_until("the dead letters", || {
        instance.total(|p| p.dead_lettered) == 30
    });

    instance.finish();
    let kept = case.dead_letters().len() as u64;
    assert!((10..=15).contains(&kept), "{kept}");
    assert_eq!(instance.metric("streams.dead.displaced"), 30 - kept);
    case.only_line(&["ERROR", "event=dead_letters_evicted", "max_len"]);
}

pub fn message_stays_unprocessed_until_its_dead_letter_is_stored(mode: Mode) {
    for restarts in [false, true] {
        let case = Case::new(mode, 1);
        let key = format!("re:d:{{{}}}:c", case.topic);
        set_wrong_type(&case.server, &key);
        let ids = case.publish(0, &["dead"]);
        let instance = case.start(|b| b);
        let lane = instance.wait_for_state(LaneState::Refused);
        assert_contains(&lane.reason, &["dead letter", "WRONGTYPE", &key]);
        assert_eq!(instance.total(|p| p.dead_lettered), 0);
        instance.wait_for_cause(Cause::Refused);

        if restarts {
            let _ = instance.stop();
            case.redis(&format!("DEL {key}"));
            assert_eq!(bodies(&case.restart()), ["dead"]);
            continue;
        }

        case.publish(0, &["a"]);
        case.redis(&format!("DEL {key}"));
        instance.finish();
        assert_eq!(
            case.dead_letters()
                .iter()
                .map(|l| l.first_id)
                .collect::<Vec<_>>(),
            ids
        );
        assert_eq!(bodies(&case.calls.all()), ["a", "dead"]);
    }
}

pub fn failed_messages_are_stored_on_a_full_server(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["hold", "dead", "fail", "a"]);
    let policy = retrying_policies(mode).last().unwrap();
    let gate = case.gate.clone();
    let handler = case.handler();
    let held = move |m: &Message<'_>| gate.enter(m).and_then(|()| handler(m));
    let instance = case.start_as("a", retrying(policy, 1), held).unwrap();
    case.gate.wait_for(0);

    case.redis("CONFIG SET maxmemory 1");
    case.server.command(&["SET", "other", "1"]).unwrap_err();
    case.gate.open();
    wait_for_dead_letters(&case.streams, &case.topic, 2);

    instance.finish();
    assert_eq!(
        bodies(&case.calls.all()),
        ["a", "dead", "fail", "fail", "hold"]
    );
}

pub fn lost_reply_stores_a_failed_message_once(mode: Mode) {
    for policy in retrying_policies(mode) {
        let mut case = Case::new(mode, 1);
        let relay = Arc::new(Relay::to(&case.server).unwrap());
        case.settings = case.settings.clone().url(relay.url());
        let fault = Arc::clone(&relay);
        let handler = case.handler();

        let handler = move |m: &Message<'_>| {
            if m.body() == b"fail b" && m.attempt() == 1 {
                fault.fault_existing(Direction::Replies, Fault::Swallow);
            }
            handler(m)
        };

        let retries = u32::from(policy == OnError::Retry);
        let configure = |b| retrying(policy, retries)(b).read_timeout(SECOND);
        let instance = case.start_as("a", configure, handler).unwrap();

        // The first message caches the scripts.
        let mut ids = case.publish(0, &["fail a"]);
        wait_for_dead_letters(&case.streams, &case.topic, 1);

        ids.extend(case.publish(0, &["fail b", "fail c"]));
        wait_for_dead_letters(&case.streams, &case.topic, 3);
        instance.finish();
        assert_eq!(
            sorted(case.dead_letters().iter().map(|l| l.first_id).collect()),
            ids
        );
        assert_eq!(case.calls.len(), 3 * (1 + retries as usize));
    }
}
