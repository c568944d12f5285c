//! Loom models of the multiplexer, covering interleavings of callers, replies and timeouts.

use std::io;

use loom::thread;

use super::*;
use crate::sync::Condvar;

#[derive(Clone, Copy)]
enum Time {
    Enough,
    /// A zero timeout, so the connection appears silent for the whole call.
    None,
    /// A long timeout that expired before the call.
    Spent,
}

impl Time {
    fn deadline(self) -> Deadline {
        let long = Duration::from_secs(1000);
        match self {
            Self::Enough => Deadline::after(long),
            Self::None => Deadline::after(Duration::ZERO),
            Self::Spent => Deadline::spent(long),
        }
    }
}

/// A server that echoes single-byte commands.
struct Echo {
    pipe: Mutex<Pipe>,
    something: Condvar,
    /// The reply that closes the connection to new calls.
    last: Option<u8>,
    /// The commands of callers with expired deadlines.
    hasty: Vec<u8>,
    /// Whether reads with a zero timeout always time out.
    is_slow: bool,
}

struct Pipe {
    taken: Vec<u8>,
    answers: Vec<u8>,
    /// Number of replies remaining.
    left: usize,
    then: Then,
    shut: bool,
}

/// The server's behaviour after its last reply.
#[derive(Clone, Copy, PartialEq)]
enum Then {
    /// Accepts writes without replying.
    Silence,
    /// Fails writes.
    Refuse,
    /// Accepts writes, and disconnects once all replies are read.
    HangUp,
}

impl Echo {
    fn answering(left: usize, then: Then) -> Line<Self> {
        Line::new(Self {
            pipe: Mutex::new(Pipe {
                taken: Vec::new(),
                answers: Vec::new(),
                left,
                then,
                shut: false,
            }),
            something: Condvar::new(),
            last: None,
            hasty: Vec::new(),
            is_slow: false,
        })
    }

    fn always() -> Line<Self> {
        Self::answering(9, Then::Silence)
    }

    fn slow() -> Line<Self> {
        let mut line = Self::always();
        line.far.is_slow = true;
        line
    }

    fn until(last: u8) -> Line<Self> {
        let mut line = Self::always();
        line.far.last = Some(last);
        line
    }

    fn broken() -> Error {
        Error::io("receive", io::ErrorKind::UnexpectedEof.into()).with_outcome(Outcome::Unknown)
    }
}

impl Far for Echo {
    type Answer = u8;

    fn send(&self, bytes: &[u8], timeout: Duration) -> Result<(), (usize, Error)> {
        let in_no_time = timeout.is_zero();
        assert!(!in_no_time || bytes.iter().all(|letter| self.hasty.contains(letter)));
        for (n, letter) in bytes.iter().enumerate() {
            let mut pipe = self.pipe.lock();
            if pipe.shut || (pipe.left == 0 && pipe.then == Then::Refuse) {
                pipe.shut = true;
                self.something.notify_all();
                return Err((n, Self::broken()));
            }
            pipe.taken.push(*letter);
            if pipe.left > 0 {
                pipe.left -= 1;
                pipe.answers.extend([b'+', *letter, b'\r', b'\n']);
                self.something.notify_all();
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
            let is_there = !pipe.answers.is_empty();
            if is_there && !(self.is_slow && timeout.is_zero()) {
                let n = pipe.answers.len();
                buf[..n].copy_from_slice(&pipe.answers);
                pipe.answers.clear();
                return Ok(Some(n));
            }
            if pipe.left == 0 && pipe.then == Then::HangUp {
                return Err(Self::broken());
            }
            if timeout.is_zero() {
                return Ok(None);
            }
            self.something.wait(&mut pipe);
        }
    }

    fn check_idle(&self) -> Result<()> {
        Ok(())
    }

    fn give_up(&self, _: Duration) -> Error {
        self.shut();
        Error::new(ErrorKind::Timeout, "receive", "silent")
    }

    fn shut(&self) {
        self.pipe.lock().shut = true;
        self.something.notify_all();
    }

    fn answer(&self, _: Head, text: &[u8], tag: u32) -> (Result<u8>, bool) {
        assert_eq!(
            u32::from(text[0]),
            tag,
            "reply was matched to the wrong request"
        );
        (Ok(text[0]), self.last == Some(text[0]))
    }

    fn about(&self, e: Error, _: u32) -> Error {
        e
    }
}

/// Makes a call and checks its outcome against the commands the server received.
fn call_from(
    seat: &Arc<Seat<u8>>,
    line: &Line<Echo>,
    letter: u8,
    time: Time,
) -> Option<Result<u8>> {
    let told = line.call(seat, &[letter], letter.into(), time.deadline());
    let taken = line.far.pipe.lock().taken.clone();
    let times = taken.iter().filter(|l| **l == letter).count();
    match &told {
        Some(Ok(answer)) => assert_eq!((*answer, times), (letter, 1)),
        Some(Err(e)) if e.outcome() == Outcome::NotApplied => assert_eq!(times, 0),
        Some(Err(_)) => assert!(times <= 1),
        None => assert_eq!(times, 0),
    }
    told
}

fn call(line: &Line<Echo>, letter: u8, time: Time) -> Option<Result<u8>> {
    call_from(&Arc::default(), line, letter, time)
}

/// Checks the state after all callers have returned.
fn assert_left_alone(line: &Line<Echo>) {
    let s = line.state.lock();
    let a_role = s.has_writer || s.has_reader;
    assert!(
        s.is_dead() || !a_role,
        "reader or writer role was not released"
    );
    assert!(s.queue.is_empty(), "commands were left in the queue");
    assert!(s.is_dead() || s.written == s.begun);
    assert!(s.tickets.iter().all(|t| t.seat.is_none()));
    assert_eq!(line.leaving.load(Ordering::Relaxed), 0);
}

fn check(preemptions: Option<usize>, run: impl Fn() + Send + Sync + 'static) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = preemptions.or(model.preemption_bound);
    model.check(run);
}

/// Runs one concurrent caller per timeout and checks the results.
fn meet<const N: usize>(
    line: fn() -> Line<Echo>,
    times: [Time; N],
    told: fn(&Line<Echo>, [Option<Result<u8>>; N]),
) {
    bounded(None, line, times, told);
}

/// Like [`meet`], but overrides loom's preemption bound.
fn bounded<const N: usize>(
    preemptions: Option<usize>,
    line: fn() -> Line<Echo>,
    times: [Time; N],
    told: fn(&Line<Echo>, [Option<Result<u8>>; N]),
) {
    check(preemptions, move || {
        let mut line = line();
        let hasty = (b'a'..).zip(times);
        let hasty = hasty.filter(|(_, time)| !matches!(time, Time::Enough));
        line.far.hasty = hasty.map(|(letter, _)| letter).collect();
        let line = Arc::new(line);
        let others: Vec<_> = (1..N)
            .map(|n| {
                let line = Arc::clone(&line);
                thread::spawn(move || call(&line, b'a' + n as u8, times[n]))
            })
            .collect();
        let mut results = vec![call(&line, b'a', times[0])];
        results.extend(others.into_iter().map(|t| t.join().unwrap()));
        assert_left_alone(&line);
        told(&line, results.try_into().unwrap());
    });
}

fn all_answered<const N: usize>(line: &Line<Echo>, results: [Option<Result<u8>>; N]) {
    for (n, r) in results.into_iter().enumerate() {
        assert_eq!(r.unwrap().unwrap(), b'a' + n as u8);
    }
    assert!(!line.is_over() && line.state.lock().tickets.is_empty());
}

#[test]
fn model_two_callers_receive_own_replies() {
    meet(Echo::always, [Time::Enough; 2], all_answered);
}

#[test]
fn model_three_callers_receive_own_replies() {
    meet(Echo::always, [Time::Enough; 3], all_answered);
}

#[test]
fn model_four_callers_receive_own_replies() {
    bounded(
        Some(2), // A higher bound is too slow for CI.
        Echo::always,
        [Time::Enough; 4],
        all_answered,
    );
}

/// The timeout may occur while reading, writing or parked. The abandoned reply must be discarded.
#[test]
fn model_timeout_does_not_affect_other_caller() {
    for server in [Echo::always, Echo::slow] {
        meet(
            server,
            [Time::Enough, Time::Spent],
            |line, [patient, hasty]| {
                assert_eq!(patient.unwrap().unwrap(), b'a');
                if let Err(e) = hasty.unwrap() {
                    assert_eq!(e.kind(), ErrorKind::Timeout);
                }
                assert_eq!(call(line, b'z', Time::Enough).unwrap().unwrap(), b'z');
                assert!(line.state.lock().tickets.is_empty());
            },
        );
    }
}

#[test]
fn model_two_timeouts_do_not_affect_other_caller() {
    meet(
        Echo::slow,
        [Time::Enough, Time::Spent, Time::Spent],
        |_, [patient, ..]| assert_eq!(patient.unwrap().unwrap(), b'a'),
    );
}

#[test]
fn model_silent_connection_rejects_only_new_calls() {
    for others in [Time::None, Time::Spent] {
        bounded(
            Some(2),
            Echo::slow,
            [Time::Enough, Time::None, others],
            |line, [patient, silent, _]| {
                if let Some(answer) = patient {
                    assert_eq!(answer.unwrap(), b'a');
                }
                let is_silent = matches!(silent, Some(Err(_)));
                assert!(!is_silent || line.is_over());
            },
        );
    }
}

/// The connection fails after one reply. Unsent commands must not get an unknown outcome.
#[test]
fn model_write_failure_unblocks_two_callers() {
    meet(
        || Echo::answering(1, Then::Refuse),
        [Time::Enough; 2],
        |line, results| {
            let answered = results.iter().filter(|r| matches!(r, Some(Ok(_)))).count();
            assert!(answered <= 1);
            for r in results {
                match r {
                    Some(Err(e)) => assert_eq!(e.kind(), ErrorKind::Io),
                    Some(Ok(_)) | None => {}
                }
            }
            assert!(line.is_over() && line.state.lock().tickets.is_empty());
        },
    );
}

#[test]
fn model_write_failure_unblocks_three_callers() {
    meet(
        || Echo::answering(1, Then::Refuse),
        [Time::Enough; 3],
        |line, _| assert!(line.is_over() && line.state.lock().tickets.is_empty()),
    );
}

#[test]
fn model_disconnect_unblocks_three_callers() {
    meet(
        || Echo::answering(1, Then::HangUp),
        [Time::Enough; 3],
        |line, results| {
            let answered = results.iter().filter(|r| matches!(r, Some(Ok(_)))).count();
            assert_eq!(answered, 1);
            assert!(line.is_over() && line.state.lock().tickets.is_empty());
        },
    );
}

#[test]
fn model_concurrent_timeout_keeps_connection_failed() {
    meet(
        || Echo::answering(0, Then::HangUp),
        [Time::Enough, Time::Enough, Time::None],
        |line, _| assert!(line.state.lock().is_dead()),
    );
}

#[test]
fn model_closing_connection_completes_pending_calls() {
    meet(
        || Echo::until(b'a'),
        [Time::Enough; 3],
        |line, [a, others @ ..]| {
            assert_eq!(a.unwrap().unwrap(), b'a');
            for told in others.into_iter().flatten() {
                told.unwrap();
            }
            assert!(line.is_over() && line.state.lock().tickets.is_empty());
        },
    );
}

#[test]
fn model_timed_out_caller_passes_on_its_role() {
    bounded(
        Some(2),
        Echo::slow,
        [Time::Spent, Time::Enough, Time::Enough],
        |_, [_, patient @ ..]| {
            for told in patient {
                told.unwrap().unwrap();
            }
        },
    );
}

/// The abandoned request is still pending when the waiter is reused.
#[test]
fn model_waiter_is_reusable_after_timeout() {
    check(None, || {
        let mut line = Echo::slow();
        line.far.hasty = vec![b'h'];
        let line = Arc::new(line);
        let other = Arc::clone(&line);
        let other = thread::spawn(move || call(&other, b'o', Time::Enough));
        let seat = Arc::default();
        let _ = call_from(&seat, &line, b'h', Time::Spent);
        let again = call_from(&seat, &line, b'a', Time::Enough);
        again.unwrap().unwrap();
        other.join().unwrap().unwrap().unwrap();
        assert_left_alone(&line);
    });
}

#[test]
fn model_new_calls_overlap_returning_callers() {
    check(None, || {
        let line = Arc::new(Echo::always());
        let other = Arc::clone(&line);
        let both = |line: &Line<Echo>, letters: [u8; 2]| {
            let seat = Arc::default();
            for letter in letters {
                call_from(&seat, line, letter, Time::Enough)
                    .unwrap()
                    .unwrap();
            }
        };
        let other = thread::spawn(move || both(&other, *b"cd"));
        both(&line, *b"ab");
        other.join().unwrap();
        assert_left_alone(&line);
    });
}

/// Forces every writer to yield for batching, including one whose deadline has expired.
#[test]
fn model_writer_yields_for_batching() {
    check(Some(3), || {
        let mut line = Echo::slow();
        line.far.hasty = vec![b'h'];
        line.leaving.store(1, Ordering::Relaxed);
        let line = Arc::new(line);
        let patient = [b'a', b'b'].map(|letter| {
            let line = Arc::clone(&line);
            thread::spawn(move || call(&line, letter, Time::Enough))
        });
        let _ = call(&line, b'h', Time::Spent);
        for patient in patient {
            patient.join().unwrap().unwrap().unwrap();
        }
        line.leaving.fetch_sub(1, Ordering::Relaxed);
        assert_left_alone(&line);
    });
}
