//! Publishes from a latency-sensitive thread, with and without waiting for Redis.
//!
//! Run with `cargo run --example hot_path [REDIS_URL]`.
#![allow(clippy::print_stdout)]

mod support;

use std::{sync::mpsc, time::Duration};

use streamlane::{Streams, producer::Record};

const TIMEOUT: Duration = Duration::from_secs(30);

fn main() -> support::Result {
    let sandbox = support::Sandbox::start("quotes")?;
    let streams = Streams::connect(&sandbox.url)?;

    // A dedicated publisher owns its connection. Each call waits for one round trip.
    let mut dedicated = streams.publisher(&sandbox.topic)?.dedicated();
    for price in 0..1000_u64 {
        dedicated.publish("EURUSD", "Quote", price.to_le_bytes())?;
    }

    // A buffered publisher copies the message to a queue, and a background thread sends it.
    // `try_enqueue` fails instead of blocking if the queue is full.
    let buffered = streams.buffered(&sandbox.topic)?;
    for price in 1000..2000_u64 {
        buffered.try_enqueue(&Record::new("Quote", &price.to_le_bytes()).key("EURUSD"))?;
    }
    buffered.flush(TIMEOUT).into_result()?;

    let (sender, prices) = mpsc::channel();
    let consumer = streams
        .consumer(&sandbox.topic)
        .name("pricing")
        .batch_size(1000)
        .batch_handler(move |batch| {
            batch.each(|quote| {
                sender.send(u64::from_le_bytes(quote.body().try_into()?))?;
                Ok(())
            })
        })
        .start()?;
    consumer.drain(TIMEOUT)?;

    assert!(prices.try_iter().eq(0..2000));
    println!("received 2000 quotes in order");
    Ok(())
}
