//! The demo's publishing threads. Each has a dedicated publisher and its own keys.

use std::{
    io,
    thread::{self, ScopedJoinHandle},
};

use indicatif::ProgressBar;
use streamlane::{
    Error, Publisher, Result, StreamId,
    producer::{DedicatedPublisher, Record},
    testing::now_ns,
};

use super::workload::{
    BATCH, BODY_BYTES, KEYS, MessageTag, PUBLISHERS, Phase, Workload, key_text, write_body,
};

const MESSAGE_TYPE: &str = "Demo";

/// The results of one publisher across all phases.
#[derive(Debug)]
pub(crate) struct Sent {
    /// The ID of each message, by index. [`StreamId::MIN`] marks a failed publish, which may still
    /// have been stored.
    pub(crate) ids: Vec<StreamId>,
    /// The first error, after which the publisher stops.
    pub(crate) error: Option<Error>,
}

#[derive(Debug)]
pub(crate) struct Timing {
    pub(crate) started_ns: u64,
    pub(crate) ended_ns: u64,
    pub(crate) published: u64,
    /// The duration of each successful call in nanoseconds.
    pub(crate) calls: Vec<u64>,
}

#[derive(Debug)]
pub(crate) struct Publishers {
    keys: Vec<String>,
    dedicated: Vec<DedicatedPublisher>,
    pub(crate) sent: Vec<Sent>,
}

impl Publishers {
    pub(super) fn new(publisher: &Publisher, workload: Workload) -> Self {
        let capacity = workload.messages.div_ceil(PUBLISHERS);
        let sent = |_| Sent {
            ids: Vec::with_capacity(capacity),
            error: None,
        };
        Self {
            keys: (0..KEYS).map(key_text).collect(),
            dedicated: (0..PUBLISHERS).map(|_| publisher.dedicated()).collect(),
            sent: (0..PUBLISHERS).map(sent).collect(),
        }
    }

    /// Runs one phase with a thread per publisher, counting messages in `published`.
    pub(super) fn run(
        &mut self,
        workload: Workload,
        phase: Phase,
        published: &ProgressBar,
    ) -> io::Result<Timing> {
        let keys = &self.keys[..];
        published.set_message(phase.name());
        let before = published.position();
        let started_ns = now_ns();
        let calls = thread::scope(|scope| {
            let threads: Vec<_> = (self.dedicated.iter_mut().zip(&mut self.sent).enumerate())
                .map(|(number, (publisher, sent))| {
                    let mut worker = PublishWorker {
                        number,
                        publisher,
                        sent,
                        keys,
                        calls: Vec::new(),
                        published,
                    };
                    thread::Builder::new()
                        .name(format!("publisher{number}"))
                        .spawn_scoped(scope, move || {
                            worker.publish(workload, phase);
                            worker.calls
                        })
                })
                .collect::<io::Result<_>>()?;
            let calls = threads.into_iter().map(ScopedJoinHandle::join);
            calls
                .collect::<Result<Vec<_>, _>>()
                .map_err(|_| io::Error::other("a publishing thread panicked"))
        })?;
        Ok(Timing {
            started_ns,
            ended_ns: now_ns(),
            published: published.position() - before,
            calls: calls.concat(),
        })
    }
}

struct PublishWorker<'a> {
    number: usize,
    publisher: &'a mut DedicatedPublisher,
    sent: &'a mut Sent,
    keys: &'a [String],
    calls: Vec<u64>,
    published: &'a ProgressBar,
}

impl PublishWorker<'_> {
    fn publish(&mut self, workload: Workload, phase: Phase) {
        let part = workload.part(self.number, phase);
        let size = match phase {
            Phase::Single => 1,
            Phase::Batches => BATCH,
        };
        self.calls.reserve_exact(part.len().div_ceil(size));
        let mut bodies = vec![[b'.'; BODY_BYTES]; size];
        let mut results = Vec::with_capacity(size);
        for from in part.clone().step_by(size) {
            if self.sent.error.is_some() {
                return;
            }
            let names = (from..part.end.min(from + size)).map(|i| MessageTag::of(self.number, i));
            let stamp = now_ns();
            for (body, name) in bodies.iter_mut().zip(names.clone()) {
                write_body(body, name, stamp);
            }
            if phase == Phase::Single {
                let key = &self.keys[MessageTag::of(self.number, from).key as usize];
                results.push(self.publisher.publish(key, MESSAGE_TYPE, bodies[0]));
            } else {
                let records: Vec<_> = (names.zip(&bodies))
                    .map(|(n, body)| {
                        Record::new(MESSAGE_TYPE, body).key(&self.keys[n.key as usize])
                    })
                    .collect();
                self.publisher.publish_batch_into(&records, &mut results);
            }
            let elapsed = now_ns() - stamp;
            self.record(results.drain(..));
            if self.sent.error.is_none() {
                self.calls.push(elapsed);
            }
        }
    }

    fn record(&mut self, results: impl Iterator<Item = Result<StreamId>>) {
        let mut published = 0;
        for result in results {
            published += u64::from(result.is_ok());
            let id = result.unwrap_or_else(|e| {
                self.sent.error.get_or_insert(e);
                StreamId::MIN
            });
            self.sent.ids.push(id);
        }
        self.published.inc(published);
    }
}
