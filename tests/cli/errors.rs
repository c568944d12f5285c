//! Error messages and exit statuses.

use std::{
    io::Write,
    process::Stdio,
    time::{Duration, Instant},
};

use streamlane::testing::PrivateServer;

use crate::{
    harness::{Stub, StubResponse},
    support::*,
};

/// One invocation of each command that connects to a server.
const SERVER_COMMANDS: &[&[&str]] = &[
    &["publish", "t", "--type", "T", "body"],
    &["request", "t", "--type", "T", "body"],
    &["doctor"],
    &["status", "t", "c"],
    &["status", "t", "c", "--watch"],
    &["topics", "list"],
    &["topics", "describe", "t"],
    &["topics", "create", "t"],
    &["topics", "grow", "t", "3", "--yes"],
    &["topics", "delete", "t", "--yes"],
    &["topics", "adopt"],
    &["trim", "t", "--max-len", "1", "--yes"],
    &["tail", "t"],
    &["tail", "t", "--partition", "0", "--id", "1-0"],
    &["pending", "t", "c"],
    &["pause", "t", "c"],
    &["resume", "t", "c"],
    &["delayed", "list", "t"],
    &["retries", "run", "t", "c", "--all", "--yes"],
    &["status"],
    &["consumers", "list", "t"],
    &["consumers", "delete", "t", "c", "--yes"],
    &["reset", "t", "c", "--to", "end"],
    &["dead-letters", "list", "t", "c"],
    &["dead-letters", "show", "t", "c", "1-0"],
    &[
        "dead-letters",
        "replay",
        "t",
        "c",
        "1-0",
        "--to",
        "everyone",
        "--yes",
    ],
    &["dead-letters", "delete", "t", "c", "1-0", "--yes"],
];

#[test]
fn unreachable_server_exits_2_with_its_address() {
    let server = server();
    let address = server.socket_path().display().to_string();
    server.kill();
    for args in SERVER_COMMANDS {
        for json in [&[][..], &["--json"]] {
            let error = run(&server, &[args, json].concat()).stderr(2);
            assert!(error.contains(&address), "{args:?}: {error}");
            assert_eq!(error.lines().count(), 1, "{args:?}: {error}");
        }
    }
}

/// The server completes the handshake, and then answers no command that reads or writes a key.
#[test]
fn every_command_obeys_the_timeout() {
    let stub = Stub::start(|args, _| match &*args[0] {
        b"HELLO" | b"CLIENT" | b"INFO" | b"ROLE" | b"COMMAND" | b"PING" => StubResponse::Default,
        _ => StubResponse::Nothing,
    })
    .unwrap();
    let started = Instant::now();
    let children = SERVER_COMMANDS.iter().map(|args| {
        let mut command = program(args);
        command.args(["--url", &stub.url(), "--timeout", "300ms"]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        (args, command.spawn().unwrap())
    });

    // Collecting starts all commands before the first one is awaited.
    for (args, child) in children.collect::<Vec<_>>() {
        let output = CliOutput::of(&child.wait_with_output().unwrap());
        assert!(
            output.status == 2 && output.err.contains(" within "),
            "{args:?}: {output:?}"
        );
        // The default timeout is 30 s.
        assert!(started.elapsed() < Duration::from_secs(20), "{args:?}");
    }
}

#[test]
fn missing_topic_exits_1_with_its_name() {
    let server = server();
    for args in [
        "status nowhere",
        "status nowhere c --watch --times 1",
        "topics describe nowhere",
        "topics grow nowhere 3",
        "topics delete nowhere --yes",
        "trim nowhere --max-len 1 --yes",
        "tail nowhere",
        "tail nowhere --partition 0 --id 1-0",
        "pending nowhere c",
        "pause nowhere c",
        "delayed list nowhere",
        "retries list nowhere c",
        "consumers list nowhere",
        "consumers delete nowhere c --yes",
        "reset nowhere c --to end",
        "dead-letters list nowhere c",
        "publish nowhere --type T x",
        "request nowhere --type T x",
    ] {
        let words: Vec<_> = args.split(' ').collect();
        let output = run(&server, &words);
        assert_eq!(output.status, 1, "{args}: {output:?}");
        assert!((output.out + &output.err).contains("\"nowhere\""), "{args}");
    }

    topic(&server, "here", 2);
    for args in [
        "tail here --partition 2 --id 1-0",
        "trim here --partition 2 --max-len 1 --yes",
        "reset here c --partition 2 --to end",
    ] {
        let words: Vec<_> = args.split(' ').collect();
        let error = run(&server, &words).stderr(1);
        assert!(error.contains("partition 2"), "{args}: {error}");
    }
}

#[test]
fn wrong_password_exits_2_and_is_not_printed() {
    let server = PrivateServer::builder()
        .tcp()
        .password("right-one")
        .start()
        .unwrap();
    let port = server.port();
    for url in [
        format!("redis://:hush-hush@127.0.0.1:{port}"),
        format!("127.0.0.1:{port},password=hush-hush"),
    ] {
        for args in SERVER_COMMANDS {
            let out = program(args).args(["--url", &url, "-v"]).output().unwrap();
            let error = CliOutput::of(&out).stderr(2);
            assert!(error.contains("WRONGPASS"), "{args:?}: {error}");
            assert!(!error.contains("hush"), "{args:?}: {error}");
        }
    }

    // URL parse errors must not reveal the password either.
    let out = program(&["status", "t", "c", "--url", "nonsense://:hush-hush@h"])
        .output()
        .unwrap();
    let error = CliOutput::of(&out).err;
    assert!(!error.contains("hush"), "{error}");
}

#[test]
fn missing_server_option_exits_64_with_a_hint() {
    for args in SERVER_COMMANDS {
        let mut command = program(args);
        command.env_remove("STREAMLANE_URL").env_remove("REDIS_URL");
        let error = CliOutput::of(&command.output().unwrap()).stderr(64);
        for words in ["--url", "--settings", "STREAMLANE_URL"] {
            assert!(error.contains(words), "{args:?}: {error}");
        }
    }
}

#[test]
fn server_and_prefix_are_read_from_environment_or_file() {
    let server = server();
    drop(seed_topic(&server, "places", 2, 1));
    let partitions = |extra: &[&str], env: &[(&str, &str)]| {
        let mut command = program(&["status", "places", "c", "--json"]);
        command.args(extra).envs(env.iter().copied());
        let output = CliOutput::of(&command.output().unwrap());
        assert_eq!(output.status, 1, "{output:?}");
        output.out.lines().count()
    };

    let url = server.url();
    let nowhere = "unix:///nowhere";
    assert_eq!(
        partitions(&[], &[("STREAMLANE_URL", ""), ("REDIS_URL", &url)]),
        2
    );
    assert_eq!(
        partitions(&[], &[("STREAMLANE_URL", &url), ("REDIS_URL", nowhere)]),
        2
    );
    assert_eq!(
        partitions(&["--url", &url], &[("STREAMLANE_URL", nowhere)]),
        2
    );

    let file = server.dir().join("settings.toml");
    let own = "port = 1\ntopics.orders = 'in another system'";
    let text = format!("{own}\n[streamlane]\nurl = '{url}'\nkey_prefix = 'other:'");
    std::fs::write(&file, text).unwrap();
    let file = file.to_str().unwrap();

    // The topic does not exist under the file's prefix.
    assert_eq!(
        partitions(&["--settings", file], &[("REDIS_URL", nowhere)]),
        0
    );
    assert_eq!(
        partitions(&["--settings", file, "--key-prefix", "re:"], &[]),
        2
    );

    std::fs::write(file, format!("url = '{nowhere}'")).unwrap();
    assert_eq!(
        partitions(&["--settings", file], &[("STREAMLANE_URL", &url)]),
        2
    );

    let error = run(
        &server,
        &["status", "t", "c", "--settings", "/nowhere.toml"],
    )
    .stderr(64);
    assert!(error.contains("/nowhere.toml"), "{error}");

    for (text, expected) in [
        ("pasword = 'hush'", "did you mean password?"),
        ("\npassword = 'hush", "invalid TOML in line 2"),
        (
            "[streamlane]\npassword = 'hush'\n[topics.t]\nwait_for_replicas = 1",
            "`topics` is outside",
        ),
        (
            "[streamlane]\n[consumers.c]\ntopic = 't'",
            "`consumers` is outside",
        ),
        (
            "[streamlane]\n[buffered_publishers.t]\nlinger = '5ms'",
            "`buffered_publishers` is outside",
        ),
    ] {
        std::fs::write(file, text).unwrap();
        let error = run(&server, &["status", "t", "c", "--settings", file]).stderr(64);
        assert!(
            error.contains(expected) && !error.contains("hush"),
            "{error}"
        );
    }
}

#[test]
fn invalid_arguments_exit_64() {
    let server = server();
    for args in [
        &["nonsense"][..],
        &[],
        &["request", "t", "body"],
        &["request", "t", "--type", "T", "--raw", "--json"],
        &["publish", "t"],
        &["publish", "t", "--type", "T", "--keyed", "body"],
        &["publish", "t", "--type", "T", "--lines", "body"],
        &["publish", "t", "--type", "T", "--header", "no-value"],
        &["reset", "t", "c"],
        &["reset", "t", "c", "--to", "yesterday"],
        &["dead-letters", "replay", "t", "c", "--to", "everyone"],
        &[
            "dead-letters",
            "replay",
            "t",
            "c",
            "1-0",
            "--all",
            "--to",
            "everyone",
        ],
        &["dead-letters", "delete", "t", "c", "1-0", "--type", "T"],
        &["dead-letters", "list", "t", "c", "--reason", "bad-luck"],
        &["status", "t", "c", "--timeout", "5"],
    ] {
        assert_eq!(run(&server, args).status, 64, "{args:?}");
    }
}

#[test]
fn closed_output_changes_no_effect_or_status_and_ends_endless_commands() {
    let server = server();
    drop(seed_topic(&server, "t", 1, 1));
    let input = server.dir().join("input");
    std::fs::write(&input, "line\n".repeat(2000)).unwrap();

    for (command, status, length) in [
        ("publish t --type T --lines", 0, 2001),
        ("tail t --from start", 0, 2001),
        ("tail t --follow", 0, 2001),
        ("tail t --follow --from start --raw", 0, 2001),
        ("status t --watch", 0, 2001),
        ("topics create t", 1, 2001),
        ("trim t --max-len 5 --discard", 3, 2001),
        ("trim t --max-len 5 --discard --yes", 0, 5),
        ("topics delete t --discard --yes", 0, 0),
    ] {
        let (reader, mut writer) = std::io::pipe().unwrap();
        drop(reader);

        // A process that another test is starting can still hold the reader.
        assert!(eventually(TIMEOUT, || writer.write_all(b"x").is_err()));

        let mut child = program_for(&server, &command.split(' ').collect::<Vec<_>>())
            .stdin(std::fs::File::open(&input).unwrap())
            .stdout(writer)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();

        let has_ended = eventually(TIMEOUT, || child.try_wait().unwrap().is_some());
        child.kill().unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(has_ended, "{command}");

        let error = CliOutput::of(&output).stderr(status);
        assert_eq!(error.is_empty(), status != 3, "{command}: {error}");
        assert_eq!(number(&server, "XLEN re:s:{t}:0"), length, "{command}");
    }
}

#[test]
fn time_of_day_is_not_taken_for_a_duration() {
    let both_forms = "(2026-01-31T08:00:00Z) or an age (90m)";
    for (command, hint) in [
        ("tail t --from", both_forms),
        ("reset t c --to", both_forms),
        ("dead-letters delete t c --all --until", both_forms),
        ("trim t --older-than", "1h30m"),
        ("publish t --type T --delay", "1h30m"),
    ] {
        for time in ["02:30:00", "2:30:00.5", "1d 02:30:00"] {
            let args: Vec<_> = command.split(' ').chain([time]).collect();
            let output = program(&args).args(["--url", "unix:///nowhere"]).output();
            let error = CliOutput::of(&output.unwrap()).stderr(64);
            assert!(error.contains(hint), "{args:?}: {error}");
        }
    }
}
