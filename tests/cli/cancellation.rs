//! Progress display and Ctrl-C handling.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Write},
    os::unix::process::{CommandExt, ExitStatusExt},
    process::{Child, Command, Output, Stdio},
    sync::{Arc, atomic::AtomicBool, mpsc},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use signal_hook::{consts::SIGINT, flag};
use streamlane::testing::PrivateServer;

use crate::{
    proxy::{cutting_proxy, has_arg, intercepting_proxy},
    support::*,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const REPLAY: [&str; 6] = ["dead-letters", "replay", "lost", "billing", "--all", "--to"];

/// Asserts that the process died of `SIGINT`.
#[track_caller]
fn interrupted(output: Output) -> CliOutput {
    assert_eq!(output.status.signal(), Some(SIGINT), "{output:?}");
    CliOutput {
        status: 128 + SIGINT,
        out: String::from_utf8(output.stdout).unwrap(),
        err: String::from_utf8(output.stderr).unwrap(),
    }
}

#[test]
fn ctrl_c_reports_partial_results() {
    const LETTERS: i64 = 400;

    let server = with_dead_letters(LETTERS as u32);
    let slowly = ["everyone", "--yes", "--json", "--rate", "20"];
    let child = program_for(&server, &[&REPLAY[..], &slowly].concat())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let replayed = || number(&server, "XLEN re:s:{lost}:0") - LETTERS;
    assert!(eventually(TIMEOUT, || replayed() >= 5));

    interrupt(&child);
    let output = interrupted(child.wait_with_output().unwrap());
    assert!(output.err.contains("interrupted"), "{output:?}");
    let report: serde_json::Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!(report["replayed"], replayed());
    assert!((5..LETTERS).contains(&replayed()), "{report}");
}

#[test]
fn terminal_shows_progress_and_ctrl_c_aborts_prompt() {
    let server = with_dead_letters(60);
    let terminal = Terminal::new();
    let replay = |more: &[&str]| {
        program_for(&server, &[&REPLAY[..], more].concat())
            .stdin(terminal.stdio())
            .stderr(terminal.stdio())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap()
    };
    let mut prompting = replay(&["everyone"]);
    let prompt = terminal.read_until("[y/N]");
    assert!(prompt.contains("60 dead letter(s)"), "{prompt}");

    interrupt(&prompting);
    assert_eq!(prompting.wait().unwrap().signal(), Some(2));
    assert_eq!(number(&server, "XLEN re:s:{lost}:0"), 60);

    let child = replay(&["everyone", "--yes", "--rate", "5", "--json"]);
    // The progress line is redrawn in place.
    for n in 0..3 {
        let line = terminal.read_until(" of 60 dead letters");
        assert!(
            line.contains("replaying: ") && !line.contains('\n'),
            "{n}: {line:?}"
        );
    }

    interrupt(&child);
    let out = child.wait_with_output().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    let replayed = number(&server, "XLEN re:s:{lost}:0") - 60;
    let ended = (out.status.signal(), &report["replayed"]);
    assert_eq!(ended, (Some(SIGINT), &replayed.into()));
}

#[test]
fn ctrl_c_finishes_a_batch_of_lines_and_ends_a_wait_for_input() {
    for is_sending in [true, false] {
        let server = PrivateServer::builder().tcp().start().unwrap();
        topic(&server, "t", 1);
        let (hold, held) = mpsc::channel();
        let (release, released) = mpsc::channel();
        let proxy = cutting_proxy(&server, move |args| {
            if has_arg(args, "held") {
                hold.send(()).unwrap();
                released.recv_timeout(TIMEOUT).unwrap();
            }
            false
        });

        let mut child = program(&[
            "publish",
            "t",
            "--type",
            "T",
            "--lines",
            "--url",
            &proxy.url(),
        ])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
        let mut input = child.stdin.take().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        input.write_all(b"first\nincomplete").unwrap();
        let mut printed = vec![lines.next().unwrap().unwrap()];

        if is_sending {
            input.write_all(b"\nheld\nlast\n").unwrap();
            held.recv_timeout(TIMEOUT).unwrap();
        }
        interrupt(&child);
        release.send(()).unwrap();

        assert!(eventually(TIMEOUT, || child.try_wait().unwrap().is_some()));
        let output = child.wait_with_output().unwrap();
        printed.extend(lines.map(Result::unwrap));
        assert_eq!(printed, ids(&server, "re:s:{t}:0"));
        let note = interrupted(output).stderr(130);
        let published = if is_sending { "4 lines" } else { "line was" };
        assert!(note.contains(&format!("first {published}")), "{note}");
    }
}

#[test]
fn ctrl_c_reports_the_published_lines_if_more_input_is_ready() {
    const BATCH: usize = 2048;

    // The second batch takes long to read and parse. The proxy holds it until the signal is sent.
    let json = |body, padding| {
        let padding = " ".repeat(padding);
        format!("{{\"type\":\"T\",\"body\":\"{body}\"{padding}}}\n")
    };
    let objects = json("x", 0).repeat(BATCH) + &json("held", 4 << 20);
    let keyed = "k\tx\n".repeat(BATCH) + "k\theld\n";

    for (options, input, is_file) in [
        ("--from-json", &objects, true),
        ("--type T --keyed", &keyed, true),
        ("--type T --keyed", &keyed, false),
    ] {
        let server = PrivateServer::builder().tcp().start().unwrap();
        topic(&server, "t", 1);
        let (release, released) = mpsc::channel::<()>();
        let proxy = cutting_proxy(&server, move |args| {
            if has_arg(args, "held") {
                let _ = released.recv_timeout(TIMEOUT);
            }
            false
        });

        let (pipe, mut writer) = io::pipe().unwrap();
        let stdin = if is_file {
            let path = server.dir().join("input");
            fs::write(&path, input).unwrap();
            Stdio::from(File::open(path).unwrap())
        } else {
            writer.write_all(input.as_bytes()).unwrap();
            Stdio::from(pipe)
        };

        let line = format!("publish t {options} --url {}", proxy.url());
        let mut command = program(&line.split(' ').collect::<Vec<_>>());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.stdin(stdin).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let mut lines = stdout.lines().map(Result::unwrap);
        let mut printed: Vec<_> = lines.by_ref().take(BATCH).collect();

        thread::sleep(Duration::from_millis(20)); // Lets the tool reach the second batch.
        interrupt(&child);
        drop(release);

        printed.extend(lines);
        assert_eq!(printed, ids(&server, "re:s:{t}:0"));
        let note = interrupted(child.wait_with_output().unwrap()).err;
        let count = format!("first {} lines", printed.len());
        assert!(note.contains(&count), "{options}, {is_file}: {note}");
    }
}

/// The state of a command at the time of Ctrl-C.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Phase {
    /// It has printed a line.
    Running,
    /// It has published a line, and waits for the reply for the next one.
    Streaming,
    /// It waits for the reply to its first write.
    Writing,
    /// Like `Writing`, but the reply is an error.
    Failing,
}

/// Commands, with their phase and a part of their stderr.
const COMMANDS: [(&str, Phase, &str); 15] = [
    (
        "publish lost --type T --lines",
        Phase::Streaming,
        "first 2 ",
    ),
    (
        "publish lost --type T --lines",
        Phase::Running,
        "first line ",
    ),
    ("trim lost --max-len 0 --discard", Phase::Writing, STOPPED),
    ("topics delete t --discard", Phase::Writing, STOPPED),
    ("delayed run lost --all", Phase::Writing, STOPPED),
    ("delayed run lost --all", Phase::Failing, "NOREPLICAS"),
    ("state set a k 1", Phase::Writing, STOPPED),
    (DELETE_LETTERS, Phase::Writing, STOPPED),
    (REWIND, Phase::Writing, "already applied"),
    (REWIND, Phase::Failing, "NOREPLICAS"),
    ("pause lost billing", Phase::Writing, ""),
    ("demo --messages 1", Phase::Writing, ""),
    ("tail lost --from start --follow", Phase::Running, ""),
    ("status --watch", Phase::Running, ""),
    ("ui --listen 127.0.0.1:0", Phase::Running, ""),
];
const STOPPED: &str = "interrupted";
const DELETE_LETTERS: &str = "dead-letters delete lost billing --all --discard";
const REWIND: &str = "reset lost billing --to start --repeat --force";

/// Starts each of [`COMMANDS`] through `parent`, and sends `SIGINT` to both, as a terminal does.
fn interrupt_each(parent: &[&str], check: impl Fn(&str, Output)) {
    // If the tests run in the background, their children could otherwise inherit that the signal is ignored.
    flag::register_conditional_default(SIGINT, Arc::new(AtomicBool::new(true))).unwrap();

    for (line, phase, note) in COMMANDS {
        let server = with_dead_letters(1);
        topic(&server, "t", 1);
        query(&server, "XADD re:s:{t}:0 * b x");
        let timer = "publish lost --type T --delay 1h x";
        run(&server, &timer.split(' ').collect::<Vec<_>>()).stdout(0);

        let pause_writes = || query(&server, "CLIENT PAUSE 60000 WRITE");
        let prints_first = matches!(phase, Phase::Running | Phase::Streaming);
        if !prints_first {
            pause_writes();
        }

        let mut command = Command::new(parent[0]);
        command.args(&parent[1..]).process_group(0);
        command.arg(env!("CARGO_BIN_EXE_streamlane"));
        command.args(line.split(' '));
        command.args(["--yes", "--url", &server.url()]);
        command.stdin(Stdio::piped());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut input = child.stdin.take().unwrap();

        if prints_first {
            input.write_all(b"first\n").unwrap();
            let stdout = BufReader::new(child.stdout.as_mut().unwrap());
            stdout.lines().next().unwrap().unwrap();
        }
        if phase == Phase::Streaming {
            pause_writes();
            input.write_all(b"second\n").unwrap();
        }
        if phase != Phase::Running {
            let clients = || query(&server, "INFO clients").text();
            let is_writing = || !clients().contains("\nblocked_clients:0");
            assert!(eventually(TIMEOUT, is_writing), "{line}");
        }
        if phase == Phase::Failing {
            query(&server, "CONFIG SET min-replicas-to-write 1");
        }

        let group = Pid::from_child(&child);
        kill_process_group(group, Signal::INT).unwrap();
        query(&server, "CLIENT UNPAUSE");
        if !eventually(TIMEOUT, || child.try_wait().unwrap().is_some()) {
            kill_process_group(group, Signal::KILL).unwrap();
        }

        let output = child.wait_with_output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains(note), "{line}: {output:?}");
        check(line, output);
    }
}

#[test]
fn ctrl_c_ends_a_script() {
    let script = ["bash", "-c", r#""$@"; exit 0"#, "script"];
    interrupt_each(&script, |line, output| {
        assert_eq!(output.status.signal(), Some(SIGINT), "{line}: {output:?}");
    });
}

#[test]
fn ctrl_c_ends_the_first_process_of_a_container() {
    let unshare = ["unshare", "--user", "--pid", "--fork"];
    let probe = Command::new("unshare")
        .args(&unshare[1..])
        .arg("true")
        .output();
    if !probe.is_ok_and(|probe| probe.status.success()) {
        crate::harness::not_run("unshare cannot create a PID namespace");
        return;
    }

    interrupt_each(&unshare, |line, output| {
        assert_eq!(output.status.code(), Some(130), "{line}: {output:?}");
    });
}

#[test]
fn background_command_of_a_script_ignores_ctrl_c() {
    let server = with_dead_letters(1);
    let mut command = Command::new("sh");
    command.args(["-c", r#"trap '' INT; exec "$@""#, "script"]);
    command.arg(env!("CARGO_BIN_EXE_streamlane"));
    command.args(["tail", "lost", "--from", "start", "--follow"]);
    command.args(["--url", &server.url()]);
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let stdout = BufReader::new(child.stdout.as_mut().unwrap());
    stdout.lines().next().unwrap().unwrap();

    interrupt(&child);
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGTERM));
}

#[test]
fn sigterm_stops_the_dashboard_successfully() {
    let server = server();
    let mut command = program_for(&server, &["ui", "--listen", "127.0.0.1:0"]);
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let stdout = BufReader::new(child.stdout.as_mut().unwrap());
    stdout.lines().next().unwrap().unwrap();

    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert!(child.wait().unwrap().success());
}

const POSITIONS: &str = "HSET re:p:{t}:c 0 6-0 1 6-0";
const GROUPS: &str = "XGROUP CREATE re:s:{t}:0 c 6-0; XGROUP CREATE re:s:{t}:1 c 6-0";

/// Creates the topic `t` with the messages 1-0 to 10-0 in two partitions, and runs commands separated by semicolons.
fn with_two_partitions(setup: &str) -> PrivateServer {
    let server = PrivateServer::builder().tcp().start().unwrap();
    topic(&server, "t", 2);
    for n in 1..=10 {
        query(&server, &format!("XADD re:s:{{t}}:0 {n}-0 b x"));
        query(&server, &format!("XADD re:s:{{t}}:1 {n}-0 b x"));
    }

    for command in setup.split("; ") {
        query(&server, command);
    }
    server
}

/// Resets the consumer `c`. Calls `meanwhile` after the confirmation, while the second partition is counted.
fn reset_while(
    server: &PrivateServer,
    target_ms: u32,
    options: &str,
    meanwhile: impl FnOnce(&mut Child),
) -> Output {
    let (hold, held) = mpsc::channel();
    let (release, released) = mpsc::channel();
    let after_target = format!("{target_ms}-1");
    let proxy = cutting_proxy(server, move |args| {
        // No other request reads from the target to the last ID.
        let count = ["re:s:{t}:1", &after_target, "10-0"];
        if count.iter().all(|word| has_arg(args, word)) && hold.send(()).is_ok() {
            let _ = released.recv_timeout(2 * TIMEOUT);
        }
        false
    });

    let url = proxy.url();
    let line = format!("reset t c --to {target_ms}-0 {options} -y --timeout 2m --url {url}");
    let mut command = program(&line.split(' ').collect::<Vec<_>>());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();

    held.recv_timeout(TIMEOUT).unwrap();
    drop(held);
    meanwhile(&mut child);
    release.send(()).unwrap();
    child.wait_with_output().unwrap()
}

#[test]
fn ctrl_c_while_a_reset_counts_changes_nothing() {
    for progress in [POSITIONS, GROUPS] {
        let server = with_two_partitions(progress);
        let changes = || {
            let info = query(&server, "INFO persistence").text();
            let line = info.lines().find(|line| line.starts_with("rdb_changes"));
            line.unwrap().to_owned()
        };
        let before = changes();

        let output = reset_while(&server, 3, "--repeat", |child| {
            interrupt(child);
            let has_ended = eventually(TIMEOUT, || child.try_wait().unwrap().is_some());
            assert!(has_ended, "{progress}");
        });
        interrupted(output);
        assert_eq!(changes(), before, "{progress}");
    }
}

#[test]
fn new_consumer_holds_back_retention_during_the_count_and_gets_its_positions() {
    let server = with_two_partitions("HSET re:p:{t}:other 0 10-0 1 10-0");
    let output = reset_while(&server, 3, "--create", |child| {
        run(&server, &["trim", "t", "--max-len", "0", "-y"]);
        interrupt(child);
    });

    let note = interrupted(output).err;
    assert!(!note.contains("incomplete"), "{note}");
    for partition in 0..2 {
        let position = query(&server, &format!("HGET re:p:{{t}}:c {partition}")).text();
        assert!(position.starts_with("3-0"), "{position}");
        let length = number(&server, &format!("XLEN re:s:{{t}}:{partition}"));
        assert_eq!(length, 10);
    }
}

#[test]
fn reset_of_a_running_consumer_reports_a_trim_during_the_count() {
    const MEMBER: &str = "11111111-1111-1111-1111-111111111111|pod#00000001";

    let (instance, _) = MEMBER.split_once('|').unwrap();
    let leases = format!("HSET re:o:{{t}}:c i:{instance} {MEMBER} 0 {MEMBER} 1 {MEMBER}");
    let acknowledged = format!("{GROUPS}; XDEL re:s:{{t}}:0 4-0 5-0 6-0");
    for (progress, to, oldest, is_reported) in [
        (POSITIONS, 3, 5, true),
        (POSITIONS, 3, 99, true),
        (POSITIONS, 3, 4, false),
        (GROUPS, 3, 5, true),
        // With `ack_delete`, the consumer itself deletes the messages after its position.
        (GROUPS, 8, 10, false),
        (&acknowledged, 3, 10, false),
    ] {
        let server = with_two_partitions(&format!("{progress}; {leases}"));
        let options = "--repeat --discard --force --json";
        let output = reset_while(&server, to, options, |_| {
            query(&server, &format!("XTRIM re:s:{{t}}:0 MINID {oldest}"));
        });

        let mut output = CliOutput::of(&output);
        let warnings = std::mem::take(&mut output.err);
        let first = output.objects(0).remove(0);
        assert!(first["owner"].is_string() && first["applied"] == true);
        let has_warning = warnings.contains("partition 0 was trimmed past the target");
        assert_eq!(has_warning, is_reported, "{progress}, {to}, {oldest}");
    }
}

#[test]
fn reset_reports_a_trim_while_the_preview_counts() {
    for (progress, to, counted, oldest, is_reported) in [
        (POSITIONS, "3-0", "3-1", 5, true),
        (POSITIONS, "3-0", "3-1", 99, true),
        (POSITIONS, "3-0", "3-1", 4, false),
        (POSITIONS, "8-0", "6-1", 10, true),
        (POSITIONS, "8-0", "6-1", 9, false),
        (GROUPS, "3-0", "3-1", 5, true),
        (GROUPS, "3-0", "3-1", 4, false),
    ] {
        let server = with_two_partitions(progress);
        let proxy = intercepting_proxy(&server, move |args, client| {
            let count = ["re:s:{t}:0", counted, to.max("6-0")];
            if count.iter().all(|word| has_arg(args, word)) {
                for key in ["re:s:{t}:0", "re:s:{t}:1"] {
                    let trim = ["XTRIM", key, "MINID", &oldest.to_string()];
                    client.command(&trim).unwrap();
                }
            }
            None
        });

        let url = proxy.url();
        let line = format!("reset t c --to {to} --repeat --discard -y --url {url}");
        let mut command = program(&line.split(' ').collect::<Vec<_>>());
        let output = CliOutput::of(&command.output().unwrap());
        assert_eq!(output.status, 0, "{output:?}");
        assert!(number(&server, "XLEN re:s:{t}:1") < 10);

        let warnings = output.err.matches("was trimmed past the target").count();
        let expected = if is_reported { 2 } else { 0 };
        assert_eq!(warnings, expected, "{progress}, {to}, {oldest}");
    }
}
