//! Publishing and consuming with default settings.

use streamlane::*;

use crate::support::*;

#[test]
fn messages_are_processed_in_key_order_and_committed() {
    let server = server();
    let streams = open(&server.url(), "orders", 4);
    let seen = Seen::default();
    let publisher = streams.publisher("orders").unwrap();
    let mut ids = Vec::new();
    for n in 0..1000 {
        let key = format!("key-{}", n % 7);
        ids.push((
            key.clone(),
            publisher.publish(&key, "T", n.to_string()).unwrap(),
        ));
    }

    let handler_seen = seen.clone();
    let consumer = streams
        .consumer("orders")
        .name("billing")
        .handler_factory(move |_| {
            let seen = handler_seen.clone();
            move |m: &Message<'_>| {
                seen.push((m.key().to_string(), m.id()));
                Ok(())
            }
        })
        .start()
        .unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    let stopped = consumer.stop();
    assert!(stopped.uncommitted.is_empty() && stopped.still_running.is_empty());
    let seen = seen.all();
    assert_eq!(seen.len(), 1000);

    for k in 0..7 {
        let key = format!("key-{k}");
        let of = |all: &[(String, StreamId)]| -> Vec<StreamId> {
            all.iter()
                .filter(|(k, _)| *k == key)
                .map(|(_, id)| *id)
                .collect()
        };
        assert_eq!(of(&seen), of(&ids), "{key}");
    }

    let stored = server
        .command(&["HGETALL", "re:p:{orders}:billing"])
        .unwrap();
    for id in &stopped.positions {
        assert!(
            stored
                .items()
                .iter()
                .any(|v| v.text().starts_with(&format!("{id}|"))),
            "{id} in {stored:?}"
        );
    }
}
