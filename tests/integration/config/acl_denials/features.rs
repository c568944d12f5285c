//! Short scenarios for the main features that write.

use streamlane::{
    HandlerResult, Message, OrAction, Outcome, Record, Settings, Streams,
    admin::{reset::ResetTo, trim::TrimTo},
    config::{
        AckDelete,
        AclRole::{
            self, Admin, ClaimCheck, Delay, ExistingStreams, Forwarder, Markers, OrderedConsumer,
            Outbox, Packed, Publisher, QueueConsumer, RateLimit, TransactionalHandler, Trimming,
            WaitForReplicas,
        },
        Delivery, EntryFormat, OnError, TopicSettings,
    },
    consumer::ConsumerBuilder,
    publisher::DeliveryTime,
    state::{Command, HandlerTransaction, KeyedState},
};

use self::Step::{DeadLetter, Retry, Succeed};
use super::trial::{Ledger, Trial};
use crate::support::{queue::xinfo_field, *};

/// The name, the user's roles, the settings of both topics, and the scenario.
pub type Feature = (
    &'static str,
    &'static [AclRole],
    fn(TopicSettings) -> TopicSettings,
    fn(&Trial),
);

const FORWARDER: &[AclRole] = &[OrderedConsumer, Publisher, Forwarder, ClaimCheck];
const OUTBOX: &[AclRole] = &[Publisher, Outbox, ClaimCheck];
const TRANSACTIONAL: &[AclRole] = &[
    OrderedConsumer,
    Publisher,
    TransactionalHandler,
    ClaimCheck,
    Delay,
];

#[rustfmt::skip]
pub static FEATURES: &[Feature] = &[
    ("new topic", &[Publisher], plain, new_topic),
    ("send", &[Publisher], plain, |t| send(t, |record, _| record)),
    ("large send", &[Publisher, ClaimCheck], large, |t| send(t, |record, _| record)),
    ("dedupe", &[Publisher, Markers, ClaimCheck], large, |t| send(t, |record, id| record.dedupe(id, HOUR))),
    ("batch", &[Publisher, ClaimCheck], large, batch),
    ("buffered", &[Publisher], plain, buffered),
    ("large buffered", &[Publisher, ClaimCheck], large, buffered),
    ("packed", &[Publisher, Packed], packed, buffered),
    ("timer", &[Publisher, Delay], plain, timer),
    ("named timer", &[Publisher, Delay], plain, named_timer),
    ("claim", &[Publisher, Markers], plain, claim),
    ("outbox", OUTBOX, inline, outbox),
    ("large outbox", OUTBOX, large, outbox),
    ("outbox timer", &[Publisher, Outbox, Delay], plain, outbox_timer),
    ("large event store", OUTBOX, large, event_store),
    ("forwarder", FORWARDER, plain, forwarder),
    ("large forwarder", FORWARDER, large, forwarder),
    ("transactional", TRANSACTIONAL, inline, transactional),
    ("large transactional", TRANSACTIONAL, large, transactional),
    ("keyed state", TRANSACTIONAL, plain, keyed_state),
    ("rate limit", &[OrderedConsumer, RateLimit], plain, |t| consume(t, |c| c.rate_limit(100, SECOND), &[Succeed])),
    ("ordered dead letter", &[OrderedConsumer], plain, |t| consume(t, |c| c, &[DeadLetter])),
    ("queue dead letter", &[QueueConsumer], plain, |t| consume(t, work_queue, &[DeadLetter])),
    ("retry", &[QueueConsumer], plain, |t| consume(t, work_queue, &[Retry, Succeed])),
    ("two retries", &[QueueConsumer], plain, |t| consume(t, work_queue, &[Retry, Retry, Succeed])),
    ("retry and dead letter", &[QueueConsumer], plain, |t| consume(t, work_queue, &[Retry, DeadLetter])),
    ("leased queue", &[QueueConsumer], plain, |t| consume(t, leased_queue, &[Retry, DeadLetter])),
    ("spread queue", &[QueueConsumer, WaitForReplicas], spread, |t| consume(t, work_queue, &[Retry, DeadLetter])),
    ("ack delete", &[QueueConsumer, Trimming], plain, ack_delete),
    ("trimmed jobs", &[QueueConsumer], plain, trimmed_jobs),
    ("existing stream", &[OrderedConsumer, ExistingStreams], plain, existing_stream),
    ("replayed message", &[OrderedConsumer], plain, replayed_message),
    ("replay", &[Admin], plain, replay),
    ("large replay to all", &[Admin], large, replay_to_all),
    ("spread replay to all", &[Admin], spread, replay_to_all),
    ("reset", &[Admin], plain, reset),
    ("group reset", &[Admin], plain, group_reset),
    ("topic changes", &[Admin], large, topic_changes),
];

const MESSAGES: u32 = 5;
const MAX_INLINE: u32 = 1024;
const LATER: DeliveryTime = DeliveryTime::After(HOUR);

fn plain(topic: TopicSettings) -> TopicSettings {
    topic
}

/// Stores the body of a [`record`] externally.
fn large(topic: TopicSettings) -> TopicSettings {
    topic.claim_check_above(MAX_INLINE)
}

/// Has a claim check that no [`record`] needs.
fn inline(topic: TopicSettings) -> TopicSettings {
    topic.claim_check_above(2 * MAX_INLINE)
}

fn packed(topic: TopicSettings) -> TopicSettings {
    topic.format(EntryFormat::Packed)
}

fn spread(topic: TopicSettings) -> TopicSettings {
    topic.co_locate_partitions(false)
}

fn record(key: &str) -> Record<'static> {
    Record::new("T", vec![b'x'; MAX_INLINE as usize + 1]).key(key.to_owned())
}

fn keys() -> Vec<String> {
    numbers(0..MESSAGES)
}

/// Returns the ledger after a record was published for each of the [`keys`].
fn all_published(t: &Trial) -> Ledger {
    let is_large = t.root.settings().topics["out"].claim_check_above == Some(MAX_INLINE);
    Ledger {
        published: keys(),
        payloads: if is_large { MESSAGES.into() } else { 0 },
        ..Ledger::default()
    }
}

fn all_published_with_state(t: &Trial) -> Ledger {
    Ledger {
        state: MESSAGES.into(),
        ..all_published(t)
    }
}

fn one_timer() -> Ledger {
    Ledger {
        due_times: 1,
        delayed: 1,
        ..Ledger::default()
    }
}

/// Creates a handle as the restricted user, and begins the work.
fn start<T>(t: &Trial, create: impl Fn(&Streams) -> streamlane::Result<T>) -> (Streams, T) {
    let streams = t.open();
    let handle = t.retry(|| create(&streams));
    t.begin_work();
    (streams, handle)
}

fn builder(streams: &Streams) -> ConsumerBuilder {
    streams.consumer("in").name("c").block_timeout(SHORT)
}

/// Like [`start`], for a consumer.
fn start_consumer(
    t: &Trial,
    configure: impl Fn(&Streams, ConsumerBuilder) -> streamlane::Result<ConsumerBuilder>,
) -> (Streams, streamlane::Consumer) {
    start(t, |streams| {
        let consumer = configure(streams, builder(streams))?.start()?;
        wait_until_idle(streams);
        Ok(consumer)
    })
}

/// A temporary group that stayed on the stream would stop all trimming.
fn new_topic(t: &Trial) {
    let streams = t.open();
    t.begin_work();
    t.retry(|| streams.publisher("out")?.send(&record("a")));

    let groups = run_command(&t.server, &["XINFO", "GROUPS", &stream_key("out", 0)]);
    assert!(groups.items().is_empty(), "{groups:?}");
}

fn send(t: &Trial, configure: fn(Record<'static>, String) -> Record<'static>) {
    let (_streams, publisher) = start(t, |s| s.publisher("out"));
    for key in keys() {
        let record = configure(record(&key), key);
        t.write(|| publisher.send(&record));
    }
    t.wait_for(&all_published(t));
}

fn batch(t: &Trial) {
    let (_streams, publisher) = start(t, |s| s.publisher("out"));
    let records: Vec<_> = keys().iter().map(|key| record(key)).collect();
    t.write(|| {
        publisher
            .send_batch(&records)
            .into_iter()
            .try_for_each(|result| result.map(drop))
    });
    t.wait_for(&all_published(t));
}

fn buffered(t: &Trial) {
    let (_streams, mut publisher) = start(t, |s| s.buffered("out"));
    for key in keys() {
        t.retry(|| publisher.enqueue(&record(&key)));
    }
    t.retry(|| publisher.flush(WAIT_TIMEOUT).into_result());
    t.wait_for(&all_published(t));
}

fn timer(t: &Trial) {
    let (_streams, publisher) = start(t, |s| s.publisher("out"));
    for key in keys() {
        t.retry(|| publisher.schedule(&record(&key), DeliveryTime::After(SOON)));
    }

    // A scheduler that was denied pauses for a minute, so another client takes over.
    wait_until("the timers or a denial", || {
        t.was_denied() || !exists(&t.server, "re:dl:{out}")
    });
    let _successor = t.root.publisher("out").unwrap();
    t.wait_for(&all_published(t));
}

fn named_timer(t: &Trial) {
    let (_streams, publisher) = start(t, |s| s.publisher("out"));
    for name in ["kept", "kept", "cancelled"] {
        t.write(|| publisher.schedule_named(name, &record(name), LATER));
    }
    assert!(t.write(|| publisher.cancel_named("cancelled")));
    t.wait_for(&one_timer());
}

fn claim(t: &Trial) {
    let (_streams, ids) = start(t, |s| s.idempotency("ids"));
    assert!(t.write(|| ids.try_begin("a", HOUR)));
    assert!(!t.write(|| ids.try_begin("a", HOUR)));

    let _ = t.retry(|| ids.claim("b", SECOND)?.acquired().unwrap().complete(HOUR));
    assert!(t.retry(|| ids.claim("b", SECOND)).acquired().is_none());
}

fn mark_seen(hash: &str, key: &str) -> Command {
    Command::new("HSET").key(hash).arg(key).arg(1)
}

fn outbox(t: &Trial) {
    let (_streams, outbox) = start(t, |s| s.outbox("out"));
    let hash = outbox.state_key("seen").unwrap();
    for key in keys() {
        t.write(|| {
            outbox.update(|update| {
                update.read(&Command::new("HGET").key(&hash).arg(key.as_str()))?;
                update.command(mark_seen(&hash, &key)).send(&record(&key));
                Ok(())
            })
        });
    }
    t.wait_for(&all_published_with_state(t));
}

fn outbox_timer(t: &Trial) {
    let (_streams, outbox) = start(t, |s| s.outbox("out"));
    let hash = outbox.state_key("seen").unwrap();
    let _ = t.write(|| {
        let transaction = outbox.transaction().command(mark_seen(&hash, "a"));
        transaction
            .schedule(&record("a"), LATER)
            .cancel_named("b")
            .commit()
    });
    t.wait_for(&Ledger {
        state: 1,
        ..one_timer()
    });
}

fn event_store(t: &Trial) {
    let (_streams, store) = start(t, |s| s.event_store("out"));
    for (version, key) in (0..).zip(keys()) {
        let _ = t.write(|| store.append("log", version, &[record(&key)]));
    }
    t.wait_for(&all_published_with_state(t));
}

fn forwarder(t: &Trial) {
    let (_streams, consumer) = start_consumer(t, |streams, builder| {
        Ok(
            builder.forwarding_handler(streams.forwarder("out")?, |m, out| {
                out.push(record(&body_text(m)));
                Ok(())
            }),
        )
    });
    publish_batch(&t.root, "in", 0..MESSAGES);
    t.finish(&consumer, &all_published(t));
}

fn mark_and_send(m: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
    let hash = tx.state_key("seen")?;
    tx.command(mark_seen(&hash, &body_text(m)))?;
    Ok(tx.send("out", &record(&body_text(m)))?)
}

fn transactional(t: &Trial) {
    let (_streams, consumer) = start_consumer(t, |_, c| Ok(c.transactional_handler(mark_and_send)));
    publish_batch(&t.root, "in", 0..MESSAGES);
    t.finish(&consumer, &all_published_with_state(t));
}

/// The error must reach the caller and the lane's status, and must not pass for a conflict.
pub fn index_of_another_type(t: &Trial) {
    const INDEX: &str = "re:xi:{out}:0";

    let (_streams, consumer) = start_consumer(t, |_, c| Ok(c.transactional_handler(mark_and_send)));
    let store = t.root.event_store("out").unwrap();
    set_wrong_type(&t.server, INDEX);

    let e = store.append_always("log", &[record("a")]).unwrap_err();
    assert_eq!(e.outcome(), Outcome::NotApplied, "{e}");

    publish_batch(&t.root, "in", 0..MESSAGES);
    wait_until("the error", || {
        consumer.partitions()[0].reason.contains(INDEX)
    });
    assert_eq!(t.ledger(), Ledger::default());

    run_command(&t.server, &["DEL", INDEX]);
    t.finish(&consumer, &all_published_with_state(t));
}

/// Numbers the outputs with a counter. The transaction also has a timer and a dead letter.
fn keyed_state(t: &Trial) {
    const COUNT: KeyedState<u32> = KeyedState::new("count").ttl(HOUR);

    let (_streams, consumer) = start_consumer(t, |_, builder| {
        Ok(builder.transactional_handler(|m, tx| {
            if m.body() == b"2" {
                return Err(LedgerDown).or_dead_letter();
            }

            let count = tx.get(COUNT, "all")?.unwrap_or(0);
            tx.set(COUNT, "all", &(count + 1))?;
            tx.schedule_named("out", "a", &record("a"), LATER)?;
            Ok(tx.send("out", &record(&count.to_string()))?)
        }))
    });
    publish_batch(&t.root, "in", 0..MESSAGES + 1);
    t.finish(
        &consumer,
        &Ledger {
            published: keys(),
            dead_letters: 1,
            ..one_timer()
        },
    );
}

/// The result of one call of a handler.
#[derive(PartialEq, Eq)]
enum Step {
    Succeed,
    Retry,
    DeadLetter,
}

fn work_queue(builder: ConsumerBuilder) -> ConsumerBuilder {
    let builder = builder
        .delivery(Delivery::WorkQueue)
        .on_error(OnError::Retry);
    builder
        .retries(5)
        .retry_backoff(SHORT)
        .retry_backoff_max(SHORT)
}

fn leased_queue(builder: ConsumerBuilder) -> ConsumerBuilder {
    work_queue(builder).delivery(Delivery::LeasedQueue)
}

/// Consumes one message, whose handler must be called once for each of `steps`.
fn consume(t: &Trial, configure: fn(ConsumerBuilder) -> ConsumerBuilder, steps: &'static [Step]) {
    let calls = Seen::default();
    let (_streams, consumer) = start_consumer(t, |_, builder| {
        let calls = calls.clone();
        Ok(configure(builder).handler(move |m| {
            let step = steps.get(calls.len());
            calls.push(m.attempt());
            match step {
                Some(Retry) => Err(LedgerDown.into()),
                Some(DeadLetter) => Err(LedgerDown).or_dead_letter(),
                Some(Succeed) | None => Ok(()),
            }
        }))
    });
    publish(&t.root, "in", 0..1);
    calls.wait_for(steps.len());

    let dead_letters = steps.contains(&DeadLetter).into();
    t.finish(
        &consumer,
        &Ledger {
            dead_letters,
            ..Ledger::default()
        },
    );
    assert_eq!(calls.len(), steps.len(), "{:?}", calls.all());
}

fn ack_delete(t: &Trial) {
    consume(
        t,
        |c| work_queue(c).ack_delete(AckDelete::Immediate),
        &[Succeed],
    );
    assert_eq!(stream_len(&t.server, "in", 0), 0);
}

/// Jobs that were trimmed before their delivery count as lost once.
fn trimmed_jobs(t: &Trial) {
    publish(&t.root, "in", 0..1);
    let first = work_queue(builder(&t.root)).handler(|_| Ok(()));
    first.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    publish_batch(&t.root, "in", 0..MESSAGES);
    run_command(&t.server, &["XTRIM", &stream_key("in", 0), "MAXLEN", "2"]);

    let streams = t.open();
    t.begin_work();
    let seen = Seen::default();
    let lost = Seen::default();
    let consumer = t.retry(|| {
        let lost = lost.clone();
        let builder = work_queue(builder(&streams)).on_gap(move |gap| lost.push(gap.lost));
        recording(builder, &seen).start()
    });

    assert_eq!(seen.wait_for(2), ["3", "4"]);
    t.finish(&consumer, &Ledger::default());
    assert_eq!(lost.all(), [Some(3)]);
}

/// The topic is never recorded without the setting that prevents trimming.
fn existing_stream(t: &Trial) {
    run_command(&t.server, &["XADD", "events", "*", "a", "1"]);
    let topic = TopicSettings::default().stream_keys(["events"]);
    let streams = t.open_with(
        Settings::default()
            .url(t.server.url())
            .with_topic("in", topic),
    );
    t.begin_work();

    let seen = Seen::default();
    let has = |field| command_int(&t.server, &["HEXISTS", "re:m:{in}", field]);
    let consumer = t.retry(|| {
        let started = recording(builder(&streams), &seen).start();
        assert_eq!(has("streamKeys"), has("trim"));
        started
    });
    seen.wait_for(1);
    t.finish(&consumer, &Ledger::default());
}

/// Publishes a message and dead-letters it. Returns the ledger.
fn add_dead_letter(t: &Trial) -> Ledger {
    t.root.publisher("in").unwrap().send(&record("a")).unwrap();
    let consumer = builder(&t.root).handler(|_| Err(LedgerDown).or_dead_letter());
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    Ledger {
        dead_letters: 1,
        ..Ledger::default()
    }
}

fn replayed_message(t: &Trial) {
    let expected = add_dead_letter(t);
    let seen = Seen::default();
    let (_streams, consumer) = start_consumer(t, |_, c| Ok(recording(c.max_deliveries(5), &seen)));

    dead_letter_admin(&t.root, "in").replay_all(100).unwrap();
    t.finish(&consumer, &expected);
    assert_eq!(seen.len(), 1);

    // The field of a replay's delivery count starts with `r`.
    let fields = run_command(&t.server, &["HKEYS", "re:d:{in}:c:meta"]);
    assert!(!fields.items().iter().any(|f| f.text().starts_with('r')));
}

fn replay(t: &Trial) {
    let before = add_dead_letter(t);
    let (_streams, letters) = start(t, |s| Ok(dead_letter_admin(s, "in")));
    t.write(|| letters.replay_all(100));
    t.wait_for(&Ledger {
        retries: 1,
        ..before
    });
}

fn replay_to_all(t: &Trial) {
    add_dead_letter(t);
    let stored = || [t.sum("XLEN", "re:s:*"), t.sum("EXISTS", "re:x:*")];
    let before = stored();

    let (_streams, letters) = start(t, |s| Ok(dead_letter_admin(s, "in").to_all_consumers()));
    t.retry(|| {
        letters
            .replay_all(100)
            .inspect_err(|e| assert_eq!(stored(), before, "{e}"))
    });
    assert_eq!(stored(), before.map(|n| 2 * n));
}

fn reset(t: &Trial) {
    let consume = |name: &str| {
        let seen = Seen::default();
        let consumer = recording(t.root.consumer("in").name(name), &seen);
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
        seen.all()
    };
    publish_batch(&t.root, "in", 0..MESSAGES);
    consume("c");

    let (_streams, admin) = start(t, |s| Ok(s.admin()));
    t.retry(|| admin.copy_consumer("in", "c", "copy").apply());
    t.retry(|| {
        admin
            .reset("in", "c", ResetTo::Start)
            .repeat()
            .force()
            .apply()
    });
    assert!(consume("copy").is_empty());
    assert_eq!(consume("c"), keys());
}

/// Pending jobs are dropped only together with the rewind.
fn group_reset(t: &Trial) {
    let stream = stream_key("in", 0);
    let consumer = work_queue(builder(&t.root)).handler(|_| Ok(()));
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    publish_batch(&t.root, "in", 0..MESSAGES);
    run_command(
        &t.server,
        &["XREADGROUP", "GROUP", "c", "gone", "STREAMS", &stream, ">"],
    );

    let position = || {
        let groups = run_command(&t.server, &["XINFO", "GROUPS", &stream]);
        xinfo_field(&groups.items()[0], "last-delivered-id").text()
    };
    let before = position();

    let (_streams, admin) = start(t, |s| Ok(s.admin()));
    let reset = admin.reset("in", "c", ResetTo::Start).drop_pending();
    let reset = reset.discard().repeat().force();
    t.retry(|| {
        let result = reset.apply();
        let is_dropped = pending_count(&t.server, &stream) == 0;
        assert_eq!(is_dropped, position() != before, "{result:?}");
        result.inspect_err(|e| {
            let is_late = is_dropped || t.denies("xgroup|setid");
            assert!(
                !is_late || e.to_string().contains("repeat the reset"),
                "{e}"
            );
        })
    });
    assert_ne!(position(), before);
}

/// Each of these operations takes several steps, and a repetition completes it.
fn topic_changes(t: &Trial) {
    add_dead_letter(t);
    let (_streams, admin) = start(t, |s| Ok(s.admin()));

    t.retry(|| admin.create("other", TopicSettings::default().partitions(1)));
    t.retry(|| admin.alter("other").max_len(50_000).discard().apply());
    t.retry(|| admin.grow("other", 2).force().apply());
    assert_eq!(t.sum("EXISTS", "re:s:{other}:*"), 2);

    t.retry(|| admin.trim("in", TrimTo::Length(0)).discard().apply());
    assert_eq!(stream_len(&t.server, "in", 0), 0);

    let delete = admin.delete_consumer("in", "c").dead_letters();
    let delete = delete.discard().repeat().force();
    t.retry(|| delete.apply());
    assert_eq!(t.sum("EXISTS", "re:*:{in}:c*"), 0);

    t.retry(|| admin.delete("other").discard().force().apply());
    assert_eq!(t.sum("EXISTS", "re:*{other}*"), 0);
}
