//! Fuzz checks of the reports of lanes.

use std::time::UNIX_EPOCH;

use super::lane_report::{LaneReport, encode_report, parse_filter, parse_report};
use crate::{topic::Member, wire::fuzzing::round_trip};

pub(crate) fn value(data: &[u8]) {
    let filter = parse_filter(data).unwrap_or_default();
    round_trip(data, parse_without_times, |lanes| {
        encode_report(lanes, &filter, 0, std::time::Duration::ZERO)
    });
}

/// Encoding converts the times to the server's clock, so they do not round-trip.
fn parse_without_times(data: &[u8]) -> Option<Vec<(u32, LaneReport)>> {
    let mut lanes = parse_report(&Member::default(), data)?.lanes;
    for (_, lane) in &mut lanes {
        let problems = lane.began.values_mut();
        let error = lane.last_error.iter_mut().map(|(time, _)| time);
        problems.chain(error).for_each(|time| *time = UNIX_EPOCH);
    }
    Some(lanes)
}
