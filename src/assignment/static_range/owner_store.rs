//! Access to the ownership hash under static assignment. The entries are informational, so plain
//! commands suffice and script permissions are optional.

use std::collections::BTreeSet;

use redis::{Cmd, Value};

use super::{config::AssignmentConfig, static_state::OwnerEntries};
use crate::{
    commands,
    error::{Error, ErrorKind, Result, ServerErrorKind},
    net::Connection,
    runtime::clock,
    scripts::{RELEASE_LEASES, with_eval_fallback},
    wire::{LeaseHolder, PRESENCE},
};

/// The required ACL permissions, excluding those for expiry.
const ACL_RULES: &str = "+hset +hgetall +hdel +hmget +hpttl";

/// A connection for reading and writing the ownership hash.
#[derive(Debug)]
pub(super) struct OwnerStore<'a> {
    config: &'a AssignmentConfig,
    me: &'a LeaseHolder,
    pub(super) connection: Connection,
    /// Whether the server supports hash field expiry. If not, a sorted set holds the expiry times
    /// and each heartbeat removes expired fields.
    has_field_ttl: bool,
}

impl<'a> OwnerStore<'a> {
    pub(super) fn new(
        config: &'a AssignmentConfig,
        me: &'a LeaseHolder,
        (connection, has_field_ttl): (Connection, bool),
    ) -> Self {
        Self {
            config,
            me,
            connection,
            has_field_ttl,
        }
    }

    /// Writes this instance's partitions and presence with a fresh TTL. Returns the hash from
    /// before and after the write.
    ///
    /// Blocks for one round trip, or four without hash field expiry.
    pub(super) fn heartbeat(&mut self, held: &BTreeSet<u32>) -> Result<[OwnerEntries; 2]> {
        let fields: Vec<String> = held
            .iter()
            .map(u32::to_string)
            .chain([self.me.presence()])
            .collect();
        let ttl = clock::ceil_ms(self.config.ttl);
        let key = &self.config.owners_key;
        let all = commands::hgetall::<Value>(key).into_cmd();
        let pairs: Vec<_> = fields.iter().map(|f| (f, self.me.as_str())).collect();
        let claim = commands::hset(key, pairs).into_cmd();
        let commands = if self.has_field_ttl {
            let expire = commands::hpexpire(key, ttl, &fields).into_cmd();
            [all.clone(), claim, expire, all]
        } else {
            let now = self.remove_expired()?;
            let scores: Vec<_> = fields.iter().map(|field| (now + ttl, field)).collect();
            let expiry = commands::zadd(&self.config.expiries_key, scores).into_cmd();
            // Write the expiry first, so that a crash cannot leave an entry without one.
            [all.clone(), expiry, claim, all]
        };
        let replies = self.exchange(&commands)?;
        let [before, first, second, after] =
            replies.try_into().map_err(|_| self.invalid_reply())?;
        let (claimed, ends) = if self.has_field_ttl {
            (first, second)
        } else {
            (second, first)
        };
        if claimed.is_ok() && ends.is_err() {
            // An entry without an expiry would outlive this process.
            let undo = commands::hdel(key, &fields).into_cmd();
            let _ = self.exchange(&[undo]); // Report the original error.
        }
        if let Some(e) = claimed.err().or(ends.err()) {
            return Err(self.with_acl_hint(e));
        }
        let read = |reply: Result<Value>| {
            let reply = reply.map_err(|e| self.with_acl_hint(e))?;
            entries(reply).ok_or_else(|| self.invalid_reply())
        };
        Ok([read(before)?, read(after)?])
    }

    /// Removes expired entries. Returns the server time in ms.
    fn remove_expired(&mut self) -> Result<u64> {
        let (config, timeout) = (self.config, self.config.timeout());
        let now = config.time(&mut self.connection, timeout)?;

        // WATCH protects an entry that is renewed before the deletion.
        let watch = commands::watch(&config.expiries_key).into_cmd();
        let expired = commands::zrangebyscore(&config.expiries_key, now).into_cmd();
        let mut replies = self.exchange(&[watch, expired])?.into_iter();
        let watched = replies.next().ok_or_else(|| self.invalid_reply())?;
        watched.map_err(|e| self.with_acl_hint(e))?;
        let expired = replies.next().ok_or_else(|| self.invalid_reply())?;
        let expired = expired.map_err(|e| self.with_acl_hint(e))?;
        let expired: Vec<Vec<u8>> =
            redis::from_redis_value(expired).map_err(|_| self.invalid_reply())?;
        if expired.is_empty() {
            self.exchange(&[commands::unwatch().into_cmd()])?;
            return Ok(now);
        }
        let remove = commands::hdel(&config.owners_key, &expired);
        let remove_expiry = commands::zrem(&config.expiries_key, &expired);
        let transaction = [commands::multi(), remove, remove_expiry, commands::exec()];
        for reply in self.exchange(&transaction.map(commands::Request::into_cmd))? {
            reply.map_err(|e| self.with_acl_hint(e))?;
        }
        Ok(now)
    }

    /// Deletes this instance's entries for `partitions`, and its heartbeat if `presence` is set.
    /// Entries overwritten by another instance are kept.
    pub(super) fn release(&mut self, partitions: &BTreeSet<u32>, presence: bool) -> Result<()> {
        let mut fields: Vec<String> = partitions.iter().map(u32::to_string).collect();
        fields.extend(presence.then(|| self.me.presence()));
        if fields.is_empty() {
            return Ok(());
        }
        let (config, timeout) = (self.config, self.config.timeout());
        let released = with_eval_fallback(|form| {
            let (name, text) = RELEASE_LEASES.command_and_script(form);
            let mut cmd = redis::cmd(name);
            cmd.arg(text)
                .arg(2)
                .arg(&config.owners_key)
                .arg(&config.expiries_key);
            cmd.arg(self.me.as_str()).arg(&fields).arg(u64::MAX);
            self.connection.call(&cmd, timeout).map(drop)
        });
        match released {
            Err(e) if e.server_error_kind() == Some(ServerErrorKind::NoPermission) => {
                self.release_without_script(&fields)
            }
            released => {
                released.map_err(|e| config.with_context(e.with_operation("release partitions")))
            }
        }
    }

    /// The fallback without scripts. A race can delete another instance's entry, which its next
    /// heartbeat restores.
    fn release_without_script(&mut self, fields: &[String]) -> Result<()> {
        let (config, timeout) = (self.config, self.config.timeout());
        let values = commands::hmget(&config.owners_key, fields).run(&mut self.connection, timeout);
        let values =
            values.map_err(|e| config.with_context(e.with_operation("release partitions")))?;
        let me = Some(self.me.as_str().as_bytes());
        let own = fields.iter().zip(&values);
        let own: Vec<_> = own.filter(|(_, v)| v.as_deref() == me).collect();
        if own.is_empty() {
            return Ok(());
        }
        let own: Vec<_> = own.into_iter().map(|(field, _)| field).collect();
        let delete = commands::hdel(&config.owners_key, &own).into_cmd();
        let remove_expiry = commands::zrem(&config.expiries_key, &own).into_cmd();
        let commands = if self.has_field_ttl {
            vec![delete]
        } else {
            vec![delete, remove_expiry]
        };
        for reply in self.exchange(&commands)? {
            reply.map_err(|e| self.with_acl_hint(e))?;
        }
        Ok(())
    }

    fn exchange(&mut self, commands: &[Cmd]) -> Result<Vec<Result<Value>>> {
        let config = self.config;
        let replies = self.connection.pipeline(commands, config.timeout());
        replies.map_err(|e| config.with_context(e.with_operation("register ownership")))
    }

    /// Adds context to an error reply, and the required ACL rules to a permission error.
    fn with_acl_hint(&self, e: Error) -> Error {
        let config = self.config;
        let e = config.with_context(e);
        if e.server_error_kind() != Some(ServerErrorKind::NoPermission) {
            return e;
        }
        let more = if self.has_field_ttl {
            "+hpexpire"
        } else {
            "+time +zadd +zrem +zrangebyscore +watch +unwatch +multi +exec"
        };
        let description = format!(
            "{}; static assignment needs ACL SETUSER <user> {ACL_RULES} {more} ~{}* ~{}*",
            e.message(),
            config.owners_key,
            config.expiries_key
        );
        e.with_message(description)
    }

    fn invalid_reply(&self) -> Error {
        let description = "unexpected reply";
        let e = Error::new(ErrorKind::Protocol, "register ownership", description);
        self.config.with_context(e)
    }
}

/// Parses the `HGETALL` reply.
fn entries(reply: Value) -> Option<OwnerEntries> {
    let fields: Vec<(Vec<u8>, Vec<u8>)> = redis::from_redis_value(reply).ok()?;
    let mut all = OwnerEntries::default();
    for (field, value) in fields {
        let Ok(field) = str::from_utf8(&field) else {
            continue;
        };
        if field.starts_with(PRESENCE) {
            all.members.insert(LeaseHolder::read(&value));
        } else if field.bytes().all(|b| b.is_ascii_digit())
            && let Ok(p) = field.parse()
        {
            all.owners.insert(p, LeaseHolder::read(&value));
        }
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use super::*;
    use crate::{
        net::{Interrupt, Target},
        testing::{PrivateServer, Reply, eventually},
        wire::InstanceId,
    };

    const HASH: &str = "re:o:{t}:c";

    fn config(server: &PrivateServer, ttl: Duration) -> AssignmentConfig {
        AssignmentConfig {
            topic: "t".into(),
            consumer: "c".into(),
            target: Arc::new(Target::parse(&server.url()).unwrap()),
            client_name: "roll".into(),
            connect_timeout: Duration::from_secs(20),
            owners_key: HASH.into(),
            expiries_key: "re:e:{t}:c".into(),
            ttl,
            renew: ttl,
            max_partitions: None,
            modulo: 1,
            remainder: 0,
            shutdown_timeout: ttl,
        }
    }

    fn register<'a>(config: &'a AssignmentConfig, me: &'a LeaseHolder) -> OwnerStore<'a> {
        let timeout = config.connect_timeout;
        let dialled = config.dial(&Arc::<Interrupt>::default(), timeout);
        OwnerStore::new(config, me, dialled.unwrap())
    }

    fn claimant(pod: &str) -> LeaseHolder {
        LeaseHolder::new(InstanceId::derive(pod), pod)
    }

    fn fields(server: &PrivateServer) -> BTreeSet<String> {
        let keys = server.command(&["HKEYS", HASH]).unwrap();
        keys.items().iter().map(Reply::text).collect()
    }

    #[test]
    fn heartbeat_writes_entries_and_removes_expired_ones() {
        let server = PrivateServer::start().unwrap();
        let (brief, long) = (Duration::from_millis(200), Duration::from_mins(10));
        let (of_a, of_b) = (config(&server, brief), config(&server, long));
        let (a, b) = (claimant("svc-0"), claimant("svc-1"));
        let mut first = register(&of_a, &a);
        let [before, after] = first.heartbeat(&[0, 1].into()).unwrap();
        assert_eq!(before, OwnerEntries::default());
        let owners = |e: &OwnerEntries| e.owners.clone().into_iter().collect::<Vec<_>>();
        assert_eq!(owners(&after), [(0, a.clone()), (1, a.clone())]);
        assert_eq!(after.members, [a.clone()].into());

        let mut second = register(&of_b, &b);
        let gone = || {
            let [before, after] = second.heartbeat(&[1, 2].into()).unwrap();
            assert_eq!(after.owners[&1], b, "the last writer wins");
            owners(&before) == owners(&after) && after.members == [b.clone()].into()
        };
        assert!(eventually(Duration::from_secs(20), gone));
        assert_eq!(
            fields(&server).len(),
            3,
            "expected two partitions and one presence field"
        );
        let [before, _] = first.heartbeat(&BTreeSet::new()).unwrap();
        assert_eq!(before.members, [b].into(), "renewed entries must remain");
    }

    #[test]
    fn release_keeps_other_owners_with_and_without_scripts() {
        let server = PrivateServer::start().unwrap();
        let config = config(&server, Duration::from_mins(10));
        let (a, b) = (claimant("svc-0"), claimant("svc-1"));
        for acl in ["+@all", "-@scripting"] {
            server.command(&["ACL", "SETUSER", "default", acl]).unwrap();
            let (mut own, mut theirs) = (register(&config, &a), register(&config, &b));
            own.heartbeat(&[0, 1, 2].into()).unwrap();
            theirs.heartbeat(&[1].into()).unwrap();
            own.release(&[2].into(), false).unwrap();
            let presence = [a.presence(), b.presence()];
            let all = |claims: &[&str], of: &[String]| -> BTreeSet<String> {
                let claims = claims.iter().map(|c| (*c).to_owned());
                claims.chain(of.iter().cloned()).collect()
            };
            assert_eq!(fields(&server), all(&["0", "1"], &presence), "{acl}");
            own.release(&[0, 1].into(), true).unwrap();
            assert_eq!(fields(&server), all(&["1"], &presence[1..]), "{acl}");
            theirs.release(&[1].into(), true).unwrap();
            assert_eq!(fields(&server), BTreeSet::new());
            let left = server.command(&["ZCARD", "re:e:{t}:c"]).unwrap();
            assert_eq!(left.text(), "0");
        }
    }

    #[test]
    fn permission_error_names_acl_rule_and_leaves_no_entry() {
        let server = PrivateServer::start().unwrap();
        let config = config(&server, Duration::from_mins(10));
        let me = claimant("svc-0");
        let mut register = register(&config, &me);
        let needed = if register.has_field_ttl {
            "hpexpire"
        } else {
            "zadd"
        };
        let without = format!("-{needed}");
        server
            .command(&["ACL", "SETUSER", "default", &without])
            .unwrap();
        let e = register.heartbeat(&[0].into()).unwrap_err();
        assert!(!e.is_retryable() && e.key() == Some(HASH), "{e}");
        assert!(e.to_string().contains(&format!("+{needed}")), "{e}");
        assert_eq!(fields(&server), BTreeSet::new());
    }
}
