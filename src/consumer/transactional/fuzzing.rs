//! Fuzz checks of a stored high-water mark.

use super::mark::Mark;
use crate::wire::fuzzing::{assert_entry_count, round_trip};

pub(crate) fn value(data: &[u8]) {
    if let Some(mark) = round_trip(data, Mark::parse, Mark::to_string) {
        assert_entry_count(mark.ordinal.unwrap_or(0));
    }
}
