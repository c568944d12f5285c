//! `streamlane tail --until`, and the order and completeness of an export.

use std::time::{Duration, SystemTime};

use streamlane::{Streams, admin::reset::ResetTo, testing::PrivateServer};

use crate::{
    harness::PrivateCluster,
    support::*,
    tail::{FUTURE, LAYOUTS, add_entries, fill, statistic, tail_with_pause},
};

/// 2026-01-31T08:00:00Z in milliseconds.
const T0: u64 = 1_769_846_400_000;

pub(crate) fn tool(server: &PrivateServer, line: &str) -> CliOutput {
    run(server, &line.split(' ').collect::<Vec<_>>())
}

/// Replaces `@N` with the time, and `#N` with the first ID, that is N < 1000 milliseconds after [`T0`].
fn expand(options: &str) -> String {
    let words = options.split(' ').map(|word| match word.split_at(1) {
        ("@", n) => format!("2026-01-31T08:00:00.{n:0>3}Z"),
        ("#", n) => format!("{}-0", T0 + n.parse::<u64>().unwrap()),
        _ => word.into(),
    });
    words.collect::<Vec<_>>().join(" ")
}

/// Recreates topic `t`. Partition 0 has the even milliseconds from 0 to 18, partition 1 the odd ones, and partition 2 none.
fn interleave(server: &PrivateServer) {
    query(server, "FLUSHALL");
    topic(server, "t", 3);
    add_entries(server, 0, [T0, 2, 10, 0]);
    add_entries(server, 1, [T0 + 1, 2, 10, 0]);
}

#[track_caller]
fn check(server: &PrivateServer, options: &str, status: i32, expected: &[u64], note: &str) {
    let output = tool(server, &format!("tail t --raw {}", expand(options)));
    let times = output.out.lines().map(|l| l.parse::<u64>().unwrap() - T0);
    let case = format!("{options}: {}", output.err);
    let actual = (output.status, times.collect::<Vec<_>>());
    assert_eq!(actual, (status, expected.to_vec()), "{case}");
    assert_eq!(output.err.is_empty(), note.is_empty(), "{case}");
    assert!(output.err.contains(note), "{case}");
}

#[test]
fn until_excludes_a_time_and_includes_an_id() {
    let server = server();
    interleave(&server);
    for (options, status, expected, note) in [
        ("--from start --until @3", 0, &[0, 1, 2][..], ""),
        ("--from @3 --until @6", 0, &[3, 4, 5], ""),
        ("--from @3 --until #6", 0, &[3, 4, 5, 6], ""),
        ("--from #6 --until #8", 0, &[7, 8], ""),
        ("--from @3 --until @3", 0, &[], ""),
        ("--from @18 --until 1h", 0, &[18, 19], ""),
        ("--from @18 --until end --follow", 0, &[18, 19], ""),
        ("--from @3 --until @6 --follow", 0, &[3, 4, 5], ""),
        ("--from @3 --until @6 --partition 1", 0, &[3, 5], ""),
        ("--from @3 --until @6 -n 3", 0, &[3, 4, 5], ""),
        ("--from @3 --until @6 -n 2", 0, &[3, 4], "of --lines"),
        ("--until @6 -n 2", 0, &[4, 5], ""),
        ("--until #6 -n 2 --follow", 0, &[5, 6], ""),
        ("--from end --until @6", 0, &[], ""),
        ("--from @6 --until @3", 64, &[], "before the start"),
        ("--from 1h --until 2h", 64, &[], "before the start"),
        ("--from start --until 2027-11", 64, &[], "before 2001"),
        (
            "--from @3 --until 2099-01-01T00:00:00Z",
            64,
            &[],
            "--follow",
        ),
    ] {
        check(&server, options, status, expected, note);
    }
}

#[test]
fn adjacent_ranges_have_each_message_once_in_every_layout() {
    let server = server();
    for layout in LAYOUTS {
        fill(&server, layout, 2, 50);
        let tail = |range: &str| tool(&server, &format!("tail t --json {range}")).objects(0);
        let all = tail("--from start");
        for (line, name) in [(20, "id"), (120, "id"), (120, "at")] {
            let cut = all[line][name].as_str().unwrap();
            let first = tail(&format!("--from start --until {cut}"));
            assert_eq!(tail(&format!("--until {cut} -n 200")), first, "{layout}");
            let both = [first, tail(&format!("--from {cut}"))].concat();
            assert!(both == all, "{layout} {cut}");
        }
    }
}

#[test]
fn follow_ends_at_a_future_time_and_reads_partitions_that_are_added_before_it() {
    let server = server();
    interleave(&server);
    let end = jiff::Timestamp::try_from(SystemTime::now() + Duration::from_secs(3)).unwrap();
    let options = format!("--from start --follow --until {end}");
    let result = tail_with_pause(&server, &options, || {
        tool(&server, "topics grow t 4 --yes").stdout(0);
        add_entries(&server, 3, [T0 + 100, 1, 2, 0]);
        add_entries(&server, 0, [FUTURE, 1, 1, 0]);
    });
    assert_eq!(result, (0, 22, String::new()));
    assert!(jiff::Timestamp::now() > end);
}

#[test]
fn follow_with_an_end_fails_if_the_topic_is_deleted_before_it() {
    let server = server();
    for is_recreated in [false, true] {
        query(&server, "FLUSHALL");
        topic(&server, "t", 1);
        add_entries(&server, 0, [T0, 1, 3, 0]);
        let end = jiff::Timestamp::try_from(SystemTime::now() + Duration::from_secs(3)).unwrap();
        let options = format!("--from start --follow --until {end}");
        let (status, _, error) = tail_with_pause(&server, &options, || {
            query(&server, "FLUSHALL");
            if is_recreated {
                topic(&server, "t", 1);
            }
        });
        assert!(status == 2 && error.contains("incomplete"), "{error}");
    }
}

#[test]
fn range_of_a_topic_that_is_spread_over_a_cluster_is_in_order() {
    let cluster = PrivateCluster::start_with(&PrivateServer::builder(), 3, 0).unwrap();
    let node = &cluster.nodes()[0];
    tool(
        node,
        "topics create t --partitions 6 --co-locate-partitions false",
    )
    .stdout(0);
    let topic = tool(node, "topics describe t --json").object(0);
    for n in 0..60 {
        let key = topic["partitions"][n * n % 7 % 6]["key"].as_str().unwrap();
        let ms = (T0 + n as u64).to_string();
        let add = ["XADD", key, &format!("{ms}-0"), "t", "T", "b", &ms];
        cluster.command(key, &add).unwrap();
    }

    let expected: Vec<_> = (5..50).collect();
    check(node, "--from @5 --until @50", 0, &expected, "");
    check(node, "--from #4 --until #49 --follow", 0, &expected, "");
}

#[test]
fn ids_that_are_not_times_end_only_when_they_are_reached() {
    let server = server();
    query(&server, "XADD cdc 1-0 v a");
    query(&server, "XADD cdc 3-0 v b");
    tool(&server, "topics create t --stream-keys cdc --body-field v").stdout(0);
    let tail = |end| tool(&server, &format!("tail t --raw --from start --until {end}"));
    assert_eq!(tail("2-0").stdout(0), "a\n");
    assert!(tail("4-0").stderr(64).contains("--follow"));
    assert!(tail("1h").stderr(2).contains("not Unix times"));

    query(&server, "XTRIM cdc MAXLEN 0");
    assert!(tail("2-0").stderr(2).contains("may have been deleted"));
}

#[test]
fn only_gaps_that_can_precede_the_end_fail_an_export() {
    let server = server();
    for (change, options, status, expected, note) in [
        (
            "XDEL KEY #10",
            "--from start --until @2",
            0,
            &[0, 1][..],
            "",
        ),
        ("XDEL KEY #10", "--from @3 --until @5", 0, &[3, 4], ""),
        ("XDEL KEY #4", "--from @3 --until @6", 2, &[3, 5], "gaps"),
        ("XDEL KEY #4 #10", "--from @3 --until @6", 2, &[3, 5], "may"),
        (
            "XTRIM KEY MINID #10",
            "--from @3 --until @6",
            2,
            &[3, 5],
            "may",
        ),
        ("XTRIM KEY MINID #2", "--from @3 --until @5", 0, &[3, 4], ""),
    ] {
        interleave(&server);
        query(&server, &expand(change).replace("KEY", "re:s:{t}:0"));
        check(&server, options, status, expected, note);
    }
}

#[test]
fn export_fails_if_its_range_changes_or_its_connection_is_lost() {
    let server = server();
    let (bounded, open) = ("--from #5 --until #900", "--from #5");
    for (change, options, status) in [
        ("XDEL KEY #950", bounded, 0),
        ("XDEL KEY #850", bounded, 2),
        ("XTRIM KEY MINID #850", bounded, 2),
        ("XTRIM KEY MINID #950", bounded, 2),
        ("XTRIM KEY MAXLEN 0", bounded, 2),
        ("XTRIM KEY MINID #7", bounded, 0),
        ("FLUSHALL", bounded, 2),
        ("FLUSHALL", open, 2),
        ("CLIENT KILL TYPE normal", open, 2),
    ] {
        query(&server, "FLUSHALL");
        topic(&server, "t", 1);
        add_entries(&server, 0, [T0, 1, 1000, 4000]);
        let (actual, lines, error) = tail_with_pause(&server, &expand(options), || {
            query(&server, &expand(change).replace("KEY", "re:s:{t}:0"));
        });

        let case = format!("{change}, {options}: {lines} lines, {error}");
        assert_eq!((actual, lines == 895), (status, status == 0), "{case}");
        assert_eq!(error.contains("incomplete"), status == 2, "{case}");
    }
}

#[test]
fn export_reads_neither_other_partitions_nor_far_beyond_its_end() {
    let server = server();
    topic(&server, "t", 2);
    add_entries(&server, 0, [T0, 1, 20, 0]);
    add_entries(&server, 1, [T0, 1, 2000, 4000]);
    for options in ["--partition 0", "--until @10"] {
        query(&server, "CONFIG RESETSTAT");
        let line = format!("tail t --from start {}", expand(options));
        assert_eq!(tool(&server, &line).stdout(0).lines().count(), 20);
        let sent = statistic(&server, "total_net_output_bytes:");
        assert!(sent < 2 << 20, "{options}: {sent}");
    }
}

#[test]
fn tail_reads_fewer_entries_at_once_when_they_become_large() {
    let server = server();
    topic(&server, "t", 2);
    for partition in 0..2 {
        add_entries(&server, partition, [T0, 1, 50, 0]);
        add_entries(&server, partition, [T0 + 50, 1, 24, 1 << 20]);
    }

    let admin = Streams::connect(server.url()).unwrap().admin();
    let mut tail = admin.tail_until("t", ResetTo::Start, ResetTo::End).unwrap();
    let mut times = Vec::new();
    while !tail.is_finished() {
        let entries = tail.next(Duration::ZERO).unwrap();
        let bytes: usize = entries.iter().map(|e| e.body().len()).sum();
        assert!(bytes < 32 << 20, "{bytes}");
        times.extend(entries.iter().map(|e| e.id().ms() - T0));
    }
    assert!(times.into_iter().eq((0..148).map(|n| n / 2)));
    assert_eq!(tail.take_gaps(), []);
}

#[test]
fn correlation_id_selects_the_messages_of_all_partitions() {
    let server = server();
    topic(&server, "t", 2);
    for (partition, id, body) in [(0, "a", 1), (1, "ab", 2), (1, "a", 3)] {
        let options = format!("--partition {partition} --correlation-id {id} {body}");
        tool(&server, &format!("publish t --type T {options}")).stdout(0);
    }
    tool(&server, "publish t --type T 4").stdout(0);

    for range in ["--from start", "-n 2", "--from 1h --follow --until end"] {
        let line = format!("tail t --raw --correlation-id a {range}");
        assert_eq!(tool(&server, &line).stdout(0), "1\n3\n", "{range}");
    }
}

#[test]
fn key_that_moves_within_a_millisecond_stays_in_order() {
    let server = server();
    for counts in [&[1, 2][..], &[2, 3], &[3, 8], &[1, 2, 4]] {
        query(&server, "FLUSHALL");
        tool(
            &server,
            &format!("topics create a --partitions {}", counts[0]),
        )
        .stdout(0);
        topic(&server, "t", counts[counts.len() - 1]);

        // Topic `a` routes the keys. Their copies in `t` share a millisecond, except for those of the third count.
        for (round, count) in counts.iter().enumerate() {
            tool(&server, &format!("topics grow a {count} --yes")).stdout(0);
            let lines: Vec<_> = (0..40).map(|key| format!("k{key}\t{round}\n")).collect();
            let args = ["publish", "a", "--type", "T", "--keyed"];
            run_with(&server, &args, lines.concat().as_bytes()).stdout(0);
        }
        for line in tool(&server, "tail a --from start --json").objects(0) {
            let [key, body] = ["key", "body"].map(|name| line[name].as_str().unwrap());
            let (partition, ms) = (&line["partition"], T0 + u64::from(body == "2"));
            let add = format!("XADD re:s:{{t}}:{partition} {ms}-* t T k {key} b {key}:{body}");
            query(&server, &add);
        }

        let text = tool(&server, "tail t --from start --raw").stdout(0);
        let mut lines: Vec<_> = text.lines().filter_map(|l| l.split_once(':')).collect();
        lines.sort_by_key(|(key, _)| *key);
        assert_eq!(lines.len(), 40 * counts.len());
        assert!(lines.is_sorted(), "{counts:?}: {lines:?}");
    }
}
