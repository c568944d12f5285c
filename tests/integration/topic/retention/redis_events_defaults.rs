//! The retention rules of imported `RedisEvents` settings. The conformance suite has its error contract.

use streamlane::{
    config::{ConsumerSettings, TopicSettings, WhenFull},
    *,
};

use crate::support::{retention::*, *};

fn send(publisher: &Publisher, count: usize) {
    let results = publisher.send_batch(&vec![Record::new("T", "x").partition(0); count]);
    assert!(results.iter().all(Result::is_ok));
}

#[test]
fn default_max_len_deletes_the_backlog_of_a_stopped_consumer() {
    let server = server();
    let seen = Seen::default();
    let streams = Streams::open(redis_events_settings(&server.url())).unwrap();
    let publisher = streams.publisher("t").unwrap();

    let consume = || {
        let consumer = recording(streams.consumer("t").name("c"), &seen);
        let consumer = consumer.start().unwrap();
        consumer.drain(WAIT_TIMEOUT).unwrap();
        consumer.partitions()[0].lost as usize
    };

    send(&publisher, 1);
    consume();
    send(&publisher, 20_000);
    let kept = usize::try_from(stream_len(&server, "t", 0)).unwrap();
    assert!((10_000..=10_100).contains(&kept), "{kept}");
    assert_eq!((consume(), seen.len()), (20_000 - kept, 1 + kept));
}

#[test]
fn trimming_by_age_keeps_a_backlog_until_it_reaches_80_percent_of_max_len() {
    let server = server();
    let topic = retention_settings(SECOND).max_len(100);
    let streams =
        Streams::open(redis_events_settings(&server.url()).with_topic("t", topic)).unwrap();
    let publisher = streams.publisher("t").unwrap();
    set_position(&server, "t", "slow", 0);
    send(&publisher, 79);
    sleep_trim_intervals();
    assert_eq!(stream_len(&server, "t", 0), 79);
    send(&publisher, 2);

    // The two newest messages may not have expired yet, and are then protected again.
    wait_for_trim("the backlog to be released", || {
        let mut stats = streams.trim_stats().into_iter();
        stats.any(|t| t.released.contains_key("slow")) && stream_len(&server, "t", 0) <= 2
    });
}

#[test]
fn explicit_settings_take_precedence() {
    let reject = TopicSettings::default().when_full(WhenFull::Reject);
    let settings = redis_events_settings("h");
    let settings = settings.with_topic("t", reject);
    assert_eq!(settings.topic("t").when_full, Some(WhenFull::Reject));
    let summary = |consumer| settings.clone().with_consumer(consumer).summary();
    let consumer = ConsumerSettings::new("t");
    assert!(summary(consumer.clone()).contains(
        "on_error=discard retries=0 retry_backoff=100ms retry_backoff_max=10s max_deliveries=0 "
    ));
    assert!(summary(consumer.max_deliveries(20)).contains("max_deliveries=20 "));
}
