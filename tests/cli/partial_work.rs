//! A command covers all that it has selected and nothing else, or reports the difference.

use std::{collections::BTreeSet, process::Stdio};

use streamlane::{
    config::Delivery,
    testing::{Client, PrivateServer},
};

use crate::{
    harness::StubResponse,
    proxy::{forward, has_arg, intercepting_proxy, is_command},
    support::*,
};

/// Defines `add` and `remove` for the delayed messages of the topic `t`, and `defer` for the retries of its queue `c`.
const PRELUDE: &str = "
    local function add(name, due)
      redis.call('ZADD', 're:dl:{t}', 4e12 + due, name)
      redis.call('HSET', 're:di:{t}', name, cmsgpack.pack({'1', 'b', 'x', 't', 'T'}))
    end
    local function remove(rank)
      local name = redis.call('ZRANGE', 're:dl:{t}', rank, rank)[1]
      if name and name:find('other') then redis.call('ZREM', 're:dl:{t}', name) end
    end
    local job = {'!', '3', '!partition', '0', '!first', '1-0', 'b', 'x', 't', 'T'}
    local function defer(id)
      redis.call('ZADD', 're:r:{t}:c', 4e12, id)
      redis.call('HSET', 're:ri:{t}:c', id, cmsgpack.pack({'1', unpack(job)}))
    end
";

fn eval(client: &mut Client, script: &str) {
    let script = format!("{PRELUDE} {script} return 1");
    let reply = client.command(&["EVAL", &script, "0"]).unwrap();
    assert_eq!(reply.int(), Some(1), "{reply:?}");
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Creates the topic `t` with a stopped queue `c` that has processed one message, and runs a script.
fn prepare(script: &str) -> PrivateServer {
    let server = server();
    let streams = seed_topic(&server, "t", 1, 1);
    let queue = streams.consumer("t").name("c");
    let queue = queue.delivery(Delivery::WorkQueue).handler(|_| Ok(()));
    queue.start().unwrap().drain(TIMEOUT).unwrap();

    eval(&mut server.client().unwrap(), script);
    server
}

/// Runs the tool, and `script` before each of its requests that `selects` accepts.
fn run_between(
    server: &PrivateServer,
    line: &str,
    script: &'static str,
    mut selects: impl FnMut(&[Vec<u8>]) -> bool + Send + 'static,
) -> CliOutput {
    let proxy = intercepting_proxy(server, move |args, client| {
        if selects(args) {
            eval(client, script);
        }
        None
    });
    let line = format!("{line} --json --url {}", proxy.url());
    CliOutput::of(&program(&words(&line)).output().unwrap())
}

#[test]
fn listings_report_their_default_limit() {
    for total in [100, 101] {
        let server = prepare(&format!(
            "for n = 1, {total} do add(n, n) defer(n) redis.call('XADD', 're:s:{{t}}:0', '*', 'b', n) end"
        ));
        query(&server, "XREADGROUP GROUP c m STREAMS re:s:{t}:0 >");
        dead_letter_all(&seed_topic(&server, "lost", 1, total), &server, total);

        for listing in [
            "dead-letters list lost billing",
            "delayed list t",
            "retries list t c",
            "pending t c",
        ] {
            let list = |rest| run(&server, &words(&format!("{listing}{rest}")));
            for output in [list(" --json"), list("")] {
                let result = (output.status, output.err.contains("--limit"));
                assert_eq!(result, (0, total > 100), "{listing}: {}", output.err);
            }
            assert_eq!(list(" --json --limit 100").objects(0).len(), 100);
        }
    }
}

#[test]
fn tail_reports_its_size_limit() {
    let server = prepare(
        "for n = 1, 18 do redis.call('XADD', 're:s:{t}:0', '*', 'b', ('x'):rep(1024):rep(1024), 't', 'T') end",
    );
    for line in ["tail t --raw --key k0", "tail t --raw -n 18"] {
        let note = run(&server, &words(line)).err;
        assert!(note.contains("only the newest 16 "), "{line}: {note}");
    }
}

/// 1,100 timers with one due time, between others that a service cancels.
const TIMERS: &str =
    "for n = 1, 1100 do add(n, 1) end for n = 1, 40 do add('other' .. n, n % 2 * 2) end";

fn reads_timers(args: &[Vec<u8>]) -> bool {
    is_command(args, "ZRANGE") || is_command(args, "ZSCAN")
}

#[test]
fn all_timers_are_cancelled_while_others_leave() {
    let server = prepare(TIMERS);
    let line = "delayed cancel t --all --discard -y";
    let output = run_between(&server, line, "remove(0) remove(-1)", reads_timers);
    assert_eq!((output.status, number(&server, "ZCARD re:dl:{t}")), (0, 0));
}

#[test]
fn all_timers_are_listed_once_while_others_change() {
    let server = prepare(TIMERS);
    for change in ["remove(0)", "add('other-' .. redis.call('INCR', 'n'), 0)"] {
        let line = "delayed list t --limit 2000";
        let lines = run_between(&server, line, change, reads_timers).objects(0);
        let ids = lines.iter().map(|line| line["id"].as_str().unwrap());
        let ids: Vec<_> = ids.filter(|id| !id.starts_with("other")).collect();
        assert_eq!((ids.len(), BTreeSet::from_iter(&ids).len()), (1100, 1100));
    }
}

#[test]
fn short_listing_of_a_busy_schedule_reads_only_its_start() {
    const DELAYED: [&str; 4] = ["delayed list t", "add(n, n)", "re:dl:{t}", "re:di:{t}"];
    const RETRIES: [&str; 4] = ["retries list t c", "defer(n)", "re:r:{t}:c", "re:ri:{t}:c"];

    // Up to `due` entries leave between the reads of their IDs and their items. The slower the link, the more leave.
    for ([line, add, queue, items], total, due, rows) in [
        (DELAYED, 1000, 50, 100),
        (DELAYED, 8000, 1500, 100),
        (RETRIES, 8000, 1500, 100),
        (DELAYED, 25_000, usize::MAX, 0),
    ] {
        let server = prepare(&format!("for n = 1, {total} do {add} end"));
        let proxy = intercepting_proxy(&server, move |args, client| {
            if !is_command(args, "ZRANGE") || !has_arg(args, queue) {
                return None;
            }

            let reply = forward(client, args);
            let count = due.min(reply.items().len() / 2);
            let remove = format!(
                "for n = 1, {count} do redis.call('HDEL', '{items}', redis.call('ZPOPMIN', '{queue}')[1]) end"
            );
            eval(client, &remove);
            Some(StubResponse::Reply(reply))
        });

        let line = format!("{line} --json --url {}", proxy.url());
        let output = CliOutput::of(&program(&words(&line)).output().unwrap());
        let listed = output.out.lines().count();
        assert_eq!((listed, proxy.count("ZSCAN")), (rows, 0), "{line}");

        let (status, note) = if rows == 100 {
            (0, "after 100")
        } else {
            (2, "only 0")
        };
        assert_eq!(output.status, status, "{line}");
        assert!(output.err.contains(note), "{line}: {}", output.err);
    }
}

#[test]
fn short_listing_passes_deleted_messages_in_few_rounds() {
    let deleted = "for n = 1, 500 do add(n, n) end redis.call('DEL', 're:di:{t}')";
    let server = prepare(&format!("{deleted} add('kept', 501)"));
    let proxy = intercepting_proxy(&server, |_, _| None);

    let line = format!("delayed list t --limit 1 --json --url {}", proxy.url());
    let output = CliOutput::of(&program(&words(&line)).output().unwrap());
    assert_eq!(output.out.lines().count(), 1, "{output:?}");
    assert!(proxy.count("ZRANGE") < 20);
}

#[test]
fn messages_scheduled_during_the_prompt_stay() {
    let timers = "add('a', 9) add('new', 9)";
    let retries = "redis.call('ZREM', 're:r:{t}:c', 'a') defer('again') defer('new')";
    for (line, change, key) in [
        ("delayed cancel t --all --discard", timers, "re:dl:{t}"),
        ("delayed run t --all", timers, "re:dl:{t}"),
        ("retries cancel t c --all --discard", retries, "re:r:{t}:c"),
    ] {
        let server = prepare("add('a', 1) add('b', 1.001) defer('a') defer('b')");
        let terminal = Terminal::new();
        let mut command = program_for(&server, &words(line));
        command.stdin(terminal.stdio()).stderr(terminal.stdio());
        let child = command.stdout(Stdio::piped()).spawn().unwrap();
        terminal.read_until("[y/N]");

        eval(&mut server.client().unwrap(), change);
        terminal.type_line("y");
        let text = CliOutput::of(&child.wait_with_output().unwrap()).stdout(0);
        let waiting = number(&server, &format!("ZCOUNT {key} 4e12 +inf"));
        assert_eq!(waiting, 2, "{line}");
        assert!(text.starts_with("1 of 2 "), "{line}: {text}");
    }
}

#[test]
fn timer_replaced_during_the_cancellation_stays_unless_it_was_named() {
    for (selection, left) in [("--all", 1), ("a", 0)] {
        let server = prepare("add('a', 1)");
        let line = format!("delayed cancel t {selection} --discard -y");
        let cancels = |args: &[Vec<u8>]| has_arg(args, "re:di:{t}");
        let output = run_between(&server, &line, "add('a', 2)", cancels);
        assert_eq!(number(&server, "ZCARD re:dl:{t}"), left);
        assert_eq!(output.err.contains("rescheduled"), left == 1, "{output:?}");
    }
}

#[test]
fn skip_finds_a_job_that_moves_during_the_search() {
    /// Moves the job from the schedule to the retry stream, or back under a new ID.
    const MOVE: &str = "
        if redis.call('DEL', 're:r:{t}:c', 're:ri:{t}:c') > 0 then
          redis.call('XADD', 're:rt:{t}:c', '*', unpack(job))
        else
          redis.call('XTRIM', 're:rt:{t}:c', 'MAXLEN', 0)
          defer(redis.call('INCR', 'n'))
        end";

    let server = prepare("defer(0)");
    // The job moves before every `period`th request for the retries, up to the request `last`.
    for (id, period, last, expected) in [
        ("1-0", 1, u32::MAX, "waiting"),
        ("1-0", 2, u32::MAX, "waiting"),
        ("1-0", 3, u32::MAX, "waiting"),
        ("1-0", 1, 6, "waiting"),
        ("0-2", 1, 12, "passed"),
    ] {
        for _ in 0..3 {
            eval(&mut server.client().unwrap(), MOVE);
            let mut requests = 0;
            let line = format!("skip t c {id} --partition 0 --dry-run");
            let output = run_between(&server, &line, MOVE, move |args| {
                let is_search = has_arg(args, "re:ri:{t}:c") || has_arg(args, "re:rt:{t}:c");
                requests += u32::from(is_search);
                is_search && requests % period == 0 && requests <= last
            });
            assert_eq!(output.object(0)["state"], expected, "{period} {last}");
        }
    }
}
