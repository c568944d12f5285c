//! Rebuilds an in-memory cache after a restart from the latest message of each key, and then keeps it current.
//!
//! Run with `cargo run --example price_cache [REDIS_URL]`.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout
)]

mod support;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use streamlane::{
    Consumer, Record, Settings, Streams,
    config::{StartFrom, TopicSettings},
    consumer::ConsumerBuilder,
    publisher::Publish,
    testing::eventually,
};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The service quotes no price that may have changed for longer than this.
const MAX_AGE: Duration = Duration::from_millis(500);

/// The stream keeps only recent messages. The latest message of each key outlasts them.
fn settings(topic: &str) -> Settings {
    let prices = TopicSettings::default().keep_latest(true).max_len(100);
    Settings::default().with_topic(topic, prices)
}

fn set_price(prices: &impl Publish, product: &str, cents: u64) -> streamlane::Result<()> {
    prices.send(&Record::json("Price", &cents)?.key(product))?;
    Ok(())
}

/// Publishes enough prices of tea to push that of cocoa out of the stream.
fn publish_history(prices: &impl Publish) -> streamlane::Result<()> {
    set_price(prices, "cocoa", 420)?;
    set_price(prices, "coffee", 350)?;
    (1..=300).try_for_each(|cents| set_price(prices, "tea", cents))?;
    prices.send(&Record::deletion("coffee"))?;
    Ok(())
}

/// The price of each product, in cents. Clones share the prices.
#[derive(Clone, Default)]
struct Cache(Arc<Mutex<BTreeMap<String, u64>>>);

impl Cache {
    fn prices(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        self.0.lock().expect("no thread panics with the lock")
    }

    /// Returns `None` if the product is unknown or the cache may be outdated, as in an outage. Takes no round trip.
    fn quote(&self, reader: &Consumer, product: &str) -> streamlane::Result<Option<u64>> {
        let is_current = reader
            .current_as_of()?
            .is_some_and(|time| time.elapsed() < MAX_AGE);
        Ok(self.prices().get(product).copied().filter(|_| is_current))
    }

    /// Configures a reader that fills the cache. The process is not ready until the cache is complete.
    fn configure(&self, reader: ConsumerBuilder) -> ConsumerBuilder {
        let cache = self.clone();
        let reader = reader.start_from(StartFrom::LatestPerKey).delay_readiness();
        reader.handler(move |m| {
            let product = m.key().to_string();
            if m.is_deletion() {
                cache.prices().remove(&product);
            } else {
                let cents = m.json()?;
                cache.prices().insert(product, cents);
            }
            Ok(())
        })
    }
}

fn main() -> support::Result {
    let sandbox = support::Sandbox::start("prices")?;
    let streams = Streams::open(settings(&sandbox.topic).url(&sandbox.url))?;
    let prices = streams.publisher(&sandbox.topic)?;
    publish_history(&prices)?;

    // A service does this at each start.
    let cache = Cache::default();
    let reader = cache.configure(streams.reader(&sandbox.topic)).start()?;
    reader.current_as_of()?; // Starts the checks for `quote`.
    reader.wait_until_loaded(TIMEOUT)?;
    println!("loaded {:?}", cache.prices());
    assert_eq!(
        *cache.prices(),
        [("cocoa".into(), 420), ("tea".into(), 300)].into()
    );

    set_price(&prices, "tea", 280)?;
    assert!(eventually(TIMEOUT, || matches!(
        cache.quote(&reader, "tea"),
        Ok(Some(280))
    )));
    println!("updated {:?}", cache.prices());
    reader.stop().into_result()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use streamlane::testing::{Disposition, MemoryPublisher, TestConsumer, TestMessage};

    use super::*;

    #[test]
    fn cache_loads_the_latest_prices_and_follows_a_deletion() -> streamlane::Result<()> {
        let prices = MemoryPublisher::with_settings(&settings("prices"), "prices")?;
        publish_history(&prices)?;

        let cache = Cache::default();
        let mut reader = TestConsumer::reader("prices", |reader| cache.configure(reader))?;
        let mut reports = reader.deliver_all(&prices.latest_messages());
        assert_eq!(
            *cache.prices(),
            [("cocoa".into(), 420), ("tea".into(), 300)].into()
        );

        reports.push(reader.deliver(&TestMessage::deletion("tea")));
        assert_eq!(*cache.prices(), [("cocoa".into(), 420)].into());
        assert!(
            reports
                .iter()
                .all(|r| r.disposition == Disposition::Processed)
        );
        Ok(())
    }
}
