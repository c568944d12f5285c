//! The round trips, commands and bytes of `streamlane status`.

use streamlane::testing::PrivateServer;

use crate::support::*;

/// Adds 300 messages to a partition. The consumer `ordered` has processed half of them, and `queue` has one pending.
const FILL: &str = "
    for n = 1, 300 do redis.call('XADD', KEYS[1], n .. '-0', 'b', 'x', 't', 'T') end
    redis.call('HSET', KEYS[2], ARGV[1], '150-0')
    redis.call('HSET', KEYS[2] .. ':meta', ARGV[1] .. ':ordinal', '150-0 150')
    redis.call('XGROUP', 'CREATE', KEYS[1], 'queue', '200-0', 'ENTRIESREAD', 200)
    redis.call('XREADGROUP', 'GROUP', 'queue', 'm', 'COUNT', 1, 'STREAMS', KEYS[1], '>')";

fn create(server: &PrivateServer, topic: &str, options: &[&str]) {
    run(server, &[&["topics", "create", topic], options].concat()).stdout(0);
    query(server, &format!("HSET re:c:{{{topic}}} ordered positions"));
}

fn create_with_backlog(server: &PrivateServer, topic: &str, partitions: u32) {
    create(server, topic, &["--partitions", &partitions.to_string()]);
    for p in 0..partitions {
        let stream = format!("re:s:{{{topic}}}:{p}");
        let positions = format!("re:p:{{{topic}}}:ordered");
        server
            .command(&["EVAL", FILL, "2", &stream, &positions, &p.to_string()])
            .unwrap();
    }
}

/// Returns the increase of a counter of `INFO` during one run.
fn cost(server: &PrivateServer, counter: &str, args: &[&str]) -> u64 {
    query(server, "CONFIG RESETSTAT");
    run(server, args).stdout(1);

    let info = query(server, "INFO all").text();
    let (_, rest) = info.split_once(counter).unwrap();
    rest.split([',', '\r']).next().unwrap().parse().unwrap()
}

#[test]
fn short_partitions_share_their_round_trips() {
    // The server writes once per round trip, if the requests fit into its 16 KiB buffer.
    const WRITES: &str = "total_writes_processed:";

    let server = server();
    create_with_backlog(&server, "narrow", 1);
    create_with_backlog(&server, "wide", 12);

    let narrow = cost(&server, WRITES, &["status", "narrow"]);
    let wide = cost(&server, WRITES, &["status", "wide"]);
    assert!(narrow <= 55 && wide <= narrow + 5, "{narrow} and {wide}");
}

#[test]
fn memory_and_keyspace_are_read_once_per_server_and_the_registry_once_per_topic() {
    const TOPICS: usize = 10;

    let server = server();
    for n in 0..TOPICS {
        create_with_backlog(&server, &format!("t{n}"), 2);
        run(&server, &["topics", "share", &format!("t{n}")]).stdout(0);
    }
    let mut monitor = server.client().unwrap();
    monitor.command(&["MONITOR"]).unwrap();
    assert_eq!(
        run(&server, &["status", "--json"]).objects(1).len(),
        4 * TOPICS
    );
    query(&server, "ECHO finished");

    let lines = std::iter::repeat_with(|| monitor.receive().unwrap().text());
    let lines: Vec<_> = lines.take_while(|line| !line.contains("ECHO")).collect();
    for (command, expected) in [
        (r#"] "INFO" "memory""#, 1),
        (r#"] "INFO" "replication""#, 1),
        (r#"] "SCAN" "0""#, 1),
        (r#"] "HGETALL" "re:c:"#, TOPICS),
    ] {
        let calls = lines.iter().filter(|line| line.contains(command));
        assert_eq!(calls.count(), expected, "{command}");
    }
}

#[test]
fn no_message_body_is_transferred() {
    const BODY_BYTES: usize = 300_000;

    let body: String = std::iter::repeat_with(fastrand::alphanumeric)
        .take(BODY_BYTES)
        .collect();
    for format in ["plain", "packed"] {
        let server = server();
        create(&server, "t", &["--partitions", "1", "--format", format]);
        let lines = [&*body; 12].join("\n");
        let publish = ["publish", "t", "--type", "T", "--lines"];
        run_with(&server, &publish, lines.as_bytes()).stdout(0);

        // Without an ordinal, the lag has to be counted. The replay record makes the tool look for the dead letter.
        let position = &ids(&server, "re:s:{t}:0")[1];
        query(&server, &format!("HSET re:p:{{t}}:ordered 0 {position}"));
        query(&server, &format!("XADD re:d:{{t}}:ordered 1-0 b {body}"));
        query(&server, "HSET re:d:{t}:ordered:meta 1-0 replayed");

        let bytes = cost(&server, "total_net_output_bytes:", &["status"]);
        assert!(bytes < BODY_BYTES as u64 / 4, "{format}: {bytes}");
    }
}

#[test]
fn lag_is_counted_with_and_without_scripts() {
    let server = server();
    create(
        &server,
        "t",
        &["--partitions", "1", "--when-full", "drop_oldest"],
    );
    for n in 1..=5 {
        query(&server, &format!("XADD re:s:{{t}}:0 {n}-0 b x t T"));
    }
    query(&server, "HSET re:p:{t}:ordered 0 2-0");

    for rule in ["+eval", "-eval"] {
        query(&server, &format!("ACL SETUSER default {rule}"));
        let is_counted = || {
            let line = run(&server, &["status", "--json"]).object(1);
            line["lag"] == 3 && line["oldest"] == "3-0"
        };
        // Counting has a time limit.
        assert!(eventually(TIMEOUT, is_counted), "{rule}");
    }
}
