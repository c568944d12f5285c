//! Wakes the assignment tasks and reclaimers of a client when their consumer's members or leases change.
//!
//! The lease scripts append an entry to the consumer's wake-up stream, and one thread waits for the streams of all
//! consumers. An entry is only a hint: a task polls while its stream is not read, and its next renewal finds any change.

use std::{
    iter,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::{
    background::{NextStep, Task, TaskPool},
    base::{clock, jittered, lock::Mutex, log},
    client::ConsumerEnv,
    error::{Error, ErrorKind, Result},
    net::{
        Interrupt, PooledConnection, STOP,
        commands::{self, StreamEntry},
        signals::RESUBSCRIBE,
    },
    wire::{StreamId, client_name},
};

/// How long one read waits for an entry.
/// An entry ends the read at once, so a long wait saves requests without adding latency.
const BLOCK: Duration = Duration::from_secs(10);
/// The delay after a failed read. The tasks poll meanwhile, so the retry is not urgent.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay after a read that an operator must fix, such as a denied one.
const REJECTION_DELAY: Duration = Duration::from_secs(30);

/// The subscriptions of one client. It has a thread and a connection only while there are any.
#[derive(Debug)]
pub(crate) struct Wakeups {
    /// Has only one task, so it needs no standby thread.
    pool: Arc<TaskPool>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    subscribers: Vec<Arc<Subscriber>>,
    /// Signals the running listener.
    listener: Option<Arc<Interrupt>>,
}

#[derive(Debug)]
struct Subscriber {
    env: Arc<ConsumerEnv>,
    /// The member's name in an entry.
    incarnation: String,
    interrupt: Arc<Interrupt>,
    /// The bits to set if an entry names the member.
    signal: u32,
    /// Whether the listener reads this stream.
    is_heard: AtomicBool,
    /// Whether there was an entry, or a time without a read, since the last poll.
    has_news: AtomicBool,
}

/// Receives the wake-ups of one member until it is dropped.
#[derive(Debug)]
pub(crate) struct Subscription {
    wakeups: Arc<Wakeups>,
    subscriber: Arc<Subscriber>,
}

impl Wakeups {
    pub(crate) fn new(pod: &str) -> Arc<Self> {
        Arc::new(Self {
            pool: TaskPool::new("wakeups", &client_name(&["streams-wakeups", pod])),
            state: Mutex::default(),
        })
    }

    /// Sets `signal` on `interrupt` whenever the member `incarnation` must acquire or release a partition, or search for
    /// the jobs of a member that has left a work queue.
    pub(crate) fn subscribe(
        self: &Arc<Self>,
        env: &Arc<ConsumerEnv>,
        incarnation: &str,
        interrupt: &Arc<Interrupt>,
        signal: u32,
    ) -> Subscription {
        let subscriber = Arc::new(Subscriber {
            env: Arc::clone(env),
            incarnation: incarnation.into(),
            interrupt: Arc::clone(interrupt),
            signal,
            is_heard: AtomicBool::new(false),
            has_news: AtomicBool::new(false),
        });

        let mut state = self.state.lock();
        state.subscribers.push(Arc::clone(&subscriber));
        match &state.listener {
            Some(listener) => listener.set(RESUBSCRIBE),
            None => state.listener = self.start_listener(env),
        }

        Subscription {
            wakeups: Arc::clone(self),
            subscriber,
        }
    }

    /// Returns `None` if the thread cannot start. The members then poll.
    fn start_listener(self: &Arc<Self>, env: &ConsumerEnv) -> Option<Arc<Interrupt>> {
        let interrupt = Arc::default();
        let listener = Listener {
            wakeups: Arc::clone(self),
            connection: self.pool.connection(&env.target, &interrupt),
            subscribers: Vec::new(),
            cursors: Vec::new(),
        };

        let started = self.pool.spawn(env, listener);
        started.is_ok().then_some(interrupt)
    }
}

impl Subscription {
    /// Returns `false` if no change was announced since the last call, and none can have been missed.
    pub(crate) fn take_news(&self) -> bool {
        let subscriber = &self.subscriber;
        let has_news = subscriber.has_news.swap(false, Relaxed);
        has_news || !subscriber.is_heard.load(Relaxed)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = self.wakeups.state.lock();
        state
            .subscribers
            .retain(|other| !Arc::ptr_eq(other, &self.subscriber));

        // Otherwise the next read omits the stream.
        if state.subscribers.is_empty()
            && let Some(listener) = state.listener.take()
        {
            listener.abort(STOP);
        }
    }
}

impl Subscriber {
    /// Records that the stream is no longer read, so an entry may have been missed.
    fn fall_back_to_polling(&self) {
        self.is_heard.store(false, Relaxed);
        self.has_news.store(true, Relaxed);
    }

    fn on_entry(&self, (_, fields): &StreamEntry) {
        self.has_news.store(true, Relaxed);

        let mut affected = fields
            .iter()
            .flat_map(|(_, names)| names.split(|b| *b == b' '));
        if affected.any(|name| name == self.incarnation.as_bytes()) {
            self.interrupt.set(self.signal);
        }
    }
}

/// Waits in `XREAD`, once per step.
struct Listener {
    wakeups: Arc<Wakeups>,
    connection: PooledConnection,
    /// The subscribers whose streams are read.
    subscribers: Vec<Arc<Subscriber>>,
    /// The last entry that each of them has received.
    cursors: Vec<StreamId>,
}

impl Task for Listener {
    fn step(&mut self) -> Option<NextStep> {
        let interrupt = Arc::clone(self.connection.interrupt());
        interrupt.clear(RESUBSCRIBE);
        if interrupt.is_aborted() {
            return None;
        }

        self.update_subscribers();
        let env = Arc::clone(&self.subscribers.first()?.env);
        let Err(e) = self.listen(&env, &interrupt) else {
            return Some(NextStep::at(clock::now(), STOP));
        };

        log::debug!("cannot wait for wake-ups, polling instead: {e} ({env})");
        self.connection.on_error(&e);

        // The next server may have lower IDs.
        self.cursors.clear();
        for subscriber in self.subscribers.drain(..) {
            subscriber.fall_back_to_polling();
        }

        let delay = if e.is_retryable() {
            RETRY_DELAY
        } else {
            REJECTION_DELAY
        };
        let due = clock::after(jittered(delay));
        Some(NextStep::at(due, STOP | RESUBSCRIBE))
    }

    fn connection(&mut self) -> &mut PooledConnection {
        &mut self.connection
    }
}

impl Listener {
    /// Selects the subscribers that one command can serve. In a cluster, those are in the slot of the oldest.
    ///
    /// A new one starts at the beginning, because its stream keeps only the latest entry.
    fn update_subscribers(&mut self) {
        let mut selected = self.wakeups.state.lock().subscribers.clone();
        if let Some(target) = selected.first().map(|s| Arc::clone(&s.env.target)) {
            selected.retain(|s| !target.is_cross_slot(s.env.keys.wakeups.as_bytes()));
            self.connection.set_target(target);
        }

        // The slot changes when the oldest subscriber leaves.
        for previous in &self.subscribers {
            if !selected.iter().any(|other| Arc::ptr_eq(other, previous)) {
                previous.fall_back_to_polling();
            }
        }

        let cursor_of = |subscriber: &Arc<Subscriber>| {
            let mut known = iter::zip(&self.subscribers, &self.cursors);
            let found = known.find(|(other, _)| Arc::ptr_eq(other, subscriber));
            found.map_or(StreamId::MIN, |(_, cursor)| *cursor)
        };
        self.cursors = selected.iter().map(cursor_of).collect();
        self.subscribers = selected;
    }

    /// Blocks until there are entries or new subscribers, and passes the entries on.
    fn listen(&mut self, env: &ConsumerEnv, interrupt: &Interrupt) -> Result<()> {
        let connection = self.connection.get_or_connect(env.dial_timeout())?;
        if !interrupt.begin_idle(RESUBSCRIBE) {
            return Ok(());
        }

        let mut keys = Vec::new();
        for subscriber in &self.subscribers {
            keys.push(subscriber.env.keys.wakeups.clone());
            subscriber.is_heard.store(true, Relaxed);
        }

        let started = clock::now();
        let read = commands::xread(&keys, &self.cursors, 1, BLOCK);
        let reply = read.run(connection, BLOCK + env.settings.read_timeout);
        if interrupt.end_idle() {
            self.connection.close();
            return Ok(());
        }

        let mut has_entries = false;
        for (key, entries) in &reply? {
            let index = keys.iter().position(|k| k == key);
            if let Some((index, entry @ (id, _))) = index.zip(entries.last())
                && *id > self.cursors[index]
            {
                self.cursors[index] = *id;
                self.subscribers[index].on_entry(entry);
                has_entries = true;
            }
        }

        // Some servers ignore BLOCK and reply immediately; back off to avoid a busy loop.
        if !has_entries && started.elapsed() < BLOCK / 2 {
            let reason = "the server did not wait for an entry";
            return Err(Error::new(ErrorKind::Protocol, "XREAD", reason));
        }
        Ok(())
    }
}
