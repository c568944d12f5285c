//! The `on_assigned` and `on_revoked` hooks.

use std::thread;

use streamlane::consumer::ConsumerBuilder;

use crate::support::*;

fn with_hooks(
    builder: ConsumerBuilder,
    pod: &'static str,
    events: &Seen<String>,
) -> ConsumerBuilder {
    let assigned = events.clone();
    let revoked = events.clone();
    let builder = builder.name("c").lease_renew(SHORT).block_timeout(SHORT);
    builder
        .on_assigned(move |p| assigned.push(format!("{p} {pod} assigned")))
        .on_revoked(move |p, cause| {
            thread::sleep(3 * SHORT); // The next owner must wait for this.
            revoked.push(format!("{p} {pod} {cause:?}"));
        })
}

fn partition_is_revoked_before_it_is_assigned_elsewhere(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let events = Seen::default();
    let [a, b] = ["a", "b"].map(|pod| open_as_pod(&server, topic, 2, pod));
    let mut polled = with_hooks(a.consumer(topic).delivery(delivery), "a", &events)
        .start_polling()
        .unwrap();
    assert!(polled.try_poll().unwrap().is_none());
    events.wait_for(2);

    // Batches that are never polled must not delay the rebalance.
    for p in 0..2 {
        publish_to(&a, topic, p, &[&format!("{p} handled")]);
    }

    let handled = recording(
        with_hooks(b.consumer(topic).delivery(delivery), "b", &events),
        &events,
    )
    .start()
    .unwrap();
    events.wait_for(5);

    let p = handled.owned()[0];
    let _ = handled.stop();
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
}
in_modes!(partition_is_revoked_before_it_is_assigned_elsewhere: ordered, leased_queue);
