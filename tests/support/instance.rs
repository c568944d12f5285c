//! A running consumer, with the same interface for handlers and polling.

use std::{panic, sync::Arc, thread, time::Duration};

use parking_lot::FairMutex;
use streamlane::{
    consumer::{ConsumerBuilder, LaneState, PollingConsumer, ShutdownReport},
    health::{Cause, PartitionStatus},
    metrics::Value,
    *,
};

use crate::support::*;

/// One process with one consumer. Dropping it stops the consumer.
pub struct Instance {
    pub streams: Streams,
    /// The positions at each call of `stop` or `finish`.
    pub stopped_at: Seen<Vec<StreamId>>,
    stores_progress: bool,
    handle: Handle,
}

enum Handle {
    Handler(Consumer),
    /// Shared with the thread that polls.
    Polled(Arc<FairMutex<PollingConsumer>>),
    Dropped,
}

impl Instance {
    /// Starts a consumer of `streams` that passes each message to `handler` in the way of `mode`.
    pub fn start(
        mode: Mode,
        streams: Streams,
        builder: ConsumerBuilder,
        handler: impl Fn(&Message<'_>) -> HandlerResult + Send + Sync + 'static,
    ) -> Result<Self> {
        let handle = if mode.is_polled {
            let consumer = Arc::new(FairMutex::new(builder.start_polling()?));
            let shared = Arc::clone(&consumer);
            thread::spawn(move || {
                while let Ok(batch) = shared.lock().poll(SOON) {
                    let each = || batch.map(|batch| batch.each(&handler));
                    let _ = panic::catch_unwind(panic::AssertUnwindSafe(each));
                }
            });
            Handle::Polled(consumer)
        } else {
            Handle::Handler(mode.set_handler(builder, handler).start()?)
        };

        Ok(Self {
            streams,
            stopped_at: Seen::default(),
            stores_progress: mode.stores_progress(),
            handle,
        })
    }

    /// Calls a method of the consumer. A polling loop first finishes its batch, and does not poll during the call.
    pub fn with<T>(&self, call: impl FnOnce(&Consumer) -> T) -> T {
        match &self.handle {
            Handle::Handler(consumer) => call(consumer),
            Handle::Polled(polled) => call(polled.lock().consumer()),
            Handle::Dropped => panic!("the handle was dropped"),
        }
    }

    pub fn is_polled(&self) -> bool {
        matches!(self.handle, Handle::Polled(_))
    }

    /// Stops a consumer that has a handler.
    pub fn drop_handle(&mut self) {
        self.handle = Handle::Dropped;
    }

    /// Stops the consumer, even during a handler call.
    pub fn stop(&self) -> ShutdownReport {
        let result = self.streams.stop();
        let report = self.with(Consumer::stop);
        let is_clean = report.uncommitted.is_empty()
            && report.still_running.is_empty()
            && report.unreleased.is_empty();
        assert!(is_clean || result.is_err(), "{report:?}");
        self.stopped_at.push(report.positions.clone());
        report
    }

    /// Processes the backlog and stops the consumer.
    #[track_caller]
    pub fn finish(&self) {
        match self.handle {
            Handle::Polled(_) if self.stores_progress => self.wait_until_committed(),
            Handle::Polled(_) => self.wait_until_processed(),
            Handle::Handler(_) | Handle::Dropped => {}
        }
        self.with(|consumer| consumer.drain(WAIT_TIMEOUT)).unwrap();
        self.stopped_at.push(self.with(Consumer::stop).positions);
    }

    /// Waits until the position of each lane is at the end of its stream.
    #[track_caller]
    fn wait_until_processed(&self) {
        let topic = self.with(|c| c.topic().to_owned());
        let described = self.streams.admin().describe(topic).unwrap();
        let ends = described.unwrap().partitions;
        wait_until("the backlog to be processed", || {
            let lanes = self.streams.partitions();
            let mut pairs = lanes.iter().zip(&ends);
            lanes.len() == ends.len() && pairs.all(|(p, end)| Some(p.position.id) >= end.last)
        });
    }

    /// Waits until Redis has no unprocessed messages for the consumer.
    #[track_caller]
    pub fn wait_until_committed(&self) {
        let (topic, name) = self.with(|c| (c.topic().to_owned(), c.name().to_owned()));
        wait_until("the backlog to be committed", || {
            let progress = self.streams.admin().progress(&topic, &name).unwrap();
            progress
                .partitions
                .iter()
                .all(|p| p.is_caught_up() && progress.retries == 0)
        });
    }

    /// Sums a counter or gauge over all its labels.
    pub fn metric(&self, name: &str) -> u64 {
        metric(&self.streams, name)
    }

    /// Sums a counter over all lanes.
    pub fn total(&self, counter: impl Fn(&PartitionStatus) -> u64) -> u64 {
        self.streams.partitions().iter().map(counter).sum()
    }

    /// Waits until a lane has this state, and returns its status.
    #[track_caller]
    pub fn wait_for_state(&self, state: LaneState) -> PartitionStatus {
        let mut found = None;
        wait_until(&format!("a lane to be {state:?}"), || {
            found = self
                .streams
                .partitions()
                .into_iter()
                .find(|p| p.state == state);
            found.is_some()
        });
        found.unwrap()
    }

    /// Waits until all lanes have this state.
    #[track_caller]
    pub fn wait_for_all(&self, state: LaneState) {
        wait_until(&format!("all lanes to be {state:?}"), || {
            self.streams.partitions().iter().all(|p| p.state == state)
        });
    }

    /// Waits until `cause` determines the health status.
    #[track_caller]
    pub fn wait_for_cause(&self, cause: Cause) {
        let matches = testing::eventually(WAIT_TIMEOUT, || self.streams.health().cause == cause);
        assert!(matches, "expected {cause:?}: {:?}", self.streams.health());
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        let _ = self.streams.stop(); // Tests can end during an outage or a stuck call.
    }
}

/// Returns the count and the sum of a histogram of durations, over all labels.
pub fn histogram(streams: &Streams, name: &str) -> (u64, Duration) {
    let mut total_count = 0;
    let mut total_ms = 0.0;
    streams.metrics().visit(&mut |sample| {
        if let Value::Histogram { count, sum, .. } = sample.value
            && sample.instrument.name == name
        {
            total_count += count;
            total_ms += sum;
        }
    });
    (total_count, Duration::from_secs_f64(total_ms / 1e3))
}

/// Sums a counter or gauge over all its labels.
#[allow(clippy::cast_sign_loss)]
pub fn metric(streams: &Streams, name: &str) -> u64 {
    let mut sum = 0;
    streams.metrics().visit(&mut |sample| match sample.value {
        Value::Counter(n) if sample.instrument.name == name => sum += n,
        Value::Gauge(n) if sample.instrument.name == name => sum += n as u64,
        _ => {}
    });
    sum
}
