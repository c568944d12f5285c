//! The demo's results, serializable as JSON. [`text`](super::text) formats them for the terminal.

use serde::Serialize;
use streamlane::StreamId;

use super::{
    handler::{HandlerCall, Log},
    publish::Timing,
    verify::Verification,
    workload::{MessageTag, Phase, Workload},
};

#[derive(Debug, Serialize)]
pub(crate) struct DemoReport {
    pub(crate) ok: bool,
    pub(crate) server: String,
    pub(crate) topic: String,
    pub(crate) messages: usize,
    pub(crate) body_bytes: usize,
    pub(crate) keys: usize,
    pub(crate) publishers: usize,
    pub(crate) lanes: u32,
    pub(crate) phases: Vec<PhaseReport>,
    pub(crate) positions: Vec<PositionCheck>,
    pub(crate) verdict: Verification,
    /// Total run time, including verification.
    pub(crate) seconds: f64,
}

#[derive(Debug, Serialize)]
pub(crate) struct PhaseReport {
    #[serde(rename = "name")]
    pub(super) phase: Phase,
    /// Messages whose publish returned an ID.
    pub(super) messages: u64,
    pub(super) published_per_s: u64,
    /// Measured from the first publish to the last handler call.
    pub(super) handled_per_s: u64,
    /// Latency of one publish call, which sends one message or one batch.
    pub(super) publish: Quantiles,
    /// Latency from the start of the publish call to the handler call.
    pub(super) end_to_end: Quantiles,
}

#[expect(
    clippy::struct_field_names,
    reason = "JSON field names include the unit"
)]
#[derive(Debug, Serialize)]
pub(super) struct Quantiles {
    pub(super) p50_ns: u64,
    pub(super) p99_ns: u64,
    pub(super) p99_9_ns: u64,
}

/// Compares a partition's stored position with its last handled ID.
#[derive(Debug, Serialize)]
pub(crate) struct PositionCheck {
    pub(super) partition: usize,
    pub(super) handled: usize,
    pub(super) last_handled: StreamId,
    pub(super) stored: Option<StreamId>,
    pub(super) matches: bool,
}

impl PositionCheck {
    /// A partition with no handled messages is expected at `0-0`.
    pub(super) fn of(partition: usize, log: &Log, stored: Option<StreamId>) -> Self {
        let last = log.last().map_or(StreamId::MIN, |h| h.id);
        Self {
            partition,
            handled: log.len(),
            matches: stored == Some(last),
            last_handled: last,
            stored,
        }
    }
}

impl PhaseReport {
    /// Returns `None` if the phase had no messages.
    pub(super) fn of(
        workload: Workload,
        phase: Phase,
        timing: Timing,
        logs: &[Log],
    ) -> Option<Self> {
        let of_phase =
            |h: &&HandlerCall| h.tag != MessageTag::UNKNOWN && workload.phase(h.tag) == phase;
        let handled: Vec<_> = logs.iter().flatten().filter(of_phase).collect();
        if timing.published == 0 && handled.is_empty() {
            return None;
        }

        let last_ns = handled.iter().map(|h| h.at_ns).max();
        let last_ns = last_ns.unwrap_or(timing.ended_ns);
        let wait = |h: &&HandlerCall| h.at_ns.saturating_sub(h.sent_ns);
        let rate =
            |n: u64, until_ns: u64| crate::clock::per_second(n, until_ns - timing.started_ns);

        Some(Self {
            phase,
            messages: timing.published,
            published_per_s: rate(timing.published, timing.ended_ns),
            handled_per_s: rate(handled.len() as u64, last_ns),
            end_to_end: Quantiles::of(handled.iter().map(wait).collect()),
            publish: Quantiles::of(timing.calls),
        })
    }
}

impl Quantiles {
    /// Computes exact quantiles by the nearest-rank method.
    fn of(mut ns: Vec<u64>) -> Self {
        ns.sort_unstable();
        let at = |per_mille: usize| {
            let rank = (ns.len() * per_mille).div_ceil(1000);
            ns.get(rank.saturating_sub(1)).copied().unwrap_or_default()
        };
        Self {
            p50_ns: at(500),
            p99_ns: at(990),
            p99_9_ns: at(999),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_use_nearest_rank() {
        let of = |n: u64| {
            let q = Quantiles::of((1..=n).rev().collect());
            [q.p50_ns, q.p99_ns, q.p99_9_ns]
        };
        assert_eq!(of(1), [1, 1, 1]);
        assert_eq!(of(100), [50, 99, 100]);
        assert_eq!(of(1000), [500, 990, 999]);
        assert_eq!(of(0), [0, 0, 0]);
    }

    #[test]
    fn stored_position_must_equal_last_handled_id() {
        let at = |stored: &str| PositionCheck::of(0, &Log::new(), stored.parse().ok()).matches;
        assert!(at("0-0"));
        assert!(!at("0-1"));
        assert!(!PositionCheck::of(0, &Log::new(), None).matches);
    }
}
