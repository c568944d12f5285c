//! Counts and logs messages that are missing from the server.

use std::fmt::{self, Display};

use super::{
    gap::{Gap, GapCause},
    lane_stats::LaneStats,
};
use crate::{
    base::{LogThrottle, lock::Mutex, log},
    wire::StreamId,
};

const MAX_LOGGED_IDS: usize = 10;

/// A consumer cannot know whether the publisher of a lost message has sent it again.
const FAILOVER_REMEDY: &str = "republish only those that are still missing; to prevent this, wait for replicas and keep a \
    crashed primary down until one is promoted, or set appendfsync always (see 'Durability' in the guide)";

const TRIM_REMEDY: &str = "; check when_full, and whether another client trims the stream";

/// Stored messages that were found to be missing.
#[derive(Clone, Copy)]
pub(crate) enum Loss<'a> {
    Gap(&'a Gap),
    /// An uncounted gap that may be older than the position, as after a start before the oldest message.
    InitialGap(&'a Gap),
    /// Entries were deleted while they were pending.
    Pending(&'a [StreamId]),
    /// A consumer group disappeared. The text describes how it was restored.
    Group(&'a dyn Display),
    /// A failover lost this entry, which this process had published or read.
    Tail(StreamId),
    /// This many entries were trimmed ahead of a lane. The lane counts the gap when it gets there.
    Unread(u64),
    /// This many entries were removed before the consumer first started.
    BeforeStart(u64),
}

/// Logs a loss with the `key=value` pairs in `context`.
///
/// With a `lane`, also counts the loss for metrics and health, and throttles the events that can recur.
#[cold]
pub(crate) fn report_loss(loss: Loss<'_>, lane: Option<&LaneStats>, context: impl Display) {
    report(loss, lane, &context);
}

fn report(loss: Loss<'_>, lane: Option<&LaneStats>, context: &dyn Display) {
    let count = match loss {
        Loss::Gap(gap) | Loss::InitialGap(gap) => gap.lost,
        Loss::Pending([]) => return,
        Loss::Pending(ids) => Some(ids.len() as u64),
        Loss::Unread(count) | Loss::BeforeStart(count) => Some(count),
        Loss::Group(_) | Loss::Tail(_) => None,
    };

    let is_certain = match loss {
        Loss::Gap(gap) | Loss::InitialGap(gap) => gap.cause != GapCause::Uncounted,
        _ => true,
    };
    if let Some(lane) = lane {
        lane.record_gap(count, is_certain);
    }

    let permit = |throttle: fn(&LaneStats) -> &Mutex<LogThrottle>| {
        let suppressed = match lane {
            Some(lane) => throttle(lane).lock().permit_weighted(count.unwrap_or(1)),
            None => Some(0),
        };
        suppressed.map(SuppressedLosses)
    };
    match loss {
        Loss::InitialGap(gap) => log::info!("{gap} ({context})"),
        // The next gap is counted, so this needs no throttle.
        Loss::Gap(gap) if !is_certain => {
            log::warn!(
                "{gap} (event=gap_possible {context}); nothing is lost if they were all processed or older than \
                 start_from, so check whether any are missing"
            );
        }
        Loss::Gap(gap) if gap.cause == GapCause::Failover => {
            log::error!("{gap} (event=tail_lost {context}); {FAILOVER_REMEDY}");
        }
        Loss::Gap(gap) if gap.cause == GapCause::TailLost => {
            if let Some(more) = permit(|lane| &lane.gap_throttle) {
                log::error!("{gap} (event=tail_lost {context}){more}; {FAILOVER_REMEDY}");
            }
        }
        Loss::Gap(gap) => {
            let remedy = match gap.cause {
                GapCause::Removed => TRIM_REMEDY,
                _ => "",
            };
            if let Some(more) = permit(|lane| &lane.gap_throttle) {
                log::error!("{gap} (event=gap_detected {context}){more}{remedy}");
            }
        }
        Loss::Pending(ids) => {
            if let Some(more) = permit(|lane| &lane.deleted_throttle) {
                log::error!(
                    "pending messages were deleted from the stream and are lost \
                     (event=pending_deleted {context} count={} ids=[{}]){more}; check when_full, and \
                     whether another client trims the stream",
                    ids.len(),
                    format_ids(ids),
                );
            }
        }
        Loss::Group(how) => {
            log::error!("consumer group was lost {how} (event=group_lost {context})");
        }
        Loss::Tail(id) => log::error!(
            "a failover or restart of Redis lost messages that this process published or read \
             (event=tail_lost {context} id={id}); {FAILOVER_REMEDY}"
        ),
        Loss::Unread(count) => log::error!(
            "unread messages were trimmed while the consumer is behind (event=unread_trimmed \
             {context} count={count}); run `streamlane status` for the cause"
        ),
        Loss::BeforeStart(count) => log::warn!(
            "messages were trimmed or deleted before the consumer first started \
             (event=trimmed_before_start {context} count={count}); check that the consumer does not \
             need them"
        ),
    }
}

/// Formats the first few IDs.
fn format_ids(ids: &[StreamId]) -> String {
    let mut texts: Vec<_> = ids
        .iter()
        .take(MAX_LOGGED_IDS)
        .map(StreamId::to_string)
        .collect();
    if ids.len() > MAX_LOGGED_IDS {
        texts.push("...".into());
    }
    texts.join(" ")
}

/// Log suffix with the number of lost messages in suppressed records. A loss of unknown size counts as 1.
struct SuppressedLosses(u64);

impl Display for SuppressedLosses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0 => Ok(()),
            n => write!(
                f,
                " (at least {n} more messages lost since the last report)"
            ),
        }
    }
}
