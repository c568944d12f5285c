//! Interrupts a thread that is sleeping, waiting or blocked on a socket.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use super::{signals::STOP, socket::Socket};
use crate::base::{
    clock,
    sync::{AtomicU32, Condvar, Mutex, MutexGuard, Ordering},
};

/// The [signals](super::signals) of one thread, and the sockets it may be blocked on.
#[derive(Debug, Default)]
pub(crate) struct Interrupt {
    bits: AtomicU32,
    state: Mutex<InterruptState>,
    woken: Condvar,
}

#[derive(Debug, Default)]
struct InterruptState {
    /// The set bits that also abort socket I/O.
    abort_bits: u32,
    /// The bits that end the current [idle read](Interrupt::begin_idle). Cleared by the first of them.
    idle_bits: u32,
    /// Counts calls of `wake`, so that one which comes before the wait is not missed.
    wakes: u64,
    /// Weak, so that an idle interrupt keeps no descriptor open.
    sockets: Vec<Weak<Socket>>,
    /// Woken whenever bits are set.
    observer: Option<Arc<Interrupt>>,
    children: Vec<Weak<Interrupt>>,
}

impl InterruptState {
    fn abort_children(&mut self) {
        for child in self.children.drain(..).filter_map(|child| child.upgrade()) {
            child.abort(STOP);
        }
    }
}

impl Interrupt {
    /// Returns the current bits. Cheap enough to call per message.
    #[inline]
    pub(crate) fn bits(&self) -> u32 {
        self.bits.load(Ordering::Acquire)
    }

    /// Sets bits and wakes matching sleepers. Interrupts no socket I/O, except an [idle read](Self::begin_idle).
    pub(crate) fn set(&self, bits: u32) {
        // The lock prevents a lost wakeup between a sleeper's check and its wait.
        let mut state = self.state.lock();
        self.bits.fetch_or(bits, Ordering::Release);
        if bits & STOP != 0 {
            state.abort_children();
        }

        if bits & state.idle_bits != 0 {
            state.idle_bits = 0;
            for socket in state.sockets.iter().filter_map(Weak::upgrade) {
                socket.shutdown();
            }
        }

        self.unlock_and_notify(state);
    }

    /// Wakes the sleepers and the observer. A thread that woke under the lock could preempt its holder and then sleep
    /// again. Beside a busy thread, that costs the caller a time slice.
    fn unlock_and_notify(&self, state: MutexGuard<'_, InterruptState>) {
        let observer = state.observer.clone();
        drop(state);

        self.woken.notify_all();
        if let Some(observer) = observer {
            observer.wake();
        }
    }

    /// Starts an idle read, during which setting one of `bits` shuts the attached sockets down.
    /// Returns `false` instead if one of them is set.
    pub(crate) fn begin_idle(&self, bits: u32) -> bool {
        let mut state = self.state.lock();
        let is_idle = self.bits() & bits == 0;
        state.idle_bits = if is_idle { bits } else { 0 };
        is_idle
    }

    /// Ends the idle read. Returns `true` if the sockets were shut down.
    pub(crate) fn end_idle(&self) -> bool {
        std::mem::take(&mut self.state.lock().idle_bits) == 0
    }

    /// Sets bits and shuts the attached sockets down, so that a blocked read or write returns at
    /// once. Until the bits are cleared, sockets attached later are shut as well.
    pub(crate) fn abort(&self, bits: u32) {
        let mut state = self.state.lock();
        state.abort_bits |= bits;
        self.bits.fetch_or(bits, Ordering::Release);
        state.abort_children();
        let sockets = std::mem::take(&mut state.sockets);
        self.unlock_and_notify(state);

        for socket in sockets.iter().filter_map(Weak::upgrade) {
            socket.shutdown();
        }
    }

    /// Returns an interrupt that is aborted with this one, and can also be aborted alone.
    pub(in crate::net) fn child(&self) -> Arc<Self> {
        let child = Arc::<Self>::default();
        let mut state = self.state.lock();
        state.children.retain(|child| child.strong_count() > 0);
        state.children.push(Arc::downgrade(&child));
        if self.is_aborted_locked(&state) {
            state.abort_children();
        }
        child
    }

    /// Clears bits. A socket that was shut down stays closed.
    pub(crate) fn clear(&self, bits: u32) {
        let mut state = self.state.lock();
        state.abort_bits &= !bits;
        self.bits.fetch_and(!bits, Ordering::Release);
        drop(state);
        self.woken.notify_all();
    }

    /// Adds a socket that [`Self::abort`] shuts down. A dropped socket is detached
    /// automatically.
    pub(crate) fn attach(&self, socket: &Arc<Socket>) {
        let mut state = self.state.lock();
        state.sockets.retain(|socket| socket.strong_count() > 0);
        state.sockets.push(Arc::downgrade(socket));
        if state.abort_bits != 0 {
            socket.shutdown();
        }
    }

    /// Protects the attached sockets from later aborts.
    pub(in crate::net) fn detach_all(&self) {
        self.state.lock().sockets.clear();
    }

    /// [Wakes](Self::wake) `observer` whenever bits are set, so that a thread can wait for many interrupts.
    pub(crate) fn forward_wakeups(&self, observer: &Arc<Self>) {
        self.state.lock().observer = Some(Arc::clone(observer));
    }

    /// Sleeps for up to `time`. Returns `true` as soon as any bit in `wake_on` is set.
    pub(crate) fn sleep(&self, time: Duration, wake_on: u32) -> bool {
        let until = clock::after(time);
        let mut state = self.state.lock();
        loop {
            if self.bits() & wake_on != 0 {
                return true;
            }
            if self.woken.wait_until(&mut state, until).timed_out() {
                return self.bits() & wake_on != 0;
            }
        }
    }

    /// Waits up to `time` for a worker's next round. Returns `None` on [`STOP`].
    ///
    /// Otherwise returns whether a bit of `wake_on` was set. These bits are cleared before the round
    /// runs, so that a signal during the round triggers another one.
    pub(crate) fn next_round(&self, time: Duration, wake_on: u32) -> Option<bool> {
        self.sleep(time, STOP | wake_on);
        let bits = self.bits();
        self.clear(bits & wake_on);
        (bits & STOP == 0).then_some(bits & wake_on != 0)
    }

    /// Waits until none of the bits `held` is set, or one of `wake_on` is.
    pub(crate) fn wait_clear(&self, held: u32, wake_on: u32) {
        let mut state = self.state.lock();
        while self.bits() & held != 0 && self.bits() & wake_on == 0 {
            self.woken.wait(&mut state);
        }
    }

    /// Returns whether blocking operations must abort, because of [`STOP`] or an uncleared
    /// [`Self::abort`].
    pub(crate) fn is_aborted(&self) -> bool {
        let state = self.state.lock();
        self.is_aborted_locked(&state)
    }

    fn is_aborted_locked(&self, state: &InterruptState) -> bool {
        state.abort_bits != 0 || self.bits() & STOP != 0
    }

    /// Returns the wakeup count. Read it before checking the awaited condition.
    pub(crate) fn wakes(&self) -> u64 {
        self.state.lock().wakes
    }

    /// Ends a [`Self::wait`] without setting any bit.
    pub(crate) fn wake(&self) {
        self.state.lock().wakes += 1;
        self.woken.notify_all();
    }

    /// Waits until the wakeup count differs from `seen`, an abort, or `until`.
    pub(crate) fn wait(&self, seen: u64, until: Instant) {
        let mut state = self.state.lock();
        while state.wakes == seen && !self.is_aborted_locked(&state) {
            if self.woken.wait_until(&mut state, until).timed_out() {
                return;
            }
        }
    }

    /// Sleeps for up to `time`, returning early on a wakeup or abort.
    pub(crate) fn pause(&self, time: Duration) {
        self.wait(self.wakes(), clock::now() + time);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::thread;

    use super::*;
    use crate::net::signals::{REBUILD, WAKE};

    const LONG: Duration = Duration::from_secs(20);

    #[test]
    fn bit_set_before_or_during_sleep_ends_it() {
        let interrupt = Arc::new(Interrupt::default());
        interrupt.set(REBUILD);
        assert!(interrupt.sleep(LONG, REBUILD));
        assert!(!interrupt.sleep(Duration::from_millis(5), STOP));

        interrupt.clear(REBUILD);
        assert!(!interrupt.sleep(Duration::from_millis(5), REBUILD));

        for _ in 0..200 {
            let started = clock::now();
            thread::scope(|s| {
                let sleeper = s.spawn(|| interrupt.sleep(LONG, REBUILD));
                interrupt.set(REBUILD);
                assert!(sleeper.join().unwrap());
            });
            assert!(started.elapsed() < LONG);
            interrupt.clear(REBUILD);
        }
    }

    #[test]
    fn wakeup_before_wait_is_not_lost() {
        let interrupt = Interrupt::default();
        let started = clock::now();
        let seen = interrupt.wakes();
        interrupt.wake();
        interrupt.wait(seen, started + LONG);
        interrupt.set(STOP);
        interrupt.wait(interrupt.wakes(), started + LONG);
        assert!(started.elapsed() < LONG);
        assert!(interrupt.is_aborted());
    }

    #[test]
    fn abort_unblocks_read_and_closes_later_sockets() {
        let (ours, _theirs) = Socket::pair();
        let ours = Arc::new(ours);
        let interrupt = Interrupt::default();
        interrupt.attach(&ours);
        thread::scope(|s| {
            let reader = s.spawn(|| ours.recv(&mut [0; 8], LONG));
            interrupt.abort(REBUILD);
            let e = reader.join().unwrap().unwrap_err();
            assert_eq!(e.kind(), std::io::ErrorKind::UnexpectedEof);
        });
        assert!(ours.is_shut_down() && interrupt.is_aborted());

        let (later, _theirs) = Socket::pair();
        let later = Arc::new(later);
        interrupt.attach(&later);
        assert!(later.is_shut_down());

        interrupt.clear(REBUILD);
        assert!(!interrupt.is_aborted());
        let (fresh, _theirs) = Socket::pair();
        let fresh = Arc::new(fresh);
        interrupt.attach(&fresh);
        assert!(!fresh.is_shut_down());
    }

    #[test]
    fn set_closes_sockets_only_during_an_idle_read() {
        let interrupt = Interrupt::default();
        let socket = Arc::new(Socket::pair().0);
        interrupt.attach(&socket);
        assert!(interrupt.begin_idle(REBUILD));

        interrupt.set(WAKE);
        assert!(!interrupt.end_idle());
        interrupt.set(REBUILD);
        assert!(!interrupt.begin_idle(REBUILD));

        interrupt.set(REBUILD);
        assert!(!socket.is_shut_down());

        interrupt.clear(REBUILD);
        assert!(interrupt.begin_idle(REBUILD));
        interrupt.set(REBUILD);
        interrupt.clear(REBUILD);
        assert!(socket.is_shut_down() && interrupt.end_idle() && !interrupt.is_aborted());
    }

    #[test]
    fn interrupt_does_not_keep_socket_open() {
        let (ours, theirs) = Socket::pair();
        let ours = Arc::new(ours);
        let interrupt = Interrupt::default();
        interrupt.attach(&ours);
        drop(ours);
        let e = theirs.recv(&mut [0; 8], LONG).unwrap_err();
        assert_eq!(e.kind(), std::io::ErrorKind::UnexpectedEof);
        interrupt.abort(STOP);
    }
}

#[cfg(all(test, loom))]
mod model {
    use loom::thread;

    use super::*;
    use crate::net::signals::LOCAL_PAUSE;

    const LONG: Duration = Duration::from_secs(20);

    /// Explores all interleavings of `ours` and `theirs`. Waits never time out under loom, so a
    /// lost wakeup appears as a deadlock.
    fn together(
        ours: fn(&Interrupt),
        theirs: fn(&Interrupt),
        before: fn(&Interrupt),
        after: fn(&Interrupt),
    ) {
        loom::model(move || {
            let interrupt = Arc::new(Interrupt::default());
            before(&interrupt);
            let other = Arc::clone(&interrupt);
            let t = thread::spawn(move || theirs(&other));
            ours(&interrupt);
            t.join().unwrap();
            after(&interrupt);
        });
    }

    fn nothing(_: &Interrupt) {}

    #[test]
    fn sleep_wakes_on_set_or_abort() {
        let sleep =
            |i: &Interrupt| assert!(i.sleep(LONG, STOP), "sleep returned without the bit set");
        together(sleep, |i| i.set(STOP), nothing, nothing);
        together(sleep, |i| i.abort(STOP), nothing, nothing);
        let other_first = |i: &Interrupt| {
            i.set(LOCAL_PAUSE);
            i.set(STOP);
        };
        together(sleep, other_first, nothing, nothing);
    }

    #[test]
    fn paused_thread_resumes_on_clear_or_stop() {
        let held = |i: &Interrupt| i.wait_clear(LOCAL_PAUSE, STOP);
        let pause = |i: &Interrupt| i.set(LOCAL_PAUSE);
        together(
            held,
            |i| i.clear(LOCAL_PAUSE),
            pause,
            |i| assert_eq!(i.bits(), 0),
        );
        together(held, |i| i.abort(STOP), pause, |i| assert!(i.is_aborted()));
        let both = |i: &Interrupt| {
            i.clear(LOCAL_PAUSE);
            i.set(STOP);
        };
        together(held, both, pause, nothing);
    }

    #[test]
    fn wait_returns_on_wakeup_or_abort() {
        let wait = |i: &Interrupt| {
            let seen = i.wakes();
            // `STOP` stands in for the awaited condition.
            if i.bits() & STOP == 0 {
                i.wait(seen, clock::now() + LONG);
            }
        };

        let set_then_wake = |i: &Interrupt| {
            i.bits.fetch_or(STOP, Ordering::Release);
            i.wake();
        };
        together(wait, set_then_wake, nothing, nothing);
        together(wait, |i| i.abort(LOCAL_PAUSE), nothing, nothing);
    }

    #[test]
    fn abort_closes_concurrently_attached_socket() {
        loom::model(|| {
            let interrupt = Arc::new(Interrupt::default());
            let other = Arc::clone(&interrupt);
            let t = thread::spawn(move || other.abort(LOCAL_PAUSE));
            let [first, second] = [Socket::pair().0, Socket::pair().0].map(Arc::new);
            interrupt.attach(&first);

            let seen = interrupt.is_aborted();
            interrupt.attach(&second);
            assert!(
                !seen || second.is_shut_down(),
                "a socket attached after the abort should be closed"
            );

            t.join().unwrap();
            assert!(
                second.is_shut_down(),
                "the last attached socket should be closed"
            );
        });
    }

    #[test]
    fn socket_attached_after_clear_stays_open() {
        loom::model(|| {
            let interrupt = Arc::new(Interrupt::default());
            let other = Arc::clone(&interrupt);
            let t = thread::spawn(move || {
                other.abort(LOCAL_PAUSE);
                other.clear(LOCAL_PAUSE);
                let socket = Arc::new(Socket::pair().0);
                other.attach(&socket);
                socket
            });
            assert!(interrupt.bits() & !LOCAL_PAUSE == 0);
            let socket = t.join().unwrap();
            assert!(!socket.is_shut_down() && !interrupt.is_aborted());
        });
    }
}
