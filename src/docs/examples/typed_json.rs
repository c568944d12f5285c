//! Publishes a struct as JSON and decodes it without allocating its strings.
//!
//! Run with `cargo run --example typed_json [REDIS_URL]`.
#![allow(clippy::print_stdout)]

mod support;

use std::{sync::mpsc, time::Duration};

use serde::{Deserialize, Serialize};
use streamlane::{
    MessageType, Record, Streams,
    handler::{Schema, typed},
    message::Json,
};

#[derive(Serialize, Deserialize)]
struct OrderPlaced<'a> {
    customer: &'a str,
    cents: u64,
}

impl MessageType for OrderPlaced<'_> {
    const MESSAGE_TYPE: &'static str = "OrderPlaced";
}

impl Schema for OrderPlaced<'static> {
    type Of<'a> = OrderPlaced<'a>;
}

fn main() -> support::Result {
    let sandbox = support::Sandbox::start("orders")?;
    let streams = Streams::connect(&sandbox.url)?;

    let publisher = streams.publisher(&sandbox.topic)?;
    for (customer, cents) in [("ann", 1200), ("bob", 350)] {
        publisher.send(&Record::typed(&OrderPlaced { customer, cents })?.key(customer))?;
    }

    let (sender, charges) = mpsc::channel();
    let consumer = streams
        .consumer(&sandbox.topic)
        .name("billing")
        .filter([OrderPlaced::MESSAGE_TYPE])
        .messages(move |_partition| {
            // Each partition has its own handler, so handler state needs no lock.
            let sender = sender.clone();
            typed::<OrderPlaced<'_>>(Json::default(), move |order, _| {
                println!("charging {} {} cents", order.customer, order.cents);
                Ok(sender.send(order.cents)?)
            })
        })
        .start()?;
    consumer.drain(Duration::from_secs(30))?;

    assert_eq!(charges.try_iter().sum::<u64>(), 1550);
    Ok(())
}
