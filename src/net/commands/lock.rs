//! A single-key lock that elects one process for background work. It expires unless renewed, so
//! two processes can briefly overlap.

use std::time::Duration;

use super::request::{Request, eval};
use crate::{base::clock, net::scripts::scripts};

scripts! {
    ACQUIRE_LOCK = "acquire_lock", "allow-oom", [];
    RELEASE_LOCK = "release_lock", "allow-oom", [];
}

/// Acquires or renews a lock, and returns whether `token` holds it. Uses `EVAL`, so that it can be
/// pipelined.
pub(crate) fn acquire(key: &str, token: &str, ttl: Duration) -> Request<bool> {
    let ttl_ms = clock::ceil_ms(ttl);
    eval((ACQUIRE_LOCK.text, 1, key, token, ttl_ms))
}

/// Deletes a lock if `token` holds it.
pub(crate) fn release(key: &str, token: &str) -> Request<()> {
    eval((RELEASE_LOCK.text, 1, key, token))
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::{net::Target, testing::PrivateServer};

    #[test]
    fn lock_is_exclusive_until_its_holder_releases_it() {
        let server = PrivateServer::start().unwrap();
        let minute = Duration::from_mins(1);
        let target = Target::parse(&server.url()).unwrap();
        let c = &mut target.connect("test", None, minute).unwrap();
        let holds = |c: &mut _, token| acquire("lock", token, minute).run(c, minute).unwrap();
        assert_eq!(["a", "a", "b"].map(|t| holds(c, t)), [true, true, false]);

        // A waiter with a shorter TTL does not shorten the lock.
        let brief = acquire("lock", "b", Duration::from_millis(1));
        assert!(!brief.run(c, minute).unwrap());
        let ttl = server.command(&["PTTL", "lock"]).unwrap().int().unwrap();
        assert!(ttl > 1, "{ttl}");

        // As if the server's clock was set back by an hour.
        server.command(&["PEXPIRE", "lock", "3660000"]).unwrap();
        assert!(!holds(c, "b"));
        let ttl = server.command(&["PTTL", "lock"]).unwrap().int().unwrap();
        assert!((1..=60_000).contains(&ttl), "{ttl}");

        for token in ["b", "a"] {
            release("lock", token).run(c, minute).unwrap();
            assert_eq!(holds(c, "b"), token == "a");
        }
    }
}
