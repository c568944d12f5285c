//! The list and the search of a topic with `keep_latest`.

use streamlane::testing::PrivateServer;

use super::{Dashboard, ESCAPED, HOSTILE, links};
use crate::support::*;

fn append(server: &PrivateServer, partition: u32, id: &str, [kind, key, body]: [&[u8]; 3]) {
    let stream = format!("re:s:{{t}}:{partition}");
    let start = [b"XADD", stream.as_bytes(), id.as_bytes()];
    let fields = [b"b", body, b"t", kind, b"k", key];
    server.command(&[&start[..], &fields].concat()).unwrap();
}

#[test]
fn trimmed_table_is_listed_and_a_search_shows_the_state_of_a_key() {
    let server = server();
    let tool = |line: &str| run(&server, &Vec::from_iter(line.split(' '))).stdout(0);
    tool("topics create t --partitions 2 --keep-latest");
    tool("topics create plain");
    for n in 0..43 {
        append(
            &server,
            n % 2,
            "1-*",
            [b"T", format!("k{n}").as_bytes(), b"price"],
        );
    }
    append(&server, 0, "1-*", [b"T", b"\xff", b"binary"]);
    append(&server, 0, "1-*", [HOSTILE.as_bytes(); 3]);
    tool("trim t --max-len 0 --discard --yes");
    append(&server, 0, "2-*", [b"T", b"gone", b"superseded"]);
    append(&server, 1, "3-*", [b"streamlane-deletion", b"gone", b""]);

    let ui = Dashboard::start(&server);
    let tabs = links(&ui.wait_for("?topic=t", "Latest per key"), "<a ");
    let mut next = tabs.into_iter().find(|link| link.contains("list=latest"));
    let (mut items, mut pages) = (Vec::new(), Vec::new());
    while let Some(query) = next {
        let page = ui.wait_for(&query, "class=\"item\"");
        next = links(&page, "rel=\"next\" ").pop();
        items.extend(links(&page, "class=\"item\" "));
        pages.push(page);
    }
    items.sort();
    assert!(items.is_sorted_by(|a, b| a < b));
    assert_eq!((pages.len(), items.len()), (3, 45));

    assert!(
        ui.get("?topic=t&list=latest&id=ff&download=0")
            .ends_with("\r\nbinary")
    );
    pages.push(ui.wait_for(&items[0], ESCAPED));
    pages.push(ui.wait_for("?topic=t&list=latest&id=3c696d67", "unknown or was deleted"));
    let pages = pages.concat();
    for text in ["<img src=x", "\u{202e}", "superseded"] {
        assert!(!pages.contains(text), "{text}");
    }

    let current = |query: &str| {
        let page = ui.wait_for(&format!("?topic=t&{query}"), "id=\"current\"");
        let card = page.split("id=\"current\"").nth(1).unwrap();
        card.split("</section>").next().unwrap().to_owned()
    };
    for (query, text) in [
        ("list=messages&find=k7", "<pre>price</pre>"),
        ("list=latest&find=k8", "<pre>price</pre>"),
        ("list=messages&find=gone", "The key was deleted at"),
        ("list=latest&find=none", "It is unknown, or it was deleted"),
    ] {
        assert!(current(query).contains(text), "{query}");
    }
    let plain = ui.wait_for("?topic=plain&list=messages&find=k7", "0 found");
    assert!(!plain.contains("Current value") && !plain.contains("Latest per key"));

    // No client has recorded these entries.
    query(&server, "XTRIM re:s:{t}:1 MAXLEN 0");
    assert!(current("list=messages&find=k9").contains("recorded as the latest of"));
    ui.wait_for("?topic=t&list=latest&from=1", "recorded as the latest of");
}

#[test]
fn list_of_a_large_table_ends_with_the_command_for_all_keys() {
    let server = server();
    run(&server, &["topics", "create", "t", "--keep-latest"]).stdout(0);
    let lines = Vec::from_iter((0..10_021).map(|n| format!("{n}\t1"))).join("\n");
    let publish = ["publish", "t", "--type", "T", "--keyed"];
    run_with(&server, &publish, lines.as_bytes()).stdout(0);

    let page =
        Dashboard::start(&server).wait_for("?topic=t&list=latest&from=10000", "has more keys");
    assert_eq!(links(&page, "class=\"item\" ").len(), 20);
    assert!(!page.contains("rel=\"next\"") && page.contains("<span>latest</span>"));
}
