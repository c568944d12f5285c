//! The histograms of publish durations and message ages. The conformance table covers each way to consume.

use std::thread;

use streamlane::{
    Record, Streams,
    publisher::DeliveryTime,
    state::Command,
    testing::{Direction, Fault, Relay},
};

use crate::support::{instance::histogram, *};

#[test]
fn each_blocking_publish_is_timed_once() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = Streams::open(settings(&relay.url(), "timed", 2)).unwrap();
    let publisher = streams.publisher("timed").unwrap();
    let outbox = streams.outbox("timed").unwrap();
    let store = streams.event_store("timed").unwrap();
    let record = || Record::new("T", "x").partition(0);
    let later = DeliveryTime::After(HOUR);
    run_command(&server, &["SET", &stream_key("timed", 1), "no stream"]);
    relay.fault(Direction::Replies, Fault::Delay(ms(10)));

    let calls: [(&str, &dyn Fn() -> bool); 10] = [
        ("send", &|| publisher.send(&record()).is_ok()),
        ("failure", &|| {
            publisher.send(&record().partition(1)).is_err()
        }),
        ("dedupe", &|| {
            publisher.send(&record().dedupe("id", HOUR)).is_ok()
        }),
        ("large", &|| {
            publisher
                .send(&Record::new("T", "x".repeat(70_000)).partition(0))
                .is_ok()
        }),
        ("batch", &|| {
            publisher.send_batch(&[record(), record()])[1].is_ok()
        }),
        ("timer", &|| publisher.schedule(&record(), later).is_ok()),
        ("named timer", &|| {
            publisher.schedule_named("a", &record(), later).is_ok()
        }),
        ("outbox", &|| {
            outbox.transaction().send(&record()).commit().is_ok()
        }),
        ("outbox timer", &|| {
            outbox
                .transaction()
                .schedule_named("b", &record(), later)
                .commit()
                .is_ok()
        }),
        ("event store", &|| {
            store.append_always("events", &[record()]).is_ok()
        }),
    ];
    let durations = || histogram(&streams, "streams.publish.duration");
    for (name, call) in calls {
        let (count_before, sum_before) = durations();
        assert!(call(), "{name}");

        let (count, sum) = durations();
        assert_eq!(count, count_before + 1, "{name}");
        assert!(sum >= sum_before + ms(9), "{name}: {sum:?}");
    }

    // These calls publish nothing.
    let before = durations();
    assert!(publisher.send_batch(&[]).is_empty());
    let count = Command::new("INCR").key(outbox.state_key("count").unwrap());
    let _ = outbox.transaction().command(count).commit().unwrap();
    assert_eq!(durations(), before);
}

#[test]
fn forwarding_is_timed_as_a_publish() {
    let server = server();
    let streams = Streams::open(settings(&server.url(), "source", 1)).unwrap();
    streams
        .publisher("source")
        .unwrap()
        .publish("k", "T", "x")
        .unwrap();

    let forwarder = streams.forwarder("target").unwrap();
    let builder = streams
        .consumer("source")
        .name("c")
        .forwarding_handler(forwarder, |_, out| {
            out.push(Record::new("T", "y"));
            Ok(())
        });
    builder.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

    assert_eq!(histogram(&streams, "streams.publish.duration").0, 2);
}

#[test]
fn age_includes_the_wait_for_a_poll() {
    let server = server();
    let streams = Streams::open(settings(&server.url(), "aged", 1)).unwrap();
    let mut consumer = streams.consumer("aged").name("c").start_polling().unwrap();
    assert!(consumer.try_poll().unwrap().is_none());

    streams
        .publisher("aged")
        .unwrap()
        .publish("k", "T", "x")
        .unwrap();
    thread::sleep(ms(510));
    consumer.poll(WAIT_TIMEOUT).unwrap().unwrap().commit();

    let ages = || histogram(&streams, "streams.message.age");
    wait_until("the age", || ages().0 == 1);
    assert!(ages().1 >= ms(500), "{:?}", ages());
}

#[test]
fn age_ignores_ids_that_are_not_times_and_is_never_negative() {
    let server = server();
    let streams = Streams::open(settings(&server.url(), "odd-ids", 1)).unwrap();
    let builder = streams.consumer("odd-ids").name("c").batch_size(1);
    let consumer = builder.handler(|_| Ok(())).start().unwrap();

    let in_2096 = "4000000000000-0";
    for id in ["1-0", in_2096] {
        run_command(
            &server,
            &["XADD", &stream_key("odd-ids", 0), id, "b", "x", "t", "T"],
        );
    }

    wait_until("both messages", || consumer.partitions()[0].handled == 2);
    assert_eq!(histogram(&streams, "streams.message.age"), (1, ms(0)));
}
