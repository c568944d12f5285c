//! Publishes three messages and consumes them in order.
//!
//! Run with `cargo run --example quickstart [REDIS_URL]`.
#![allow(clippy::print_stdout)]

mod support;

use std::{sync::mpsc, time::Duration};

use streamlane::Streams;

fn main() -> support::Result {
    let sandbox = support::Sandbox::start("orders")?;
    let streams = Streams::connect(&sandbox.url)?;

    // Messages with the same key go to the same partition, which keeps them in order.
    let publisher = streams.publisher(&sandbox.topic)?;
    for item in ["tea", "milk", "sugar"] {
        publisher.publish("customer-7", "OrderPlaced", item)?;
    }

    let (sender, received) = mpsc::channel();
    let consumer = streams
        .consumer(&sandbox.topic)
        .name("billing")
        .handler(move |message| {
            let item = str::from_utf8(message.body())?;
            println!("{}: {} ordered {item}", message.id(), message.key());
            sender.send(item.to_owned())?;
            Ok(())
        })
        .start()?;

    // Process the backlog, commit and stop. A service would call `streams.wait()` instead.
    consumer.drain(Duration::from_secs(30))?;

    assert_eq!(
        received.try_iter().collect::<Vec<_>>(),
        ["tea", "milk", "sugar"]
    );
    Ok(())
}
