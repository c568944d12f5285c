//! The order and the counts of lists.

use streamlane::testing::PrivateServer;

use super::{Dashboard, links};
use crate::{support::*, tail::statistic};

/// Adds the messages `1-0` to `count-0` to a partition of `orders`. The first one has the key `oldest`.
pub(super) fn fill(server: &PrivateServer, partition: u32, count: u32) {
    let script = "for n = 1, ARGV[1] do \
                  redis.call('XADD', KEYS[1], n..'-0', 'b', n, 't', 'T', 'k', n == 1 and 'oldest' or 'other') end";
    let key = format!("re:s:{{orders}}:{partition}");
    server
        .command(&["EVAL", script, "1", &key, &count.to_string()])
        .unwrap();
}

#[test]
fn messages_of_all_partitions_are_listed_once_and_newest_first() {
    // Each row has the lengths of the partitions. All partitions use the same IDs.
    let rows: [&[u32]; 3] = [&[0, 0, 0, 45], &[7, 0, 41, 20, 1], &[2; 32]];
    let server = server();
    for lengths in rows {
        query(&server, "FLUSHDB");
        run(
            &server,
            &["topics", "create", "orders", "--partitions", "32"],
        )
        .stdout(0);
        let mut expected = Vec::new();
        for (partition, length) in (0..).zip(lengths) {
            fill(&server, partition, *length);
            expected.extend((1..=*length).map(|n| (n, partition)));
        }

        let ui = Dashboard::start(&server);
        let tabs = links(&ui.wait_for("?topic=orders", "Messages"), "<a ");
        let mut next = tabs.into_iter().find(|link| link.contains("list=messages"));
        let mut listed: Vec<(u32, u32)> = Vec::new();
        while let Some(query) = next {
            let page = ui.wait_for(&query, "class=\"item\"");
            next = links(&page, "rel=\"next\" ").pop();
            listed.extend(links(&page, "class=\"item\" ").iter().map(|link| {
                let words: Vec<_> = link.split(['&', '=', '-']).collect();
                (words[7].parse().unwrap(), words[3].parse().unwrap())
            }));
        }

        assert!(listed.is_sorted_by(|a, b| a.0 >= b.0), "{listed:?}");
        listed.sort_unstable();
        expected.sort_unstable();
        assert_eq!(listed, expected);
    }
}

#[test]
fn page_of_large_messages_reads_little_of_each_partition() {
    const BODY_BYTES: u64 = 200_000;

    let server = server();
    run(&server, &["topics", "create", "t", "--partitions", "32"]).stdout(0);
    let script = "for n = 1, 10 do redis.call('XADD', KEYS[1], n..'-'..ARGV[1], 'b', string.rep('x', ARGV[2]), 't', 'T') end";
    for partition in (0..32).map(|p| p.to_string()) {
        let (key, len) = (format!("re:s:{{t}}:{partition}"), BODY_BYTES.to_string());
        let add = ["EVAL", script, "1", &key, &partition, &len];
        server.command(&add).unwrap();
    }

    let ui = Dashboard::start(&server);
    ui.wait_for("?topic=t", "Messages");
    query(&server, "CONFIG RESETSTAT");
    let page = ui.wait_for("?topic=t&list=messages&from=9-31", "class=\"item\"");
    let items = links(&page, "class=\"item\" ");
    for (item, partition) in items.iter().zip((0..32).rev()) {
        assert!(item.ends_with(&format!("&id=9-{partition}")), "{items:?}");
    }

    let sent_bytes = statistic(&server, "total_net_output_bytes:");
    assert!(sent_bytes < 120 * BODY_BYTES, "{sent_bytes}");
}

#[test]
fn dead_letter_counts_agree_on_all_pages_and_with_the_tool() {
    let server = with_dead_letters(25);
    let letters = ids(&server, DEAD_LETTERS);
    let ui = Dashboard::start(&server);
    let list = "?topic=lost&consumer=billing&list=dead-letters";
    let first_item = |query: &str| links(&ui.wait_for(query, "<pre>"), "class=\"item\" ").remove(0);
    assert!(first_item(list).ends_with(&letters[24]));
    assert!(first_item(&format!("{list}&first=oldest")).ends_with(&letters[0]));

    let tool = |line: &str| run(&server, &line.split(' ').collect::<Vec<_>>()).out;
    for (selection, count) in [
        (None, "25"),
        (Some(&*letters[24]), "24 (+1 replayed)"),
        (Some("--all --rate 1000"), "0 (+25 replayed)"),
    ] {
        if let Some(selection) = selection {
            tool(&format!(
                "dead-letters replay lost billing {selection} --yes"
            ));
        }

        ui.wait_for("", &format!("Dead letters</dt><dd>{count}<"));
        for query in ["", "?topic=lost"] {
            ui.wait_for(query, &format!("wide\">{count}</td>"));
        }
        ui.wait_for(list, &format!("Dead letters <small>{count}<"));

        let status = tool("status lost");
        assert!(
            status.contains(&format!("dead letters {count}")),
            "{status}"
        );
        assert!(tool("consumers list lost").contains(&format!(" {count}")));
        let unreplayed = tool("dead-letters list lost billing --unreplayed --count");
        assert_eq!(Some(unreplayed.trim()), count.split(' ').next());
        for line in ["status lost --json", "consumers list lost --json"] {
            let field = format!("\"unreplayed_dead_letters\":{}", unreplayed.trim());
            assert!(tool(line).contains(&field), "{}", tool(line));
        }
    }

    // The list is cached for a short time.
    let has_no_commands = || !ui.wait_for(list, ">replayed<").contains("\"command\"");
    assert!(eventually(TIMEOUT, has_no_commands));
}

#[test]
fn first_page_reports_a_server_that_hangs_before_the_connect_timeout() {
    let server = PrivateServer::builder().tcp().start().unwrap();
    drop(seed_topic(&server, "lost", 1, 1));
    let url = format!("127.0.0.1:{},connectTimeout=600000", server.port());
    let ui = Dashboard::spawn(&mut program(&[
        "ui",
        "--listen",
        "127.0.0.1:0",
        "--url",
        &url,
    ]));

    let list = "?topic=lost&list=messages";
    server.pause().unwrap();
    ui.wait_for(
        list,
        "Cannot read from Redis: </strong>the server is not replying",
    );
    server.resume().unwrap();
    assert!(!ui.wait_for(list, "<pre>").contains("Cannot read"));
}
