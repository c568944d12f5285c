//! The `on_assigned` and `on_revoked` hooks.

use std::thread;

use streamlane::consumer::ConsumerBuilder;

use crate::support::*;

fn with_hooks(
    builder: ConsumerBuilder,
    pod: &'static str,
    events: &Seen<String>,
) -> ConsumerBuilder {
    let (assigned, revoked) = (events.clone(), events.clone());
    let builder = builder.name("c").lease_renew(SHORT).block(SHORT);
    builder
        .on_assigned(move |p| assigned.push(format!("{p} {pod} assigned")))
        .on_revoked(move |p, cause| {
            thread::sleep(3 * SHORT); // The next owner must wait for this.
            revoked.push(format!("{p} {pod} {cause:?}"));
        })
}

#[test]
fn partition_is_revoked_before_it_is_assigned_elsewhere() {
    for_modes("hooks", LEASED_MODES, |mode, topic| {
        let (server, events) = (server(), Seen::default());
        let [a, b] = ["a", "b"].map(|pod| open_as_pod(&server, topic, 2, pod));
        let mut polled = with_hooks(a.consumer(topic).delivery(mode), "a", &events)
            .start_polling()
            .unwrap();
        assert!(polled.try_poll().unwrap().is_none());
        events.wait_for(2);
        // Batches that are never polled must not delay the rebalance.
        for p in 0..2 {
            publish_to(&a, topic, p, &[&format!("{p} handled")]);
        }
        let handled = recording(
            with_hooks(b.consumer(topic).delivery(mode), "b", &events),
            &events,
        )
        .start()
        .unwrap();
        events.wait_for(5);
        let p = handled.owned()[0];
        handled.stop();
        let expected = [
            "a Released",
            "b assigned",
            "handled",
            "b Released",
            "a assigned",
        ];
        assert_eq!(
            events.wait_for(7)[2..],
            expected.map(|event| format!("{p} {event}"))
        );
    });
}

#[test]
fn expired_lease_is_reported_as_lost_and_assigned_again() {
    let ((server, streams, _), events) = (topic_with_messages("hooks-lost", 0), Seen::default());
    let builder = with_hooks(
        streams.consumer("hooks-lost").lease_ttl(SECOND),
        "a",
        &events,
    );
    let _consumer = recording(builder, &events).start().unwrap();
    events.wait_for(1);
    run_command(&server, &["CLIENT", "PAUSE", "60000", "WRITE"]);
    events.wait_for(2);
    run_command(&server, &["CLIENT", "UNPAUSE"]);
    assert_eq!(
        events.wait_for(3)[..3],
        ["0 a assigned", "0 a Lost", "0 a assigned"]
    );
}

#[test]
fn nothing_is_delivered_until_on_assigned_succeeds() {
    let ((_server, streams, _), events) = (topic_with_messages("hooks-panic", 1), Seen::default());
    let calls = events.clone();
    let builder = streams
        .consumer("hooks-panic")
        .name("c")
        .on_assigned(move |_| {
            calls.push("assigned".to_owned());
            assert!(calls.len() > 1, "cannot load the state");
        });
    let builder = builder.on_revoked(|_, _| panic!("cannot save the state"));
    let consumer = recording(builder, &events).start().unwrap();
    assert_eq!(events.wait_for(3), ["assigned", "assigned", "0"]);
    consumer.stop();
    assert_eq!(
        logged(&["event=on_revoked_panicked", "hooks-panic"]).len(),
        1
    );
}
