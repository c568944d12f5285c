//! Keeps the connection on which late waits write their barriers. `net/replicas/late_waits.rs` explains those.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use crate::{
    base::{clock, log},
    error::{Error, Result},
    net::{Duplex, PooledConnection, ReplicaSet, Target},
    topic::ActiveTopics,
    wire::resp::{ReplyReader, invalid_reply},
};

const CLIENT_NAME: &str = "streams-barrier";
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// No poll runs during an attempt to connect, so the delay is at least this multiple of its duration.
const RETRY_FACTOR: u32 = 10;
/// Each denied barrier adds to the server's ACL log, and a wait is correct without it.
const DENIED_RETRY_DELAY: Duration = Duration::from_mins(10);

/// One connection to a primary whose replicas are awaited.
pub(super) struct BarrierConnection {
    topics: Weak<ActiveTopics>,
    open: Option<(Duplex, ReplyReader)>,
    next_attempt: Instant,
}

impl BarrierConnection {
    pub(super) fn new(topics: &Weak<ActiveTopics>) -> Self {
        Self {
            topics: Weak::clone(topics),
            open: None,
            next_attempt: clock::now(),
        }
    }

    pub(super) fn close(&mut self) {
        self.open = None;
    }

    /// Reads the replies so far, and connects to the server of `poll` if necessary.
    pub(super) fn maintain(
        &mut self,
        set: &Arc<ReplicaSet>,
        poll: &PooledConnection,
        timeout: Duration,
    ) {
        self.open
            .take_if(|(connection, _)| set.required() == 0 || connection.is_expiring());

        let started = clock::now();
        let result = match &mut self.open {
            Some((connection, replies)) => read_replies(connection, replies),
            None if set.required() == 0 || set.is_stalled() || started < self.next_attempt => {
                Ok(())
            }
            None => self.connect(set, poll, timeout),
        };

        if let Err(e) = result {
            log::debug!("cannot write barriers, so a wait for replicas can take longer: {e}");
            self.close();
            let delay = if e.is_denied() {
                DENIED_RETRY_DELAY
            } else {
                RETRY_DELAY.max(RETRY_FACTOR * started.elapsed())
            };
            self.next_attempt = clock::after(delay);
        }
    }

    fn connect(
        &mut self,
        set: &Arc<ReplicaSet>,
        poll: &PooledConnection,
        timeout: Duration,
    ) -> Result<()> {
        let Some(key) = self.find_key(poll.target()) else {
            return Ok(());
        };

        self.next_attempt = clock::after(RETRY_DELAY);
        let target = poll.target().with_replicas(true).for_probe();
        let connection = target.connect(CLIENT_NAME, Some(poll.interrupt()), timeout)?;
        if connection.replicas().is_some_and(|of| Arc::ptr_eq(of, set)) {
            let connection = Duplex::new(connection);
            connection.carry_barriers(key.as_bytes());
            self.open = Some((connection, ReplyReader::default()));
        }
        Ok(())
    }

    /// Returns a barrier key on `server`. Each publisher and consumer of a topic may write those of its partitions.
    fn find_key(&self, server: &Target) -> Option<String> {
        let topics = self.topics.upgrade()?.all();
        let of_topics = topics.iter().flat_map(|topic| {
            (0..topic.readable().max(1)).map(|partition| {
                let stream = topic.stream(partition);
                topic.keys.barrier(&topic.name, stream.as_bytes())
            })
        });
        let mut keys = of_topics.chain(server.replica_sets().barrier_keys());
        keys.find(|key| server.for_key(key.as_bytes()).same_node(server))
    }
}

/// Does not block. Fails if the connection or its key is no longer usable.
fn read_replies(connection: &Duplex, replies: &mut ReplyReader) -> Result<()> {
    // A full server refuses the barrier, but the command still wakes its main thread.
    let is_fatal = |e: &Error| e.is_denied() || e.redirect().is_some();
    while let Some(len) = connection.recv(replies.spare(), Duration::ZERO)? {
        replies.advance(len);
        while replies.try_read().map_err(invalid_reply)? {
            if let Some(e) = replies.reply().check().err().filter(is_fatal) {
                return Err(e);
            }
        }
    }
    Ok(())
}
