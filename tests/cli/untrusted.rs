//! Output for corrupt and hostile data in Redis.

use crate::support::*;

const HOSTILE: &str = "a\nforged\u{1b}[2J\u{9b}\u{2028}\u{202e}";

#[test]
fn stored_names_and_fields_cannot_control_the_terminal() {
    let server = with_dead_letters(1);
    let stream = "re:s:{lost}:0";
    let owner = format!("{HOSTILE}#0123abcd");
    let header = format!("1:h{}:{HOSTILE}", HOSTILE.len());
    let id = "9999999999999-0";

    for command in [
        &["ZADD", "re:topics", "0", HOSTILE][..],
        &["HSET", "re:m:{lost}", "partitioner", HOSTILE],
        &["HSET", "re:o:{lost}:billing", "0", &owner, "i:x", &owner],
        &[
            "XADD", stream, id, "b", HOSTILE, "t", HOSTILE, "k", HOSTILE, "h", &header,
        ],
        &["XGROUP", "CREATE", stream, HOSTILE, "0"],
        &["XGROUP", "CREATE", stream, "queue", "0"],
        &[
            "XREADGROUP",
            "GROUP",
            "queue",
            HOSTILE,
            "STREAMS",
            stream,
            ">",
        ],
    ] {
        server.command(command).unwrap();
    }

    for command in [
        "topics list",
        "topics describe lost",
        "topics delete lost",
        "topics delete lost --yes",
        "consumers list lost",
        "consumers delete lost billing",
        "consumers delete lost queue --yes",
        "status lost billing",
        "pending lost queue",
        "reset lost billing --to end",
        "trim lost --max-len 1",
        "tail lost --partition 0 --id 9999999999999-0",
        "tail lost -n 1",
        "publish lost --type T --key k body",
    ] {
        let mut shows_data = false;
        for format in [&[][..], &["--json"]] {
            let args: Vec<_> = command.split(' ').chain(format.iter().copied()).collect();
            let output = run(&server, &args);
            let text = output.out + &output.err;
            let has_raw = text.contains(['\u{1b}', '\u{9b}', '\u{2028}', '\u{202e}']);
            assert!(!has_raw && !text.contains("\nforged"), "{args:?}: {text:?}");
            shows_data |= text.contains("forged");
        }
        assert!(shows_data, "{command}");
    }

    // The invalid name does not hide the other topic.
    let listed = run(&server, &["topics", "list", "--json"]);
    assert!(
        listed.status == 2 && listed.out.contains("lost"),
        "{listed:?}"
    );
}

#[test]
fn impossible_partition_count_is_reported_and_the_topic_can_be_deleted() {
    let server = server();
    topic(&server, "t", 2);
    query(&server, "HSET re:m:{t} partitions 4000000000");
    for command in ["doctor t", "publish t --type T body", "topics describe t"] {
        let output = run(&server, &command.split(' ').collect::<Vec<_>>());
        let text = output.out + &output.err;
        assert!(
            text.contains("`streamlane topics grow`"),
            "{command}: {text}"
        );
    }
    assert_eq!(run(&server, &["topics", "delete", "t", "--yes"]).status, 0);
    assert_eq!(number(&server, "DBSIZE"), 0);
}

#[test]
fn byte_order_mark_is_escaped_except_in_raw_output() {
    let server = server();
    topic(&server, "t", 1);
    let body = "\u{feff}grün";
    query(&server, &format!("XADD re:s:{{t}}:0 * b {body} t T"));

    for (args, expected) in [
        (&["tail", "t"][..], "\\u{feff}grün"),
        (&["tail", "t", "--json"], "\\ufeffgrün"),
        (&["tail", "t", "--raw"], body),
    ] {
        let text = run(&server, args).stdout(0);
        assert!(text.contains(expected), "{text:?}");
    }
}
