//! `streamlane skip`: dead-letters one message.

use serde_json::json;
use streamlane::{StreamId, admin::consumers::SkipState};

use crate::{
    args::{
        ConfirmArgs, GlobalArgs,
        id::{check_id, parse_id},
    },
    exit::{Exit, Result},
    output::{Output, progress},
};

/// Move one unprocessed message to the dead letters
///
///   streamlane skip orders billing 1726000000005-0 --partition 3
///
/// Unblocks a partition, or withdraws a replay or a retry. No other message is
/// affected, and `dead-letters replay` delivers the message again. Does nothing
/// if the consumer has already passed the message.
///
/// Waits about 5 seconds for the consumer. If it is stopped, paused or in a
/// handler call, it dead-letters the message when it next reaches it. A running
/// call is not interrupted, and ends the request if it succeeds.
///
/// JSON output: one object with "state" (dead-lettered, passed or waiting) and
/// "applied".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Skip {
    /// Topic name
    topic: String,
    /// Consumer name
    consumer: String,
    /// Message ID; a replay or retry keeps its original ID
    #[arg(value_parser = parse_id)]
    id: StreamId,
    /// The message's partition
    #[arg(long, value_name = "N")]
    partition: u32,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl Skip {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let topic = &self.topic;
        let consumer = &self.consumer;
        let id = self.id;
        let admin = global.admin()?;
        let skip = admin.skip(topic, consumer, self.partition, id);
        let mut state = skip.preview()?;
        if state == SkipState::Passed {
            check_id(&admin, topic, id)?; // Every consumer has passed an ID from 1970.
        }

        let action = format!("This dead-letters message {id} of {consumer} on topic {topic}.");
        if state == SkipState::Waiting {
            if !out.confirm(global, &self.confirm, &action)? {
                out.object(&json!({ "state": "waiting", "applied": false }))?;
                return Ok(Exit::Success);
            }
            state = progress::with_spinner("waiting for the consumer", || skip.apply())?;
        }

        let (name, text) = match state {
            SkipState::DeadLettered => ("dead-lettered", "was dead-lettered"),
            SkipState::Passed => ("passed", "has already passed; nothing was changed"),
            _ => (
                "waiting",
                "will be dead-lettered when the consumer next reaches it, unless it is processed by then",
            ),
        };

        let object = json!({ "state": name, "applied": state != SkipState::Passed });
        out.show(&object, format_args!("message {id} {text}"))?;
        Ok(Exit::Success)
    }
}
