//! Runs repairs to their end, and checks the counts that an operator bases them on.

use std::{env, path::Path, process::Command as Process, time::Duration};

use streamlane::{
    Consumer, Record, Streams,
    state::Command,
    testing::{Direction, Fault, PrivateServer, Relay},
};

use crate::support::*;

fn cli(server: &PrivateServer, line: &str) -> CliOutput {
    run(server, &line.split(' ').collect::<Vec<_>>())
}

/// Runs a printed command in a shell.
fn paste(line: &str) -> CliOutput {
    let tool = Path::new(env!("CARGO_BIN_EXE_streamlane"));
    let directory = tool.parent().unwrap().display();
    let path = format!("{directory}:{}", env::var("PATH").unwrap());
    let mut shell = Process::new("sh");
    shell.args(["-c", line]).env("PATH", path);
    CliOutput::of(&shell.output().unwrap())
}

/// Creates the topic `t`, with the IDs `1-0` to `<messages>-0` in each partition. The bodies are those numbers.
fn fill(server: &PrivateServer, partitions: u32, messages: u32) {
    const FILL: &str =
        "for n = 1, ARGV[1] do redis.call('XADD', KEYS[1], n .. '-0', 'b', n, 't', 'T') end";

    topic(server, "t", partitions);
    for p in 0..partitions {
        let stream = format!("re:s:{{t}}:{p}");
        let fill = ["EVAL", FILL, "1", &stream, &messages.to_string()];
        server.command(&fill).unwrap();
    }
}

/// Adds each message's number to the score of `player`: on the board `odd` or `even`, and on the board `all`.
fn start_leaderboard(url: &str, player: &'static [u8]) -> Consumer {
    let streams = Streams::connect(url).unwrap();
    let builder = streams.consumer("t").name("c");
    let builder = builder.transactional_handler(move |m, tx| {
        let points = m.id().ms();
        let parity = if points % 2 == 1 { "odd" } else { "even" };
        for board in [parity, "all"] {
            tx.command(Command::new("ZINCRBY").key(board).arg(points).arg(player))?;
        }
        Ok(())
    });
    builder.start().unwrap()
}

fn score(server: &PrivateServer, board: &str) -> u32 {
    let scores = query(server, &format!("ZRANGE {board} 0 -1 WITHSCORES"));
    match scores.items() {
        [_, score] => score.text().parse().unwrap(),
        _ => 0,
    }
}

/// Waits until `status` reports every partition as stopped, and returns its output.
fn status_when_stopped(server: &PrivateServer) -> String {
    let is_stopped = || {
        let lines = cli(server, "status t c --json").out;
        let is_stopped = |line: &str| line.contains(r#""state":"stopped""#);
        !lines.is_empty() && lines.lines().all(is_stopped)
    };
    assert!(eventually(TIMEOUT, is_stopped));
    cli(server, "status t c").stdout(1)
}

#[test]
fn printed_commands_repair_the_rejected_effects_of_a_transaction() {
    if !has_redis_cli() {
        return;
    }

    for (partitions, broken, player) in [
        (1, &["odd"][..], &b"ann"[..]),
        (2, &["odd"], b"it's \"b\\ob\"\n\xff"),
        (1, &["odd", "all"], b""),
    ] {
        let server = PrivateServer::builder().tcp().start().unwrap();
        fill(&server, partitions, 32);
        for board in broken {
            query(&server, &format!("SET {board} text"));
        }
        let consumer = start_leaderboard(&server.url(), player);
        status_when_stopped(&server);

        // Neither of these helps, and the list outlasts them.
        let refusal = cli(&server, "resume t c");
        assert!(refusal.status != 0, "{refusal:?}");
        assert!(refusal.err.contains(" status t c"), "{refusal:?}");
        drop(consumer);
        let consumer = start_leaderboard(&server.url(), player);
        let status = status_when_stopped(&server);

        let suggested = status.lines().filter_map(|line| line.strip_prefix("  $ "));
        let (resets, tails): (Vec<_>, Vec<_>) = suggested.partition(|c| c.contains(" reset "));
        assert_eq!(resets.len(), partitions as usize, "{status}");
        for tail in tails {
            assert!(tail.ends_with(" --id 1-0"), "{status}");
            paste(tail).stdout(0);
        }

        drop(consumer);
        for board in broken {
            query(&server, &format!("DEL {board}"));
        }
        for (subject, command) in status.lines().filter_map(|l| l.split_once(" lacks: ")) {
            let points = command.split(' ').nth(2).unwrap();
            assert!(
                subject.ends_with(&format!("message {points}-0")),
                "{status}"
            );
            let port = server.port();
            paste(&format!("redis-cli -p {port} <<'END'\n{command}\nEND")).stdout(0);
        }
        for reset in resets {
            paste(&reset.replace("--dry-run", "--yes")).stdout(0);
        }

        let consumer = start_leaderboard(&server.url(), player);
        for p in 0..partitions {
            query(&server, &format!("XADD re:s:{{t}}:{p} 33-0 b 33 t T"));
        }
        consumer.drain(TIMEOUT).unwrap();
        let scores = ["odd", "even", "all"].map(|board| score(&server, board));
        assert_eq!(scores, [289, 272, 561].map(|n| n * partitions), "{status}");
        assert_eq!(cli(&server, "resume t c").stdout(0), "resumed\n");
    }
}

#[test]
fn repair_names_the_database_of_the_url() {
    let server = PrivateServer::builder().tcp().start().unwrap();
    fill(&server, 1, 1);
    query(&server, "SET odd text");
    query(&server, "SWAPDB 0 3");

    let host = format!("127.0.0.1:{}", server.port());
    let _consumer = start_leaderboard(&format!("redis://{host}/3"), b"ann");
    for url in [
        format!("redis://{host}/3"),
        format!("redis://{host}?db=3"),
        format!("{host},defaultDatabase=3"),
    ] {
        let status = || paste(&format!("streamlane status t c --url '{url}'")).out;
        let is_named = eventually(TIMEOUT, || status().contains("`redis-cli -n 3`"));
        assert!(is_named, "{}", status());
    }
}

#[test]
fn status_names_the_range_if_the_rejected_commands_are_unknown() {
    let server = server();
    fill(&server, 1, 3);
    query(&server, "SET odd text");
    let _consumer = start_leaderboard(&server.url(), b"ann");
    status_when_stopped(&server);

    // The server has stored the rest, as it does if the reply to the commit is lost.
    query(&server, "HDEL re:hw:{t}:c:0 rejected");
    let status = cli(&server, "status t c").stdout(1);
    let tail = status.lines().find_map(|line| line.strip_prefix("  $ "));
    let shown = paste(&format!("{} --raw", tail.unwrap())).stdout(0);
    assert!(shown.starts_with("1\n"), "{status}{shown}");
    assert!(!status.contains(" lacks: "), "{status}");
}

#[test]
fn resume_reports_a_partition_that_needs_a_restart() {
    use streamlane::OrAction;

    let server = server();
    fill(&server, 1, 1);
    let streams = Streams::connect(server.url()).unwrap();
    let builder = streams.consumer("t").name("c");
    let _consumer = builder.handler(|_| Err("no").or_stop()).start().unwrap();
    status_when_stopped(&server);

    let text = cli(&server, "resume t c").stdout(0);
    assert!(text.contains("partition 0 stays stopped"), "{text}");
}

#[test]
fn forwarder_fills_its_deleted_target_again() {
    for (partitions, original) in [(1, "c"), (2, "c"), (1, "old")] {
        let server = server();
        fill(&server, partitions, 100);
        topic(&server, "out", 1);
        query(&server, "HSET re:{out}:state:river:high-water level 7");
        let forward = || {
            let streams = Streams::connect(server.url()).unwrap();
            let target = streams.forwarder("out").unwrap();
            let builder = streams.consumer("t").name("c");
            let builder =
                builder.forwarding_handler(target.original_consumer(original), |m, out| {
                    out.push(Record::new("T", m.body()));
                    Ok(())
                });
            builder.start().unwrap().drain(TIMEOUT).unwrap();
            streams.admin().recent("out", 1000).unwrap().len()
        };
        assert_eq!(forward(), 100 * partitions as usize);

        cli(&server, "topics delete out --discard --yes").stdout(0);
        cli(&server, "reset t c --to start --repeat --yes").stdout(0);
        assert_eq!(forward(), 100 * partitions as usize);
        assert_eq!(number(&server, "EXISTS re:{out}:state:river:high-water"), 1);
    }
}

#[test]
fn incomplete_count_is_shown_as_a_bound() {
    let server = server();
    fill(&server, 1, 12_000);
    query(&server, "HSET re:c:{t} c positions");
    query(&server, "HSET re:p:{t}:c 0 5-0");

    for (command, words) in [
        (
            "consumers delete t c --dry-run",
            &["at least ", "at most "][..],
        ),
        ("consumers list t", &["at least "]),
        ("status t c", &["lag at least ", "  at least "]),
    ] {
        let text = cli(&server, command).out;
        assert!(words.iter().all(|word| text.contains(word)), "{text}");
        assert!(!text.contains("about "), "{text}");
    }
}

#[test]
fn status_shows_every_lag_over_a_slow_network() {
    let server = server();
    fill(&server, 4, 3000);
    query(&server, "HSET re:c:{t} c positions");
    let relay = Relay::to(&server).unwrap();
    relay.fault(Direction::Replies, Fault::Delay(Duration::from_millis(10)));
    let status = || {
        let mut command = program(&["status", "t", "c", "--json", "--url", &relay.url()]);
        CliOutput::of(&command.output().unwrap()).objects(1)
    };

    // Another client stores no counter.
    query(&server, "HSET re:p:{t}:c 0 9-0 1 9-0 2 9-0 3 9-0");
    for line in status() {
        assert!(line["lag_above"].as_u64() > Some(0), "{line}");
    }

    for (to, lag) in [("500-0", 2500), ("start", 3000), ("700-5", 2300)] {
        let reset = format!("reset t c --to {to} --discard --repeat --yes");
        cli(&server, &reset).stdout(0);
        let lags: Vec<_> = status().iter().map(|line| line["lag"].as_u64()).collect();
        assert_eq!(lags, [Some(lag); 4], "{to}");
    }
}
