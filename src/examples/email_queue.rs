//! Sends emails on a worker pool, retries failures, and replays a dead letter after its cause is fixed.
//!
//! Run with `cargo run --example email_queue [REDIS_URL]`.
#![allow(clippy::print_stdout)]

mod support;

use std::{sync::mpsc, time::Duration};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use streamlane::{
    MessageType, OrAction, Record, Streams,
    config::{Delivery, OnError},
    consumer::ConsumerBuilder,
};

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
struct Email {
    to: String,
}

impl MessageType for Email {
    const MESSAGE_TYPE: &'static str = "Email";
}

/// Configures the consumer, for both the service and its test.
fn mailer(
    consumer: ConsumerBuilder,
    send: impl Fn(&str) -> anyhow::Result<()> + Send + Sync + 'static,
) -> ConsumerBuilder {
    consumer
        .name("mailer")
        .delivery(Delivery::WorkQueue)
        .concurrency(4)
        .on_error(OnError::Retry)
        .retries(2) // Retry after about 1 and 2 s, then dead-letter.
        .json_handler(move |Email { to }, _| {
            validate(&to).or_dead_letter()?; // Retrying cannot fix an address.
            Ok(send(&to).with_context(|| format!("cannot send to {to}"))?)
        })
}

fn validate(address: &str) -> anyhow::Result<()> {
    ensure!(address.contains('@'), "invalid address {address}");
    Ok(())
}

/// A mail server on which one mailbox is full.
fn send_unless_full(to: &str) -> anyhow::Result<()> {
    ensure!(to != "ann@example.com", "mailbox is full");
    println!("sent to {to}");
    Ok(())
}

fn main() -> support::Result {
    let sandbox = support::Sandbox::start("emails")?;
    let streams = Streams::connect(&sandbox.url)?;

    let publisher = streams.publisher(&sandbox.topic)?;
    for to in ["ann@example.com", "bob@example.com", "eve@example.com"] {
        // Jobs need no order, so they have no key.
        publisher.send(&Record::typed(&Email { to: to.into() })?)?;
    }

    // `drain` also waits for the retries. A service would call `streams.wait()` instead.
    let consumer = mailer(streams.consumer(&sandbox.topic), send_unless_full).start()?;
    consumer.drain(TIMEOUT)?;

    let dead_letters = streams.admin().dead_letters(&sandbox.topic, "mailer");
    assert_eq!(dead_letters.count()?, 1);
    for failed in dead_letters.page(None, 100)?.items {
        println!("replaying after: {}", failed.error);
        dead_letters.replay(&[failed.id])?;
    }

    // The mailbox now accepts the replayed email.
    let (mailbox, received) = mpsc::channel();
    let send = move |to: &str| Ok(mailbox.send(to.to_owned())?);
    let consumer = mailer(streams.consumer(&sandbox.topic), send).start()?;
    consumer.drain(TIMEOUT)?;
    assert_eq!(received.try_recv()?, "ann@example.com");
    Ok(())
}

#[cfg(test)]
mod tests {
    use streamlane::testing::{Disposition, TestConsumer, TestMessage};

    use super::*;

    #[test]
    fn only_failed_sends_are_retried() -> anyhow::Result<()> {
        let mut consumer = TestConsumer::new("emails", |c| mailer(c, send_unless_full))?;
        for (to, disposition, retries) in [
            ("bob@example.com", Disposition::Processed, 0),
            ("ann@example.com", Disposition::DeadLettered, 2),
            ("nobody", Disposition::DeadLettered, 0),
        ] {
            let email = Record::typed(&Email { to: to.into() })?;
            let report = consumer.deliver(&TestMessage::from_record(&email));
            assert_eq!(report.disposition, disposition, "{to}");
            assert_eq!(report.retry_delays.len(), retries, "{to}");
        }

        Ok(())
    }
}
