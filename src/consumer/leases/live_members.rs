//! The request that lists the members.

use crate::net::scripts::scripts;

scripts! {
    LIVE_MEMBERS = "live_members", "allow-oom,no-writes", ["clock"];
}
