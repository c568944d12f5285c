//! Fuzz checks of the replies to the sampler.

use super::group_replies::{parse_group, parse_pending};

pub(crate) fn reply(reply: &[u8]) {
    parse_group(reply, b"billing");

    let pending = parse_pending(reply);
    assert_eq!(
        pending.oldest_idle.is_some(),
        pending.max_deliveries.is_some()
    );
}
