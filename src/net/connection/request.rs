//! Sends requests and reads their replies. All methods use the connection's buffers.
//!
//! A time limit is a [`Deadline`], or a `Duration` that starts with the call.

use std::mem;

use redis::{Cmd, Value};

use super::{
    Connection,
    error_context::{add_context, add_encoded_context},
};
use crate::{
    error::{Error, ErrorKind, Outcome, Result},
    resp::{self, Head, ReadError, Reply},
    runtime::Deadline,
};

/// A larger send buffer is shrunk before the next request.
const MAX_RETAINED_BYTES: usize = 1 << 20;

// These methods do not allocate in steady state.
impl Connection {
    /// Sends the command that `encode` writes, and returns its reply.
    ///
    /// # Errors
    ///
    /// An error reply is [`ErrorKind::Server`] and `NotApplied`, and keeps the connection open. Other
    /// errors close it, and are `Unknown` if the command was fully written. Errors name the command,
    /// its key and the server.
    pub(crate) fn request(
        &mut self,
        deadline: impl Into<Deadline>,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Reply<'_>> {
        let encode = |out: &mut Vec<u8>| {
            encode(out);
            1
        };
        self.exchange(deadline, encode, |_, reply| reply.check())?;
        Ok(self.last_reply())
    }

    /// Returns the reply of the [request](Self::request) that has just succeeded.
    pub(crate) fn last_reply(&self) -> Reply<'_> {
        self.reader.reply()
    }

    /// Runs a pipeline in one round trip. `encode` writes the commands and returns their number.
    /// `each` receives the index and reply of every command, including error replies.
    ///
    /// # Errors
    ///
    /// Returns the first error of `each` after reading all replies. Otherwise like
    /// [`Self::request`], but a partly written pipeline has outcome `Unknown`.
    pub(crate) fn exchange(
        &mut self,
        deadline: impl Into<Deadline>,
        encode: impl FnOnce(&mut Vec<u8>) -> usize,
        each: impl FnMut(usize, Reply<'_>) -> Result<()>,
    ) -> Result<()> {
        let deadline = deadline.into();
        let count = self.send_commands(deadline, encode)?;
        self.read_each(deadline, count, each)
    }

    /// Like [`Self::exchange`], but strings over 256 bytes are replaced with empty strings, so that
    /// memory use does not depend on entry sizes. Returns the number of dropped bytes.
    pub(crate) fn exchange_without_long_strings(
        &mut self,
        deadline: impl Into<Deadline>,
        encode: impl FnOnce(&mut Vec<u8>) -> usize,
        each: impl FnMut(usize, Reply<'_>) -> Result<()>,
    ) -> Result<usize> {
        self.reader.drop_long_strings();
        let result = self.exchange(deadline, encode, each);
        let dropped = self.reader.keep_long_strings();
        result.map(|()| dropped)
    }

    /// The first half of [`Self::exchange`].
    pub(crate) fn send_commands(
        &mut self,
        deadline: Deadline,
        encode: impl FnOnce(&mut Vec<u8>) -> usize,
    ) -> Result<usize> {
        let mut out = mem::take(&mut self.out);
        out.clear();
        out.shrink_to(MAX_RETAINED_BYTES);
        let count = encode(&mut out);
        let sent = self.send(&out, deadline.io_timeout());
        self.out = out;
        sent.map(|()| count).map_err(|e| match count {
            // Redis never executes a partially written command.
            1 => self.add_context(e.with_outcome(Outcome::NotApplied), 0),
            _ => self.add_context(e, 0),
        })
    }

    /// The second half of [`Self::exchange`].
    pub(crate) fn read_each(
        &mut self,
        deadline: Deadline,
        count: usize,
        mut each: impl FnMut(usize, Reply<'_>) -> Result<()>,
    ) -> Result<()> {
        let mut first_error = None;
        for i in 0..count {
            match self.read_reply(deadline).map(|reply| each(i, reply)) {
                Ok(Ok(())) => {}
                Ok(Err(e)) => first_error = first_error.or(Some((e, i))),
                Err(e) => return Err(self.add_context(e, i)),
            }
        }
        self.check_drained().map_err(|e| self.add_context(e, 0))?;
        first_error.map_or(Ok(()), |(e, i)| Err(self.add_context(e, i)))
    }

    /// Reads the next reply, which may be an error reply. A redirect updates the routing state.
    ///
    /// # Errors
    ///
    /// A [node failure](Error::is_node_failure) replaces one reply and has its exact outcome. Other
    /// errors close the connection.
    #[inline(always)]
    pub(crate) fn read_reply(&mut self, deadline: Deadline) -> Result<Reply<'_>> {
        let (channel, spin, mut is_first) = (&mut self.channel, self.spin, true);
        let read = self.reader.read(|buf| {
            // A reply that has already arrived is read even after the deadline.
            let timeout = deadline.io_timeout();
            if !mem::take(&mut is_first) && timeout.is_zero() {
                return Err(channel.time_out(deadline));
            }
            channel.recv(buf, spin, timeout, deadline)
        });
        if let Err(e) = read {
            return Err(self.fail_read(e));
        }
        let reply = self.reader.reply();
        if let Head::Error(_) = reply.head() {
            self.on_error_reply(reply.contents());
        }
        Ok(reply)
    }

    #[cold]
    fn fail_read(&mut self, e: ReadError<Error>) -> Error {
        self.reader.clear();
        match e {
            ReadError::Receive(e) => e,
            ReadError::Invalid(defect) => self
                .channel
                .node
                .fail_invalid(resp::invalid_reply(defect).message()),
        }
    }

    /// Fails on surplus data, because replies could no longer be matched to requests.
    #[inline]
    pub(super) fn check_drained(&self) -> Result<()> {
        if self.reader.is_empty() {
            return Ok(());
        }
        Err(self.channel.node.fail_invalid("more replies than requests"))
    }

    /// Adds the server, and the name and key of the `nth` command in the send buffer.
    #[cold]
    fn add_context(&self, e: Error, nth: usize) -> Error {
        add_encoded_context(self.add_server_context(e), &self.out, nth)
    }

    /// Adds the server, and the ACL rules if the command was denied.
    fn add_server_context(&self, e: Error) -> Error {
        let e = match &self.acl {
            Some(rules) => rules.advise_once(e, self.is_in_cluster()),
            None => e,
        };
        match e.endpoint() {
            Some(_) => e,
            None => e.with_endpoint(self.endpoint()),
        }
    }
}

// These methods use the types of the `redis` crate, which allocate.
impl Connection {
    /// Like [`Self::request`], after [checking](Self::check_idle) the connection.
    pub(crate) fn call(&mut self, cmd: &Cmd, deadline: impl Into<Deadline>) -> Result<Value> {
        let deadline = deadline.into();
        self.check_idle().map_err(|e| add_context(e, cmd))?;
        self.request(deadline, |out| cmd.write_packed_command(out))?;
        self.last_value().flatten().map_err(|e| add_context(e, cmd))
    }

    /// Like [`Self::call`], but converts the reply to `T` or fails with [`ErrorKind::Protocol`].
    pub(crate) fn query<T: redis::FromRedisValue>(
        &mut self,
        cmd: &Cmd,
        deadline: impl Into<Deadline>,
    ) -> Result<T> {
        let result = self.call(cmd, deadline)?;
        redis::from_redis_value(result).map_err(|e| self.protocol_error(cmd, e.to_string()))
    }

    #[cold]
    pub(crate) fn protocol_error(&self, cmd: &Cmd, mut description: String) -> Error {
        // The `redis` crate quotes the reply, which may include a body.
        description.truncate(description.find(" (value was ").unwrap_or(usize::MAX));
        let e = Error::new(ErrorKind::Protocol, "call", description);
        add_context(e.with_endpoint(self.endpoint()), cmd)
    }

    /// Runs commands in one round trip and returns their replies.
    ///
    /// # Errors
    ///
    /// Like [`Self::call`], but the outcome is `Unknown` once a command may have run.
    pub(crate) fn pipeline(
        &mut self,
        cmds: &[Cmd],
        deadline: impl Into<Deadline>,
    ) -> Result<Vec<Result<Value>>> {
        let (deadline, Some(first)) = (deadline.into(), cmds.first()) else {
            return Ok(Vec::new());
        };
        self.check_idle().map_err(|e| add_context(e, first))?;
        self.send_commands(deadline, |out| {
            for cmd in cmds {
                cmd.write_packed_command(out);
            }
            cmds.len()
        })?;
        let results = cmds.iter().map(|cmd| match self.read_value(deadline) {
            Ok(reply) => Ok(reply.map_err(|e| add_context(e, cmd))),
            Err(e) => Err(add_context(e.with_outcome(Outcome::Unknown), cmd)),
        });
        let results = results.collect::<Result<_>>()?;
        self.check_drained().map_err(|e| add_context(e, first))?;
        Ok(results)
    }

    /// Reads exactly `n` replies to commands written with [`Self::send`]. Fails like
    /// [`Self::read_reply`].
    pub(crate) fn read_replies(
        &mut self,
        n: usize,
        deadline: impl Into<Deadline>,
    ) -> Result<Vec<Result<Value>>> {
        let deadline = deadline.into();
        let results = (0..n).map(|_| self.read_value(deadline));
        let results = results.collect::<Result<_>>()?;
        self.check_drained()?;
        Ok(results)
    }

    fn read_value(&mut self, deadline: Deadline) -> Result<Result<Value>> {
        self.read_reply(deadline)?;
        self.last_value()
    }

    /// Converts the last reply. The outer error is a connection failure, the inner one an error reply.
    fn last_value(&self) -> Result<Result<Value>> {
        let reply = self.last_reply();
        if let Err(e) = reply.check() {
            return Ok(Err(self.add_server_context(e)));
        }
        let value = redis::parse_redis_value(reply.bytes()).map(Ok);
        value.map_err(|e| self.channel.node.fail_invalid(&e.to_string()))
    }
}
