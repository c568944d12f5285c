//! The connection, keys and time limit of requests about a topic.

use std::time::Duration;

use redis::{FromRedisValue, ToRedisArgs};

use crate::{
    base::Deadline,
    error::Result,
    net::{
        Connection,
        commands::{self, Request, RequestTuple},
        scripts::Script,
    },
    wire::Keys,
};

/// How long the requests of a [`TopicClient`] may take.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TimeLimit {
    /// All of them together.
    Call(Deadline),
    /// Each round trip.
    RoundTrip(Duration),
}

impl From<Deadline> for TimeLimit {
    fn from(deadline: Deadline) -> Self {
        Self::Call(deadline)
    }
}

impl From<Duration> for TimeLimit {
    fn from(timeout: Duration) -> Self {
        Self::RoundTrip(timeout)
    }
}

/// Returns the deadline of a request that starts now.
impl From<TimeLimit> for Deadline {
    fn from(limit: TimeLimit) -> Self {
        match limit {
            TimeLimit::Call(deadline) => deadline,
            TimeLimit::RoundTrip(timeout) => Self::after(timeout),
        }
    }
}

/// A borrowed connection to the server of a topic.
pub(crate) struct TopicClient<'a> {
    pub(crate) connection: &'a mut Connection,
    pub(crate) keys: &'a Keys,
    pub(crate) topic: &'a str,
    pub(crate) limit: TimeLimit,
}

impl<'a> TopicClient<'a> {
    pub(crate) fn new(
        connection: &'a mut Connection,
        keys: &'a Keys,
        topic: &'a str,
        limit: impl Into<TimeLimit>,
    ) -> Self {
        Self {
            connection,
            keys,
            topic,
            limit: limit.into(),
        }
    }

    /// Lends the connection with another limit.
    pub(crate) fn with_limit(&mut self, limit: impl Into<TimeLimit>) -> TopicClient<'_> {
        TopicClient::new(self.connection, self.keys, self.topic, limit)
    }

    /// Lends the connection for several requests that share the time of one.
    pub(crate) fn for_one_call(&mut self) -> TopicClient<'_> {
        self.with_limit(self.deadline())
    }

    /// Returns the deadline of a request that starts now.
    pub(crate) fn deadline(&self) -> Deadline {
        self.limit.into()
    }

    /// Returns the time that a request may take if it starts now.
    pub(crate) fn timeout(&self) -> Duration {
        match self.limit {
            TimeLimit::Call(deadline) => deadline.remaining(),
            TimeLimit::RoundTrip(timeout) => timeout,
        }
    }

    pub(crate) fn run<T: 'static>(&mut self, request: &Request<T>) -> Result<T> {
        request.run(self.connection, self.deadline())
    }

    /// See [`Script::invoke`].
    pub(crate) fn invoke<T: FromRedisValue>(
        &mut self,
        script: &Script,
        keys: impl ToRedisArgs,
        args: impl ToRedisArgs,
    ) -> Result<T> {
        script.invoke(self.connection, keys, args, self.limit)
    }

    /// See [`RequestTuple::run`].
    pub(crate) fn pipeline<P: RequestTuple>(&mut self, requests: P) -> Result<P::Replies> {
        requests.run(self.connection, self.limit)
    }

    /// See [`commands::run_each`].
    pub(crate) fn run_each<T: 'static>(
        &mut self,
        requests: impl IntoIterator<Item = Request<T>>,
    ) -> Result<Vec<Result<T>>> {
        commands::run_each(self.connection, requests, self.limit)
    }

    /// Like [`Self::run_each`], but fails if any request fails.
    pub(crate) fn run_all<T: 'static>(
        &mut self,
        requests: impl IntoIterator<Item = Request<T>>,
    ) -> Result<Vec<T>> {
        commands::run_all(self.connection, requests, self.limit)
    }
}
