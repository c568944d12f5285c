use std::{io, sync::mpsc, thread};

use super::{state::PendingRequest, *};
use crate::base::sync::Condvar;

const LONG: Duration = Duration::from_mins(1);
const SHORT: Duration = Duration::from_secs(1);
/// More than a quarter of `SHORT`.
const LATER_MS: u64 = 300;

/// A transport controlled by the test.
#[derive(Default)]
struct MockTransport {
    state: Mutex<MockState>,
    changed: Condvar,
}

#[derive(Default)]
#[allow(clippy::struct_excessive_bools, reason = "independent faults")]
struct MockState {
    writes: Vec<Vec<u8>>,
    replies: Vec<u8>,
    /// Whether writes block, except for the first `passes`.
    is_stuck: bool,
    passes: usize,
    /// Whether a write that overlaps the shutdown still accepts all its bytes.
    completes_write: bool,
    /// The write that fails (1-based) and the bytes it accepts first.
    breaks: Option<(usize, usize)>,
    is_disconnected: bool,
    is_shut: bool,
    timeouts: usize,
    idle_checks: usize,
    has_replica: bool,
}

impl MockTransport {
    fn update<T>(&self, f: impl FnOnce(&mut MockState) -> T) -> T {
        let done = f(&mut self.state.lock());
        self.changed.notify_all();
        done
    }

    fn push_reply(&self, text: &str) {
        self.update(|s| s.replies.extend_from_slice(text.as_bytes()));
    }

    /// Waits until the state satisfies `f`.
    fn until(&self, mut f: impl FnMut(&MockState) -> bool) {
        let mut s = self.state.lock();
        let deadline = clock::now() + LONG;
        while !f(&s) {
            let late = self.changed.wait_until(&mut s, deadline).timed_out();
            assert!(!late, "timed out waiting for the transport state");
        }
    }
}

fn broken() -> Error {
    Error::io("send", io::ErrorKind::BrokenPipe.into()).with_outcome(Outcome::Unknown)
}

impl Transport for MockTransport {
    type Reply = String;

    fn send(&self, bytes: &[u8], timeout: Duration) -> Result<(), (usize, Error)> {
        let mut s = self.state.lock();
        s.writes.push(bytes.to_vec());
        let number = s.writes.len();
        self.changed.notify_all();

        let by = clock::now() + timeout;
        while s.is_stuck && number > s.passes && !s.is_shut {
            if self.changed.wait_until(&mut s, by).timed_out() {
                let late = Error::io("send", io::ErrorKind::TimedOut.into());
                return Err((0, late.with_outcome(Outcome::Unknown)));
            }
        }

        match s.breaks {
            Some((at, n)) if at == number => Err((n, broken())),
            _ if s.completes_write => Ok(()),
            _ if s.is_shut || s.is_disconnected => Err((0, broken())),
            _ => Ok(()),
        }
    }

    fn receive(&self, buf: &mut [u8], timeout: Duration) -> Result<Option<usize>> {
        let mut s = self.state.lock();
        let by = clock::now() + timeout;
        loop {
            if !s.replies.is_empty() {
                let n = s.replies.len();
                buf[..n].copy_from_slice(&s.replies);
                s.replies.clear();
                return Ok(Some(n));
            }

            if s.is_shut || s.is_disconnected {
                return Err(broken());
            }
            if self.changed.wait_until(&mut s, by).timed_out() {
                return Ok(None);
            }
        }
    }

    fn check_idle(&self) -> Result<()> {
        self.update(|s| {
            s.idle_checks += 1;
            if s.is_disconnected {
                Err(broken())
            } else {
                Ok(())
            }
        })
    }

    fn close_on_timeout(&self, _: Duration) -> Error {
        self.update(|s| {
            s.is_shut = true;
            s.timeouts += 1;
        });
        Error::new(ErrorKind::Timeout, "receive", "silent").with_outcome(Outcome::Unknown)
    }

    fn shutdown(&self) {
        self.update(|s| s.is_shut = true);
    }

    fn parse_reply(&self, reply: Head, text: &[u8]) -> (Result<String>, bool) {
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

    fn needs_wait(&self) -> bool {
        self.state.lock().has_replica
    }

    fn encode_wait(&self, out: &mut Vec<u8>) -> Duration {
        out.push(b'W');
        SHORT
    }

    fn parse_wait(&self, reply: RawReply<'_>) -> Result<bool> {
        Ok(reply.text()? == b"1")
    }
}

fn mux() -> Arc<Multiplexer<MockTransport>> {
    with_max_silence(LONG)
}

fn with_max_silence(limit: Duration) -> Arc<Multiplexer<MockTransport>> {
    Arc::new(Multiplexer::new(MockTransport::default(), limit))
}

type CallResult = Option<Result<String>>;

/// Starts a call on a new thread and waits until it is queued.
fn call(
    mux: &Arc<Multiplexer<MockTransport>>,
    command: &str,
    within: Duration,
) -> mpsc::Receiver<CallResult> {
    let (tx, rx) = mpsc::channel();
    let before = mux.state.lock().queued;
    let shared = Arc::clone(mux);
    let command = command.to_owned();
    let call = move || {
        let by = Deadline::after(within);
        let _ = tx.send(shared.call(&Arc::default(), command.as_bytes(), by));
    };

    let named = thread::Builder::new().name("caller".to_owned());
    named.spawn(call).expect("a thread");
    let deadline = clock::now() + LONG;
    while mux.state.lock().queued == before {
        assert!(
            clock::now() < deadline,
            "timed out waiting for the call to be queued"
        );
        thread::yield_now();
    }

    rx
}

/// Returns a multiplexer with one call that is blocked reading.
fn reading(command: &str) -> (Arc<Multiplexer<MockTransport>>, mpsc::Receiver<CallResult>) {
    let mux = mux();
    let reader = call(&mux, command, LONG);
    let deadline = clock::now() + LONG;
    while !mux.state.lock().has_reader {
        assert!(clock::now() < deadline, "timed out waiting for a reader");
        thread::yield_now();
    }
    (mux, reader)
}

/// Waits until the coarse clock has advanced by more than `ms`.
fn wait_ms(ms: u64) {
    let until = clock::coarse_ms() + ms;
    while clock::coarse_ms() <= until {
        thread::yield_now();
    }
}

/// Returns whether the next call is rejected.
fn closed(mux: &Multiplexer<MockTransport>) -> bool {
    let next = mux.call(&Arc::default(), b"next", Deadline::after(LONG));
    next.is_none() && mux.is_closed()
}

fn result_of(rx: &mpsc::Receiver<CallResult>) -> Result<String> {
    rx.recv_timeout(LONG)
        .expect("call should return before the timeout")
        .expect("call should be accepted")
}

fn outcome(rx: &mpsc::Receiver<CallResult>) -> Outcome {
    result_of(rx).expect_err("call should fail").outcome()
}

/// Returns a multiplexer that is blocked writing `command`.
fn writing(command: &str) -> (Arc<Multiplexer<MockTransport>>, mpsc::Receiver<CallResult>) {
    let mux = mux();
    mux.transport.update(|s| s.is_stuck = true);
    let writer = call(&mux, command, LONG);
    mux.transport.until(|s| s.writes.len() == 1);
    (mux, writer)
}

fn unblock_writes(mux: &Multiplexer<MockTransport>) {
    mux.transport.update(|s| s.is_stuck = false);
}

fn assert_written(mux: &Multiplexer<MockTransport>, expected: &[&str]) {
    mux.transport.until(|s| s.writes.len() >= expected.len());
    let writes = mux.transport.update(|s| s.writes.clone());
    let writes: Vec<_> = writes.iter().map(|w| String::from_utf8_lossy(w)).collect();
    assert_eq!(writes, expected);
}

#[test]
fn calls_queued_during_write_share_next_write() {
    let (mux, a) = writing("a");
    let others = ["b", "c", "d"].map(|c| call(&mux, c, LONG));
    unblock_writes(&mux);
    assert_written(&mux, &["a", "bcd"]);

    mux.transport.push_reply("+1\r\n-ERR no\r\n+3\r\n+4\r\n");
    assert_eq!(result_of(&a).unwrap(), "1");
    assert_eq!(
        result_of(&others[0]).unwrap_err().server_code(),
        Some("ERR")
    );
    assert_eq!(result_of(&others[1]).unwrap(), "3");
    assert_eq!(result_of(&others[2]).unwrap(), "4");
    assert!(!mux.is_closed());
}

#[test]
fn calls_queued_during_a_wait_share_the_next_one() {
    let mux = mux();
    mux.transport.update(|s| s.has_replica = true);
    let a = call(&mux, "a", LONG);
    let [b, c] = ["b", "c"].map(|c| call(&mux, c, LONG));

    // The first wait ends too early, and is repeated without newer commands.
    mux.transport.push_reply("+1\r\n:0\r\n");
    assert_written(&mux, &["aW", "W"]);
    assert!(a.try_recv().is_err());
    mux.transport.push_reply(":1\r\n");
    assert_eq!(result_of(&a).unwrap(), "1");
    assert_written(&mux, &["aW", "W", "bcW"]);

    // An error needs no wait.
    mux.transport.push_reply("+2\r\n-ERR no\r\n");
    assert_eq!(outcome(&c), Outcome::NotApplied);
    assert!(b.try_recv().is_err());
    mux.transport.push_reply(":1\r\n");
    assert_eq!(result_of(&b).unwrap(), "2");
}

#[test]
fn timeout_during_a_wait_reports_whether_the_command_was_executed() {
    let mux = mux();
    mux.transport.update(|s| s.has_replica = true);
    mux.transport.push_reply("+1\r\n");

    let waiter = Arc::default();
    for (command, expected, reply) in [
        (b"a", Outcome::Unknown, Some("1")),
        (b"b", Outcome::NotApplied, None),
    ] {
        let result = mux.call(&waiter, command, Deadline::after(SHORT / 10));
        let e = result.unwrap().unwrap_err();
        assert_eq!((e.kind(), e.outcome()), (ErrorKind::NotDurable, expected));
        assert_eq!(waiter.take_unconfirmed().as_deref(), reply);
    }
    assert_written(&mux, &["aW"]);
}

#[test]
fn partial_reply_survives_reader_change() {
    let mux = mux();
    let a = call(&mux, "a", LONG);
    let b = call(&mux, "b", LONG);
    mux.transport.push_reply("+first\r\n+sec");
    assert_eq!(result_of(&a).unwrap(), "first");
    mux.transport.push_reply("ond\r\n");
    assert_eq!(result_of(&b).unwrap(), "second");
}

/// Sets up pending calls `w`, `x` and `y` with `x` as reader, by completing the previous reader
/// while `w` is writing.
fn reading_behind_another() -> (
    Arc<Multiplexer<MockTransport>>,
    [mpsc::Receiver<CallResult>; 3],
) {
    let (mux, reader) = reading("r");
    mux.transport.update(|s| s.is_stuck = true);
    let w = call(&mux, "w", LONG);
    mux.transport.until(|s| s.writes.len() == 2);
    let [x, y] = ["x", "y"].map(|c| call(&mux, c, LONG));
    mux.transport.update(|s| s.passes = 2);
    assert_written(&mux, &["r", "w", "xy"]);

    mux.transport.push_reply("+r\r\n");
    assert_eq!(result_of(&reader).expect("call should succeed"), "r");
    unblock_writes(&mux);
    let deadline = clock::now() + LONG;
    let waits = |t: &PendingRequest<String>| t.waiter.as_ref().is_some_and(|s| s.is_parked());
    while !mux.state.lock().pending.front().is_some_and(waits) {
        assert!(
            clock::now() < deadline,
            "timed out waiting for the caller to park"
        );
        thread::yield_now();
    }

    (mux, [w, x, y])
}

#[test]
fn reader_wakes_completed_callers_before_blocking() {
    let (mux, [w, x, y]) = reading_behind_another();
    mux.transport.push_reply("+w\r\n");
    assert_eq!(result_of(&w).unwrap(), "w");
    mux.transport.push_reply("+x\r\n+y\r\n");
    assert_eq!(result_of(&x).unwrap(), "x");
    assert_eq!(result_of(&y).unwrap(), "y");
}

#[test]
fn reader_wakes_completed_callers_on_failure() {
    let (mux, [w, x, y]) = reading_behind_another();
    mux.transport.push_reply("+w\r\n?\r\n");
    assert_eq!(result_of(&w).unwrap(), "w");
    assert_eq!(result_of(&x).unwrap_err().kind(), ErrorKind::Protocol);
    assert_eq!(outcome(&y), Outcome::Unknown);
}

#[test]
fn partial_write_gives_each_caller_correct_outcome() {
    let (mux, a) = writing("a");
    let others = ["bb", "cc", "dd"].map(|c| call(&mux, c, LONG));
    mux.transport.update(|s| s.breaks = Some((2, 3)));
    unblock_writes(&mux);

    for (rx, fully_written) in others.iter().zip([true, false, false]) {
        let e = result_of(rx).unwrap_err();
        let outcome = if fully_written {
            Outcome::Unknown
        } else {
            Outcome::NotApplied
        };
        assert_eq!((e.kind(), e.outcome()), (ErrorKind::Io, outcome));
    }
    assert_eq!(outcome(&a), Outcome::Unknown);
    assert!(closed(&mux));
}

#[test]
fn writer_determines_outcome_when_read_fails_mid_write() {
    for (completes_write, of_writer) in [(false, Outcome::NotApplied), (true, Outcome::Unknown)] {
        let (mux, reader) = reading("r");
        mux.transport.update(|s| s.is_stuck = true);
        mux.transport
            .update(|s| s.completes_write = completes_write);
        let writer = call(&mux, "w", LONG);
        mux.transport.until(|s| s.writes.len() == 2);
        let queued = call(&mux, "q", LONG);
        mux.transport.push_reply("?\r\n");

        for (rx, outcome) in [
            (reader, Outcome::Unknown),
            (writer, of_writer),
            (queued, Outcome::NotApplied),
        ] {
            let e = result_of(&rx).unwrap_err();
            assert_eq!((e.kind(), e.outcome()), (ErrorKind::Protocol, outcome));
        }
        assert_written(&mux, &["r", "w"]);
    }
}

#[test]
fn idle_connection_is_checked_before_write() {
    let mux = mux();
    wait_ms(IDLE_CHECK_MS + 1);
    let a = call(&mux, "a", LONG);
    wait_ms(IDLE_CHECK_MS + 1);
    let while_another_waits = call(&mux, "b", LONG);
    mux.transport.push_reply("+1\r\n+2\r\n");
    assert_eq!(result_of(&a).unwrap(), "1");
    assert_eq!(result_of(&while_another_waits).unwrap(), "2");

    wait_ms(IDLE_CHECK_MS + 1);
    mux.transport.update(|s| s.is_disconnected = true);
    assert_eq!(outcome(&call(&mux, "c", LONG)), Outcome::NotApplied);
    assert_written(&mux, &["a", "b"]);
    assert_eq!(mux.transport.state.lock().idle_checks, 2);
}

#[test]
fn reply_to_timed_out_call_is_discarded() {
    let (mux, first) = reading("f");
    let short_call = call(&mux, "h", SHORT);
    let long_call = call(&mux, "p", LONG);
    wait_ms(LATER_MS);
    mux.transport.push_reply("+1\r\n"); // The call with the short timeout becomes the reader.
    assert_eq!(result_of(&first).unwrap(), "1");
    let e = result_of(&short_call).unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Timeout, Outcome::Unknown)
    );

    mux.transport.push_reply("+2\r\n+3\r\n");
    assert_eq!(result_of(&long_call).unwrap(), "3");
    assert!(!mux.is_closed());
}

#[test]
fn timeout_of_one_call_keeps_the_connection_open() {
    let mux = mux();
    let short_call = call(&mux, "h", SHORT);
    let long_call = call(&mux, "p", LONG);
    wait_ms(LATER_MS);
    let another = call(&mux, "a", LONG);
    assert_eq!(outcome(&short_call), Outcome::Unknown);
    assert!(!mux.is_closed());

    mux.transport.push_reply("+1\r\n+2\r\n+3\r\n");
    assert_eq!(result_of(&long_call).unwrap(), "2");
    assert_eq!(result_of(&another).unwrap(), "3");
    assert_eq!(mux.transport.state.lock().timeouts, 0);
}

#[test]
fn already_expired_deadline_does_not_close_connection() {
    let mux = mux();
    wait_ms(1000); // Longer than the caller's timeout.
    let result = mux.call(&Arc::default(), b"a", Deadline::expired(SHORT));
    let result = result.expect("open");
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Timeout);
    assert!(!mux.is_closed());
}

#[test]
fn parked_caller_times_out() {
    let mux = mux();
    let first = call(&mux, "f", LONG);
    let long_call = call(&mux, "p", LONG);
    let short_call = call(&mux, "h", SHORT);
    wait_ms(LATER_MS);
    mux.transport.push_reply("+1\r\n"); // The call with the long timeout becomes the reader.
    assert_eq!(result_of(&first).unwrap(), "1");
    assert_eq!(outcome(&short_call), Outcome::Unknown);

    mux.transport.push_reply("+2\r\n+3\r\n");
    assert_eq!(result_of(&long_call).unwrap(), "2");
    let next = call(&mux, "n", LONG);
    mux.transport.push_reply("+4\r\n");
    assert_eq!(result_of(&next).unwrap(), "4");
}

#[test]
fn timeout_removes_unsent_command() {
    let (mux, writer) = writing("w");
    let queued = [("aa", LONG), ("hhh", SHORT), ("b", LONG)].map(|(c, t)| call(&mux, c, t));
    assert_eq!(outcome(&queued[1]), Outcome::NotApplied);
    unblock_writes(&mux);
    assert_written(&mux, &["w", "aab"]);
    mux.transport.push_reply("+w\r\n+a\r\n+b\r\n");
    assert_eq!(result_of(&writer).unwrap(), "w");
    assert_eq!(result_of(&queued[0]).unwrap(), "a");
    assert_eq!(result_of(&queued[2]).unwrap(), "b");
}

#[test]
fn silent_connection_is_closed_whatever_the_timeouts() {
    for timeout in [SHORT / 10, LONG] {
        let mux = with_max_silence(SHORT);
        let calls = (0..20).map_while(|_| mux.call(&Arc::default(), b"a", timeout.into()));
        for result in calls {
            assert_eq!(result.unwrap_err().outcome(), Outcome::Unknown);
        }

        assert!(mux.is_closed());
        assert_eq!(mux.transport.state.lock().timeouts, 1);
    }
}

#[test]
fn slow_connection_stays_open() {
    let mux = mux();
    let first = call(&mux, "f", LONG);
    let short_call = call(&mux, "h", SHORT);
    wait_ms(LATER_MS);
    mux.transport.push_reply("+1\r\n");
    assert_eq!(result_of(&first).unwrap(), "1");
    assert_eq!(outcome(&short_call), Outcome::Unknown);
    assert!(!mux.is_closed());

    let next = call(&mux, "n", LONG);
    mux.transport.push_reply("+2\r\n+3\r\n");
    assert_eq!(result_of(&next).unwrap(), "3");
}

#[test]
fn connection_stalled_mid_reply_is_closed() {
    let mux = with_max_silence(SHORT);
    let stalled = call(&mux, "h", LONG);
    mux.transport.push_reply("+ha");
    assert_eq!(outcome(&stalled), Outcome::Unknown);
    assert!(mux.is_closed());
}

#[test]
fn unsolicited_reply_closes_connection() {
    for surplus in ["+2\r\n", "+"] {
        let mux = mux();
        let a = call(&mux, "a", LONG);
        mux.transport.push_reply(&format!("+1\r\n{surplus}"));
        assert_eq!(result_of(&a).unwrap(), "1");
        assert!(mux.is_closed() && mux.transport.state.lock().is_shut);
    }
}

#[test]
fn invalid_reply_fails_all_pending_calls() {
    let mux = mux();
    let callers = ["a", "b"].map(|c| call(&mux, c, LONG));
    mux.transport.push_reply(":1\r\n+2\r\n");
    for rx in &callers {
        assert_eq!(result_of(rx).unwrap_err().kind(), ErrorKind::Protocol);
    }
    assert!(mux.is_closed() && mux.transport.state.lock().is_shut);
}

#[test]
fn reply_to_unsent_command_closes_connection() {
    let (mux, reader) = reading("r");
    mux.transport.update(|s| s.is_stuck = true);
    let writer = call(&mux, "w", LONG);
    mux.transport.until(|s| s.writes.len() == 2);
    let queued = call(&mux, "q", LONG);
    mux.transport.push_reply("+r\r\n+w\r\n+q\r\n");
    assert_eq!(result_of(&reader).unwrap(), "r");
    assert_eq!(result_of(&writer).unwrap(), "w");
    assert_eq!(outcome(&queued), Outcome::NotApplied);
}

#[test]
fn readonly_error_completes_pending_calls_and_rejects_new_ones() {
    let mux = mux();
    let a = call(&mux, "a", LONG);
    let b = call(&mux, "b", LONG);
    mux.transport
        .push_reply("-READONLY You can't write against a read only replica.\r\n");
    assert_eq!(result_of(&a).unwrap_err().server_code(), Some("READONLY"));
    assert!(closed(&mux));
    mux.transport.push_reply("+2\r\n");
    assert_eq!(result_of(&b).unwrap(), "2");
}

#[test]
fn timeout_does_not_reopen_failed_connection() {
    let mux = mux();
    let mut s = mux.state.lock();
    s.status = ConnectionStatus::Dead(broken());
    s.abandon(&Arc::default());
    assert!(s.is_dead());
}
