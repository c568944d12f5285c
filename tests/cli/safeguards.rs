//! Commands refuse unknown names, and discard or repeat messages only on request.

use streamlane::{Record, Streams, testing::PrivateServer};

use crate::support::*;

fn cli(server: &PrivateServer, line: &str) -> CliOutput {
    run(server, &line.split(' ').collect::<Vec<_>>())
}

/// Asserts that a command exits with `status` and writes nothing.
#[track_caller]
fn refused(server: &PrivateServer, line: &str, status: i32) -> CliOutput {
    let writes = || {
        let info = query(server, "INFO persistence").text();
        info.lines()
            .find(|l| l.starts_with("rdb_changes"))
            .unwrap()
            .to_owned()
    };
    let before = writes();
    let output = cli(server, line);
    assert_eq!(
        (output.status, writes()),
        (status, before),
        "{line}: {output:?}"
    );
    output
}

#[test]
fn publish_respects_the_topics_limit_and_alter_lowers_it() {
    let server = server();
    cli(
        &server,
        "topics create t --partitions 1 --max-len 1000000 --when-full drop_oldest",
    )
    .stdout(0);

    let fill = "for i = 1, 50000 do redis.call('XADD', KEYS[1], '*', 'b', 'x') end";
    server.command(&["EVAL", fill, "1", "re:s:{t}:0"]).unwrap();
    cli(&server, "publish t --type T x").stdout(0);
    assert_eq!(number(&server, "XLEN re:s:{t}:0"), 50_001);

    query(&server, "HSET re:m:{t} maxLen 10000");
    assert!(
        cli(&server, "publish t --type T x")
            .err
            .contains("event=trimming_suspended")
    );

    refused(&server, "topics alter t --max-len 2 --discard", 3);
    let preview = refused(&server, "topics alter t --max-len 2 --dry-run --json -y", 0);
    assert_eq!(preview.object(0)["deleted"], 50_000);

    cli(
        &server,
        "topics alter t --max-len 2 --trim exact --retention 1h -y --discard",
    )
    .stdout(0);
    cli(&server, "publish t --type T x").stdout(0);
    assert_eq!(number(&server, "XLEN re:s:{t}:0"), 2);
    assert_eq!(
        refused(&server, "topics alter t --json", 0).object(0)["before"]["retention_seconds"],
        3600
    );
}

#[test]
fn unknown_names_are_refused_unless_creation_is_requested() {
    let server = server();
    drop(seed_topic(&server, "t", 1, 3));
    for line in [
        "reset t typo --to start",
        "reset t typo --to start -y",
        "reset t typo --to start -y --discard",
        "reset typo c --to start -y --create",
        "topics alter typo --max-len 5 -y",
        "consumers delete t typo -y",
        "status t typo",
        "pending t typo",
        "pause t typo",
        "resume t typo",
        "retries list t typo",
        "dead-letters list t typo --count",
        "dead-letters replay t typo --all --to everyone -y",
        "dead-letters delete t typo --all -y",
        "dead-letters delete typo c --all -y",
    ] {
        refused(&server, line, 1);
    }

    cli(&server, "reset t new --to end -y --create").stdout(0);
    assert_eq!(
        cli(&server, "consumers list t --json").object(0)["registered"],
        true
    );

    // A group of another implementation is moved as a group.
    query(&server, "XGROUP CREATE re:s:{t}:0 foreign $");
    cli(&server, "reset t foreign --to start -y --repeat").stdout(0);
    assert_eq!(number(&server, "EXISTS re:p:{t}:foreign"), 0);
    assert_eq!(
        query(&server, "XREADGROUP GROUP foreign m STREAMS re:s:{t}:0 >")
            .items()
            .len(),
        1
    );
}

#[test]
fn discarding_unprocessed_messages_needs_its_flag() {
    const BEHIND: &str = "HSET re:p:{t}:c 0 1-0";
    const AHEAD: &str = "HSET re:p:{t}:c 0 9-0";
    const GROW: &str = "HSET re:m:{t} partitions 2";
    const ADDED: &str = "XADD re:s:{t}:1 1-0 b x";
    const OTHER_DONE: &str = "HSET re:p:{t}:other 0 3-0 1 1-0";
    const DONE: &str = "XGROUP CREATE re:s:{t}:0 c $";
    const GROUP: &str = "XGROUP CREATE re:s:{t}:0 c 0";
    const PENDING: &str = "XREADGROUP GROUP c gone#0a1b2c3d STREAMS re:s:{t}:0 >";
    const RETRY: &str = "ZADD re:r:{t}:c 1 item";
    const DUE_RETRY: &str = "XADD re:rt:{t}:c * b x";

    let server = server();
    for (setup, line) in [
        (&[BEHIND][..], "reset t c --to end"),
        (&[BEHIND], "reset t c --to 2-0 --create"),
        (&[GROUP], "reset t c --to end"),
        (&[GROUP, PENDING], "reset t c --to end --pending drop"),
        (&[GROUP, PENDING], "consumers delete t c"),
        (&[DONE, RETRY], "consumers delete t c"),
        (&[DONE, DUE_RETRY], "consumers delete t c"),
        (&[BEHIND], "topics alter t --max-len 1"),
        (&[GROUP, PENDING], "topics alter t --max-len 1"),
        (&[], "topics alter t --max-len 1"),
        (&[], "topics alter t --retention 1h --max-len 100"),
        (&[], "trim t --max-len 1"),
        (&[], "trim t --older-than 1h"),
        (&[AHEAD], "reset t c --to end"),
        (&[AHEAD], "topics alter t --max-len 1"),
        (&[AHEAD], "topics delete t"),
        (&[DONE, GROW, ADDED, OTHER_DONE], "topics delete t"),
        (&[], "topics delete t"),
        (&[BEHIND], "topics delete t"),
        (&[GROUP, PENDING], "topics delete t"),
        (&[DONE, RETRY], "topics delete t"),
        (&[DONE, "ZADD re:dl:{t} 1 item"], "topics delete t"),
        (&["ZADD re:dl:{t} 1 item"], "delayed cancel t item"),
        (&[DONE, RETRY], "retries cancel t c --all"),
    ] {
        query(&server, "FLUSHDB");
        topic(&server, "t", 1);
        for n in 1..=3 {
            query(&server, &format!("XADD re:s:{{t}}:0 {n}-0 b x"));
        }

        for command in setup {
            query(&server, command);
        }

        let output = refused(&server, &format!("{line} -y"), 2);
        assert!(output.err.contains("--discard"), "{line}: {output:?}");
        let line = if line.contains("delete") || line.starts_with("reset") {
            refused(&server, &format!("{line} -y --force --repeat"), 2);
            &format!("{line} --repeat")
        } else {
            line
        };
        cli(&server, &format!("{line} -y --discard")).stdout(0);
    }
}

#[test]
fn repeating_processed_messages_needs_its_flag() {
    for line in [
        "reset t c --to 1-0",
        "reset t c --to start",
        "consumers delete t c",
    ] {
        for progress in ["HSET re:p:{t}:c 0 2-0", "XGROUP CREATE re:s:{t}:0 c 2-0"] {
            let server = server();
            topic(&server, "t", 1);
            for command in [
                "XADD re:s:{t}:0 1-0 b x",
                "XADD re:s:{t}:0 2-0 b x",
                progress,
            ] {
                query(&server, command);
            }

            let output = refused(&server, &format!("{line} -y --discard --force"), 2);
            assert!(output.err.contains("--repeat"), "{line}: {output:?}");
            cli(&server, &format!("{line} -y --repeat")).stdout(0);
        }
    }
}

#[test]
fn preview_of_deleting_a_consumer_counts_unread_and_processed_messages() {
    for progress in ["HSET re:p:{t}:c 0 2-0", "XGROUP CREATE re:s:{t}:0 c 2-0"] {
        let server = server();
        topic(&server, "t", 1);
        for n in 1..=5 {
            query(&server, &format!("XADD re:s:{{t}}:0 {n}-0 b x"));
        }
        query(&server, progress);
        let preview = refused(&server, "consumers delete t c --dry-run", 0).out;
        for text in [" 3 unread messages", " 2 processed messages"] {
            assert!(preview.contains(text), "{progress}: {preview}");
        }
    }
}

#[test]
fn messages_that_workers_completed_after_the_position_count_as_processed() {
    let server = with_dead_letters(1);
    let position = query(&server, "HGET re:p:{lost}:billing 0").text();
    let [blocked, done] = [(); 2].map(|()| query(&server, "XADD re:s:{lost}:0 * b x t T").text());
    let ranges = format!("{position} {done} 0 {blocked} {done}");
    let store = ["HSET", "re:p:{lost}:billing:meta", "0:processed", &ranges];
    server.command(&store).unwrap();
    let reset = format!("reset lost billing --to {blocked} --discard -y");
    assert!(refused(&server, &reset, 2).err.contains("--repeat"));
    let skip = format!("skip lost billing {done} --partition 0 -y");
    assert!(refused(&server, &skip, 0).out.contains("already passed"));
}

#[test]
fn changes_during_the_prompt_do_not_add_to_the_confirmed_effect() {
    const PUBLISH: &str = "XADD re:s:{lost}:0 * b x t T";

    const COPY: &str = "local old = redis.call('XRANGE', KEYS[1], '-', '+')[1]
        return redis.call('XADD', KEYS[1], '*', unpack(old[2]))";

    let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
    let letters = "dead-letters list lost billing --count";
    let messages = "topics list --json";
    let lag = "consumers list lost --json";

    let unregister = words("HDEL re:c:{lost} billing");
    let add_letter = vec!["EVAL", COPY, "1", DEAD_LETTERS];
    let unreplayed = "dead-letters list lost billing --count --unreplayed";
    for (line, change, status, check, expected) in [
        (
            "dead-letters delete lost billing --all --discard",
            &add_letter,
            0,
            letters,
            "1\n",
        ),
        (
            "dead-letters replay lost billing --all",
            &add_letter,
            0,
            unreplayed,
            "1\n",
        ),
        (
            "dead-letters replay lost billing --all",
            &unregister,
            1,
            unreplayed,
            "2\n",
        ),
        (
            "reset lost billing --to end",
            &words(PUBLISH),
            0,
            lag,
            "\"lag\":1,",
        ),
        (
            "consumers delete lost billing --repeat",
            &words(PUBLISH),
            2,
            lag,
            "\"lag\":1,",
        ),
        (
            "trim lost --max-len 0 --discard",
            &words(PUBLISH),
            0,
            messages,
            "\"entries\":1,",
        ),
    ] {
        let server = with_dead_letters(2);
        let terminal = Terminal::new();
        let mut command = program_for(&server, &words(line));
        command.stdin(terminal.stdio()).stdout(terminal.stdio());
        let mut child = command.stderr(terminal.stdio()).spawn().unwrap();
        terminal.read_until("[y/N]");
        server.command(change).unwrap();
        terminal.type_line("y");
        assert_eq!(child.wait().unwrap().code(), Some(status), "{line}");
        let found = cli(&server, check).stdout(0);
        assert!(found.contains(expected), "{line}: {found}");
    }
}

#[test]
fn skip_changes_nothing_unless_the_message_is_waiting() {
    let server = with_dead_letters(1);
    let waiting = query(&server, "XADD re:s:{lost}:0 * b x t T").text();
    let passed = &ids(&server, "re:s:{lost}:0")[0];
    for (arguments, status, text) in [
        (
            format!("billing {passed} --partition 0"),
            0,
            "already passed",
        ),
        (
            format!("billing {waiting} --partition 0 --dry-run"),
            0,
            "Dry run",
        ),
        (format!("billing {waiting} --partition 0"), 3, "--yes"),
        (
            format!("billing {waiting} --partition 1 -y"),
            1,
            "partition 1",
        ),
        (
            format!("typo {waiting} --partition 0 -y"),
            1,
            "consumer=typo",
        ),
        (
            format!(
                "billing {}-99 --partition 0 -y",
                waiting.split_once('-').unwrap().0
            ),
            1,
            "no such message",
        ),
    ] {
        let output = refused(&server, &format!("skip lost {arguments}"), status);
        assert!((output.out + &output.err).contains(text), "{arguments}");
    }

    cli(
        &server,
        "consumers delete lost billing --discard --repeat -y",
    )
    .stdout(0);
    refused(&server, "dead-letters replay lost billing --all -y", 1);
}

#[test]
fn grow_previews_the_reordering_and_needs_force_for_a_backlog() {
    let server = with_dead_letters(2);
    query(&server, "XADD re:s:{lost}:0 * b new t T");

    let preview = refused(&server, "topics grow lost 4 --dry-run", 0).out;
    assert!(preview.contains("75% of the keys"), "{preview}");
    assert!(preview.contains("backlog of \"billing\""), "{preview}");
    assert!(
        refused(&server, "topics grow lost 4 -y", 2)
            .err
            .contains("--force")
    );

    let grown = cli(&server, "topics grow lost 4 --force -y --json").object(0);
    assert_eq!(grown["reordered"][0], "billing");
    assert_eq!(number(&server, "HGET re:m:{lost} partitions"), 4);
}

#[test]
fn list_of_stream_keys_is_never_taken_for_one_key() {
    let server = server();
    refused(&server, r#"topics create t --stream-keys ["a","b"]"#, 64);
    cli(&server, "topics create t --stream-keys a,b").stdout(0);
    assert_eq!(number(&server, "HGET re:m:{t} partitions"), 2);
}

#[test]
fn every_change_has_a_dry_run_and_needs_confirmation() {
    let server = with_dead_letters(2);
    query(&server, "ZADD re:dl:{lost} 9999999999999 item");
    for line in [
        "topics alter lost --max-len 1 --discard",
        "topics grow lost 2",
        "topics delete lost --discard",
        "consumers delete lost billing --discard --repeat",
        "reset lost billing --to start --repeat",
        "trim lost --max-len 1 --discard",
        "dead-letters replay lost billing --all",
        "dead-letters delete lost billing --all --discard",
        "delayed run lost --all",
        "delayed cancel lost --all --discard",
        "retries run lost billing --all",
        "retries cancel lost billing --all --discard",
    ] {
        assert!(refused(&server, line, 3).err.contains("--yes"), "{line}");
        let dry_run = format!(
            "{} --dry-run --yes",
            line.replace(" --discard", "").replace(" --repeat", "")
        );
        assert!(
            refused(&server, &dry_run, 0).out.contains("Dry run"),
            "{line}"
        );
        assert_eq!(
            refused(&server, &format!("{dry_run} --json"), 0).object(0)["applied"],
            false,
            "{line}"
        );
    }
}

#[test]
fn deleting_unreplayed_dead_letters_needs_its_flag() {
    let server = with_dead_letters(2);
    let first = &ids(&server, "re:d:{lost}:billing")[0];
    for line in [
        &format!("dead-letters delete lost billing {first} -y"),
        "dead-letters delete lost billing --all -y",
        "consumers delete lost billing --dead-letters -y",
        "topics delete lost --dead-letters -y",
    ] {
        refused(&server, line, 2);
    }

    cli(
        &server,
        "dead-letters replay lost billing --all --to everyone -y",
    )
    .stdout(0);
    cli(&server, "dead-letters delete lost billing --all -y").stdout(0);
}

#[test]
fn replay_to_everyone_needs_repeat_for_another_transactional_consumer() {
    let server = with_dead_letters(3);
    let letters = ids(&server, DEAD_LETTERS);
    let streams = Streams::connect(server.url()).unwrap();
    let consume = |name| {
        let builder = streams.consumer("lost").name(name);
        let consumer = builder.transactional_handler(|_, _| Ok(())).start();
        consumer.unwrap().drain(TIMEOUT).unwrap();
    };
    let replay = |rest: &str| format!("dead-letters replay lost billing {rest}");

    // The consumer that failed has not applied the message.
    consume("billing");
    cli(
        &server,
        &replay(&format!("{} --to everyone -y", letters[0])),
    )
    .stdout(0);

    consume("ledger");
    for selection in [&letters[1], "--all", "--all -y"] {
        let line = replay(&format!("{selection} --to everyone"));
        let error = cli(&server, &line).stderr(2);
        assert!(
            error.contains("ledger") && error.contains("--repeat"),
            "{error}"
        );
    }

    let to_all = streams
        .admin()
        .dead_letters("lost", "billing")
        .to_all_consumers();
    assert!(to_all.replay(&[letters[1].parse().unwrap()]).is_err());
    assert!(to_all.replay_all(1000).is_err());
    cli(&server, &replay("--all --to everyone --dry-run")).stdout(0);
    cli(&server, &replay(&format!("{} -y", letters[1]))).stdout(0);
    assert_eq!(number(&server, "XLEN re:s:{lost}:0"), 4);

    cli(&server, &replay("--all --to everyone --repeat -y")).stdout(0);
    assert_eq!(number(&server, "XLEN re:s:{lost}:0"), 5);
}

#[test]
fn replay_to_everyone_needs_repeat_for_another_consumer_that_forwards() {
    let server = with_dead_letters(2);
    let letters = ids(&server, DEAD_LETTERS);
    let streams = Streams::connect(server.url()).unwrap();
    let target = || streams.forwarder("shipping").unwrap();
    let forward = |name, target| {
        let builder = streams.consumer("lost").name(name);
        let builder = builder.forwarding_handler(target, |_, out| {
            out.push(Record::new("T", "x"));
            Ok(())
        });
        builder.start().unwrap().drain(TIMEOUT).unwrap();
    };
    let replay = |rest: &str| format!("dead-letters replay lost billing --to everyone -y {rest}");

    cli(&server, "publish lost --type T x").stdout(0);
    forward("billing", target());
    cli(&server, &replay(&letters[0])).stdout(0);

    forward("to-shipping", target());
    forward("renamed", target().original_consumer("gone"));
    let sources = (0..16).map(|partition| partition.to_string());
    let migrated = target().replace_redis_events("old", sources, |m| Ok(m.id().to_string()));
    forward("migrated", migrated.unwrap());
    let error = cli(&server, &replay("--all")).stderr(2);
    for text in [
        "to-shipping",
        "renamed",
        "migrated",
        "topic shipping",
        "--repeat",
    ] {
        assert!(error.contains(text), "{error}");
    }
    cli(&server, &replay("--all --repeat")).stdout(0);
}

#[test]
fn status_suggests_skip_for_an_oversized_message() {
    let server = server();
    let publisher = Streams::connect(server.url()).unwrap().publisher("t");
    let record = Record::new("T", vec![b'x'; 1_200_000]).partition(1);
    let id = publisher.unwrap().send(&record).unwrap().id;

    let settings = streamlane::Settings::default().url(server.url());
    let streams = Streams::open(settings.max_message_bytes(1000)).unwrap();
    let builder = streams.consumer("t").name("c").batch_bytes(64 * 1024);
    let _consumer = builder.handler(|_| Ok(())).start().unwrap();

    let mut status = String::new();
    assert!(eventually(TIMEOUT, || {
        status = cli(&server, "status t").out;
        status.contains("max_message_bytes")
    }));
    let skip = format!(" skip t c {id} --partition 1");
    let is_skip = |line: &str| line.contains(&skip) && !line.contains("max_message_bytes");
    assert!(status.lines().any(is_skip), "{status}");
    assert!(!status.contains("doctor"), "{status}");
}

#[test]
fn replay_stops_before_unread_messages_can_be_trimmed() {
    // RedisEvents consumers, such as `legacy`, are not registered.
    for consumer in ["billing", "legacy"] {
        let server = with_dead_letters(12);
        query(
            &server,
            "HSET re:m:{lost} maxLen 10 trim Exact whenFull DropOldest",
        );

        let catch_up = |id: &str| {
            for name in ["billing", consumer] {
                query(&server, &format!("HSET re:p:{{lost}}:{name} 0 {id}"));
            }
        };
        catch_up(&ids(&server, "re:s:{lost}:0")[11]);

        let replay = "dead-letters replay lost billing --to everyone --rate 1000 -y";
        let last = &ids(&server, DEAD_LETTERS)[11];
        for length in [17, 22] {
            let error = cli(&server, &format!("{replay} --all")).stderr(2);
            assert!(
                error.contains(consumer) && error.contains("max_len"),
                "{error}"
            );
            refused(&server, &format!("{replay} {last}"), 2);
            let stored = ids(&server, "re:s:{lost}:0");
            assert_eq!(stored.len(), length);
            catch_up(&stored[length - 1]);
        }

        query(&server, "ACL SETUSER default -scan");
        let error = cli(&server, &format!("{replay} --all")).stderr(2);
        assert!(error.contains("NOPERM"), "{error}");

        query(&server, "ACL SETUSER default +scan");
        query(&server, "CONFIG RESETSTAT");
        let rest = ids(&server, DEAD_LETTERS)[10..].join(" ");
        cli(&server, &format!("{replay} {rest}")).stdout(0);
        let stats = query(&server, "INFO commandstats").text();
        assert!(stats.contains("cmdstat_scan:calls=1,"), "{stats}");

        cli(&server, &format!("{replay} --all")).stdout(0);
        assert_eq!(number(&server, "XLEN re:s:{lost}:0"), 24);
    }
}

#[test]
fn create_adopts_spread_streams_unless_co_location_is_requested() {
    let server = server();
    let co_located = |topic: &str| {
        let line = format!("topics create {topic} --co-locate-partitions true");
        cli(&server, &line)
    };
    query(&server, "XADD re:s:spread:0 * b x t T");
    query(&server, "XADD re:s:{tagged}:0 * b x t T");

    let error = co_located("spread").stderr(2);
    assert!(error.contains("topics delete spread --dry-run"), "{error}");
    assert_eq!(number(&server, "EXISTS re:m:{spread}"), 0);

    assert_eq!(cli(&server, "topics create spread").status, 0);
    for (topic, status) in [("spread", 1), ("tagged", 0), ("new", 0)] {
        assert_eq!(co_located(topic).status, status, "{topic}");
    }

    // Existing streams have no hash tag either, but they are not those of a spread topic.
    query(&server, "XADD cdc * b x t T");
    let file = server.dir().join("settings.toml");
    std::fs::write(&file, r#"topics.named.stream_keys = ["cdc"]"#).unwrap();
    co_located(&format!("named --settings {}", file.display())).stdout(0);
}

#[test]
fn reset_uses_the_stored_layout_of_a_configured_topic() {
    let server = server();
    cli(
        &server,
        "topics create t --partitions 1 --co-locate-partitions=false",
    )
    .stdout(0);

    query(&server, "XADD re:s:t:0 5-0 b x t T");
    query(&server, "HSET re:p:{t}:c 0 1-0");
    let mut reset = program_for(
        &server,
        &["reset", "t", "c", "--to", "end", "--dry-run", "--json"],
    );
    let expected = CliOutput::of(&reset.output().unwrap());
    let file = server.dir().join("settings.toml");
    std::fs::write(&file, "topics.t.max_len = 10000").unwrap();

    let configured = reset.arg("--settings").arg(file).output();
    assert_eq!(
        CliOutput::of(&configured.unwrap()).stdout(0),
        expected.stdout(0)
    );
}
