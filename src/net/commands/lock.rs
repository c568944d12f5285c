//! A single-key lock that elects one process for background work. It expires unless renewed, so
//! two processes can briefly overlap.

use std::time::Duration;

use super::request::{Request, script_with_mode};
use crate::{
    base::clock,
    net::scripts::{EvalMode, scripts},
};

scripts! {
    ACQUIRE_LOCK = "acquire_lock", "allow-oom", [];
    RELEASE_LOCK = "release_lock", "allow-oom", [];
}

/// The key of a lock, and the token of a process that holds or wants it.
#[derive(Clone, Copy)]
pub(crate) struct Lock<'a> {
    key: &'a [u8],
    token: &'a str,
    ownership: Option<&'a str>,
    mode: EvalMode,
}

impl<'a> Lock<'a> {
    /// The requests use `EVAL`, so that they can be pipelined.
    pub(crate) fn new(key: &'a (impl AsRef<[u8]> + ?Sized), token: &'a str) -> Self {
        Self {
            key: key.as_ref(),
            token,
            ownership: None,
            mode: EvalMode::Eval,
        }
    }

    pub(crate) fn with_mode(self, mode: EvalMode) -> Self {
        Self { mode, ..self }
    }

    /// Ends the lock when its holder leaves this ownership hash. The tokens must be lease tokens.
    pub(crate) fn with_ownership(self, key: &'a str) -> Self {
        Self {
            ownership: Some(key),
            ..self
        }
    }

    /// Acquires or renews the lock, and returns whether the token holds it.
    pub(crate) fn acquire(self, ttl: Duration) -> Request<bool> {
        let keys = (self.key, self.ownership);
        let args = (self.token, clock::ceil_ms(ttl));
        script_with_mode(&ACQUIRE_LOCK, self.mode, keys, args)
    }

    /// Deletes the lock if the token holds it, and returns whether it did.
    pub(crate) fn release(self) -> Request<bool> {
        script_with_mode(&RELEASE_LOCK, self.mode, self.key, self.token)
    }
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
        let holds = |c: &mut _, token| {
            Lock::new("lock", token)
                .acquire(minute)
                .run(c, minute)
                .unwrap()
        };
        assert_eq!(["a", "a", "b"].map(|t| holds(c, t)), [true, true, false]);

        // A waiter with a shorter TTL does not shorten the lock.
        let brief = Lock::new("lock", "b").acquire(Duration::from_millis(1));
        assert!(!brief.run(c, minute).unwrap());
        let ttl = server.command(&["PTTL", "lock"]).unwrap().int().unwrap();
        assert!(ttl > 1, "{ttl}");

        // As if the server's clock was set back by an hour.
        server.command(&["PEXPIRE", "lock", "3660000"]).unwrap();
        assert!(!holds(c, "b"));
        let ttl = server.command(&["PTTL", "lock"]).unwrap().int().unwrap();
        assert!((1..=60_000).contains(&ttl), "{ttl}");

        for token in ["b", "a"] {
            Lock::new("lock", token).release().run(c, minute).unwrap();
            assert_eq!(holds(c, "b"), token == "a");
        }
    }
}
