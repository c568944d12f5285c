//! Queries several servers at once, so that a slow or broken one cannot hide the others.

use std::{sync::mpsc, thread, time::Duration};

use crate::{
    base::{
        Deadline, clock,
        thread::{ThreadRole, spawn_scoped},
    },
    config::Address,
    error::{Error, ErrorKind, Result},
    net::{
        connection::{Connection, Connector},
        handshake::RequiredRole,
        transport::{STOP, resolver},
    },
};

/// How long a survey waits for the other servers after a sufficient reply.
/// It is short because one silent server adds all of it to the survey.
const GRACE: Duration = Duration::from_millis(250);

const THREAD_ROLE: ThreadRole = ThreadRole::Background("discovery");

/// Connects to every address of every host, on one thread each, and calls `read`. Returns each result
/// with its host.
///
/// Returns when all attempts have ended, or shortly after a reply that `is_sufficient`.
pub(super) fn survey<'a, T: Send>(
    connector: &Connector<'_>,
    hosts: &'a [Address],
    role: RequiredRole,
    deadline: Deadline,
    read: fn(&mut Connection, Duration) -> Result<T>,
    is_sufficient: impl Fn(&T) -> bool,
) -> Vec<(&'a Address, Result<T>)> {
    let interrupt = &connector.interrupt.child();
    let connector = &Connector {
        interrupt,
        ..connector.clone()
    };
    let query = &|address: &Address| {
        let mut connection = connector.connect(address, role, deadline.remaining())?;
        read(&mut connection, deadline.remaining())
    };
    let no_thread = |e: Error| e.with_kind(ErrorKind::Connect);
    let (sender, receiver) = mpsc::channel();

    thread::scope(|scope| {
        // Sending cannot fail, because the receiver outlives the threads.
        for host in hosts {
            let results = sender.clone();
            let query_host = move || {
                let found =
                    resolver::addresses_of(host, clock::after(deadline.remaining() / 2), interrupt);
                if !resolver::are_several_servers(&found) {
                    let _ = results.send((host, query(host)));
                    return;
                }

                for address in found {
                    let own = results.clone();
                    let run = move || {
                        let _ = own.send((host, query(&address)));
                    };
                    if let Err(e) = spawn_scoped(scope, THREAD_ROLE, run) {
                        let _ = results.send((host, Err(no_thread(e))));
                    }
                }
            };

            if let Err(e) = spawn_scoped(scope, THREAD_ROLE, query_host) {
                let _ = sender.send((host, Err(no_thread(e))));
            }
        }

        drop(sender);
        let mut results = Vec::new();
        let mut end = None;
        loop {
            let received = match end {
                Some(end) => receiver.recv_timeout(clock::until(end)).ok(),
                None => receiver.recv().ok(),
            };
            let Some((host, result)) = received else {
                break;
            };
            if result.as_ref().is_ok_and(&is_sufficient) {
                end.get_or_insert(clock::after(GRACE));
            }
            results.push((host, result));
        }

        interrupt.abort(STOP);
        results
    })
}

/// Returns the error that is most useful to the caller: a permanent one, or else the reply of a server.
pub(super) fn most_specific<'a>(errors: impl Iterator<Item = &'a Error>) -> Option<&'a Error> {
    errors.min_by_key(|e| (e.is_retryable(), e.server_code().is_none()))
}
