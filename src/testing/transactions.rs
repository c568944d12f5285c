//! Stores the effects of transactional handlers in test consumers, and has their clock.

use std::{
    collections::BTreeMap,
    mem,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use super::{
    message::{START_MS, TestMessage},
    publisher::{MemoryPublisher, TimerChange},
    replies::MemoryReplies,
};
use crate::{
    base::clock,
    config::Settings,
    error::{Error, ErrorKind, Result},
    publisher::{DeliveryTime, Record},
    state::{Command, Reply, StateKey, StateValue, TransactionBackend},
};

#[derive(Default)]
pub(super) struct MemoryTransactions {
    pub(super) settings: Settings,
    /// The test's clock, in Unix milliseconds.
    pub(super) now_ms: u64,
    /// By the text of the command.
    pub(super) replies: BTreeMap<String, Reply>,
    pub(super) commands: Vec<String>,
    /// The replies to requests.
    pub(super) callers: Arc<MemoryReplies>,
    pub(super) topics: BTreeMap<String, MemoryPublisher>,
    state: BTreeMap<Vec<u8>, StoredValue>,
    new_state: BTreeMap<Vec<u8>, StoredValue>,
    new_commands: Vec<String>,
    new_messages: Vec<(MemoryPublisher, TestMessage)>,
    new_timers: Vec<(MemoryPublisher, TimerChange)>,
}

struct StoredValue {
    value: StateValue,
    expires_ms: Option<u64>,
}

impl MemoryTransactions {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            settings,
            now_ms: START_MS,
            ..Self::default()
        }
    }

    pub(super) fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.now_ms)
    }

    pub(super) fn value(&self, key: &StateKey) -> Option<&[u8]> {
        let new = self.new_state.get(&key.bytes);
        let stored = new.or_else(|| self.state.get(&key.bytes))?;
        let is_expired = stored.expires_ms.is_some_and(|ms| ms <= self.now_ms);
        stored.value.as_deref().filter(|_| !is_expired)
    }

    /// Returns the due time of the first timer of any topic.
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        let topics = self.topics.values();
        topics.filter_map(MemoryPublisher::next_due_ms).min()
    }

    /// Publishes the timers that are due, and returns them by topic.
    pub(super) fn publish_due(&self) -> BTreeMap<String, Vec<TestMessage>> {
        let topics = self.topics.iter();
        let due = topics.map(|(name, topic)| (name.clone(), topic.publish_due(self.now_ms)));
        due.collect()
    }

    /// Commits or discards the effects of the current message.
    pub(super) fn finish(&mut self, succeeded: bool) {
        self.callers.finish(succeeded);
        if !succeeded {
            self.new_state.clear();
            self.new_commands.clear();
            self.new_messages.clear();
            self.new_timers.clear();
            return;
        }

        self.state.extend(mem::take(&mut self.new_state));
        self.commands.append(&mut self.new_commands);
        for (topic, message) in self.new_messages.drain(..) {
            let _ = topic.store_at(message, self.now_ms);
        }
        for (topic, change) in self.new_timers.drain(..) {
            topic.apply(change);
        }
    }

    fn topic(&mut self, name: &str) -> Result<MemoryPublisher> {
        if !self.topics.contains_key(name) {
            let publisher = MemoryPublisher::with_settings(&self.settings, name)?;
            self.topics.insert(name.into(), publisher);
        }
        Ok(self.topics[name].clone())
    }
}

impl TransactionBackend for MemoryTransactions {
    fn read_state(&mut self, key: &StateKey) -> Result<Option<&[u8]>> {
        Ok(self.value(key))
    }

    fn write_state(&mut self, key: &StateKey, value: StateValue) -> Result<()> {
        let ttl_ms = key.ttl.map(clock::ceil_ms);
        let expires_ms = ttl_ms.map(|ms| self.now_ms.saturating_add(ms));
        let stored = StoredValue { value, expires_ms };
        self.new_state.insert(key.bytes.clone(), stored);
        Ok(())
    }

    fn read(&mut self, command: &Command) -> Result<Reply> {
        let text = text_of(command);
        self.replies.get(&text).cloned().ok_or_else(|| {
            let reason = format!("no reply is set for {text:?}; call TestConsumer::set_reply");
            Error::new(ErrorKind::Argument, "read state", reason)
        })
    }

    fn command(&mut self, command: &Command) -> Result<()> {
        self.new_commands.push(text_of(command));
        Ok(())
    }

    fn send(&mut self, topic: &str, record: &Record<'_>) -> Result<()> {
        let topic = self.topic(topic)?;
        let message = topic.prepare_output(record)?;
        self.new_messages.push((topic, message));
        Ok(())
    }

    fn schedule(
        &mut self,
        topic: &str,
        name: Option<&str>,
        record: &Record<'_>,
        when: DeliveryTime,
    ) -> Result<()> {
        let topic = self.topic(topic)?;
        let change = topic.prepare_schedule(name, record, when, self.now())?;
        self.new_timers.push((topic, change));
        Ok(())
    }

    fn cancel_named(&mut self, topic: &str, name: &str) -> Result<()> {
        let topic = self.topic(topic)?;
        let change = topic.prepare_cancel(name)?;
        self.new_timers.push((topic, change));
        Ok(())
    }

    fn discard_writes(&mut self) -> Result<()> {
        self.finish(false);
        Ok(())
    }
}

/// Joins the name and the arguments with spaces.
pub(super) fn text_of(command: &Command) -> String {
    let words: Vec<_> = command.args().map(String::from_utf8_lossy).collect();
    words.join(" ")
}
