//! The request that releases leases.

use crate::net::scripts::scripts;

scripts! {
    RELEASE_LEASES = "release", "allow-oom", ["clock", "deadline", "map"]
        + ["prelude/expiry", "prelude/fleet", "prelude/plan", "prelude/wakeup"];
}
