//! Calls the API of each path.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use streamlane::{
    __private::forward_at,
    config::OnError,
    publisher::DeliveryTime,
    request::Requester,
    state::{Command, HandlerTransaction, Transaction},
    testing::eventually,
    *,
};

use super::{
    WritePath::*,
    case::{Case, Stored, name_of},
};
use crate::support::{senders::OpenSender, timers::timers, *};

/// The header of a message that was replayed to its topic.
pub const FIRST_ID: &str = "streamlane-first-id";
/// The list to which a transactional reply handler adds the name of each reply.
pub const EFFECTS: &str = "effects";

/// Why a write has failed. Unlike an [`Error`], a test can create it.
#[derive(Clone, Debug)]
pub struct WriteError {
    pub kind: ErrorKind,
    pub outcome: Outcome,
    pub text: String,
}

impl From<Error> for WriteError {
    fn from(e: Error) -> Self {
        Self {
            kind: e.kind(),
            outcome: e.outcome(),
            text: e.to_string(),
        }
    }
}

pub type WriteResult = Result<(), WriteError>;

/// Writes messages, and returns the result of each.
pub type Writer = Box<dyn Fn(&[Record<'static>]) -> Vec<WriteResult> + Send + Sync>;

/// Returns the topic that triggers the transactional handler which writes to `topic`.
pub fn input_topic(topic: &str) -> String {
    format!("{topic}-input")
}

pub fn open(case: &Case<'_>) -> Result<Writer> {
    let (streams, topic, due) = (&case.streams, &*case.topic, case.setup.due);
    match case.path {
        Shared | Large | ClaimChecked => direct(case, senders::shared),
        Dedicated => direct(case, senders::dedicated),
        Deduplicated => direct(case, senders::deduplicated),
        Batch => direct(case, senders::batch),
        Buffered => direct(case, senders::buffered),
        Outbox => direct(case, senders::outbox),
        EventStore => direct(case, senders::event_store),
        Forwarder => forwarder(case),
        Update => update(case),
        #[expect(
            clippy::redundant_closure_for_method_calls,
            reason = "it needs every lifetime"
        )]
        HandlerOutput => handler(case, |tx, topic, record| tx.send(topic, record)),
        HandlerTimer => handler(case, move |tx, topic, r| tx.schedule(topic, r, due)),
        HandlerNamedTimer => handler(case, move |tx, topic, record| {
            tx.schedule_named(topic, &timer_name(record), record, due)
        }),
        Timer => {
            let publisher = streams.publisher(topic)?;
            Ok(one_by_one(move |r| {
                Ok(publisher.schedule(r, due).map(drop)?)
            }))
        }
        NamedTimer => {
            let publisher = streams.publisher(topic)?;
            Ok(one_by_one(move |record| {
                Ok(publisher.schedule_named(&timer_name(record), record, due)?)
            }))
        }
        OutboxTimer => transaction(case, move |t, record| t.schedule(record, due)),
        OutboxNamedTimer => transaction(case, move |t, record| {
            t.schedule_named(&timer_name(record), record, due)
        }),
        DueTimer => due_timer(case),
        Request => {
            let requester = streams.requester(topic)?;
            let consumer = case.observer.consumer(topic).name("c");
            let consumer = consumer.reply_handler_factory(|_| |_| Ok(Record::new("", "")));
            Ok(request(case, requester, consumer.start()?))
        }
        TransactionalRequest => {
            let requester = streams.transactional_requester(topic)?;
            let consumer = case.observer.consumer(topic).name("c");
            let consumer = consumer.transactional_reply_handler(|_, _| Ok(()));
            Ok(request(case, requester, consumer.start()?))
        }
        Reply => reply(case),
        TransactionalReply => transactional_reply(case),
        ReplayToTopic | ReplayToConsumer => Ok(replay(case)),
    }
}

/// Timers with the same due time are ordered by name, so the name is padded.
fn timer_name(record: &Record<'_>) -> String {
    format!("{:0>12}", name_of(record.body()))
}

fn one_by_one(write: impl Fn(&Record<'static>) -> WriteResult + Send + Sync + 'static) -> Writer {
    Box::new(move |records| records.iter().map(&write).collect())
}

/// Gives all messages the result of their call.
fn together(write: impl Fn(&[Record<'static>]) -> Result<()> + Send + Sync + 'static) -> Writer {
    Box::new(move |records| vec![write(records).map_err(WriteError::from); records.len()])
}

fn direct(case: &Case<'_>, open: OpenSender) -> Result<Writer> {
    let send = open(&case.streams, &case.topic)?;
    Ok(Box::new(move |records| {
        let results = send(records).into_iter();
        results.map(|id| Ok(id.map(drop)?)).collect()
    }))
}

/// Repeats a call once if its wait has failed, as the forwarder's consumer would.
fn forwarder(case: &Case<'_>) -> Result<Writer> {
    let forwarder = case.streams.forwarder(&*case.topic)?;
    let calls = AtomicU64::new(1);
    Ok(together(move |records| {
        let source = ("s", StreamId::new(calls.fetch_add(1, Relaxed), 0));
        let forward = || forward_at(&forwarder, source, records).map(drop);
        match forward() {
            Err(e) if e.kind() == ErrorKind::NotDurable => forward(),
            result => result,
        }
    }))
}

fn update(case: &Case<'_>) -> Result<Writer> {
    let outbox = case.streams.outbox(&*case.topic)?;
    let key = outbox.state_key("calls")?;
    Ok(together(move |records| {
        outbox.update(|update| {
            update.read(&Command::new("GET").key(&key))?;
            update.command(Command::new("INCR").key(&key));
            for record in records {
                update.send(record);
            }
            Ok(())
        })
    }))
}

fn transaction(
    case: &Case<'_>,
    add: impl Fn(Transaction, &Record<'static>) -> Transaction + Send + Sync + 'static,
) -> Result<Writer> {
    let outbox = case.streams.outbox(&*case.topic)?;
    Ok(together(move |records| {
        let transaction = records.iter().fold(outbox.transaction(), &add);
        transaction.commit().map(drop)
    }))
}

/// Fails with a timeout if the timer stays scheduled.
fn due_timer(case: &Case<'_>) -> Result<Writer> {
    let publisher = case.streams.publisher(&*case.topic)?;
    let (observer, timeout) = (case.observer.clone(), case.setup.timeout);
    Ok(one_by_one(move |record| {
        publisher.schedule(record, DeliveryTime::After(Duration::ZERO))?;
        let is_published = eventually(timeout, || timers(&observer, publisher.topic()).is_empty());
        is_published.ok_or_else(|| WriteError {
            kind: ErrorKind::Timeout,
            outcome: Outcome::Unknown,
            text: "the timer is still scheduled".into(),
        })
    }))
}

/// The messages that a handler is to write, by name. A call replaces one with its error if the message is refused.
#[derive(Clone, Default)]
struct Jobs(Arc<Mutex<BTreeMap<String, Result<Record<'static>>>>>);

impl Jobs {
    fn set(&self, name: &str, job: Result<Record<'static>>) {
        self.0.lock().unwrap().insert(name.into(), job);
    }

    fn get(&self, name: &str) -> Result<Record<'static>> {
        self.0.lock().unwrap()[name].clone()
    }

    /// Returns the name of the new job.
    fn add(&self, record: &Record<'static>) -> String {
        let name = name_of(record.body());
        self.set(&name, Ok(record.clone()));
        name
    }
}

/// Succeeds when the handler's input is committed.
fn handler(
    case: &Case<'_>,
    add: impl Fn(&mut HandlerTransaction<'_>, &str, &Record<'_>) -> Result<()> + Send + Sync + 'static,
) -> Result<Writer> {
    let input = case.observer.publisher(input_topic(&case.topic))?;
    let jobs = Jobs::default();
    let (shared, topic) = (jobs.clone(), case.topic.clone());
    let consumer = case.streams.consumer(input.topic()).name("c");
    let consumer = consumer.transactional_handler(move |m, tx| {
        let name = body_text(m);
        let Ok(record) = shared.get(&name) else {
            return Ok(());
        };

        let added = add(tx, &topic, &record);
        if let Err(e) = &added
            && (e.kind() == ErrorKind::TopicFull || !e.is_retryable())
        {
            shared.set(&name, Err(e.clone()));
            return Ok(());
        }
        Ok(added?)
    });
    let consumer = consumer.start()?;

    let client = Mutex::new(case.server.client().unwrap());
    Ok(one_by_one(move |record| {
        let name = jobs.add(record);
        let id = input.publish("", "Input", &name)?.to_string();
        let query = [
            "HGET",
            &format!("re:hw:{{{}}}:c:0", consumer.topic()),
            "mark",
        ];
        wait_until("the commit or a refusal", || {
            let mark = client.lock().unwrap().command(&query).unwrap().text();
            mark.split(' ').next() == Some(&id) || jobs.get(&name).is_err()
        });
        Ok(jobs.get(&name).map(drop)?)
    }))
}

fn request(case: &Case<'_>, requester: Requester, replier: Consumer) -> Writer {
    let timeout = case.setup.timeout;
    one_by_one(move |record| {
        let _running = &replier;
        Ok(requester.request(record, timeout).map(drop)?)
    })
}

fn reply(case: &Case<'_>) -> Result<Writer> {
    let jobs = Jobs::default();
    let shared = jobs.clone();
    let consumer = case.streams.consumer(&*case.topic).name("c").retries(0);
    let consumer = consumer.reply_handler_factory(move |_| {
        let jobs = shared.clone();
        move |m| Ok(jobs.get(&body_text(m))?)
    });
    let consumer = consumer.start()?;
    let requester = case.observer.requester(&case.topic)?;
    Ok(ask(case, jobs, requester, consumer))
}

fn transactional_reply(case: &Case<'_>) -> Result<Writer> {
    let jobs = Jobs::default();
    let shared = jobs.clone();
    let consumer = case.streams.consumer(&*case.topic).name("c").retries(0);
    let consumer = consumer.transactional_reply_handler(move |m, tx| {
        let effect = Command::new("RPUSH").key(tx.state_key(EFFECTS)?);
        tx.command(effect.arg(m.body()))?;
        Ok(String::from_utf8(shared.get(&body_text(m))?.body().into())?)
    });
    let consumer = consumer.start()?;
    let requester = case.observer.transactional_requester(&case.topic)?;
    Ok(ask(case, jobs, requester, consumer))
}

/// Requests each message as a reply.
fn ask(case: &Case<'_>, jobs: Jobs, requester: Requester, replier: Consumer) -> Writer {
    let (received, timeout) = (case.received.clone(), case.setup.timeout);
    one_by_one(move |record| {
        let _running = &replier;
        let reply = requester.request(&Record::new("Ask", jobs.add(record)), timeout)?;
        let json = reply.json::<String>();
        let body = json.as_ref().map_or(reply.body(), String::as_bytes);
        received.push(Stored::new(body, reply.traceparent()));
        Ok(())
    })
}

fn replay(case: &Case<'_>) -> Writer {
    let admin = case.streams.admin().with_timeout(case.setup.timeout);
    let letters = replaying(
        admin.dead_letters(&*case.topic, "c"),
        case.path == ReplayToTopic,
    );
    let (observer, topic) = (case.observer.clone(), case.topic.clone());
    let received = case.received.clone();
    together(move |records| {
        dead_letter(&observer, &topic, &received, records);
        let all = read_dead_letters(&observer, &topic);
        let new = &all[all.len() - records.len()..];
        let ids: Vec<_> = new.iter().map(|letter| letter.id).collect();
        let done = letters.replay(&ids)?;
        assert_eq!(done.replayed + done.already_replayed, ids.len() as u64);
        Ok(())
    })
}

/// Runs consumer `c` until it has dead-lettered `records`, and has added the waiting replays to `received`.
pub fn dead_letter(
    streams: &Streams,
    topic: &str,
    received: &Seen<Stored>,
    records: &[Record<'_>],
) {
    let publisher = streams.publisher(topic).unwrap();
    publisher.send_batch_into(records, &mut Vec::new()).unwrap();

    let received = received.clone();
    let consumer = streams.consumer(topic).name("c");
    let consumer = consumer.on_error(OnError::DeadLetter).retries(0);
    let consumer = consumer.handler(move |m| {
        if m.replay_id().is_none() && m.header(FIRST_ID).is_none() {
            return Err("rejected".into());
        }
        received.push(Stored::new(m.body(), m.traceparent()));
        Ok(())
    });
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
}
