//! Fuzz checks of the values that are stored with a position.

use super::crash_counts::CrashRecord;
use crate::{consumer::partition::ProcessedRanges, wire::fuzzing::round_trip};

pub(crate) fn value(data: &[u8]) {
    round_trip(data, CrashRecord::parse, CrashRecord::to_string);

    let parse = |stored: &[u8]| ProcessedRanges::parse(stored, b"1-0");
    if let Some(processed) = round_trip(data, parse, |ranges| format!("1-0 {ranges}")) {
        check_ranges(&processed);
    }
}

/// A message outside all ranges must not be skipped, even if the ranges are out of order.
fn check_ranges(processed: &ProcessedRanges) {
    let ranges = &processed.ranges;
    let bounds = ranges.iter().flat_map(|&(after, through)| [after, through]);
    for id in bounds.flat_map(|id| [id, id.next()]) {
        let is_listed = ranges
            .iter()
            .any(|&(after, through)| after < id && id <= through);
        assert!(is_listed || !processed.contains(id), "{id}");
    }
}
