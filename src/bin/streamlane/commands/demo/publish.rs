//! The demo's publishing threads. Each has a dedicated publisher and its own keys.

use std::{
    io,
    thread::{self, ScopedJoinHandle},
};

use indicatif::ProgressBar;
use streamlane::{Error, Publisher, Record, Result, StreamId};

use super::workload::{
    BATCH, BODY_BYTES, KEYS, MessageTag, PUBLISHERS, Phase, Workload, key_text, write_body,
};
use crate::clock::now_ns;

const MESSAGE_TYPE: &str = "Demo";

#[derive(Debug)]
pub(crate) struct Timing {
    pub(crate) started_ns: u64,
    pub(crate) ended_ns: u64,
    pub(crate) published: u64,
    /// The duration of each successful call in nanoseconds.
    pub(crate) calls: Vec<u64>,
}

/// Runs a phase with one thread per worker.
pub(super) fn run_phase(
    workers: &mut [PublishWorker],
    phase: Phase,
    bar: &ProgressBar,
) -> io::Result<Timing> {
    bar.set_message(phase.name());
    let before = bar.position();
    let started_ns = now_ns();
    let calls = thread::scope(|scope| {
        let mut threads = Vec::new();
        for worker in workers {
            let thread = thread::Builder::new().name(format!("publisher{}", worker.number));
            threads.push(thread.spawn_scoped(scope, || worker.publish(phase, bar))?);
        }
        let calls: Result<Vec<_>, _> = threads.into_iter().map(ScopedJoinHandle::join).collect();
        calls.map_err(|_| io::Error::other("a publishing thread panicked"))
    })?;

    Ok(Timing {
        started_ns,
        ended_ns: now_ns(),
        published: bar.position() - before,
        calls: calls.concat(),
    })
}

/// Publishes one thread's share of the workload.
pub(super) struct PublishWorker {
    number: usize,
    workload: Workload,
    publisher: Publisher,
    keys: Vec<String>,
    /// The ID of each message, or `0-0` if publishing it failed.
    pub(super) ids: Vec<StreamId>,
    /// The first error, after which the worker stops.
    pub(super) error: Option<Error>,
}

impl PublishWorker {
    pub(super) fn new(number: usize, publisher: &Publisher, workload: Workload) -> Self {
        Self {
            number,
            workload,
            publisher: publisher.dedicated(),
            keys: (0..KEYS).map(key_text).collect(),
            ids: Vec::with_capacity(workload.messages.div_ceil(PUBLISHERS)),
            error: None,
        }
    }

    /// Returns the duration of each successful call in nanoseconds.
    fn publish(&mut self, phase: Phase, bar: &ProgressBar) -> Vec<u64> {
        let part = self.workload.part(self.number, phase);
        let size = match phase {
            Phase::Single => 1,
            Phase::Batches => BATCH,
        };

        let mut calls = Vec::with_capacity(part.len().div_ceil(size));
        let mut bodies = vec![[b'.'; BODY_BYTES]; size];
        let mut results = Vec::with_capacity(size);
        for from in part.clone().step_by(size) {
            if self.error.is_some() {
                break;
            }

            let tags = (from..part.end.min(from + size)).map(|i| MessageTag::of(self.number, i));
            let stamp = now_ns();
            for (body, tag) in bodies.iter_mut().zip(tags.clone()) {
                write_body(body, tag, stamp);
            }

            if phase == Phase::Single {
                let key = &self.keys[MessageTag::of(self.number, from).key as usize];
                let record = Record::new(MESSAGE_TYPE, &bodies[0]).key(key);
                results.push(self.publisher.send(&record));
            } else {
                let records: Vec<_> = tags
                    .zip(&bodies)
                    .map(|(n, body)| {
                        Record::new(MESSAGE_TYPE, body).key(&self.keys[n.key as usize])
                    })
                    .collect();
                // Each result is checked below.
                let _ = self.publisher.send_batch_into(&records, &mut results);
            }

            let elapsed = now_ns() - stamp;
            bar.inc(results.iter().flatten().count() as u64);
            for result in results.drain(..) {
                match result {
                    Ok(ack) => self.ids.push(ack.id),
                    Err(e) => {
                        self.ids.push(StreamId::MIN);
                        self.error.get_or_insert(e);
                    }
                }
            }

            if self.error.is_none() {
                calls.push(elapsed);
            }
        }

        calls
    }
}
