//! Helpers that run the tool and query Redis.

use std::{
    fs::File,
    io::{Read, Write},
    os::unix::fs::OpenOptionsExt,
    process::{Child, Command, Output, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::{
    fs::OFlags,
    process::{Pid, Signal, kill_process},
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
    termios::{Winsize, tcsetwinsize},
};
use serde_json::Value;
use streamlane::{
    Message, Streams,
    config::OnError,
    testing::{PrivateServer, Reply},
};

pub(crate) const DEAD_LETTERS: &str = "re:d:{lost}:billing";
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Polls a condition until it holds or the timeout elapses. Returns whether it held.
///
/// It backs off more than the library's function, because many conditions here run the tool or fetch a page.
pub(crate) fn eventually(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    streamlane::testing::eventually(timeout, || {
        thread::sleep((start.elapsed() / 2).min(Duration::from_millis(250)));
        condition()
    })
}

/// Builds a `streamlane` command with empty stdin.
pub(crate) fn program(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_streamlane"));
    command.env("TERM", "xterm").args(args).stdin(Stdio::null());
    command
}

/// Returns whether `redis-cli` is installed. If not, reports that a test is skipped, or fails in CI.
pub(crate) fn has_redis_cli() -> bool {
    has_program("redis-cli")
}

/// Like [`has_redis_cli`], for `openssl`.
pub(crate) fn has_openssl() -> bool {
    has_program("openssl")
}

fn has_program(name: &str) -> bool {
    let is_installed = Command::new(name).arg("--version").output().is_ok();
    if !is_installed {
        crate::harness::not_installed(name);
    }
    is_installed
}

pub(crate) fn server() -> PrivateServer {
    let builder = PrivateServer::builder().config("save 3600 1");
    builder.start().unwrap()
}

/// The exit status and output of one run.
#[derive(Debug)]
pub(crate) struct CliOutput {
    pub(crate) status: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl CliOutput {
    pub(crate) fn of(output: &Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        Self {
            status: output.status.code().unwrap(),
            out: text(&output.stdout),
            err: text(&output.stderr),
        }
    }

    /// Asserts that stderr is exactly this line, then clears it.
    #[track_caller]
    pub(crate) fn expect_stderr(mut self, expected: &str) -> Self {
        assert_eq!(self.err, format!("{expected}\n"), "{self:?}");
        self.err.clear();
        self
    }

    /// Asserts the exit status and an empty stderr, and returns stdout.
    #[track_caller]
    pub(crate) fn stdout(self, status: i32) -> String {
        assert_eq!((self.status, &*self.err), (status, ""), "{self:?}");
        self.out
    }

    /// Like [`stdout`](Self::stdout), but parses each line as JSON.
    #[track_caller]
    pub(crate) fn objects(self, status: i32) -> Vec<Value> {
        let out = self.stdout(status);
        let object = |line| serde_json::from_str(line).unwrap();
        out.lines().map(object).collect()
    }

    /// Like [`objects`](Self::objects), but expects exactly one line.
    #[track_caller]
    pub(crate) fn object(self, status: i32) -> Value {
        let mut objects = self.objects(status);
        assert_eq!(objects.len(), 1, "{objects:?}");
        objects.remove(0)
    }

    /// Asserts the exit status and an empty stdout, and returns stderr.
    #[track_caller]
    pub(crate) fn stderr(self, status: i32) -> String {
        assert_eq!((self.status, &*self.out), (status, ""), "{self:?}");
        self.err
    }
}

/// Runs the tool against a server.
pub(crate) fn run(server: &PrivateServer, args: &[&str]) -> CliOutput {
    CliOutput::of(&program_for(server, args).output().unwrap())
}

/// Runs the tool against a server with `input` on stdin.
pub(crate) fn run_with(server: &PrivateServer, args: &[&str], input: &[u8]) -> CliOutput {
    let mut child = program_for(server, args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();

    // The tool may exit before reading all input; callers check its output.
    let _ = stdin.write_all(input);
    drop(stdin);
    CliOutput::of(&child.wait_with_output().unwrap())
}

pub(crate) fn program_for(server: &PrivateServer, args: &[&str]) -> Command {
    let mut command = program(args);
    command.args(["--url", &server.url()]);
    command
}

/// Runs a space-separated Redis command.
pub(crate) fn query(server: &PrivateServer, command: &str) -> Reply {
    let words: Vec<_> = command.split(' ').collect();
    let mut client = server.client().unwrap();
    client.set_timeout(2 * TIMEOUT).unwrap();
    client.command(&words).unwrap()
}

pub(crate) fn number(server: &PrivateServer, command: &str) -> i64 {
    query(server, command).int().unwrap()
}

/// The ids of all entries of a stream.
pub(crate) fn ids(server: &PrivateServer, stream: &str) -> Vec<String> {
    let entries = query(server, &format!("XRANGE {stream} - +"));
    let id = |entry: &Reply| entry.items()[0].text();
    entries.items().iter().map(id).collect()
}

/// Returns the fields of one entry.
pub(crate) fn fields(server: &PrivateServer, stream: &str, id: &str) -> Vec<(String, String)> {
    let entries = query(server, &format!("XRANGE {stream} {id} {id}"));
    let fields = entries.items()[0].items()[1].items();
    let pairs = fields.chunks(2).map(|p| (p[0].text(), p[1].text()));
    pairs.collect()
}

/// Creates only the topic metadata, as another client would.
pub(crate) fn topic(server: &PrivateServer, name: &str, partitions: u32) {
    query(
        server,
        &format!("HSET re:m:{{{name}}} partitions {partitions} v 1"),
    );
}

/// Creates a topic and publishes numbered messages with the keys `k0` to `k9`.
pub(crate) fn seed_topic(
    server: &PrivateServer,
    topic: &str,
    partitions: u32,
    messages: u32,
) -> Streams {
    let settings = streamlane::Settings::default()
        .url(server.url())
        .with_topic(
            topic,
            streamlane::config::TopicSettings::default()
                .partitions(partitions)
                .max_len(1_000_000),
        );
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher(topic).unwrap();
    for n in 0..messages {
        let key = format!("k{}", n % 10);
        let body = n.to_string();
        publisher.publish(&key, "T", body).unwrap();
    }
    streams
}

/// Creates a topic with one partition, and adds messages in one round trip.
pub(crate) fn fill_topic(server: &PrivateServer, topic: &str, messages: u32) -> Streams {
    let streams = seed_topic(server, topic, 1, 0);
    let settings = streams.settings().topic(topic);
    streams.admin().create(topic, settings).unwrap();
    let fill = "for n = 1, ARGV[1] do redis.call('XADD', KEYS[1], '*', 'b', n, 't', 'T') end";
    let key = format!("re:s:{{{topic}}}:0");
    let count = messages.to_string();
    server.command(&["EVAL", fill, "1", &key, &count]).unwrap();
    streams
}

/// Sends `SIGINT`.
pub(crate) fn interrupt(child: &Child) {
    kill_process(Pid::from_child(child), Signal::INT).unwrap();
}

/// A pseudoterminal.
pub(crate) struct Terminal {
    controller: File,
    device: File,
}

impl Terminal {
    pub(crate) fn new() -> Self {
        let controller = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&controller).unwrap();
        unlockpt(&controller).unwrap();
        let size = Winsize {
            ws_row: 24,
            ws_col: 80,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        tcsetwinsize(&controller, size).unwrap();
        let name = ptsname(&controller, Vec::new()).unwrap();

        // Do not make it the controlling terminal of the test process.
        let device = File::options()
            .custom_flags(OFlags::NOCTTY.bits().cast_signed())
            .read(true)
            .write(true)
            .open(name.to_str().unwrap())
            .unwrap();
        Self {
            device,
            controller: File::from(controller),
        }
    }

    /// Returns a handle for the child process.
    pub(crate) fn stdio(&self) -> Stdio {
        self.device.try_clone().unwrap().into()
    }

    pub(crate) fn type_line(&self, line: &str) {
        writeln!(&self.controller, "{line}").unwrap();
    }

    /// Reads output until it contains the given text or the terminal closes.
    pub(crate) fn read_until(&self, words: &str) -> String {
        let mut seen = String::new();
        let mut buf = [0; 4096];
        while !seen.contains(words) {
            match (&self.controller).read(&mut buf) {
                Ok(n) if n > 0 => seen += &String::from_utf8_lossy(&buf[..n]),
                _ => break,
            }
        }
        seen
    }
}

/// Creates a single-partition topic and dead-letters its `n` messages.
pub(crate) fn with_dead_letters(n: u32) -> PrivateServer {
    let server = server();
    dead_letter_all(&seed_topic(&server, "lost", 1, n), &server, n);
    server
}

/// Runs a consumer that dead-letters every message.
pub(crate) fn dead_letter_all(streams: &Streams, server: &PrivateServer, messages: u32) {
    let consumer = streams
        .consumer("lost")
        .name("billing")
        .on_error(OnError::DeadLetter)
        .retries(0)
        .handler_factory(|_| |_: &Message<'_>| Err("no such\taccount".into()))
        .start()
        .unwrap();
    let all_stored = || number(server, &format!("XLEN {DEAD_LETTERS}")) == i64::from(messages);
    assert!(eventually(TIMEOUT, all_stored));
    drop(consumer);
}
