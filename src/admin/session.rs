//! Runs arbitrary Redis commands.

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    Admin, Command, Error, Reply, Result,
    error::{ErrorKind, Outcome},
    net::{Deadline, Detour, Lines, Target, is_sent_on},
    wire::slot_of,
};

use super::Shared;

impl Admin {
    /// Opens a dedicated connection for arbitrary Redis [commands](Command).
    ///
    /// In a cluster, each command is routed by its first [key](Command::key), and keyless commands
    /// all go to one node. Blocks for at most `ConnectTimeoutMs` (default 5 s).
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use streamlane::{Command, Streams};
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let mut session = streams.admin().session()?;
    /// let length = Command::new("XLEN").key("re:s:{orders}:0");
    /// println!("{:?}", session.call(&length, Duration::from_secs(1))?.int());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or authentication fails.
    pub fn session(&self) -> Result<Session> {
        Session::begin(&self.shared, &self.shared.target)
    }

    /// Opens one session per primary node, or a single session outside a cluster.
    ///
    /// Each session sends keyless commands, such as `INFO`, to its own node. Blocks like
    /// [`session`](Self::session) for each node.
    ///
    /// # Errors
    ///
    /// Fails if any node is unreachable or authentication fails.
    pub fn sessions(&self) -> Result<Vec<Session>> {
        let first = self.session()?;
        let nodes = self.shared.target.nodes();
        if nodes.len() == 1 {
            return Ok(vec![first]);
        }
        let each = nodes.iter().map(|node| Session::begin(&self.shared, node));
        each.collect()
    }
}

/// A connection for arbitrary Redis commands, created by [`Admin::session`].
///
/// It closes when dropped. If the connection is lost, the next call reconnects.
pub struct Session {
    /// The node for keyless commands.
    home: Arc<Target>,
    endpoint: String,
    lines: Lines,
    out: Vec<u8>,
}

impl Session {
    fn begin(shared: &Shared, home: &Arc<Target>) -> Result<Self> {
        let timeout = shared.settings.connect_timeout;
        let mut lines = Lines::new(&shared.client_name, &Arc::default(), timeout);
        Ok(Self {
            endpoint: lines.to(home)?.endpoint().to_owned(),
            home: Arc::clone(home),
            lines,
            out: Vec::new(),
        })
    }

    fn home_of(&self, command: &Command) -> Arc<Target> {
        match command.keys().next() {
            Some(key) => self.home.for_slot(slot_of(key)),
            None => Arc::clone(&self.home),
        }
    }

    /// Runs a command and waits at most `timeout` for its reply.
    ///
    /// For a blocking command such as `XREAD BLOCK`, `timeout` must include the blocking time.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Server`] for an error reply; the session remains usable. Returns
    /// [`ErrorKind::Argument`] for commands that stream replies, change the connection state or
    /// close the connection. Also fails on timeout or connection loss.
    pub fn call(&mut self, command: &Command, timeout: Duration) -> Result<Reply> {
        let mut replies = self.call_all(std::slice::from_ref(command), timeout)?;
        match replies.pop() {
            Some(reply) => reply,
            None => Err(Error::new(ErrorKind::Protocol, "call", "no reply")),
        }
    }

    /// Pipelines commands and waits at most `timeout` for all replies.
    ///
    /// In a cluster, each run of consecutive commands for the same node takes one round trip, and
    /// redirects take more.
    ///
    /// # Errors
    ///
    /// Same as [`call`](Self::call). Connection errors are in the outer result, and error replies
    /// in the inner results.
    pub fn call_all(
        &mut self,
        commands: &[Command],
        timeout: Duration,
    ) -> Result<Vec<Result<Reply>>> {
        commands.iter().try_for_each(Command::check_alone)?;
        let by = Deadline::after(timeout);
        let mut answers = Vec::with_capacity(commands.len());
        let mut detour = Detour::default();
        while let Some(next) = commands.get(answers.len()) {
            let home = self.home_of(next);
            let rest = commands[answers.len()..].iter();
            let here = rest.take_while(|c| self.home_of(c).is_beside(&home));
            let here: Vec<_> = here.collect();
            self.out.clear();
            for command in &here {
                command.encode(&mut self.out);
            }
            let asked = self.lines.to(&home).and_then(|connection| {
                connection.send(&self.out, by.left())?;
                connection.answers(here.len(), by.left())
            });
            let all = asked.map_err(|e| match answers.len() {
                0 => e,
                _ => e.with_outcome(Outcome::Unknown), // earlier commands already ran
            })?;
            let replies = all.into_iter().zip(here).map(|(answer, command)| {
                let about = |e: Error| home.about(e.during(command.name()));
                answer.map(Reply::of).map_err(about)
            });
            answers.extend(replies);
            // Retry only trailing redirected commands, which preserves the execution order.
            let done = answers
                .iter()
                .rposition(|r| !r.as_ref().is_err_and(is_sent_on));
            let first = done.map_or(0, |last| last + 1);
            if let Some(Err(e)) = answers.get(first)
                && detour.end(e.again(), &home, by).is_none()
            {
                self.lines.clear();
                answers.truncate(first);
            }
        }
        Ok(answers)
    }

    /// Returns the server's `host:port` or socket path. In a cluster, this is the node for keyless
    /// commands.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session")
            .field("endpoint", &self.endpoint())
            .finish_non_exhaustive()
    }
}
