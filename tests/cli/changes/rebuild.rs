//! Rebuilds the state of a consumer whose bug has dead-lettered some messages, and undoes a rebuild after a trim.

use streamlane::{Streams, state::KeyedState};

use super::{page::Procedure, start_server};
use crate::support::*;

const COUNTS: KeyedState<u32> = KeyedState::new("credit");

/// Counts the backlog. With the bug, every fifth message fails.
fn consume(streams: &Streams, has_bug: bool) {
    let builder = streams.consumer("usage").name("billing");
    let builder = builder.transactional_handler(move |m, tx| {
        if has_bug && m.json::<u32>()? % 5 == 0 {
            return Err("a bug".into());
        }

        let count = tx.get(COUNTS, "all")?.unwrap_or_default();
        tx.set(COUNTS, "all", &(count + 1))?;
        Ok(())
    });
    builder.start().unwrap().drain(TIMEOUT).unwrap();
}

#[test]
fn rebuild_counts_each_dead_letter_once_also_after_a_restart() {
    const REPLAY: &str = "streamlane dead-letters replay usage billing --all --unreplayed --yes";
    const PREVIEW: &str = "streamlane reset usage billing --dry-run --to";

    let server = start_server();
    let streams = seed_topic(&server, "usage", 1, 100);
    let mut page = Procedure::new("Rebuild state", &server);
    let preview = |page: &Procedure, to: &str| page.shell(&format!("{PREVIEW} {to}"));
    consume(&streams, true);
    page.shell(&format!("{REPLAY} --key k0")).stdout(0);

    let text = preview(&page, "start").stdout(0);
    assert!(text.contains("10 waiting replay"), "{text}");
    let object = preview(&page, "start --json").object(0);
    assert!(object["replays"] == 10 && object["dead_letters"] == 10);
    assert!(!preview(&page, "end").stdout(0).contains("Warning"));

    page.follow("finish any replays", || consume(&streams, false));
    page.run();
    let text = page.apply("--repeat");
    assert!(text.contains("10 dead letter") && !text.contains("waiting replay"));
    page.apply("--discard");
    page.apply("--discard");
    page.skip_rest(); // The topic has not grown.
    consume(&streams, false);

    // `status` suggests this for any dead letters that remain.
    page.shell(REPLAY).stdout(0);
    consume(&streams, false);
    assert!(!preview(&page, "start").stdout(0).contains("dead letter"));

    server.restart().unwrap();
    assert_eq!(query(&server, "GET re:kv:{credit}:all").text(), "100");
}

#[test]
fn rebuild_that_is_undone_after_a_trim_counts_each_message_once() {
    let server = start_server();
    let streams = seed_topic(&server, "usage", 2, 100);
    let mut page = Procedure::new("Rebuild state", &server);
    consume(&streams, false);

    page.run();
    let preview = page.apply("--repeat");
    page.skip_rest();

    // Only partition 0 keeps processed messages. Both then get a backlog.
    assert!(number(&server, "XTRIM re:s:{usage}:0 MAXLEN 5") > 0);
    assert!(number(&server, "XTRIM re:s:{usage}:1 MAXLEN 0") > 0);
    seed_topic(&server, "usage", 2, 20);

    let example = page.code_spans().find(|s| s.contains("--partition 0"));
    let example = example.unwrap().replace("--dry-run", "--discard --yes");
    page.follow("its `current` ID in that preview, with `--discard`", || ());
    for partition in 0..2 {
        let label = format!("p{partition}  current ");
        let (_, rest) = preview.split_once(&label).unwrap();
        let (current, _) = rest.split_once(' ').unwrap();

        let undo = example
            .replace("--partition 0", &format!("--partition {partition}"))
            .replace("1726000000000-0", current);
        page.shell(&undo).stdout(0);
    }

    consume(&streams, false);
    assert_eq!(query(&server, "GET re:kv:{credit}:all").text(), "120");
}
