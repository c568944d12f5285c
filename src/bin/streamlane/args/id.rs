//! Parses message IDs, and refuses dates that have the form of one, such as `2027-11`.

use streamlane::{
    StreamId,
    admin::{Admin, dead_letters::DeadLetters, reset::ResetTo, topics::PartitionDescription},
};

use crate::exit::{CliError, Result};

const EXPECTED_ID: &str = "expected an ID (1726000000000-0)";
pub(super) const EXPECTED_POSITION: &str = "expected start, end, an ID (1726000000000-0), an RFC 3339 timestamp \
     (2026-01-31T08:00:00Z) or an age (90m)";
/// The first ID of the year 2001. Redis has never generated an earlier one.
const MIN_GENERATED_ID: StreamId = StreamId::new(978_307_200_000, 0);

/// Parses an ID as Redis prints it. Leading zeros, as in `2027-02`, indicate a date.
pub(crate) fn parse_id(text: &str) -> std::result::Result<StreamId, &'static str> {
    let id = text.parse::<StreamId>().ok();
    id.filter(|id| id.to_string() == text).ok_or(EXPECTED_ID)
}

/// Fails if `id` is from before 2001, unless it is `0-N` or the topic's IDs are counters.
pub(crate) fn check_id(admin: &Admin, topic: &str, id: StreamId) -> Result<()> {
    check(admin, topic, id, EXPECTED_ID)
}

/// Like [`check_id`], for the value of `--from` or `--to`.
pub(crate) fn check_position(admin: &Admin, topic: &str, position: ResetTo) -> Result<()> {
    match position {
        ResetTo::Id(id) => check(admin, topic, id, EXPECTED_POSITION),
        _ => Ok(()),
    }
}

/// Like [`check_id`], but accepts an ID from before 2001 only if a dead letter has it.
pub(crate) fn check_dead_letter_id(query: &DeadLetters, id: StreamId) -> Result<()> {
    if is_too_old(id) && query.get(id)?.is_none() {
        return Err(CliError::usage(format!(
            "{id} is an ID from before 2001, and no dead letter has it; {EXPECTED_ID}"
        )));
    }
    Ok(())
}

fn is_too_old(id: StreamId) -> bool {
    (StreamId::new(1, 0)..MIN_GENERATED_ID).contains(&id)
}

fn check(admin: &Admin, topic: &str, id: StreamId, expected: &str) -> Result<()> {
    if !is_too_old(id) {
        return Ok(());
    }

    // The command reports a missing topic itself.
    let Some(found) = admin.describe(topic)? else {
        return Ok(());
    };
    let may_have_counters = |p: &PartitionDescription| match p.first.unwrap_or(p.last_generated) {
        StreamId::MIN => found.has_existing_streams,
        oldest => oldest < MIN_GENERATED_ID,
    };
    if found.partitions.iter().any(may_have_counters) {
        return Ok(());
    }

    Err(CliError::usage(format!(
        "{id} is an ID from before 2001, and topic {topic:?} has no such IDs; {expected}"
    )))
}
