//! Records the effects of a transactional handler in a test consumer.

use std::collections::BTreeMap;

use super::{message::TestMessage, publisher::MemoryPublisher};
use crate::{
    config::Settings,
    error::{Error, ErrorKind, Result},
    outbox::{Command, Reply, TransactionBackend},
    producer::Record,
};

#[derive(Default)]
pub(super) struct MemoryTransactions {
    pub(super) settings: Settings,
    /// By the text of the command.
    pub(super) replies: BTreeMap<String, Reply>,
    pub(super) commands: Vec<String>,
    pub(super) topics: BTreeMap<String, MemoryPublisher>,
    new_commands: Vec<String>,
    new_messages: Vec<(MemoryPublisher, TestMessage)>,
}

impl MemoryTransactions {
    /// Commits or discards the effects of the current message.
    pub(super) fn finish(&mut self, succeeded: bool) {
        (self.commands).extend(self.new_commands.drain(..).filter(|_| succeeded));
        for (topic, message) in self.new_messages.drain(..).filter(|_| succeeded) {
            topic.store(message);
        }
    }
}

impl TransactionBackend for MemoryTransactions {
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
        if !self.topics.contains_key(topic) {
            let publisher = MemoryPublisher::with_settings(&self.settings, topic)?;
            self.topics.insert(topic.into(), publisher);
        }
        let topic = self.topics[topic].clone();
        let message = topic.prepare_output(record)?;
        self.new_messages.push((topic, message));
        Ok(())
    }
}

/// Joins the name and the arguments with spaces.
pub(super) fn text_of(command: &Command) -> String {
    let words: Vec<_> = command.args().map(String::from_utf8_lossy).collect();
    words.join(" ")
}
