//! Counts and describes the messages that an export lacks.

use std::{collections::BTreeSet, fmt::Display};

use streamlane::admin::{
    Admin,
    entries::{StoredEntry, TailGap},
};

use crate::{
    exit::{CliError, Result},
    output::format::{counted, format_time, with_commas},
};

/// Returns the error for an export that `cause` has ended early.
pub(super) fn incomplete(cause: impl Display) -> CliError {
    CliError::failed(format!("the output is incomplete: {cause}"))
}

/// Counts the entries that are no longer stored. Their payloads were trimmed with them, and have not just expired.
pub(super) fn count_deleted(admin: &Admin, entries: &[StoredEntry]) -> Result<u64> {
    let mut deleted = 0;

    // A trim starts at the oldest entry, so it has not reached the entries after a stored one.
    let mut stored_partitions = BTreeSet::new();
    for entry in entries {
        let partition = entry.partition();
        if stored_partitions.contains(&partition) {
            continue;
        }

        if admin.entry(entry.topic(), partition, entry.id())?.is_some() {
            stored_partitions.insert(partition);
        } else {
            deleted += 1;
        }
    }
    Ok(deleted)
}

/// Returns the lowest and the highest possible number of missing messages.
pub(super) fn lost_range(gaps: &[TailGap]) -> (u64, u64) {
    gaps.iter().fold((0, 0), |(min, max), gap| {
        (
            gap.min_lost.saturating_add(min),
            gap.max_lost.saturating_add(max),
        )
    })
}

/// Returns the start of a sentence that continues with "deleted".
pub(super) fn describe_range(min: u64, max: u64) -> String {
    match min {
        0 => format!(
            "up to {} may have been",
            counted(max, "message", "messages")
        ),
        _ if min == max => counted(max, "message was", "messages were"),
        _ => format!("{} to {} messages were", with_commas(min), with_commas(max)),
    }
}

/// Like [`describe_range`], for an exact part of `total` messages.
pub(super) fn describe_share(lost: u64, total: u64) -> String {
    let total = counted(total, "message", "messages");
    let verb = if lost == 1 { "was" } else { "were" };
    format!("{} of {total} {verb}", with_commas(lost))
}

pub(super) fn describe_loss(gaps: &[TailGap]) -> String {
    let (min, max) = lost_range(gaps);
    describe_range(min, max)
}

pub(super) fn describe_trimmed_start(gaps: &[TailGap]) -> String {
    // Of the partitions that are not empty, this one has the shortest history.
    let shortest = gaps.iter().max_by_key(|gap| gap.oldest);
    let detail = shortest.map_or(String::new(), |gap| match gap.oldest {
        Some(id) => format!(
            "; partition {} starts at {id} ({})",
            gap.partition,
            format_time(id.timestamp())
        ),
        None => format!("; partition {} is empty", gap.partition),
    });
    let is_trimmed = gaps
        .iter()
        .any(|gap| gap.oldest.is_none_or(|id| gap.after < id));
    let problem = if is_trimmed {
        "the start was trimmed"
    } else {
        "the range has gaps"
    };
    format!(
        "{problem}: {} deleted after --from{detail}",
        describe_loss(gaps)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_message_is_singular() {
        for (text, expected) in [
            (describe_range(0, 1), "up to 1 message may have been"),
            (describe_range(1, 1), "1 message was"),
            (describe_range(1, 2), "1 to 2 messages were"),
            (describe_share(1, 3), "1 of 3 messages was"),
            (describe_share(2, 3), "2 of 3 messages were"),
        ] {
            assert_eq!(text, expected);
        }
    }
}
