//! The streamlane client.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use streamlane::config::{StartFrom, TopicSettings, WhenFull};
use streamlane::publisher::PublishAck;
use streamlane::{Batch, Consumer, Message, Publisher, Record, Settings, Streams};

use super::Peer;
use crate::{BenchResult, KEY, MAX_LEN, TYPE, meter::Meter, workload::Workload};

struct Streamlane {
    workload: Workload,
    style: Style,
    consumer: Option<Consumer>,
    messages: Vec<Record<'static>>,
    ids: Vec<streamlane::Result<PublishAck>>,
    streams: Streams,
}

/// Selects the handler type and the publisher type.
enum Style {
    Batches(Publisher),
    Messages(Publisher),
}

pub(super) fn batches(workload: &Workload) -> BenchResult<Box<dyn Peer>> {
    open(workload, |publisher| Style::Batches(publisher.dedicated()))
}

pub(super) fn messages(workload: &Workload) -> BenchResult<Box<dyn Peer>> {
    open(workload, Style::Messages)
}

fn open(workload: &Workload, style: fn(Publisher) -> Style) -> BenchResult<Box<dyn Peer>> {
    let topic = TopicSettings::default().partitions(1).max_len(MAX_LEN);
    let topic = topic.when_full(WhenFull::DropOldest); // Like the other clients.
    let settings = Settings::default().with_topic(&*workload.topic, topic);
    let streams = Streams::open(settings.url(workload.url()))?;

    Ok(Box::new(Streamlane {
        workload: workload.clone(),
        style: style(streams.publisher(&*workload.topic)?),
        consumer: None,
        messages: Vec::new(),
        ids: Vec::new(),
        streams,
    }))
}

impl Peer for Streamlane {
    fn drain(&mut self, meter: &Meter) -> BenchResult<()> {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);

        let builder = self
            .streams
            .consumer(&*self.workload.topic)
            .name(format!("reader-{}", NEXT_ID.fetch_add(1, Relaxed)))
            .batch_size(self.workload.batch)
            .start_from(StartFrom::Beginning);
        let meter = meter.clone();
        let builder = match self.style {
            Style::Batches(_) => builder.batch_handler_factory(move |_| {
                let mut lane_meter = meter.lane(0);
                move |batch: &Batch<'_>| {
                    for m in batch {
                        lane_meter.record(m.body());
                    }
                    batch.done_all();
                    Ok(())
                }
            }),
            Style::Messages(_) => builder.handler_factory(move |_| {
                let mut lane_meter = meter.lane(0);
                move |m: &Message<'_>| {
                    lane_meter.record(m.body());
                    Ok(())
                }
            }),
        };

        self.consumer = Some(builder.start()?);
        Ok(())
    }

    fn publish(&mut self) -> BenchResult<()> {
        match &mut self.style {
            Style::Batches(dedicated) => dedicated.publish(KEY, TYPE, self.workload.body)?,
            Style::Messages(shared) => shared.publish(KEY, TYPE, self.workload.body)?,
        };
        Ok(())
    }

    fn publish_batch(&mut self) -> BenchResult<()> {
        self.messages.clear();
        let message = |_| Record::new(TYPE, self.workload.body).key(KEY);
        self.messages.extend((0..self.workload.batch).map(message));
        match &mut self.style {
            Style::Batches(dedicated) => {
                dedicated.send_batch_into(&self.messages, &mut self.ids)?;
            }
            Style::Messages(shared) => shared.send_batch_into(&self.messages, &mut self.ids)?,
        }
        self.ids.clear();
        Ok(())
    }
}
