//! Large bodies, binary data, and commands that need a password.

use streamlane::{Record, Streams};

use super::{Dashboard, links};
use crate::support::*;

#[test]
fn json_below_the_limit_is_whole_however_it_is_indented() {
    let server = server();
    run(&server, &["topics", "create", "t"]).stdout(0);
    let ui = Dashboard::start(&server);
    let nested =
        |depth, inner: &str| format!("{}{inner}7777{}", "[".repeat(depth), "]".repeat(depth));
    for (id, body, is_whole, is_indented) in [
        ("1-0", nested(3, &"[1,2],".repeat(90_000)), true, true),
        ("2-0", nested(50_000, ""), true, false),
        ("3-0", nested(1, &"123456789,".repeat(220_000)), false, true),
    ] {
        let add = ["XADD", "re:s:{t}:0", id, "b", &body, "t", "T"];
        server.command(&add).unwrap();

        let page = ui.wait_for(
            &format!("?topic=t&list=messages&partition=0&id={id}"),
            "Headers",
        );
        let (head, shown) = page.split_once("class=\"body").unwrap();
        assert_eq!(shown.contains("7777"), is_whole, "{id}");
        assert_eq!(
            head.contains("shows the first 2,097,152 "),
            !is_whole,
            "{id}"
        );
        assert_eq!(shown.contains("[\n  "), is_indented, "{id}");
        assert!(page.len() < 5 << 20, "{id}");
    }
}

#[test]
fn key_is_found_as_the_page_shows_it() {
    let server = server();
    run(
        &server,
        &[
            "topics",
            "create",
            "lost",
            "--partitions",
            "1",
            "--keep-latest",
        ],
    )
    .stdout(0);
    let long = "é".repeat(750);
    let rows: [(&[u8], &str); 5] = [
        (b"\xff\x00k", "hex ff006b"),
        (b"\0\0\0\x05", "hex 00000005"),
        (b"line\n", r"line\n"),
        (br"C:\new", r"C:\new"),
        (long.as_bytes(), &long),
    ];
    let streams = Streams::connect(server.url()).unwrap();
    let publisher = streams.publisher("lost").unwrap();
    for (key, _) in rows {
        publisher
            .send(&Record::new("T", &b"\x08\x96\x01"[..]).key(key))
            .unwrap();
    }
    dead_letter_all(&streams, &server, 5);

    let ui = Dashboard::start(&server);
    for list in [
        "list=messages",
        "list=latest",
        "consumer=billing&list=dead-letters",
    ] {
        let search = |text: &str| {
            let find: String = form_urlencoded::byte_serialize(text.as_bytes()).collect();
            ui.wait_for(&format!("?topic=lost&{list}&find={find}"), "id=\"read\"")
        };
        for (_, shown) in rows {
            let page = search(shown);
            assert!(
                page.contains("<pre>binary, 3 bytes: 08 96 01<"),
                "{list}: {page}"
            );
            assert!(
                list == "list=latest" || page.contains(">1 found"),
                "{list}: {page}"
            );

            if list != "list=messages" {
                let item = links(&page, "class=\"item\" ").remove(0);
                ui.wait_for(&item, &format!("Key</dt><dd><code>{shown}<"));
            }
        }
        assert!(search("line").contains("The match is exact"), "{list}");
    }

    let missing = ui.get("?topic=lost&list=messages&partition=1");
    assert!(
        missing.contains("Partition 1 does not exist. The topic has 1 partition,"),
        "{missing}"
    );
}

#[test]
fn page_names_the_variable_that_a_copied_command_needs() {
    let server = with_dead_letters(1);
    let open = Dashboard::start(&server);
    assert!(
        !open
            .wait_for("", "class=\"command\"")
            .contains("STREAMLANE_")
    );

    query(&server, "ACL SETUSER ops on >secret ~* &* +@all");
    let url = server.url().replace("://", "://ops:secret@");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("url = {url:?}")).unwrap();
    for (option, value, needs_variable) in [
        ("--url", &*url, true),
        ("--settings", file.path().to_str().unwrap(), false),
    ] {
        let ui = Dashboard::spawn(&mut program(&[
            "ui",
            "--listen",
            "127.0.0.1:0",
            option,
            value,
        ]));
        let list = "?topic=lost&consumer=billing&list=dead-letters";
        let item = links(&ui.wait_for(list, "no such"), "class=\"item\" ").remove(0);
        for query in ["", list, &item] {
            let page = ui.wait_for(query, "ops:***@");
            assert_eq!(
                page.contains("STREAMLANE_PASSWORD"),
                needs_variable,
                "{page}"
            );
            assert!(!page.contains("secret"), "{page}");
        }

        let line = super::items::text_of(&ui.get(&item), "command") + " --dry-run";
        let mut shell = super::items::shell(&server, &line);
        shell.env_remove("STREAMLANE_URL");
        shell.envs(needs_variable.then_some(("STREAMLANE_PASSWORD", "secret")));
        CliOutput::of(&shell.output().unwrap()).stdout(0);
    }
}
