//! Checks the guide against the library: the names of settings, the architecture page, the tutorial and the page about
//! formats.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::{LazyLock, mpsc},
    time::Duration,
};

use streamlane::{Record, Settings, Streams, config::TopicSettings, testing::PrivateServer};
use syn::{ImplItem, ItemImpl, ItemTrait, TraitItem, Type, visit::Visit};

const ARCHITECTURE: &str = include_str!("../../.github/ARCHITECTURE.md");
const FORMATS: &str = include_str!("../../src/docs/formats.md");
const IMPORT: &str = include_str!("../../src/config/redis_events/import.md");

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

/// Collects `Owner::method` for each method of an `impl` block or a trait.
#[derive(Default)]
struct Methods(BTreeSet<String>);

impl Visit<'_> for Methods {
    fn visit_item_impl(&mut self, block: &ItemImpl) {
        let Type::Path(owner) = &*block.self_ty else {
            return;
        };
        let owner = &owner.path.segments.last().unwrap().ident;
        for item in &block.items {
            if let ImplItem::Fn(method) = item {
                self.0.insert(format!("{owner}::{}", method.sig.ident));
            }
        }
    }

    fn visit_item_trait(&mut self, owner: &ItemTrait) {
        for item in &owner.items {
            if let TraitItem::Fn(method) = item {
                self.0
                    .insert(format!("{}::{}", owner.ident, method.sig.ident));
            }
        }
    }
}

/// Returns whether `src` declares the method `name`, such as `Publisher::send`. It can be private.
fn is_method(name: &str) -> bool {
    static METHODS: LazyLock<Methods> = LazyLock::new(|| {
        let mut methods = Methods::default();
        for (_, code) in sources("rs") {
            methods.visit_file(&syn::parse_file(&code).unwrap());
        }
        methods
    });
    METHODS.0.contains(name)
}

#[test]
fn architecture_page_names_only_existing_methods() {
    let mentioned: Vec<_> = code_spans(ARCHITECTURE)
        .filter(|span| span.starts_with(char::is_uppercase) && span.contains("::"))
        .collect();
    assert!(mentioned.len() > 15, "{mentioned:?}");

    for name in mentioned {
        assert!(is_method(name), "{name} does not exist");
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
        if name.contains("::") {
            return is_method(name);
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
    ["python3", "/usr/bin/python3"].into_iter().find(|python| {
        let import = Command::new(python)
            .args(["-c", "import redis, xxhash"])
            .output();
        import.is_ok_and(|output| output.status.success())
    })
}

#[test]
fn vectors_and_python_client_of_the_guide_match_the_library() {
    echo_with_python(false);
    echo_with_python(true);
}

fn echo_with_python(keeps_latest: bool) {
    let server = PrivateServer::start().unwrap();
    let topic = || TopicSettings::default().partitions(12);
    let settings = Settings::default()
        .url(server.url())
        .with_topic("requests", topic())
        .with_topic("replies", topic().keep_latest(keeps_latest));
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
        crate::not_run::not_installed("python3 with redis and xxhash");
        return;
    };

    let client = FORMATS.split("```python").nth(1).unwrap();
    let program = client.split("```").next().unwrap().to_owned() + PYTHON_ECHO;

    let folder = server.socket_path().with_file_name("");
    fs::write(
        folder.join("append.lua"),
        streamlane::publisher::append_script(),
    )
    .unwrap();

    // If a message is missing, the server stops at the end of the test, and the client then fails.
    let mut echo = Command::new(python)
        .current_dir(folder)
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

    if keeps_latest {
        // The stream no longer has the values, so the script must have stored them.
        let table = streams.latest_reader("replies").unwrap();
        for (key, partition, _, body, headers) in sent {
            let stream = format!("re:s:{{replies}}:{partition}");
            server.command(&["XTRIM", &stream, "MAXLEN", "0"]).unwrap();
            let found = table.get(key).unwrap().unwrap();
            assert_eq!((found.body, found.headers), (body, headers));
        }
    }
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
