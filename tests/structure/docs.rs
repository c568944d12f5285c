//! Checks the guide against the library: log events, the names of settings, the architecture page, the tutorial and
//! the page about formats.

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    sync::mpsc,
    time::Duration,
};

use streamlane::{Record, Settings, Streams, config::TopicSettings, testing::PrivateServer};

const ARCHITECTURE: &str = include_str!("../../.github/ARCHITECTURE.md");
const FORMATS: &str = include_str!("../../src/docs/formats.md");
const IMPORT: &str = include_str!("../../src/config/redis_events/import.md");
const LOG_EVENTS: &str = include_str!("../../src/base/log_events.md");

/// Calls whose message, including its event name, is formatted elsewhere.
const PREFORMATTED: [&str; 1] = [r#"log::warn!("{warning}")"#];

/// Returns the path and contents of every file in `src` with the extension `kind`.
pub(crate) fn sources(kind: &str) -> Vec<(PathBuf, String)> {
    let mut pending = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src")];
    let mut files = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == kind) {
            let code = fs::read_to_string(&path).unwrap();
            files.push((path, code));
        }
    }

    files
}

fn event_names(code: &str) -> impl Iterator<Item = &str> {
    code.split("event=")
        .skip(1)
        .filter_map(|rest| {
            rest.split(|c: char| !c.is_alphanumeric() && c != '_')
                .next()
        })
        .filter(|name| !name.is_empty())
}

fn events_in_source() -> BTreeSet<String> {
    sources("rs")
        .iter()
        .flat_map(|(_, code)| event_names(code))
        .map(String::from)
        .collect()
}

fn documented_events() -> BTreeSet<String> {
    LOG_EVENTS
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next())
        .map(String::from)
        .collect()
}

/// Returns the macro call at the start of `code`, up to its closing parenthesis.
fn macro_call(code: &str) -> &str {
    let mut depth = 0;
    let mut in_string = false;
    let mut chars = code.char_indices();
    while let Some((index, c)) = chars.next() {
        match c {
            '\\' => _ = chars.next(),
            '"' => in_string = !in_string,
            _ if in_string => {}
            '(' => depth += 1,
            ')' if depth == 1 => return &code[..=index],
            ')' => depth -= 1,
            _ => {}
        }
    }
    panic!("unterminated macro call: {code:.80}");
}

#[test]
fn every_event_is_documented() {
    let missing = &events_in_source() - &documented_events();
    assert!(missing.is_empty(), "add to log_events.md: {missing:?}");
}

#[test]
fn every_documented_event_exists() {
    let stale = &documented_events() - &events_in_source();
    assert!(stale.is_empty(), "remove from log_events.md: {stale:?}");
}

#[test]
fn every_warning_and_error_has_an_event_name() {
    let mut calls = 0;
    let mut unnamed = Vec::new();
    for (path, code) in sources("rs") {
        for name in [
            "log::warn!(",
            "log::error!(",
            "log::warn_throttled!(",
            "log::error_throttled!(",
            "log::throttled!(",
        ] {
            for (start, _) in code.match_indices(name) {
                calls += 1;
                let call = macro_call(&code[start..]);
                if call.ends_with("$($args)+)") || call.contains("Level::Info") {
                    continue; // The definition of another log macro, or no warning.
                }
                if event_names(call).next().is_none() && !PREFORMATTED.contains(&call) {
                    let line = code[..=start].lines().count();
                    unnamed.push(format!("{}:{line}", path.display()));
                }
            }
        }
    }
    assert!(calls > 50, "found only {calls} log calls");
    assert!(unnamed.is_empty(), "no event name: {unnamed:#?}");
}

#[test]
fn only_the_importer_and_its_guide_have_the_setting_names_of_redis_events() {
    // Words that are also Rust types or plain English are left out.
    let table = include_str!("../../src/config/redis_events/names.rs");
    let rows = table
        .lines()
        .filter_map(|line| line.strip_prefix("    (\"")?.split('"').next());
    let is_compound = |name: &&str| name.matches(char::is_uppercase).count() > 1;
    let types = [
        "ConnectionString",
        "DropOldest",
        "MaxLen",
        "OnError",
        "StartFrom",
    ];
    let mut names: Vec<_> = rows
        .filter(is_compound)
        .filter(|name| !types.contains(name))
        .collect();
    assert!(names.len() > 30, "{names:?}");

    names.extend([
        "ASPNETCORE",
        "DOTNET_",
        "STREAMS_",
        "Streams__",
        "Streams:Topics",
    ]);

    let readme = ("README.md".into(), include_str!("../../README.md").into());
    let mut found = Vec::new();
    for (path, text) in [sources("rs"), sources("md"), vec![readme]].concat() {
        let is_about_them = |part| part == "redis_events" || part == "formats.md";
        if !path.iter().any(is_about_them) {
            let mentioned = names.iter().filter(|name| text.contains(**name));
            found.extend(mentioned.map(|name| format!("{}: {name}", path.display())));
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}

/// Returns the inline code of a Markdown page.
fn code_spans(page: &str) -> impl Iterator<Item = &str> {
    let prose = page.split("```").step_by(2);
    prose.flat_map(|text| text.split('`').skip(1).step_by(2))
}

#[test]
fn architecture_page_names_only_existing_files() {
    let files = [sources("rs"), sources("lua")].concat();
    let mentioned: Vec<_> = code_spans(ARCHITECTURE)
        .filter(|span| span.contains(['/', '.']) && !span.contains("::"))
        .collect();
    assert!(mentioned.len() > 50, "{mentioned:?}");

    for name in mentioned {
        // The page omits leading folders.
        let is_in_src = files
            .iter()
            .flat_map(|(path, _)| path.ancestors())
            .any(|path| path.ends_with(name));
        assert!(
            is_in_src || Path::new(name).exists(),
            "{name} does not exist"
        );
    }
}

/// Returns whether an `impl` or `trait` block for `owner` declares `method`. Relies on rustfmt's indentation.
fn declares_method(code: &str, owner: &str, method: &str) -> bool {
    let mut is_in_block = false;
    for line in code.lines() {
        let words: Vec<_> = line
            .split(|c: char| !c.is_alphanumeric() && c != '_')
            .collect();
        if line.starts_with("impl") || (line.starts_with("pub") && words.contains(&"trait")) {
            is_in_block = words.contains(&owner);
        } else if line == "}" {
            is_in_block = false;
        } else if is_in_block && words.windows(2).any(|pair| pair == ["fn", method]) {
            return true;
        }
    }
    false
}

#[test]
fn architecture_page_names_only_existing_methods() {
    let files = sources("rs");
    let mentioned: Vec<_> = code_spans(ARCHITECTURE)
        .filter(|span| span.starts_with(char::is_uppercase))
        .filter_map(|span| span.split_once("::"))
        .collect();
    assert!(mentioned.len() > 15, "{mentioned:?}");

    for (owner, method) in mentioned {
        let exists = files
            .iter()
            .any(|(_, code)| code.contains(owner) && declares_method(code, owner, method));
        assert!(exists, "{owner}::{method} does not exist");
    }
}

/// Returns the inline code in the two columns of each table row in `text`.
fn mapped_names(text: &str) -> impl Iterator<Item = (Vec<&str>, Vec<&str>)> {
    let rows = text.lines().filter_map(|line| line.split_once(" | "));
    rows.map(|(theirs, ours)| (code_spans(theirs).collect(), code_spans(ours).collect()))
}

#[test]
fn migration_tables_map_to_existing_names() {
    let settings = include_str!("../../src/config/keys.md");
    let files = sources("rs");
    let in_source = |test: &dyn Fn(&str) -> bool| files.iter().any(|(_, code)| test(code));

    let (_, maps) = FORMATS.split_once("\n## Kafka").unwrap();
    let rows = mapped_names(maps).chain(mapped_names(IMPORT));
    let names: Vec<_> = rows.flat_map(|row| row.1).collect();
    assert!(names.len() > 100, "{names:?}");

    let exists = |name: &str| {
        if let Some((owner, method)) = name.split_once("::") {
            return in_source(&|code| code.contains(owner) && declares_method(code, owner, method));
        }

        // The help of each command has an example.
        let is_command = name.starts_with("streamlane ")
            && in_source(&|code| code.contains(&format!("  {name}")));
        let is_setting = ["`", "."].map(|start| format!("{start}{name}`"));
        let is_setting = is_setting.iter().any(|text| settings.contains(text));
        let declarations = ["pub fn", "    fn", "pub struct", "pub trait"]
            .map(|kind| ['(', '<', ' ', ':'].map(|end| format!("{kind} {name}{end}")));
        let mut declarations = declarations.iter().flatten();
        is_command || is_setting || declarations.any(|text| in_source(&|code| code.contains(text)))
    };
    let missing: Vec<_> = names.into_iter().filter(|name| !exists(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn migration_tables_map_settings_like_the_importer() {
    let importer = include_str!("../../src/config/redis_events/names.rs");
    let (_, table) = IMPORT.split_once("| RedisEvents setting").unwrap();
    let rows: Vec<_> = mapped_names(table.split("\n\n").next().unwrap()).collect();
    assert!(rows.len() > 15, "{rows:?}");

    for (theirs, ours) in rows {
        for name in theirs {
            let is_imported = |ours: &&str| importer.contains(&format!("({name:?}, {ours:?},"));
            assert!(ours.iter().any(is_imported), "{name} is none of {ours:?}");
        }
    }
}

/// Copies `requests` to `replies`. It fails on one message and starts again, so it must repeat that message.
const PYTHON_ECHO: &str = r#"
import sys
calls = 0
def echo(*message):
    global calls
    calls += 1
    if calls == 2:
        raise KeyError
    publish("replies", *message)
    if calls > int(sys.argv[1]):
        sys.exit()
try:
    consume("requests", "echo", echo)
except KeyError:
    consume("requests", "echo", echo)
"#;

struct PartitionVector {
    key: &'static str,
    hash: u64,
    partition: u32,
}

/// Returns the test vectors in the guide.
fn partition_vectors() -> Vec<PartitionVector> {
    let row = |line: &'static str| {
        let mut cells = line.split('|').map(|cell| cell.trim().trim_matches('`'));
        let key = cells.nth(1)?;
        let hash = u64::from_str_radix(cells.next()?, 16).ok()?;
        let partition = cells.next()?.parse().ok()?;
        Some(PartitionVector {
            key,
            hash,
            partition,
        })
    };
    FORMATS.lines().filter_map(row).collect()
}

/// Returns an interpreter that has the packages. Debian installs them only for its own.
fn python() -> Option<&'static str> {
    let found = ["python3", "/usr/bin/python3"].into_iter().find(|python| {
        let import = Command::new(python)
            .args(["-c", "import redis, xxhash"])
            .output();
        import.is_ok_and(|output| output.status.success())
    });
    let is_ci = env::var("CI").as_deref() == Ok("true");
    assert!(
        found.is_some() || !is_ci,
        "CI requires python3 with redis and xxhash"
    );
    found
}

#[test]
fn vectors_and_python_client_of_the_guide_match_the_library() {
    let server = PrivateServer::start().unwrap();
    let topic = || TopicSettings::default().partitions(12);
    let settings = Settings::default()
        .url(server.url())
        .with_topic("requests", topic())
        .with_topic("replies", topic());
    let streams = Streams::open(settings).unwrap();

    let start = |topic| {
        let (sender, receiver) = mpsc::channel();
        let builder = streams.consumer(topic).name("rust").handler(move |m| {
            let m = m.to_owned();
            Ok(sender.send((m.key, m.partition, m.message_type, m.body, m.headers))?)
        });
        (builder.start().unwrap(), receiver)
    };
    let (_first, requests) = start("requests");
    let (_second, replies) = start("replies");
    let timeout = Duration::from_mins(1);

    let vectors = partition_vectors();
    let mut sent = BTreeSet::new();
    assert_eq!(vectors.len(), 5);

    let publisher = streams.publisher("requests").unwrap();
    for &PartitionVector {
        key,
        hash,
        partition,
    } in &vectors
    {
        assert_eq!(xxhash_rust::xxh3::xxh3_64(key.as_bytes()), hash, "{key}");
        let record = Record::new("Echo", vec![0, 255]).key(key);
        publisher
            .send(&record.header("1:é", key).header("empty", ""))
            .unwrap();
        let message = requests.recv_timeout(timeout).unwrap();
        assert_eq!(message.1, partition, "{key}");
        sent.insert(message);
    }

    let Some(python) = python() else {
        eprintln!("SKIPPED: python3 with redis and xxhash is not installed");
        return;
    };

    let client = FORMATS.split("```python").nth(1).unwrap();
    let program = client.split("```").next().unwrap().to_owned() + PYTHON_ECHO;

    // If a message is missing, the server stops at the end of the test, and the client then fails.
    let mut echo = Command::new(python)
        .args(["-c", &program, &sent.len().to_string()])
        .env(
            "REDIS_URL",
            format!("unix://{}", server.socket_path().display()),
        )
        .spawn()
        .unwrap();

    let received = sent
        .iter()
        .map_while(|_| replies.recv_timeout(timeout).ok());
    assert_eq!(received.collect::<BTreeSet<_>>(), sent);
    assert!(echo.wait().unwrap().success());
}

#[test]
fn tutorial_shows_the_files_of_its_example() {
    let blocks = |language: &str| -> Vec<_> {
        let parts = include_str!("../../src/docs/tutorial.md").split("```");
        parts.filter_map(|p| p.strip_prefix(language)).collect()
    };
    let program = include_str!("../../src/examples/tutorial/main.rs");
    assert_eq!(blocks("rust\n").join("\n"), program);
    let settings = include_str!("../../src/examples/tutorial/meter.toml");
    assert_eq!(blocks("toml\n").last(), Some(&settings));
}
