//! The APIs that store messages during the call, behind one signature.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use streamlane::{__private::forward_at, publisher::Receipt, *};

use super::{DAY, SHORT, wait_until};

/// Publishes messages, in one call if the API allows that, and returns the ID of each.
pub type Sender = Box<dyn Fn(&[Record<'_>]) -> Vec<Result<StreamId>> + Send + Sync>;

/// Creates the handle of an API for a topic.
pub type OpenSender = fn(&Streams, &str) -> Result<Sender>;

/// Returns a unique dedupe ID or position.
fn next_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Relaxed)
}

fn one_by_one(send: impl Fn(&Record<'_>) -> Result<StreamId> + Send + Sync + 'static) -> Sender {
    Box::new(move |records| records.iter().map(&send).collect())
}

fn atomic(send: impl Fn(&[Record<'_>]) -> Result<Vec<StreamId>> + Send + Sync + 'static) -> Sender {
    Box::new(move |records| match send(records) {
        Ok(ids) => ids.into_iter().map(Ok).collect(),
        Err(e) => vec![Err(e); records.len()],
    })
}

pub fn shared(streams: &Streams, topic: &str) -> Result<Sender> {
    let publisher = streams.publisher(topic)?;
    Ok(one_by_one(move |record| Ok(publisher.send(record)?.id)))
}

pub fn dedicated(streams: &Streams, topic: &str) -> Result<Sender> {
    let publisher = streams.publisher(topic)?.dedicated();
    Ok(one_by_one(move |record| Ok(publisher.send(record)?.id)))
}

pub fn batch(streams: &Streams, topic: &str) -> Result<Sender> {
    let publisher = streams.publisher(topic)?;
    Ok(Box::new(move |records| {
        let results = publisher.send_batch(records).into_iter();
        results.map(|ack| Ok(ack?.id)).collect()
    }))
}

pub fn deduplicated(streams: &Streams, topic: &str) -> Result<Sender> {
    let publisher = streams.publisher(topic)?;
    Ok(one_by_one(move |record| {
        let record = record.clone().dedupe(next_id().to_string(), DAY);
        Ok(publisher.send(&record)?.id)
    }))
}

pub fn buffered(streams: &Streams, topic: &str) -> Result<Sender> {
    let publisher = Mutex::new(Some(streams.buffered(topic)?));
    let (streams, topic) = (streams.clone(), topic.to_owned());
    Ok(Box::new(move |records| {
        let mut slot = publisher.lock().unwrap();
        let mut publisher = match slot.take().map_or_else(|| streams.buffered(&*topic), Ok) {
            Ok(publisher) => publisher,
            Err(e) => return vec![Err(e); records.len()],
        };
        let mut is_closed = false;
        let receipts: Vec<_> = records
            .iter()
            .map(|record| publisher.enqueue_tracked(record))
            .collect();

        let mut wait = |mut receipt: Receipt| {
            let mut result = None;
            wait_until("the receipt or a permanent error", || {
                let error = publisher.flush(SHORT).error;
                let waited = receipt.wait(Duration::ZERO);
                result = receipt.is_final().then_some(waited);
                if result.is_none()
                    && let Some(e) = error.filter(|e| !e.is_retryable())
                {
                    // The publisher keeps the message until the cause is fixed.
                    // Its outcome is unknown if the close interrupts a retry.
                    let closed = publisher.close(Duration::ZERO);
                    let kept = closed.undelivered.len() + closed.unknown.len();
                    assert_eq!(kept, records.len());
                    is_closed = true;
                    result = Some(Err(e));
                }

                result.is_some()
            });
            result.unwrap()
        };
        let results = receipts.into_iter().map(|receipt| wait(receipt?)).collect();
        *slot = (!is_closed).then_some(publisher);
        results
    }))
}

pub fn outbox(streams: &Streams, topic: &str) -> Result<Sender> {
    let outbox = streams.outbox(topic)?;
    Ok(atomic(move |records| {
        let transaction = records.iter().fold(outbox.transaction(), |t, r| t.send(r));
        Ok(transaction.commit()?.committed().unwrap().ids)
    }))
}

/// Returns the IDs in the stream of the state `s`.
pub fn event_store(streams: &Streams, topic: &str) -> Result<Sender> {
    let store = streams.event_store(topic)?;
    Ok(atomic(move |records| store.append_always("s", records)))
}

pub fn forwarder(streams: &Streams, topic: &str) -> Result<Sender> {
    let forwarder = streams.forwarder(topic)?;
    Ok(atomic(move |records| {
        let source = ("s", StreamId::new(next_id(), 0));
        let ids = forward_at(&forwarder, source, records)?;
        Ok(ids.expect("the position is new"))
    }))
}
