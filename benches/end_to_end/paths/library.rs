//! Writes through each public API.

use parking_lot::Mutex;
use streamlane::{
    Record, Streams,
    consumer::ConsumerBuilder,
    publisher::DeliveryTime,
    state::{AppendResult, Command},
};

use super::{BATCH, HOUR, PACKED_TOPIC, Pace, Run, SOURCE, TOPIC};
use crate::{BenchResult, TIMEOUT, TYPE, meter::LaneMeter, packed::records};

/// Times `write` with one record, and the number of earlier calls.
fn time_each<T>(
    run: &Run<'_>,
    mut write: impl FnMut(Record<'_>, u64) -> streamlane::Result<T>,
) -> BenchResult<Vec<f64>> {
    run.time(1, |step| {
        let (key, body) = &run.messages[step.messages.start];
        write(Record::new(TYPE, body).key(key), step.number)?;
        Ok(())
    })
}

pub(super) fn blocking(run: &Run<'_>, streams: &Streams) -> BenchResult<Vec<f64>> {
    let publisher = streams.publisher(TOPIC)?;
    time_each(run, |record, _| publisher.send(&record))
}

pub(super) fn deduplicated(run: &Run<'_>, streams: &Streams) -> BenchResult<Vec<f64>> {
    let publisher = streams.publisher(TOPIC)?;
    time_each(run, |record, number| {
        publisher.send(&record.dedupe(number.to_string(), HOUR))
    })
}

pub(super) fn batch(run: &Run<'_>, streams: &Streams) -> BenchResult<Vec<f64>> {
    let publisher = streams.publisher(TOPIC)?;
    let records = records(run.messages);
    let mut ids = Vec::new();
    run.time(BATCH, |step| {
        ids.clear();
        Ok(publisher.send_batch_into(&records[step.messages], &mut ids)?)
    })
}

pub(super) fn buffered(run: &Run<'_>, streams: &Streams) -> BenchResult<Vec<f64>> {
    enqueue(run, streams, TOPIC)
}

pub(super) fn packed(run: &Run<'_>, streams: &Streams) -> BenchResult<Vec<f64>> {
    enqueue(run, streams, PACKED_TOPIC)
}

fn enqueue(run: &Run<'_>, streams: &Streams, topic: &str) -> BenchResult<Vec<f64>> {
    let publisher = Mutex::new(streams.buffered(topic)?);
    let records = records(run.messages);
    run.time_with_flush(
        BATCH,
        |step| {
            let publisher = publisher.lock();
            let mut batch = records[step.messages].iter();
            Ok(batch.try_for_each(|record| publisher.enqueue(record))?)
        },
        || Ok(publisher.lock().flush(TIMEOUT).into_result().map(drop)?),
    )
}

pub(super) fn delayed(run: &Run<'_>, streams: &Streams) -> BenchResult<Vec<f64>> {
    let publisher = streams.publisher(TOPIC)?;
    time_each(run, |record, _| {
        publisher.schedule(&record, DeliveryTime::After(HOUR))
    })
}

pub(super) fn outbox(run: &Run<'_>, streams: &Streams) -> BenchResult<Vec<f64>> {
    let outbox = streams.outbox(TOPIC)?;
    let counter = outbox.state_key("count")?;
    time_each(run, |record, _| {
        let count = Command::new("INCR").key(&counter);
        outbox.transaction().command(count).send(&record).commit()
    })
}

pub(super) fn event_store(run: &Run<'_>, streams: &Streams) -> BenchResult<Vec<f64>> {
    let store = streams.event_store(TOPIC)?;
    run.time(1, |step| {
        let (key, body) = &run.messages[step.messages.start];
        let event = Record::new(TYPE, body).key(key);
        match store.append("events", step.number, &[event])? {
            AppendResult::Appended(_) => Ok(()),
            AppendResult::Conflict => Err("the event store reported a conflict".into()),
        }
    })
}

pub(super) fn forwarder(run: &Run<'_>, streams: &Streams) -> BenchResult<Vec<f64>> {
    let forwarder = streams.forwarder(TOPIC)?;
    consume(run, streams, Pace::PerMessage, |builder, meter| {
        builder.forwarding_handler(forwarder, move |m, outputs| {
            meter.lock().add(1, m.body().len());
            outputs.push(Record::new(TYPE, m.body()).key(m.key()));
            Ok(())
        })
    })
}

pub(super) fn transactional(run: &Run<'_>, streams: &Streams) -> BenchResult<Vec<f64>> {
    consume(run, streams, Pace::PerBatch, |builder, meter| {
        builder.transactional_handler(move |m, tx| {
            meter.lock().add(1, m.body().len());
            Ok(tx.send(TOPIC, &Record::new(TYPE, m.body()).key(m.key()))?)
        })
    })
}

fn consume(
    run: &Run<'_>,
    streams: &Streams,
    pace: Pace,
    add_handler: impl FnOnce(ConsumerBuilder, Mutex<LaneMeter>) -> ConsumerBuilder,
) -> BenchResult<Vec<f64>> {
    run.time_handler(pace, |meter| {
        let builder = streams.consumer(SOURCE).name("writer");
        let consumer = add_handler(builder, Mutex::new(meter.lane(0))).start()?;
        meter.wait()?;
        let _ = consumer.stop();
        Ok(())
    })
}
