//! The options and the entry point that all admin calls on a topic share.

use std::{fmt, time::Duration};

use super::{Admin, client::TopicClient};
use crate::{error::Result, wire::check_consumer};

/// The subject and options of an admin call.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) admin: Admin,
    pub(super) topic: String,
    consumer: Option<String>,
    /// Whether to skip the safety checks.
    pub(super) force: bool,
    /// Whether the timeout applies to each round trip instead of the whole call.
    per_round_trip: bool,
}

impl Operation {
    pub(super) fn new(admin: &Admin, topic: impl Into<String>) -> Self {
        Self {
            admin: admin.clone(),
            topic: topic.into(),
            consumer: None,
            force: false,
            per_round_trip: false,
        }
    }

    pub(super) fn with_consumer(mut self, consumer: impl Into<String>) -> Self {
        self.consumer = Some(consumer.into());
        self
    }

    pub(super) fn per_round_trip(mut self) -> Self {
        self.per_round_trip = true;
        self
    }

    pub(super) fn timeout(&self) -> Duration {
        self.admin.context.timeout
    }

    pub(super) fn consumer(&self) -> &str {
        self.consumer.as_deref().unwrap_or_default()
    }

    /// Validates the names, connects and calls `f`. Errors get `name` as their operation.
    pub(super) fn run<T>(
        &self,
        name: &'static str,
        f: impl FnOnce(&mut TopicClient<'_>) -> Result<T>,
    ) -> Result<T> {
        let topic = &self.topic;
        self.admin.context.settings.check_topic(topic)?;
        self.consumer.as_deref().map(check_consumer).transpose()?;
        let (context, deadline) = (&self.admin.context, self.admin.context.deadline());
        let result = context.connect(topic, deadline).and_then(|mut c| {
            let mut client =
                TopicClient::new(context, topic, &mut c, deadline, self.per_round_trip);
            f(&mut client).inspect(|_| context.release(c))
        });
        result.map_err(|e| e.with_operation(name))
    }
}

/// Formats the log keys of a call on a consumer.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic={} consumer={}", self.topic, self.consumer())
    }
}
