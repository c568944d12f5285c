//! Retries a failing job, dead-letters it, and replays it after the cause is fixed.
//!
//! Run with `cargo run --example work_queue [REDIS_URL]`.
#![allow(clippy::print_stdout)]

mod support;

use std::{
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    time::Duration,
};

use streamlane::{Streams, admin::dead_letters::ReplayTo, config::Delivery, testing::eventually};

const TIMEOUT: Duration = Duration::from_secs(30);

static MAILBOX_FULL: AtomicBool = AtomicBool::new(true);

fn main() -> support::Result {
    let sandbox = support::Sandbox::start("emails")?;
    let streams = Streams::connect(&sandbox.url)?;

    let publisher = streams.publisher(&sandbox.topic)?;
    for recipient in ["ann", "bob"] {
        publisher.publish("welcome", "SendEmail", recipient)?;
    }

    let (sender, sent) = mpsc::channel();
    let consumer = streams
        .consumer(&sandbox.topic)
        .name("mailer")
        .delivery(Delivery::WorkQueue)
        .retry(2)
        .retry_delays(Duration::from_millis(50), Duration::from_secs(1))
        .handler(move |job| {
            let recipient = str::from_utf8(job.body())?;
            if recipient == "ann" && MAILBOX_FULL.load(Ordering::SeqCst) {
                return Err("mailbox is full".into());
            }
            println!("sent an email to {recipient}");
            sender.send(recipient.to_owned())?;
            Ok(())
        })
        .start()?;

    // The failing job does not block the next one.
    assert_eq!(sent.recv_timeout(TIMEOUT)?, "bob");

    // After two retries, the job is dead-lettered.
    let dead_letters = streams.admin().dead_letters(&sandbox.topic, "mailer");
    assert!(eventually(TIMEOUT, || matches!(
        dead_letters.count(),
        Ok(1)
    )));
    let failed = &dead_letters.page(None, 1)?.entries[0];
    println!("dead letter {}: {}", failed.id, failed.error);

    MAILBOX_FULL.store(false, Ordering::SeqCst);
    let result = dead_letters.replay(failed.id, ReplayTo::ThisConsumer)?;
    println!("{result:?}");
    assert_eq!(sent.recv_timeout(TIMEOUT)?, "ann");

    consumer.stop();
    Ok(())
}
