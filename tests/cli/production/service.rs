//! A service that publishes numbers without a pause, and consumes them.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
};

use parking_lot::Mutex;
use streamlane::{Consumer, Settings, Streams};

use super::site::{Site, field};
use crate::time::ms;

/// What all instances have published and processed.
#[derive(Default)]
pub(super) struct Ledger {
    next: AtomicU64,
    pub(super) acknowledged: Mutex<BTreeSet<u64>>,
    pub(super) errors: Mutex<Vec<streamlane::Error>>,
    processed: Mutex<BTreeSet<u64>>,
}

impl Ledger {
    pub(super) fn acknowledged(&self) -> BTreeSet<u64> {
        self.acknowledged.lock().clone()
    }

    /// Waits for further publishes, and then until they are processed.
    pub(super) fn wait_for_progress(&self, site: &Site) {
        let target = self.acknowledged().len() + 20;
        site.wait_until("publishes", || self.acknowledged().len() >= target);

        let acknowledged = self.acknowledged();
        site.wait_until("the consumer", || {
            acknowledged.is_subset(&self.processed.lock())
        });
    }

    /// Checks that publishing continues, and that the host has every acknowledged message exactly once.
    #[track_caller]
    pub(super) fn check(&self, site: &Site, primary: usize) {
        self.wait_for_progress(site);

        let acknowledged = self.acknowledged();
        let stored = stored(site, primary);
        let lost = &acknowledged - &stored;
        assert!(lost.is_empty(), "lost: {lost:?}");
    }
}

/// Returns the messages on a host. Panics if one is stored twice.
pub(super) fn stored(site: &Site, host: usize) -> BTreeSet<u64> {
    let mut numbers = BTreeSet::new();
    for partition in 0..8 {
        let range = format!("XRANGE re:s:{{orders}}:{partition} - +");
        for entry in site.query(&site.hosts[host].server, &range).items() {
            let number = field(&entry.items()[1], "b").parse().unwrap();
            assert!(numbers.insert(number), "{number} is stored twice");
        }
    }
    numbers
}

pub(super) struct Instance {
    streams: Streams,
    _consumer: Consumer,
    /// Dropping it ends the thread.
    running: mpsc::Sender<()>,
    publishing: JoinHandle<()>,
}

impl Instance {
    pub(super) fn start(settings: Settings, name: &str, ledger: &Arc<Ledger>) -> Self {
        let streams = Streams::open(settings.instance_name(name)).unwrap();

        let shared = Arc::clone(ledger);
        let consumer = streams.consumer("orders").handler(move |message| {
            shared.processed.lock().insert(message.json()?);
            Ok(())
        });

        let ledger = Arc::clone(ledger);
        let publisher = streams.publisher("orders").unwrap();
        let (running, ended) = mpsc::channel();
        let publishing = thread::spawn(move || {
            while ended.recv_timeout(ms(10)) == Err(RecvTimeoutError::Timeout) {
                let number = ledger.next.fetch_add(1, Ordering::Relaxed);
                let text = number.to_string();
                match publisher.publish(&text, "Order", &text) {
                    Ok(_) => _ = ledger.acknowledged.lock().insert(number),
                    Err(e) => ledger.errors.lock().push(e),
                }
            }
        });

        Self {
            _consumer: consumer.start().unwrap(),
            streams,
            running,
            publishing,
        }
    }

    pub(super) fn stop(self) {
        drop(self.running);
        self.publishing.join().unwrap();
        self.streams.stop().unwrap();
    }
}
