//! Settings and names as people type them, their limits, and the commands that are suggested for them.

use std::{
    fs,
    io::Write,
    process::{Command, Stdio},
    sync::mpsc,
};

use streamlane::{
    ErrorKind, Settings, Streams,
    config::{Delivery, TopicSettings},
    testing::{Aof, PrivateServer, TestConsumer},
};

use crate::{certificates::Pki, input::utf16, support::*};

#[test]
fn ambiguous_arguments_are_refused_and_delete_nothing() {
    let server = PrivateServer::builder().tcp().start().unwrap();
    drop(seed_topic(&server, "t", 1, 3));
    for line in [
        "trim t --older-than 0,001s --discard --yes",
        "trim t --older-than PT0,001S --discard --yes",
        "trim t --max-len 1,000 --discard --yes",
        "reset t c --to 1,200s --yes",
        "topics alter t --retention 1,200m --yes",
        "topics alter t --max-backlog-bytes 1,024MiB --yes",
        "topics alter t --max-backlog-bytes 4.096B --yes",
    ] {
        let args: Vec<_> = line.split(' ').collect();
        let error = run(&server, &args).stderr(64);
        assert!(error.contains("invalid value"), "{line}: {error}");
    }
    assert_eq!(number(&server, "XLEN re:s:{t}:0"), 3);
}

#[test]
fn unknown_connection_option_is_refused() {
    let server = PrivateServer::builder().tcp().start().unwrap();
    let url = format!("127.0.0.1:{},database=5", server.port());
    let output = program(&["topics", "create", "t", "--url", &url]).output();
    let output = CliOutput::of(&output.unwrap());
    assert!(output.err.contains("defaultDatabase"), "{output:?}");
    assert_eq!(number(&server, "DBSIZE"), 0);
}

#[test]
fn settings_file_is_refused_with_its_cause() {
    let server = server();
    let nested = |tables: usize, keys: usize| {
        let open = format!("{} = {{ ", vec!["a"; keys].join("."));
        format!(
            "{}b = 1{}\n[streamlane]",
            open.repeat(tables),
            " }".repeat(tables)
        )
    };
    let file = server.dir().join("settings.toml");
    let list = |path: &str| run(&server, &["topics", "list", "--settings", path]);
    let list_with = |bytes: &[u8]| {
        fs::write(&file, bytes).unwrap();
        list(file.to_str().unwrap())
    };

    for (bytes, expected) in [
        (nested(70, 70).as_bytes(), "nesting limit of 64"),
        (nested(79, 79).as_bytes(), "nesting limit of 64"),
        (
            format!("{}\n?", nested(79, 79)).as_bytes(),
            "invalid TOML in line 3",
        ),
        (nested(8, 8).as_bytes(), "nesting limit of 64"),
        (nested(10_000, 1).as_bytes(), "invalid TOML in line 1"),
        (b"key_prefix = 1.10", "quote the value"),
        (b"\n# caf\xe9", "line 2 is not UTF-8"),
        (b"\xff\xfe\n\0\0\xd8", "line 2 is not UTF-16LE"),
    ] {
        let error = list_with(bytes).stderr(64);
        assert!(error.contains(expected), "{expected}: {error}");
    }
    assert!(list("/dev/zero").stderr(64).contains("limit of 16MiB"));

    list_with(nested(9, 7).as_bytes()).stdout(0);
}

/// Returns `text` in the encodings with a byte order mark, as Windows programs save it.
fn saved_on_windows(text: &str) -> [Vec<u8>; 3] {
    let text = text.replace('\n', "\r\n");
    [
        format!("\u{feff}{text}").into_bytes(),
        utf16(&text, u16::to_le_bytes),
        utf16(&text, u16::to_be_bytes),
    ]
}

#[test]
fn encoding_of_a_settings_file_does_not_change_the_result() {
    let server = server();
    run(&server, &["topics", "create", "t", "--key-prefix", "ü🚀:"]).stdout(0);
    let file = server.dir().join("settings");
    let describe = [
        "topics",
        "describe",
        "t",
        "--settings",
        file.to_str().unwrap(),
    ];
    for bytes in saved_on_windows("# Büro\nkey_prefix = 'ü🚀:'\n") {
        fs::write(&file, bytes).unwrap();
        run(&server, &describe).stdout(0);
    }

    let json = "// Büro\n{ \"Streams\": { \"Consumer\": \"ü🚀\" } }\n";
    for bytes in saved_on_windows(json) {
        fs::write(&file, bytes).unwrap();
        let imported = Settings::import_redis_events(&file).unwrap();
        assert_eq!(imported.consumer_name.as_deref(), Some("ü🚀"));
    }
}

#[test]
fn pem_files_may_have_a_byte_order_mark_but_no_endless_size() {
    let builder = Pki::new().server_for(&["db.test"], 2999);
    let server = builder.config("tls-auth-clients yes").start().unwrap();
    let url = server.tcp_url() + "?sslHost=db.test";
    let list = |ca| {
        let mut command = program(&["topics", "list", "--url", &url, "--tls-ca", ca]);
        command.args([
            "--tls-certificate=saved-certificate.pem",
            "--tls-key=saved-key.pem",
        ]);
        CliOutput::of(&command.current_dir(server.dir()).output().unwrap())
    };
    for encoding in 0..4 {
        for name in ["ca.pem", "certificate.pem", "key.pem"] {
            let text = fs::read_to_string(server.dir().join(name)).unwrap();
            let mut files = saved_on_windows(&text).to_vec();
            files.push([b"friendlyName: B\xfcro\n", text.as_bytes()].concat());
            fs::write(server.dir().join(format!("saved-{name}")), &files[encoding]).unwrap();
        }
        list("saved-ca.pem").stdout(0);
    }
    assert!(list("/dev/zero").err.contains("limit of 16MiB"));
}

#[test]
fn long_topic_name_is_refused_before_any_write() {
    let server = server();
    query(&server, "XADD cdc * value 1");
    // The limit counts bytes.
    for name in ["x".repeat(1025), "ü".repeat(513), "x".repeat(100_000)] {
        for args in [
            &["topics", "create", &name][..],
            &["topics", "create", &name, "--stream-keys", "cdc"],
            &["publish", &name, "--create", "--type", "T", "body"],
        ] {
            assert!(run(&server, args).stderr(64).contains("the limit is 1024"));
        }

        let streams = Streams::connect(server.url()).unwrap();
        let publish = || streams.publisher(&name)?.publish("k", "T", "body");
        let consumer = streams.consumer(&name).name("c").handler(|_| Ok(()));
        for e in [publish().unwrap_err(), consumer.start().unwrap_err()] {
            assert_eq!(e.kind(), ErrorKind::Argument);
        }
    }
    assert_eq!(number(&server, "DBSIZE"), 1);

    run(&server, &["topics", "create", &"x".repeat(1024)]).stdout(0);
}

#[test]
fn long_name_is_refused_for_a_new_consumer() {
    let server = server();
    let streams = Streams::connect(server.url()).unwrap();
    let consumer = |topic, name: &str| streams.consumer(topic).name(name).handler(|_| Ok(()));
    let longest = "x".repeat(1024);
    let publisher = streams.publisher("t").unwrap();
    publisher.publish("k", "T", "body").unwrap();
    let first = consumer("t", &longest).start().unwrap();
    first.drain(TIMEOUT).unwrap();

    // The limit counts bytes.
    for name in ["x".repeat(1025), "ü".repeat(513), "x".repeat(100_000)] {
        for args in [
            &["consumers", "copy", "t", &longest, &name][..],
            &["reset", "t", &name, "--to", "start", "--create", "--yes"],
        ] {
            assert!(run(&server, args).stderr(64).contains("the limit is 1024"));
        }
        for e in [
            consumer("t", &name).start().unwrap_err(),
            consumer("new", &name).start().unwrap_err(),
            TestConsumer::new("t", |c| c.name(&name).handler(|_| Ok(()))).unwrap_err(),
        ] {
            assert_eq!(e.kind(), ErrorKind::Config);
            assert!(e.to_string().contains("the limit is 1024"));
        }
    }
    assert_eq!(number(&server, "HLEN re:c:{t}"), 1);
    assert_eq!(number(&server, "EXISTS re:m:{new}"), 0);
}

#[test]
fn stored_consumer_with_a_long_name_keeps_working() {
    let name = "x".repeat(2000);
    let positions = format!("HSET re:p:{{t}}:{name} 0 0-0");
    let group = format!("XGROUP CREATE re:s:{{t}}:0 {name} 0");
    let registered = format!("HSET re:c:{{t}} {name} positions");
    for (stored, delivery) in [
        (positions, Delivery::Ordered),
        (group, Delivery::WorkQueue),
        (registered, Delivery::Ordered),
    ] {
        let server = server();
        run(&server, &["topics", "create", "t", "--partitions", "1"]).stdout(0);
        run(&server, &["publish", "t", "--type", "T", "body"]).stdout(0);
        query(&server, &stored);

        let streams = Streams::connect(server.url()).unwrap();
        let (sender, received) = mpsc::channel();
        let consumer = streams.consumer("t").name(&name).delivery(delivery);
        let consumer = consumer.handler(move |_| Ok(sender.send(())?));
        consumer.start().unwrap().drain(TIMEOUT).unwrap();
        assert_eq!(received.try_iter().count(), 1);

        let reset = ["reset", "t", &name, "--to", "end", "--create", "--yes"];
        run(&server, &reset).stdout(0);
    }
}

#[test]
fn preview_shows_the_release_threshold_only_where_it_applies() {
    let server = server();
    run(&server, &["topics", "create", "t"]).stdout(0);
    for (options, is_shown) in [
        ("--retention 1h --max-len 50", false),
        ("--retention 1h --trim none", false),
        ("--retention 1h --max-len 50 --when-full drop_oldest", true),
        ("--when-full drop_oldest", false),
    ] {
        let line = format!("topics alter t --dry-run {options}");
        let preview = run(&server, &Vec::from_iter(line.split(' '))).stdout(0);
        assert_eq!(preview.contains("clamp_release"), is_shown, "{preview}");
    }
}

#[test]
fn stored_topic_with_a_long_name_keeps_working() {
    for keys in [&["m:{T}", "s:{T}:0"][..], &["s:{T}:0"]] {
        let server = server();
        let name = "x".repeat(2000);
        run(&server, &["topics", "create", "T", "--partitions", "1"]).stdout(0);
        for key in keys {
            query(
                &server,
                &format!("COPY re:{key} re:{}", key.replace('T', &name)),
            );
        }
        run(&server, &["topics", "delete", "T", "--yes"]).stdout(0);

        let streams = Streams::connect(server.url()).unwrap();
        streams
            .publisher(&name)
            .unwrap()
            .publish("k", "T", "body")
            .unwrap();
        let consumer = streams.consumer(&name).name("c").handler(|_| Ok(()));
        consumer.start().unwrap().drain(TIMEOUT).unwrap();
        drop(streams);

        assert!(
            run(&server, &["topics", "list", "--json"])
                .stdout(0)
                .contains(&name)
        );
        run(
            &server,
            &["topics", "delete", &name, "--yes", "--discard", "--force"],
        )
        .stdout(0);
        assert_eq!(number(&server, &format!("EXISTS re:s:{{{name}}}:0")), 0);
    }
}

/// Enters a line at the prompt of `redis-cli`, and returns the reply.
fn enter(server: &PrivateServer, line: &str) -> String {
    let mut cli = Command::new("redis-cli");
    cli.arg("-s").arg(server.socket_path());
    let mut child = cli
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    writeln!(child.stdin.take().unwrap(), "{line}").unwrap();
    let reply = child.wait_with_output().unwrap().stdout;
    String::from_utf8(reply).unwrap().trim().into()
}

/// Returns the part of `text` from `start` to before `end`.
fn excerpt<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let rest = &text[text.find(start).expect(text)..];
    &rest[..rest.find(end).expect(text)]
}

const AWKWARD_NAMES: [&str; 6] = ["new orders", "it's", r#"a"b"#, "$HOME", r"a\n", "büro"];

#[test]
fn commands_of_doctor_run_as_pasted() {
    if !has_redis_cli() {
        return;
    }
    let builder = PrivateServer::builder().aof(Aof::EverySecond);
    let server = builder.start().unwrap();
    for name in AWKWARD_NAMES {
        run(&server, &["topics", "create", name]).stdout(0);
        let key = format!("re:s:{{{name}}}:0");
        server.command(&["EXPIRE", &key, "3600"]).unwrap();
        let positions = format!("re:p:{{{name}}}:billing");
        server.command(&["HSET", &positions, "0", "1-0"]).unwrap();
    }

    let doctor = || run(&server, &[&["doctor"][..], &AWKWARD_NAMES].concat());
    for line in doctor().stdout(1).lines() {
        if line.contains("PERSIST") {
            assert_eq!(
                enter(&server, excerpt(line, "PERSIST", "` in")),
                "1",
                "{line}"
            );
        } else if let Some((_, args)) = line.split_once("-> streamlane ") {
            let share = format!("\"$0\" --yes {args}");
            let mut shell = Command::new("sh");
            shell.args(["-c", &share, env!("CARGO_BIN_EXE_streamlane")]);
            CliOutput::of(&shell.output().unwrap()).stdout(0);
        }
    }
    assert!(!doctor().stdout(0).contains("billing"));

    let user = r#"it's"$x"#;
    query(&server, &format!("ACL SETUSER {user} on ~* +@all -xadd"));
    let text = run(&server, &["doctor", "büro", "--user", user]).out;
    assert_eq!(
        enter(&server, excerpt(&text, "ACL SETUSER", " and allow")),
        "OK",
        "{text}"
    );
    let reply = query(&server, &format!("ACL DRYRUN {user} XADD k * a 1"));
    assert_eq!(reply.text(), "OK");
}

#[test]
fn rules_in_a_permission_error_run_as_pasted() {
    if !has_redis_cli() {
        return;
    }
    let server = server();
    let url = format!("{}?user=app&pass=pw", server.url());
    for name in AWKWARD_NAMES {
        query(&server, "ACL SETUSER app reset on >pw");
        let settings = Settings::default()
            .url(&url)
            .with_topic(name, TopicSettings::default());
        let publish = || {
            Streams::open(settings.clone())?
                .publisher(name)?
                .publish("k", "T", "body")
        };

        let error = publish().unwrap_err().to_string();
        let (_, rules) = error.split_once("ACL SETUSER <user>").expect(&error);
        assert_eq!(
            enter(&server, &format!("ACL SETUSER app{rules}")),
            "OK",
            "{error}"
        );
        publish().unwrap();
    }
}
