//! Loom models of the inbox, covering the handover of the reading role between callers and the background thread.
//!
//! A modelled wait never times out, so a lost wakeup is a deadlock.

use std::{collections::VecDeque, io, sync::Arc};

use loom::thread;

use super::*;
use crate::{
    base::sync::Condvar,
    wire::{Entry, ReplyStatus},
};

const LONG: Duration = Duration::from_secs(1000);

/// The reply stream, in which each entry is the ID of a call.
#[derive(Default)]
struct Stream {
    entries: Mutex<Entries>,
    appended: Condvar,
}

#[derive(Default)]
struct Entries {
    calls: Vec<u64>,
    /// The number of entries that the replica has.
    confirmed: usize,
}

#[derive(Default)]
struct Server {
    stream: Arc<Stream>,
    has_replica: bool,
    /// The first exchange for this need breaks the connection.
    fails_at: Option<Need>,
    cursor: usize,
    received: VecDeque<(Need, u64)>,
}

impl InboxLink for Server {
    fn exchange(&mut self, need: Need, _: Deadline) -> Result<()> {
        if self.fails_at.take_if(|at| *at == need).is_some() {
            self.cursor = 0;
            return Err(Error::io("receive", io::ErrorKind::UnexpectedEof.into()));
        }

        let mut entries = self.stream.entries.lock();
        let mut call = 0;
        match need {
            Need::Renewal => {}
            Need::Confirmation => entries.confirmed = entries.calls.len(),
            Need::Replies => {
                while entries.calls.len() == self.cursor {
                    self.stream.appended.wait(&mut entries);
                }
                call = entries.calls[self.cursor];
                self.cursor += 1;
            }
        }
        self.received.push_back((need, call));
        Ok(())
    }

    fn dispatch(&mut self, events: &mut impl Events) -> Result<()> {
        while let Some((need, call)) = self.received.pop_front() {
            match need {
                // Two readings settle the clock.
                Need::Renewal => (0..2).for_each(|_| events.on_renewal(renewal())),
                Need::Confirmation => events.on_confirmation(),
                Need::Replies => {
                    let body = call.to_le_bytes();
                    let entry = Entry {
                        body: &body,
                        ..Entry::default()
                    };
                    let status = ReplyStatus::Ok;
                    let reply = ReplyEntry {
                        call,
                        status,
                        is_transactional: false,
                        is_sealed: false,
                        is_fenced: false,
                        entry,
                    };
                    events.on_reply(&reply, self.has_replica);
                }
            }
        }
        Ok(())
    }

    fn needs_wait(&self) -> bool {
        self.has_replica
    }

    fn explain(&self, e: Error) -> (Error, bool) {
        (e, false)
    }

    fn finish_step(&mut self, _: &Result<()>) {}

    fn close(&mut self) {}
}

/// It is dated in the future, so that a slow run of the model never makes it old.
fn renewal() -> Renewal {
    let local_us = u64::MAX / 2;
    Renewal {
        server_us: local_us,
        local_us: local_us..local_us,
        epoch: None,
        is_stalled: false,
    }
}

#[derive(Clone, Copy)]
enum Actor {
    /// Makes a request that is answered at once.
    Caller,
    /// The same, but has timed out when it starts to wait for the reply.
    LateCaller,
    Background,
}

fn act(actor: Actor, inbox: &Inbox<Server>, stream: &Stream, has_replica: bool) {
    let deadline = match actor {
        Actor::Caller => Deadline::after(LONG),
        Actor::LateCaller => Deadline::expired(LONG),
        Actor::Background => return inbox.renew(Deadline::after(LONG)),
    };

    let call = inbox.start_call(PooledBuffer::default());
    call.wait_until_ready(Deadline::after(LONG), || None)
        .unwrap();
    let mut entries = stream.entries.lock();
    entries.calls.push(call.id);
    let len = entries.calls.len();
    drop(entries);
    stream.appended.notify_all();

    match call.wait_for_ending(deadline) {
        Some(Ending::Reply(reply)) => {
            assert_eq!(reply.unwrap().body(), call.id.to_le_bytes());
            assert!(!has_replica || stream.entries.lock().confirmed >= len);
        }
        ending => assert!(ending.is_none() && matches!(actor, Actor::LateCaller)),
    }
}

fn run(actors: &'static [Actor], server: fn() -> Server, is_stalled: bool) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(2);
    model.check(move || {
        let server = server();
        let (stream, has_replica) = (Arc::clone(&server.stream), server.has_replica);
        let inbox = Arc::new(Inbox::new(server, false));
        inbox.state.lock().is_stalled = is_stalled;

        let spawn = |&actor| {
            let (inbox, stream) = (Arc::clone(&inbox), Arc::clone(&stream));
            thread::spawn(move || act(actor, &inbox, &stream, has_replica))
        };
        let others: Vec<_> = actors[1..].iter().map(spawn).collect();
        act(actors[0], &inbox, &stream, has_replica);
        for thread in others {
            thread.join().unwrap();
        }
        assert!(inbox.state.lock().reading.is_some());
    });
}

fn replicated(fails_at: Option<Need>) -> Server {
    Server {
        has_replica: true,
        fails_at,
        ..Server::default()
    }
}

#[test]
fn model_each_caller_receives_its_own_reply() {
    run(&[Actor::Caller; 3], Server::default, false);
}

#[test]
fn model_caller_that_times_out_passes_the_role_on() {
    run(
        &[Actor::Caller, Actor::LateCaller, Actor::Caller],
        Server::default,
        false,
    );
}

#[test]
fn model_background_thread_passes_the_role_on() {
    run(
        &[Actor::Caller, Actor::Background, Actor::Caller],
        Server::default,
        false,
    );
}

#[test]
fn model_reply_is_returned_only_after_its_wait_and_survives_a_reconnect() {
    let servers: [fn() -> _; 3] = [
        || replicated(None),
        || replicated(Some(Need::Replies)),
        || replicated(Some(Need::Confirmation)),
    ];
    for server in servers {
        run(&[Actor::Caller; 2], server, false);
    }
}

#[test]
fn model_end_of_a_stall_wakes_the_callers_that_wait_to_send() {
    for server in [Server::default, || replicated(None)] {
        run(&[Actor::Caller; 2], server, true);
    }
}
