//! Finds a topic with `keep_latest` that grows because only other clients publish to it, and nothing trims it.
//!
//! The check compares the partitions with the most that a trimming process leaves behind. It needs no heartbeat, so
//! short-lived publishers and earlier releases cause no report. It needs only the permissions of a live reader.

use super::{
    partition::CREDIT_DIVISOR,
    plan::{RESEND_WINDOW, window_len},
    usage::Usage,
};
use crate::{
    base::clock,
    config::Trim,
    error::Result,
    net::{
        commands::{self, if_available},
        scripts::{EvalMode, scripts},
    },
    topic::{RetentionLimits, Size, TopicClient, TopicRef, limits::RetentionRecord},
};

scripts! {
    SAMPLE_TABLE = "sample_table", "no-writes", [clock, map, "../latest/prelude/head"];
}

/// The reply of `sample_table.lua`.
type Sample = (u64, usize, bool, u64);

/// Describes the problem and its remedy, if the topic has `keep_latest` and nothing frees its memory. Blocks for one round
/// trip, or a few with `keep_latest`.
pub(crate) fn describe_untrimmed(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    partitions: u32,
) -> Result<Option<String>> {
    let name = topic.name;
    let record = client.run(&RetentionRecord::request(&topic.keys.topic_meta(name)))?;
    let Some(limits) = record.table_limits() else {
        return Ok(None);
    };

    // A consumer can hold back any number of messages, which is reported as its backlog.
    let has_consumer = client.run(&commands::exists(topic.keys.consumers(name)))?;
    let longest = match limits.trim {
        Trim::None => u64::MAX,
        _ => limits.max_len_with_slack(),
    };
    let args = (longest, clock::ceil_ms(RESEND_WINDOW));
    let sample = |p| {
        let keys = (topic.stream(p), topic.latest_index(p));
        commands::script_with_mode::<Sample>(&SAMPLE_TABLE, EvalMode::Eval, keys, args)
    };

    let start_process =
        "keep a streamlane publisher or consumer of the topic running, even an idle one";
    for (partition, reply) in (0_u32..).zip(client.run_each((0..partitions).map(sample))?) {
        let (length, entry_bytes, has_group, deletions) = if_available(reply)?.unwrap_or_default();
        let is_held_back = limits.rejects() && (has_consumer || has_group);
        if !is_held_back && is_too_long(length, entry_bytes, &limits) {
            let remedy = if limits.rejects() {
                start_process
            } else {
                "let each publisher pass max_len to the append script"
            };
            return Ok(Some(format!(
                "{name}[{partition}] is not trimmed, and has {length} messages although max_len is {}; {remedy}",
                limits.max_len
            )));
        }
        if deletions > 0 {
            return Ok(Some(format!(
                "{name}[{partition}] has not freed the keys of {deletions} deletions; {start_process}"
            )));
        }
    }
    Ok(None)
}

/// A publisher can exit with up to one credit more than the partition keeps.
fn is_too_long(length: u64, entry_bytes: usize, limits: &RetentionLimits) -> bool {
    let stored = Size {
        messages: length,
        bytes: Size::of_messages(1, entry_bytes)
            .bytes
            .saturating_mul(length),
    };
    let usage = Usage {
        stored,
        ..Usage::default()
    };
    let window = if limits.rejects() {
        window_len(&usage, limits)
    } else {
        0
    };

    let surplus = length.saturating_sub(limits.max_len.max(window));
    surplus > stored.messages_in(limits.max_backlog_bytes / CREDIT_DIVISOR)
}
