use std::{io, sync::mpsc, thread};

use super::*;
use crate::sync::Condvar;

const LONG: Duration = Duration::from_mins(1);
const SHORT: Duration = Duration::from_secs(1);
/// More than a quarter of `SHORT`.
const LATER_MS: u64 = 300;

/// A transport controlled by the test.
#[derive(Default)]
struct Puppet {
    strings: Mutex<Strings>,
    pulled: Condvar,
}

#[derive(Default)]
struct Strings {
    writes: Vec<Vec<u8>>,
    answers: Vec<u8>,
    /// Whether writes block, except for the first `passes`.
    is_stuck: bool,
    passes: usize,
    /// The write that fails (1-based) and the bytes it accepts first.
    breaks: Option<(usize, usize)>,
    is_gone: bool,
    is_shut: bool,
    given_up: usize,
    looks: usize,
}

impl Puppet {
    fn pull<T>(&self, f: impl FnOnce(&mut Strings) -> T) -> T {
        let done = f(&mut self.strings.lock());
        self.pulled.notify_all();
        done
    }

    fn says(&self, text: &str) {
        self.pull(|s| s.answers.extend_from_slice(text.as_bytes()));
    }

    /// Waits until the state satisfies `f`.
    fn until(&self, mut f: impl FnMut(&Strings) -> bool) {
        let mut s = self.strings.lock();
        let deadline = clock::now() + LONG;
        while !f(&s) {
            let late = self.pulled.wait_until(&mut s, deadline).timed_out();
            assert!(!late, "timed out waiting for the transport state");
        }
    }
}

fn broken() -> Error {
    Error::io("send", io::ErrorKind::BrokenPipe.into()).with_outcome(Outcome::Unknown)
}

impl Far for Puppet {
    type Answer = String;

    fn send(&self, bytes: &[u8], timeout: Duration) -> Result<(), (usize, Error)> {
        let mut s = self.strings.lock();
        s.writes.push(bytes.to_vec());
        let number = s.writes.len();
        self.pulled.notify_all();
        let by = clock::now() + timeout;
        while s.is_stuck && number > s.passes && !s.is_shut {
            if self.pulled.wait_until(&mut s, by).timed_out() {
                let late = Error::io("send", io::ErrorKind::TimedOut.into());
                return Err((0, late.with_outcome(Outcome::Unknown)));
            }
        }
        match s.breaks {
            Some((at, n)) if at == number => Err((n, broken())),
            _ if s.is_shut || s.is_gone => Err((0, broken())),
            _ => Ok(()),
        }
    }

    fn receive(&self, buf: &mut [u8], timeout: Duration) -> Result<Option<usize>> {
        let mut s = self.strings.lock();
        let by = clock::now() + timeout;
        loop {
            if !s.answers.is_empty() {
                let n = s.answers.len();
                buf[..n].copy_from_slice(&s.answers);
                s.answers.clear();
                return Ok(Some(n));
            }
            if s.is_shut || s.is_gone {
                return Err(broken());
            }
            if self.pulled.wait_until(&mut s, by).timed_out() {
                return Ok(None);
            }
        }
    }

    fn check_idle(&self) -> Result<()> {
        self.pull(|s| {
            s.looks += 1;
            if s.is_gone { Err(broken()) } else { Ok(()) }
        })
    }

    fn give_up(&self, _: Duration) -> Error {
        self.pull(|s| {
            s.is_shut = true;
            s.given_up += 1;
        });
        Error::new(ErrorKind::Timeout, "receive", "silent").with_outcome(Outcome::Unknown)
    }

    fn shut(&self) {
        self.pull(|s| s.is_shut = true);
    }

    fn answer(&self, reply: Head, text: &[u8], _: u32) -> (Result<String>, bool) {
        match reply {
            Head::Error(_) => (
                Err(Error::server("publish", text)),
                text.starts_with(b"READONLY"),
            ),
            Head::Scalar(_) => (
                Err(Error::new(ErrorKind::Protocol, "publish", "no id")),
                false,
            ),
            _ => (Ok(String::from_utf8_lossy(text).into_owned()), false),
        }
    }

    fn about(&self, e: Error, tag: u32) -> Error {
        e.on_key(format!("caller {tag}"))
    }
}

fn line() -> Arc<Line<Puppet>> {
    Arc::new(Line::new(Puppet::default()))
}

type Told = Option<Result<String>>;

/// Starts a call on a new thread and waits until it is queued.
fn call(line: &Arc<Line<Puppet>>, command: &str, within: Duration) -> mpsc::Receiver<Told> {
    let (told, hear) = mpsc::channel();
    let before = line.state.lock().queued;
    let there = Arc::clone(line);
    let command = command.to_owned();
    let call = move || {
        let by = Deadline::after(within);
        let tag = u32::from(command.as_bytes()[0]);
        let _ = told.send(there.call(&Arc::default(), command.as_bytes(), tag, by));
    };
    let named = thread::Builder::new().name("caller".to_owned());
    named.spawn(call).expect("a thread");
    let deadline = clock::now() + LONG;
    while line.state.lock().queued == before {
        assert!(
            clock::now() < deadline,
            "timed out waiting for the call to be queued"
        );
        thread::yield_now();
    }
    hear
}

/// Returns a multiplexer with one call that is blocked reading.
fn reading(command: &str) -> (Arc<Line<Puppet>>, mpsc::Receiver<Told>) {
    let line = line();
    let reader = call(&line, command, LONG);
    let deadline = clock::now() + LONG;
    while !line.state.lock().has_reader {
        assert!(clock::now() < deadline, "timed out waiting for a reader");
        thread::yield_now();
    }
    (line, reader)
}

/// Waits until the coarse clock has advanced by more than `ms`.
fn pass(ms: u64) {
    let until = clock::coarse_ms() + ms;
    while clock::coarse_ms() <= until {
        thread::yield_now();
    }
}

/// Returns whether the next call is rejected.
fn closed(line: &Line<Puppet>) -> bool {
    let next = line.call(&Arc::default(), b"next", 0, Deadline::after(LONG));
    next.is_none() && line.is_over()
}

fn told(hear: &mpsc::Receiver<Told>) -> Result<String> {
    hear.recv_timeout(LONG)
        .expect("call should return before the timeout")
        .expect("call should be accepted")
}

fn outcome(hear: &mpsc::Receiver<Told>) -> Outcome {
    told(hear).expect_err("call should fail").outcome()
}

/// Returns a multiplexer that is blocked writing `command`.
fn writing(command: &str) -> (Arc<Line<Puppet>>, mpsc::Receiver<Told>) {
    let line = line();
    line.far.pull(|s| s.is_stuck = true);
    let writer = call(&line, command, LONG);
    line.far.until(|s| s.writes.len() == 1);
    (line, writer)
}

fn go_on(line: &Line<Puppet>) {
    line.far.pull(|s| s.is_stuck = false);
}

fn assert_written(line: &Line<Puppet>, what: &[&str]) {
    line.far.until(|s| s.writes.len() >= what.len());
    let writes = line.far.pull(|s| s.writes.clone());
    let writes: Vec<_> = writes.iter().map(|w| String::from_utf8_lossy(w)).collect();
    assert_eq!(writes, what);
}

#[test]
fn calls_queued_during_write_share_next_write() {
    let (line, a) = writing("a");
    let others = ["b", "c", "d"].map(|c| call(&line, c, LONG));
    go_on(&line);
    assert_written(&line, &["a", "bcd"]);
    line.far.says("+1\r\n-ERR no\r\n+3\r\n+4\r\n");
    assert_eq!(told(&a).unwrap(), "1");
    assert_eq!(told(&others[0]).unwrap_err().server_code(), Some("ERR"));
    assert_eq!(told(&others[1]).unwrap(), "3");
    assert_eq!(told(&others[2]).unwrap(), "4");
    assert!(!line.is_over());
}

#[test]
fn partial_reply_survives_reader_change() {
    let line = line();
    let a = call(&line, "a", LONG);
    let b = call(&line, "b", LONG);
    line.far.says("+first\r\n+sec");
    assert_eq!(told(&a).unwrap(), "first");
    line.far.says("ond\r\n");
    assert_eq!(told(&b).unwrap(), "second");
}

/// Sets up pending calls `w`, `x` and `y` with `x` as reader, by completing the previous reader
/// while `w` is writing.
fn reading_behind_another() -> (Arc<Line<Puppet>>, [mpsc::Receiver<Told>; 3]) {
    let (line, reader) = reading("r");
    line.far.pull(|s| s.is_stuck = true);
    let w = call(&line, "w", LONG);
    line.far.until(|s| s.writes.len() == 2);
    let [x, y] = ["x", "y"].map(|c| call(&line, c, LONG));
    line.far.pull(|s| s.passes = 2);
    assert_written(&line, &["r", "w", "xy"]);
    line.far.says("+r\r\n");
    assert_eq!(told(&reader).expect("call should succeed"), "r");
    go_on(&line);
    let deadline = clock::now() + LONG;
    let waits = |t: &Ticket<String>| t.seat.as_ref().is_some_and(|s| s.is_parked());
    while !line.state.lock().tickets.front().is_some_and(waits) {
        assert!(
            clock::now() < deadline,
            "timed out waiting for the caller to park"
        );
        thread::yield_now();
    }
    (line, [w, x, y])
}

#[test]
fn reader_wakes_completed_callers_before_blocking() {
    let (line, [w, x, y]) = reading_behind_another();
    line.far.says("+w\r\n");
    assert_eq!(told(&w).unwrap(), "w");
    line.far.says("+x\r\n+y\r\n");
    assert_eq!(told(&x).unwrap(), "x");
    assert_eq!(told(&y).unwrap(), "y");
}

#[test]
fn reader_wakes_completed_callers_on_failure() {
    let (line, [w, x, y]) = reading_behind_another();
    line.far.says("+w\r\n?\r\n");
    assert_eq!(told(&w).unwrap(), "w");
    assert_eq!(told(&x).unwrap_err().kind(), ErrorKind::Protocol);
    assert_eq!(outcome(&y), Outcome::Unknown);
}

#[test]
fn partial_write_gives_each_caller_correct_outcome() {
    let (line, a) = writing("a");
    let others = ["bb", "cc", "dd"].map(|c| call(&line, c, LONG));
    line.far.pull(|s| s.breaks = Some((2, 3)));
    go_on(&line);
    for (hear, key) in others.iter().zip(["caller 98", "caller 99", "caller 100"]) {
        let e = told(hear).unwrap_err();
        let whole = key == "caller 98";
        let outcome = if whole {
            Outcome::Unknown
        } else {
            Outcome::NotApplied
        };
        assert_eq!(
            (e.kind(), e.outcome(), e.key()),
            (ErrorKind::Io, outcome, Some(key))
        );
    }
    assert_eq!(outcome(&a), Outcome::Unknown);
    assert!(closed(&line));
}

#[test]
fn writer_determines_outcome_when_read_fails_mid_write() {
    let (line, reader) = reading("r");
    line.far.pull(|s| s.is_stuck = true);
    let writer = call(&line, "w", LONG);
    line.far.until(|s| s.writes.len() == 2);
    let queued = call(&line, "q", LONG);
    line.far.says("?\r\n");
    for (hear, outcome) in [
        (reader, Outcome::Unknown),
        (writer, Outcome::NotApplied),
        (queued, Outcome::NotApplied),
    ] {
        let e = told(&hear).unwrap_err();
        assert_eq!((e.kind(), e.outcome()), (ErrorKind::Protocol, outcome));
    }
    assert_written(&line, &["r", "w"]);
}

#[test]
fn idle_connection_is_checked_before_write() {
    let line = line();
    pass(IDLE_MS + 1);
    let a = call(&line, "a", LONG);
    pass(IDLE_MS + 1);
    let while_another_waits = call(&line, "b", LONG);
    line.far.says("+1\r\n+2\r\n");
    assert_eq!(told(&a).unwrap(), "1");
    assert_eq!(told(&while_another_waits).unwrap(), "2");
    pass(IDLE_MS + 1);
    line.far.pull(|s| s.is_gone = true);
    assert_eq!(outcome(&call(&line, "c", LONG)), Outcome::NotApplied);
    assert_written(&line, &["a", "b"]);
    assert_eq!(line.far.strings.lock().looks, 2);
}

#[test]
fn reply_to_timed_out_call_is_discarded() {
    let (line, first) = reading("f");
    let hasty = call(&line, "h", SHORT);
    let patient = call(&line, "p", LONG);
    pass(LATER_MS);
    line.far.says("+1\r\n"); // The call with the short timeout becomes the reader.
    assert_eq!(told(&first).unwrap(), "1");
    let e = told(&hasty).unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Timeout, Outcome::Unknown)
    );
    line.far.says("+2\r\n+3\r\n");
    assert_eq!(told(&patient).unwrap(), "3");
    assert!(!line.is_over());
}

#[test]
fn silent_connection_rejects_new_calls() {
    let line = line();
    let hasty = call(&line, "h", SHORT);
    let patient = call(&line, "p", LONG);
    pass(LATER_MS);
    let another = call(&line, "a", LONG);
    assert_eq!(outcome(&hasty), Outcome::Unknown);
    assert!(closed(&line));
    line.far.says("+1\r\n+2\r\n+3\r\n");
    assert_eq!(told(&patient).unwrap(), "2");
    assert_eq!(told(&another).unwrap(), "3");
    assert_eq!(line.far.strings.lock().given_up, 0);
}

#[test]
fn already_expired_deadline_does_not_close_connection() {
    let line = line();
    pass(1000); // Longer than the caller's timeout.
    let told = line.call(&Arc::default(), b"a", 0, Deadline::spent(SHORT));
    let told = told.expect("open");
    assert_eq!(told.unwrap_err().kind(), ErrorKind::Timeout);
    assert!(!line.is_over());
}

#[test]
fn parked_caller_times_out() {
    let line = line();
    let first = call(&line, "f", LONG);
    let patient = call(&line, "p", LONG);
    let hasty = call(&line, "h", SHORT);
    pass(LATER_MS);
    line.far.says("+1\r\n"); // The call with the long timeout becomes the reader.
    assert_eq!(told(&first).unwrap(), "1");
    assert_eq!(outcome(&hasty), Outcome::Unknown);
    line.far.says("+2\r\n+3\r\n");
    assert_eq!(told(&patient).unwrap(), "2");
    let next = call(&line, "n", LONG);
    line.far.says("+4\r\n");
    assert_eq!(told(&next).unwrap(), "4");
}

#[test]
fn timeout_removes_unsent_command() {
    let (line, writer) = writing("w");
    let queued = [("aa", LONG), ("hhh", SHORT), ("b", LONG)].map(|(c, t)| call(&line, c, t));
    assert_eq!(outcome(&queued[1]), Outcome::NotApplied);
    go_on(&line);
    assert_written(&line, &["w", "aab"]);
    line.far.says("+w\r\n+a\r\n+b\r\n");
    assert_eq!(told(&writer).unwrap(), "w");
    assert_eq!(told(&queued[0]).unwrap(), "a");
    assert_eq!(told(&queued[2]).unwrap(), "b");
}

#[test]
fn silent_connection_is_closed_on_timeout() {
    let line = line();
    assert_eq!(outcome(&call(&line, "a", SHORT)), Outcome::Unknown);
    assert!(line.is_over());
    assert_eq!(line.far.strings.lock().given_up, 1);
}

#[test]
fn slow_connection_stays_open() {
    let line = line();
    let first = call(&line, "f", LONG);
    let hasty = call(&line, "h", SHORT);
    pass(LATER_MS);
    line.far.says("+1\r\n");
    assert_eq!(told(&first).unwrap(), "1");
    assert_eq!(outcome(&hasty), Outcome::Unknown);
    assert!(!line.is_over());
    let next = call(&line, "n", LONG);
    line.far.says("+2\r\n+3\r\n");
    assert_eq!(told(&next).unwrap(), "3");
}

#[test]
fn connection_stalled_mid_reply_is_closed() {
    let line = line();
    let hasty = call(&line, "h", SHORT);
    pass(LATER_MS);
    line.far.says("+ha");
    assert_eq!(outcome(&hasty), Outcome::Unknown);
    assert!(line.is_over());
}

#[test]
fn unsolicited_reply_closes_connection() {
    for surplus in ["+2\r\n", "+"] {
        let line = line();
        let a = call(&line, "a", LONG);
        line.far.says(&format!("+1\r\n{surplus}"));
        assert_eq!(told(&a).unwrap(), "1");
        assert!(line.is_over() && line.far.strings.lock().is_shut);
    }
}

#[test]
fn invalid_reply_fails_all_pending_calls() {
    let line = line();
    let callers = ["a", "b"].map(|c| call(&line, c, LONG));
    line.far.says(":1\r\n+2\r\n");
    for hear in &callers {
        assert_eq!(told(hear).unwrap_err().kind(), ErrorKind::Protocol);
    }
    assert!(line.is_over() && line.far.strings.lock().is_shut);
}

#[test]
fn reply_to_unsent_command_closes_connection() {
    let (line, reader) = reading("r");
    line.far.pull(|s| s.is_stuck = true);
    let writer = call(&line, "w", LONG);
    line.far.until(|s| s.writes.len() == 2);
    let queued = call(&line, "q", LONG);
    line.far.says("+r\r\n+w\r\n+q\r\n");
    assert_eq!(told(&reader).unwrap(), "r");
    assert_eq!(told(&writer).unwrap(), "w");
    assert_eq!(outcome(&queued), Outcome::NotApplied);
}

#[test]
fn readonly_error_completes_pending_calls_and_rejects_new_ones() {
    let line = line();
    let a = call(&line, "a", LONG);
    let b = call(&line, "b", LONG);
    line.far
        .says("-READONLY You can't write against a read only replica.\r\n");
    assert_eq!(told(&a).unwrap_err().server_code(), Some("READONLY"));
    assert!(closed(&line));
    line.far.says("+2\r\n");
    assert_eq!(told(&b).unwrap(), "2");
}

#[test]
fn timeout_does_not_reopen_failed_connection() {
    let line = line();
    let mut s = line.state.lock();
    s.standing = Standing::Dead(broken());
    s.abandon(&Arc::default(), Deadline::after(Duration::ZERO));
    assert!(s.is_dead());
}
