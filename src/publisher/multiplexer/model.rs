//! Loom models of the multiplexer, covering interleavings of callers, replies and timeouts.

use std::{io, sync::atomic::AtomicUsize};

use loom::thread;

use super::*;
use crate::base::sync::Condvar;

#[derive(Clone, Copy)]
enum CallTimeout {
    Long,
    /// A zero timeout.
    None,
    /// A long timeout that expired before the call.
    Expired,
}

impl CallTimeout {
    fn deadline(self) -> Deadline {
        let long = Duration::from_secs(1000);
        match self {
            Self::Long => Deadline::after(long),
            Self::None => Deadline::after(Duration::ZERO),
            Self::Expired => Deadline::expired(long),
        }
    }
}

/// The command of a wait. Its reply is `+y` if it confirms the earlier commands.
const WAIT: u8 = b'W';

/// A server that echoes single-byte commands.
struct Echo {
    pipe: Mutex<Pipe>,
    changed: Condvar,
    /// The reply that closes the connection to new calls.
    last: Option<u8>,
    /// The commands of callers with expired deadlines.
    expired: Vec<u8>,
    /// Whether reads with a zero timeout always time out.
    is_slow: bool,
    /// The number of times that no wait is needed, before a replica joins.
    waits_from: usize,
    /// Counts the queries of `waits_from`. The multiplexer's lock orders them, so loom need not.
    writes: AtomicUsize,
}

struct Pipe {
    taken: Vec<u8>,
    replies: Vec<u8>,
    /// Number of replies remaining.
    left: usize,
    then: AfterReplies,
    shut: bool,
    /// The number of waits that end without confirming.
    short_waits: usize,
    /// The number of commands in `taken` that a wait has confirmed.
    confirmed: usize,
}

/// The server's behaviour after its last reply.
#[derive(Clone, Copy, PartialEq)]
enum AfterReplies {
    /// Accepts writes without replying.
    Silence,
    /// Fails writes.
    Refuse,
    /// Accepts writes, and disconnects once all replies are read.
    HangUp,
}

impl Echo {
    fn replying(left: usize, then: AfterReplies) -> Multiplexer<Self> {
        Multiplexer::new(
            Self {
                pipe: Mutex::new(Pipe {
                    taken: Vec::new(),
                    replies: Vec::new(),
                    left,
                    then,
                    shut: false,
                    short_waits: 0,
                    confirmed: 0,
                }),
                changed: Condvar::new(),
                last: None,
                expired: Vec::new(),
                is_slow: false,
                waits_from: usize::MAX,
                writes: AtomicUsize::new(0),
            },
            Duration::MAX,
        )
    }

    fn always() -> Multiplexer<Self> {
        Self::replying(9, AfterReplies::Silence)
    }

    fn slow() -> Multiplexer<Self> {
        let mut mux = Self::always();
        mux.transport.is_slow = true;
        mux
    }

    /// The first read finds that the connection has been silent for too long.
    fn silent() -> Multiplexer<Self> {
        let mut mux = Self::replying(0, AfterReplies::Silence);
        mux.max_silence = Duration::ZERO;
        mux.transport.expired = b"abc".to_vec(); // The limit also applies to writes.
        mux
    }

    fn until(last: u8) -> Multiplexer<Self> {
        let mut mux = Self::always();
        mux.transport.last = Some(last);
        mux
    }

    /// Has a replica, which misses the first `short_waits`.
    fn replicated(mut mux: Multiplexer<Self>, short_waits: usize) -> Multiplexer<Self> {
        mux.transport.waits_from = 0;
        mux.transport.expired.push(WAIT);
        mux.transport.pipe.lock().short_waits = short_waits;
        mux
    }

    fn broken() -> Error {
        Error::io("receive", io::ErrorKind::UnexpectedEof.into()).with_outcome(Outcome::Unknown)
    }
}

impl Transport for Echo {
    type Reply = u8;

    fn send(&self, bytes: &[u8], timeout: Duration) -> Result<(), (usize, Error)> {
        let is_expired = timeout.is_zero();
        assert!(!is_expired || bytes.iter().all(|letter| self.expired.contains(letter)));
        for (n, letter) in bytes.iter().enumerate() {
            let mut pipe = self.pipe.lock();
            if pipe.shut || (pipe.left == 0 && pipe.then == AfterReplies::Refuse) {
                pipe.shut = true;
                self.changed.notify_all();
                return Err((n, Self::broken()));
            }

            pipe.taken.push(*letter);
            if pipe.left > 0 {
                pipe.left -= 1;
                let reply = match *letter {
                    WAIT if pipe.short_waits > 0 => {
                        pipe.short_waits -= 1;
                        b'n'
                    }
                    WAIT => {
                        pipe.confirmed = pipe.taken.len();
                        b'y'
                    }
                    letter => letter,
                };
                pipe.replies.extend([b'+', reply, b'\r', b'\n']);
                self.changed.notify_all();
            }
        }

        Ok(())
    }

    fn receive(&self, buf: &mut [u8], timeout: Duration) -> Result<Option<usize>> {
        let mut pipe = self.pipe.lock();
        loop {
            if pipe.shut {
                return Err(Self::broken());
            }

            let has_data = !pipe.replies.is_empty();
            if has_data && !(self.is_slow && timeout.is_zero()) {
                let n = pipe.replies.len();
                buf[..n].copy_from_slice(&pipe.replies);
                pipe.replies.clear();
                return Ok(Some(n));
            }

            if pipe.left == 0 && pipe.then == AfterReplies::HangUp {
                return Err(Self::broken());
            }
            if timeout.is_zero() {
                return Ok(None);
            }
            self.changed.wait(&mut pipe);
        }
    }

    fn check_idle(&self) -> Result<()> {
        Ok(())
    }

    fn close_on_timeout(&self, _: Duration) -> Error {
        self.shutdown();
        Error::new(ErrorKind::Timeout, "receive", "silent")
    }

    fn shutdown(&self) {
        self.pipe.lock().shut = true;
        self.changed.notify_all();
    }

    fn parse_reply(&self, _: Head, text: &[u8]) -> (Result<u8>, bool) {
        (Ok(text[0]), self.last == Some(text[0]))
    }

    fn needs_wait(&self) -> bool {
        self.writes.fetch_add(1, Ordering::Relaxed) >= self.waits_from
    }

    fn encode_wait(&self, out: &mut Vec<u8>) -> Duration {
        out.push(WAIT);
        Duration::ZERO
    }

    fn parse_wait(&self, reply: RawReply<'_>) -> Result<bool> {
        Ok(reply.contents() == b"y")
    }
}

/// Makes a call and checks its outcome against the commands the server received.
fn call_from(
    waiter: &Arc<Waiter<u8>>,
    mux: &Multiplexer<Echo>,
    letter: u8,
    time: CallTimeout,
) -> Option<Result<u8>> {
    let outcome = mux.call(waiter, &[letter], time.deadline());
    let pipe = mux.transport.pipe.lock();
    let times = pipe.taken.iter().filter(|l| **l == letter).count();
    let is_confirmed = pipe.taken[..pipe.confirmed].contains(&letter);
    drop(pipe);

    if mux.transport.waits_from != usize::MAX {
        let is_acknowledged = matches!(outcome, Some(Ok(_)));
        assert!(!is_acknowledged || is_confirmed || mux.transport.waits_from > 0);
        if let Some(reply) = waiter.take_unconfirmed() {
            assert_eq!((reply, times, is_acknowledged), (letter, 1, false));
        }
    }
    match &outcome {
        Some(Ok(reply)) => assert_eq!((*reply, times), (letter, 1)),
        Some(Err(e)) if e.outcome() == Outcome::NotApplied => assert_eq!(times, 0),
        Some(Err(_)) => assert!(times <= 1),
        None => assert_eq!(times, 0),
    }
    outcome
}

fn call(mux: &Multiplexer<Echo>, letter: u8, time: CallTimeout) -> Option<Result<u8>> {
    call_from(&Arc::default(), mux, letter, time)
}

/// Checks the state after all callers have returned.
fn assert_idle(mux: &Multiplexer<Echo>) {
    let s = mux.state.lock();
    let has_role = s.has_writer || s.has_reader;
    assert!(
        s.is_dead() || !has_role,
        "reader or writer role was not released"
    );
    assert!(s.queue.is_empty(), "commands were left in the queue");
    assert!(s.unconfirmed.is_empty(), "calls were left unconfirmed");
    assert!(s.is_dead() || s.written == s.submitted);
    assert!(s.pending.iter().all(|t| t.waiter.is_none()));
}

fn check(preemptions: Option<usize>, run: impl Fn() + Send + Sync + 'static) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = preemptions.or(model.preemption_bound);
    model.check(run);
}

/// Runs one concurrent caller per timeout and checks the results.
fn run_callers<const N: usize>(
    mux: fn() -> Multiplexer<Echo>,
    times: [CallTimeout; N],
    verify: fn(&Multiplexer<Echo>, [Option<Result<u8>>; N]),
) {
    run_callers_bounded(None, mux, times, verify);
}

/// Like [`run_callers`], but overrides loom's preemption bound.
fn run_callers_bounded<const N: usize>(
    preemptions: Option<usize>,
    mux: fn() -> Multiplexer<Echo>,
    times: [CallTimeout; N],
    verify: fn(&Multiplexer<Echo>, [Option<Result<u8>>; N]),
) {
    check(preemptions, move || {
        let mut mux = mux();
        let expired = (b'a'..).zip(times);
        let expired = expired.filter(|(_, time)| !matches!(time, CallTimeout::Long));
        mux.transport
            .expired
            .extend(expired.map(|(letter, _)| letter));
        let mux = Arc::new(mux);
        let others: Vec<_> = (1..N)
            .map(|n| {
                let mux = Arc::clone(&mux);
                thread::spawn(move || call(&mux, b'a' + n as u8, times[n]))
            })
            .collect();

        let mut results = vec![call(&mux, b'a', times[0])];
        results.extend(others.into_iter().map(|t| t.join().unwrap()));
        assert_idle(&mux);
        verify(&mux, results.try_into().unwrap());
    });
}

fn assert_all_replied<const N: usize>(mux: &Multiplexer<Echo>, results: [Option<Result<u8>>; N]) {
    for (n, r) in results.into_iter().enumerate() {
        assert_eq!(r.unwrap().unwrap(), b'a' + n as u8);
    }
    assert!(!mux.is_closed() && mux.state.lock().pending.is_empty());
}

#[test]
fn model_two_callers_receive_own_replies() {
    run_callers(Echo::always, [CallTimeout::Long; 2], assert_all_replied);
}

#[test]
fn model_three_callers_receive_own_replies() {
    run_callers(Echo::always, [CallTimeout::Long; 3], assert_all_replied);
}

#[test]
fn model_four_callers_receive_own_replies() {
    run_callers_bounded(
        Some(2), // A higher bound is too slow for CI.
        Echo::always,
        [CallTimeout::Long; 4],
        assert_all_replied,
    );
}

/// The timeout may occur while reading, writing or parked. The abandoned reply must be discarded.
#[test]
fn model_timeout_does_not_affect_other_caller() {
    for server in [Echo::always, Echo::slow] {
        run_callers(
            server,
            [CallTimeout::Long, CallTimeout::Expired],
            |mux, [long_call, expired]| {
                assert_eq!(long_call.unwrap().unwrap(), b'a');
                if let Err(e) = expired.unwrap() {
                    assert_eq!(e.kind(), ErrorKind::Timeout);
                }
                assert_eq!(call(mux, b'z', CallTimeout::Long).unwrap().unwrap(), b'z');
                assert!(mux.state.lock().pending.is_empty());
            },
        );
    }
}

#[test]
fn model_two_timeouts_do_not_affect_other_caller() {
    run_callers(
        Echo::slow,
        [
            CallTimeout::Long,
            CallTimeout::Expired,
            CallTimeout::Expired,
        ],
        |_, [long_call, ..]| assert_eq!(long_call.unwrap().unwrap(), b'a'),
    );
}

#[test]
fn model_silent_connection_fails_all_calls() {
    run_callers_bounded(
        Some(2),
        Echo::silent,
        [CallTimeout::Long, CallTimeout::None, CallTimeout::Long],
        |mux, results| {
            assert!(results.iter().flatten().all(Result::is_err));
            assert!(mux.state.lock().is_dead());
        },
    );
}

/// The connection fails after one reply. Unsent commands must not get an unknown outcome.
#[test]
fn model_write_failure_unblocks_two_callers() {
    run_callers(
        || Echo::replying(1, AfterReplies::Refuse),
        [CallTimeout::Long; 2],
        |mux, results| {
            let answered = results.iter().filter(|r| matches!(r, Some(Ok(_)))).count();
            assert!(answered <= 1);
            for r in results {
                match r {
                    Some(Err(e)) => assert_eq!(e.kind(), ErrorKind::Io),
                    Some(Ok(_)) | None => {}
                }
            }
            assert!(mux.is_closed() && mux.state.lock().pending.is_empty());
        },
    );
}

#[test]
fn model_write_failure_unblocks_three_callers() {
    run_callers(
        || Echo::replying(1, AfterReplies::Refuse),
        [CallTimeout::Long; 3],
        |mux, _| assert!(mux.is_closed() && mux.state.lock().pending.is_empty()),
    );
}

#[test]
fn model_disconnect_unblocks_three_callers() {
    run_callers(
        || Echo::replying(1, AfterReplies::HangUp),
        [CallTimeout::Long; 3],
        |mux, results| {
            let answered = results.iter().filter(|r| matches!(r, Some(Ok(_)))).count();
            assert_eq!(answered, 1);
            assert!(mux.is_closed() && mux.state.lock().pending.is_empty());
        },
    );
}

#[test]
fn model_concurrent_timeout_keeps_connection_failed() {
    run_callers(
        || Echo::replying(0, AfterReplies::HangUp),
        [CallTimeout::Long, CallTimeout::Long, CallTimeout::None],
        |mux, _| assert!(mux.state.lock().is_dead()),
    );
}

#[test]
fn model_closing_connection_completes_pending_calls() {
    run_callers(
        || Echo::until(b'a'),
        [CallTimeout::Long; 3],
        |mux, [a, others @ ..]| {
            assert_eq!(a.unwrap().unwrap(), b'a');
            for outcome in others.into_iter().flatten() {
                outcome.unwrap();
            }
            assert!(mux.is_closed() && mux.state.lock().pending.is_empty());
        },
    );
}

#[test]
fn model_timed_out_caller_passes_on_its_role() {
    run_callers_bounded(
        Some(2),
        Echo::slow,
        [CallTimeout::Expired, CallTimeout::Long, CallTimeout::Long],
        |_, [_, long_call @ ..]| {
            for outcome in long_call {
                outcome.unwrap().unwrap();
            }
        },
    );
}

/// The abandoned request is still pending when the waiter is reused.
#[test]
fn model_waiter_is_reusable_after_timeout() {
    check(None, || {
        let mut mux = Echo::slow();
        mux.transport.expired = vec![b'h'];
        let mux = Arc::new(mux);
        let other = Arc::clone(&mux);
        let other = thread::spawn(move || call(&other, b'o', CallTimeout::Long));
        let waiter = Arc::default();
        let _ = call_from(&waiter, &mux, b'h', CallTimeout::Expired);
        let again = call_from(&waiter, &mux, b'a', CallTimeout::Long);
        again.unwrap().unwrap();
        other.join().unwrap().unwrap().unwrap();
        assert_idle(&mux);
    });
}

#[test]
fn model_new_calls_overlap_returning_callers() {
    check(None, || {
        let mux = Arc::new(Echo::always());
        let other = Arc::clone(&mux);
        let both = |mux: &Multiplexer<Echo>, letters: [u8; 2]| {
            let waiter = Arc::default();
            for letter in letters {
                call_from(&waiter, mux, letter, CallTimeout::Long)
                    .unwrap()
                    .unwrap();
            }
        };
        let other = thread::spawn(move || both(&other, *b"cd"));
        both(&mux, *b"ab");
        other.join().unwrap();
        assert_idle(&mux);
    });
}

#[test]
fn model_replies_are_held_until_a_wait_confirms_them() {
    let servers: [fn() -> _; 2] = [
        || Echo::replicated(Echo::always(), 0),
        || Echo::replicated(Echo::always(), 2),
    ];
    for server in servers {
        run_callers_bounded(Some(2), server, [CallTimeout::Long; 3], assert_all_replied);
    }
}

#[test]
fn model_replica_joins_while_calls_are_in_flight() {
    let server = || {
        let mut mux = Echo::replicated(Echo::always(), 1);
        mux.transport.waits_from = 1;
        mux
    };
    run_callers_bounded(Some(2), server, [CallTimeout::Long; 3], assert_all_replied);
}

/// The wait of a caller that has timed out still blocks the others, which must read its reply.
#[test]
fn model_timeout_during_a_wait_does_not_affect_other_callers() {
    let servers: [fn() -> _; 2] = [
        || Echo::replicated(Echo::always(), 1),
        || Echo::replicated(Echo::slow(), 1),
    ];
    let times = [CallTimeout::Expired, CallTimeout::Long, CallTimeout::Long];
    for server in servers {
        run_callers_bounded(Some(2), server, times, |_, [_, long_calls @ ..]| {
            for outcome in long_calls {
                outcome.unwrap().unwrap();
            }
        });
    }
}

#[test]
fn model_disconnect_during_a_wait_fails_the_unconfirmed_calls() {
    run_callers_bounded(
        Some(2),
        || Echo::replicated(Echo::replying(3, AfterReplies::HangUp), 2),
        [CallTimeout::Long; 3],
        |mux, results| {
            assert!(results.iter().flatten().all(Result::is_err));
            assert!(mux.is_closed() && mux.state.lock().pending.is_empty());
        },
    );
}
