//! Fuzz checks of dedupe markers and the handles of delayed messages.

use super::ScheduledMessage;
use crate::wire::fuzzing::round_trip;

pub(crate) fn value(data: &[u8]) {
    let parse = |text: &[u8]| str::from_utf8(text).ok()?.parse().ok();
    round_trip(data, parse, ScheduledMessage::to_string);

    if let Some(message) = ScheduledMessage::parse_marker(data, 3) {
        assert_eq!(parse(message.to_string().as_bytes()), Some(message));
    }
}
