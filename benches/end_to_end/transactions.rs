//! Measures exactly-once processing: one `HINCRBY` and two outputs for each message.

use std::{
    sync::{
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    time::{Duration, Instant},
};

use streamlane::{
    Record, Settings, Streams,
    config::{TopicSettings, WhenFull},
    consumer::ConsumerBuilder,
    idempotency::SourcePosition,
    outbox::{Command, Condition},
};

use crate::{
    Bench, BenchResult, KEY, MAX_LEN, TYPE,
    baseline::{self, Request},
    report::{Case, compare},
    setup,
};

const TITLE: &str = "transactions";
const SOURCE: &str = "txn-orders";
const OUTPUTS: [&str; 2] = ["txn-ledger", "txn-audit"];
const BALANCES: &str = "re:{txn-ledger}:state:balances";
const BATCH: u32 = 100;
const BODY: [u8; 100] = [b'x'; 100];
const DELETE_MARKERS: &str = "for _, pattern in ipairs(ARGV) do \
        for _, key in ipairs(redis.call('KEYS', pattern)) do redis.call('DEL', key) end end";

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let labels = [
        "bare socket",
        "outbox and forwarder",
        "transactional handler",
    ];
    if !labels.iter().any(|label| bench.options.wants(TITLE, label)) {
        return Ok(());
    }
    let topic = |max_len| {
        let topic = TopicSettings::default().when_full(WhenFull::DropOldest);
        topic.partitions(1).max_len(max_len)
    };
    let settings: Settings = bench.streams.settings().clone();
    let settings = OUTPUTS
        .iter()
        .fold(settings, |s, name| s.with_topic(*name, topic(MAX_LEN)));
    let streams = &Streams::open(settings.with_topic(SOURCE, topic(100_000_000)))?;
    let messages = bench.options.entries / 6;
    setup::fill(bench, &baseline::stream(SOURCE), &BODY, messages)?;
    let cases = vec![
        Case::baseline(labels[0], move || bare(bench, messages)),
        Case::baseline(labels[1], move || recipe(bench, streams, messages / 5)),
        Case::new(labels[2], move || transactional(streams, messages)),
    ];
    compare(&bench.options, TITLE, &["messages/s"], cases)
}

fn add_to_balance() -> Command {
    Command::new("HINCRBY").key(BALANCES).arg(KEY).arg(1)
}

/// Reads each batch, and sends the same commands in one pipelined `MULTI`.
fn bare(bench: &Bench, messages: u64) -> BenchResult<Vec<f64>> {
    let mut connection = bench.connect()?;
    let mut request = Request::new(&baseline::stream(SOURCE), BATCH);
    let add = baseline::command(&[b"HINCRBY", BALANCES.as_bytes(), KEY, b"1"]);
    let [first, second] = OUTPUTS.map(|topic| baseline::xadd(topic, &BODY));
    let effects = [add, first, second].concat();
    let [multi, exec] = [&b"MULTI"[..], b"EXEC"].map(|name| baseline::command(&[name]));
    let (mut cursor, mut out, mut left) = (b"0-0".to_vec(), Vec::new(), messages as usize);
    let started = Instant::now();
    while left > 0 {
        connection.send(request.after(&cursor))?;
        out.clone_from(&multi);
        let n = connection.entries(&mut cursor, |_| out.extend_from_slice(&effects))?;
        out.extend_from_slice(&exec);
        connection.send(&out)?;
        // For each message: three `QUEUED`, a number, and two IDs with their lengths.
        connection.lines(2 + 8 * n)?;
        left -= n;
    }
    Ok(vec![messages as f64 / started.elapsed().as_secs_f64()])
}

/// Guards the update and the first output with a marker key, and forwards the second output.
fn recipe(bench: &Bench, streams: &Streams, messages: u64) -> BenchResult<Vec<f64>> {
    let (outbox, forwarder) = (streams.outbox(OUTPUTS[0])?, streams.forwarder(OUTPUTS[1])?);
    let rate = run(streams, messages, |builder, count| {
        builder.handler(move |m| {
            let record = Record::new(TYPE, m.body()).key(KEY);
            let marker = outbox.state_key(format!("done:{}:{}", m.consumer(), m.id()))?;
            let transaction = outbox
                .transaction()
                .when(Condition::key_not_exists(&marker));
            let transaction = transaction.command(Command::new("SET").key(&marker).arg(""));
            let _ = transaction
                .command(add_to_balance())
                .send(&record)
                .commit()?;
            let _ = forwarder.forward(&SourcePosition::from_message(m), &[record])?;
            count();
            Ok(())
        })
    });
    let patterns = ["re:{txn-ledger}:state:done:*", "re:dedupe:{txn-audit}:*"];
    bench
        .server
        .command(&[&["EVAL", DELETE_MARKERS, "0"][..], &patterns].concat())?;
    rate
}

fn transactional(streams: &Streams, messages: u64) -> BenchResult<Vec<f64>> {
    run(streams, messages, |builder, count| {
        builder.transactional_handler(move |m, tx| {
            let record = Record::new(TYPE, m.body()).key(KEY);
            tx.command(add_to_balance())?;
            for topic in OUTPUTS {
                tx.send(topic, &record)?;
            }
            count();
            Ok(())
        })
    })
}

/// Returns the rate between the first handler call and call number `messages`, rounded down to whole batches.
fn run(
    streams: &Streams,
    messages: u64,
    set_handler: impl FnOnce(ConsumerBuilder, Box<dyn Fn() + Send + Sync>) -> ConsumerBuilder,
) -> BenchResult<Vec<f64>> {
    let measured = (messages - 1) / u64::from(BATCH) * u64::from(BATCH);
    let (calls, (sender, times)) = (AtomicU64::new(0), mpsc::channel());
    let count = move || {
        if [0, measured].contains(&calls.fetch_add(1, Relaxed)) {
            let _ = sender.send(Instant::now());
        }
    };
    let builder = streams.consumer(SOURCE).name(setup::group());
    let consumer = set_handler(builder.batch_size(BATCH), Box::new(count)).start()?;
    let next = || times.recv_timeout(Duration::from_mins(1));
    let (first, last) = (next()?, next()?);
    consumer.stop();
    Ok(vec![measured as f64 / (last - first).as_secs_f64()])
}
