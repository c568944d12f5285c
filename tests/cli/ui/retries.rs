//! Waiting retries and replays, in the dashboard and in the tool.

use std::time::Duration;

use streamlane::{
    OrAction,
    config::{Delivery, OnError},
};

use super::{Dashboard, links};
use crate::support::*;

const HOUR: Duration = Duration::from_hours(1);

#[test]
fn waiting_retry_shows_its_last_error_and_attempt() {
    let server = server();
    let streams = seed_topic(&server, "t", 1, 1);
    let ui = Dashboard::start(&server);
    for (name, delivery, policy, attempt) in [
        (
            "queue",
            Delivery::WorkQueue,
            OnError::Retry,
            "next attempt 3",
        ),
        (
            "ordered",
            Delivery::Ordered,
            OnError::DeadLetter,
            "waits for attempt 3",
        ),
    ] {
        let consumer = streams.consumer("t").name(name).delivery(delivery);
        let consumer = consumer
            .on_error(policy)
            .retries(5)
            .retry_backoff_with(|nth| HOUR * (nth - 1))
            .handler(|m| Err(format!("failure {} {}", m.attempt(), "é".repeat(2000)).into()));
        let _consumer = consumer.start().unwrap();

        let page = ui.wait_for(&format!("?topic=t&consumer={name}&list=retries"), attempt);
        assert!(page.contains("failure 2"), "{page}");
        let list = run(&server, &["retries", "list", "t", name]);
        assert!((list.out + &list.err).contains("failure 2"), "{name}");
    }

    let blocked = streams.consumer("t").name("blocked");
    let blocked = blocked.handler(|_| Err::<(), _>("down ".repeat(200)).or_block());
    let _blocked = blocked.start().unwrap();
    ui.wait_for("?topic=t&consumer=blocked&list=retries", "; next attempt ");

    let retry = run(&server, &["retries", "list", "t", "queue", "--json"]).object(0);
    assert!(retry["deliveries"] == 2 && retry["error"].as_str().unwrap().len() == 1024);
    let id = retry["id"].as_str().unwrap();
    let shown = run(&server, &["retries", "show", "t", "queue", id]).stdout(0);
    assert!(
        shown.contains("next attempt: 3\nlast error: failure 2"),
        "{shown}"
    );

    let item = format!("?topic=t&consumer=queue&list=retries&id={id}");
    let page = ui.wait_for(&item, "Last error: failure 2");
    assert!(page.contains("Next attempt</dt><dd><code>3<"), "{page}");
}

#[test]
fn replays_of_a_stopped_consumer_are_counted_and_listed_before_scheduled_retries() {
    let list = "?topic=lost&consumer=billing&list=retries";
    for replays in [1, 20, 41] {
        let server = with_dead_letters(replays);
        let replay = ["dead-letters", "replay", "lost", "billing", "--all", "-y"];
        run(&server, &replay).stdout(0);

        // Earlier releases store no error.
        let script = "for n = 1, 2 do redis.call('ZADD', KEYS[1], 4e12 + n, 'old' .. n) \
                      redis.call('HSET', KEYS[2], 'old' .. n, cmsgpack.pack({'1', '!', '4', '!partition', '0', \
                      '!first', '1-0', '!attempts', '1', 'b', 'x', 't', 'T'})) end";
        let (queue, items) = ("re:r:{lost}:billing", "re:ri:{lost}:billing");
        server
            .command(&["EVAL", script, "2", queue, items])
            .unwrap();
        let mut expected = ids(&server, "re:rt:{lost}:billing");
        expected.extend(["old1".into(), "old2".into()]);

        let ui = Dashboard::start(&server);
        ui.wait_for(list, &format!("Retries <small>{}<", replays + 2));
        let (mut items, mut next) = (Vec::new(), Some(list.to_owned()));
        while let Some(query) = next {
            let page = ui.get(&query);
            items.extend(links(&page, "class=\"item\" "));
            next = links(&page, "rel=\"next\" ").pop();
        }
        let listed = items.iter().map(|item| item.rsplit('=').next().unwrap());
        assert_eq!(listed.collect::<Vec<_>>(), expected);

        let page = ui.wait_for(&items[0], "Error before the replay: no such");
        assert!(
            page.contains("Next attempt</dt><dd><code>replay<") && !page.contains("retries run"),
            "{page}"
        );
        ui.wait_for(items.last().unwrap(), "Not stored with this retry");

        for limit in [1, replays as usize, 100] {
            let line = format!("retries list lost billing --json --limit {limit}");
            let listed = run(&server, &Vec::from_iter(line.split(' '))).objects(0);
            let listed: Vec<_> = listed.iter().map(|r| r["id"].as_str().unwrap()).collect();
            assert_eq!(listed, expected[..limit.min(expected.len())]);
        }
    }
}
