//! Compares a topic's recorded limits with its settings, for warnings.

use super::{effective::RetentionLimits, record::RetentionRecord};
use crate::config::Trim;

/// Returns whether `limits` can delete an unprocessed message that `other` would keep.
pub(super) fn drops_more(limits: &RetentionLimits, other: &RetentionLimits) -> bool {
    let expires_sooner = limits.retention.is_some_and(|age| {
        other.retention.is_none_or(|other| age < other)
            || limits.clamp_release_threshold < other.clamp_release_threshold
    });
    limits.is_shorter_than(other) || limits.append_trim() != Trim::None && expires_sooner
}

/// Returns the options of `topics alter` that would apply the `configured` limits, or `None` if they agree with `record`.
pub(super) fn alter_options(
    record: RetentionRecord,
    configured: RetentionRecord,
) -> Option<Vec<String>> {
    let mut wanted = configured.or(record).limits();
    // A length limit has no effect on an untrimmed topic.
    if configured.max_len.is_some() && wanted.trim == Trim::None {
        wanted.trim = configured.trim.unwrap_or(Trim::Approx);
    }

    let mut options = changed_options(&record.limits(), &wanted);
    if options.is_empty() {
        return None;
    }
    if record.needs_max_len_for(&wanted) && !options[0].starts_with("--max-len") {
        options.insert(0, format!("--max-len {}", wanted.max_len));
    }
    Some(options)
}

/// Returns the options that turn `recorded` into `wanted`.
fn changed_options(recorded: &RetentionLimits, wanted: &RetentionLimits) -> Vec<String> {
    let options = |limits: &RetentionLimits| {
        let seconds = limits.retention.unwrap_or_default().as_secs();
        [
            format!("--max-len {}", limits.max_len),
            format!("--when-full {}", limits.when_full),
            format!("--max-backlog {}", limits.max_backlog),
            format!("--max-backlog-bytes {}", limits.max_backlog_bytes),
            format!("--trim {}", limits.trim),
            format!("--retention {seconds}s"),
            format!(
                "--clamp-release-threshold {}",
                limits.clamp_release_threshold
            ),
        ]
    };

    let mut current = options(recorded);
    // Even the same length removes the default size limit.
    if wanted.rejects()
        && wanted.trim != Trim::None
        && recorded.max_history_bytes != wanted.max_history_bytes
    {
        current[0].clear();
    }

    let wanted = options(wanted).into_iter();
    wanted.filter(|option| !current.contains(option)).collect()
}
