//! The options and the entry point that all admin calls on a topic share.

use std::{fmt, sync::Arc, time::Duration};

use super::{Admin, client::AdminClient};
use crate::{
    base::Escaped,
    config::Durability,
    error::{Error, ErrorKind, Result},
    topic::TimeLimit,
    wire::{NAME_CHECK, check_consumer},
};

/// The subject and options of an admin call.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub(super) struct Operation {
    pub(super) admin: Admin,
    pub(super) topic: String,
    consumer: Option<String>,
    /// Whether to proceed although the topic or consumer is in use.
    pub(super) force: bool,
    /// Whether unprocessed messages may be lost.
    pub(super) discard: bool,
    /// Whether processed messages may be delivered again.
    pub(super) repeat: bool,
    /// Whether the timeout applies to each round trip instead of the whole call.
    per_round_trip: bool,
}

/// Explains why a consumer can be in use although none of its processes exists.
pub(super) const CRASHED_INSTANCES: &str =
    "a crashed instance counts as running until its lease_ttl has passed (30 s by default)";

/// Descriptions of the effects that a change may have only on request.
#[derive(Clone, Copy, Default)]
pub(super) struct Effects<'a> {
    /// The active users of the topic or consumer.
    pub(super) users: &'a [String],
    /// The unprocessed messages that would be lost.
    pub(super) discarded: &'a [String],
    /// The processed messages that would be delivered again.
    pub(super) repeated: &'a [String],
}

impl Operation {
    pub(super) fn new(admin: &Admin, topic: impl Into<String>) -> Self {
        Self {
            admin: admin.clone(),
            topic: topic.into(),
            consumer: None,
            force: false,
            discard: false,
            repeat: false,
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

    /// Returns this operation with new connections, whose writes can wait for replicas.
    pub(super) fn for_waits(&self, durability: Durability) -> Self {
        let mut operation = self.clone();
        let context = Arc::make_mut(&mut operation.admin.context);
        context.target = context.target.for_waits(durability);
        context.cache = None;
        operation
    }

    pub(super) fn timeout(&self) -> Duration {
        self.admin.context.timeout
    }

    pub(super) fn consumer(&self) -> &str {
        self.consumer.as_deref().unwrap_or_default()
    }

    /// Fails with every effect that was not allowed.
    pub(super) fn check(&self, effects: Effects<'_>) -> Result<()> {
        self.check_subject(&format!("topic={}", self.topic), effects)
    }

    /// Like [`check`](Self::check), with the log keys of the subject.
    pub(super) fn check_subject(&self, subject: &str, effects: Effects<'_>) -> Result<()> {
        let is_in_use = !effects.users.is_empty() && !self.force;
        let effects = [
            (effects.users, self.force, "affect the running", "--force"),
            (effects.discarded, self.discard, "discard", "--discard"),
            (effects.repeated, self.repeat, "repeat", "--repeat"),
        ];
        let refused: Vec<_> = effects
            .iter()
            .filter(|(list, is_allowed, ..)| !list.is_empty() && !is_allowed)
            .map(|(list, _, verb, flag)| format!("{verb} {} (needs {flag})", list.join(", ")))
            .collect();
        if refused.is_empty() {
            return Ok(());
        }

        let effects = refused.join(", and ");
        let mut message = format!("nothing was changed ({subject}), because this would {effects}");
        if is_in_use {
            message = format!("{message}; {CRASHED_INSTANCES}");
        }
        Err(Error::new(ErrorKind::Argument, "safety check", message))
    }

    /// Fails without `force`, because a deletion would include `items` that its preview did not cover.
    pub(super) fn require_force_for_later(&self, items: &str) -> Result<()> {
        if self.force {
            return Ok(());
        }

        let message = format!(
            "nothing was changed (topic={}), because {items} were added after the preview; stop the services that \
             add them, and try again",
            self.topic
        );
        Err(Error::new(ErrorKind::Argument, "safety check", message))
    }

    /// Fails unless a streamlane instance of the consumer has run, and the consumer was not deleted since.
    pub(super) fn require_registered(&self, client: &mut AdminClient<'_>) -> Result<()> {
        if client.registered()?.contains_key(self.consumer()) {
            return Ok(());
        }

        let message = format!(
            "no streamlane consumer has this name ({self}); check the name, or start the consumer first"
        );
        Err(Error::new(
            ErrorKind::NotFound,
            "look up a consumer",
            message,
        ))
    }

    /// Returns whether a stream of the topic has a group with the consumer's name.
    fn has_group(&self, name: &'static str) -> Result<bool> {
        Self::new(&self.admin, &*self.topic).run(name, |client| {
            let streams = client.layout()?.streams;
            let groups = client.group(&streams, self.consumer())?;
            Ok(groups.iter().any(Option::is_some))
        })
    }

    /// Validates the names, connects and calls `f`. Errors get `name` as their operation, except those for an invalid name.
    ///
    /// An existing group can have any name, because another client may have created it.
    pub(super) fn run<T>(
        &self,
        name: &'static str,
        f: impl FnOnce(&mut AdminClient<'_>) -> Result<T>,
    ) -> Result<T> {
        let topic = &self.topic;
        self.admin.context.settings.check_topic(topic)?;
        if let Some(consumer) = &self.consumer
            && let Err(invalid) = check_consumer(consumer)
            && !self.has_group(name)?
        {
            return Err(invalid);
        }

        let context = &self.admin.context;
        let deadline = context.deadline();
        let limit = if self.per_round_trip {
            TimeLimit::RoundTrip(context.timeout)
        } else {
            TimeLimit::Call(deadline)
        };
        let result = context.connect(topic, deadline).and_then(|mut connection| {
            let mut client = AdminClient::new(context, topic, &mut connection, limit);
            let value = f(&mut client)?;
            context.release(connection);
            Ok(value)
        });
        result.map_err(|e| match e.operation() {
            NAME_CHECK => e,
            _ => e.with_operation(name),
        })
    }
}

/// Writes one line for each effect.
pub(super) fn write_warnings(f: &mut fmt::Formatter<'_>, effects: Effects<'_>) -> fmt::Result {
    for (verb, list) in [
        ("in use by", effects.users),
        ("discards", effects.discarded),
        ("repeats", effects.repeated),
    ] {
        for effect in list {
            write!(f, "\nWarning: {verb} {}", Escaped(effect))?;
        }
    }
    Ok(())
}

/// Formats the log keys of a call on a consumer.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic={} consumer={}", self.topic, self.consumer())
    }
}
