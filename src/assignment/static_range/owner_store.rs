//! Access to the ownership hash under static assignment. The entries are informational.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    assignment::{context::AssignmentContext, ownership::OwnerEntries},
    commands::{self, Pipeline, run_each},
    error::Result,
    net::{Connection, Interrupt, PooledConnection},
    runtime::clock,
    scripts::{RELEASE_LEASES, SHORTEN_EXPIRIES},
    wire::LeaseHolder,
};

/// A script deadline that never passes.
const NO_DEADLINE: u64 = u64::MAX;

/// Reads and writes the ownership hash, connecting on demand.
#[derive(Debug)]
pub(super) struct OwnerStore {
    context: AssignmentContext,
    me: LeaseHolder,
    connection: PooledConnection,
    /// The ID of the connection that `has_field_ttl` describes.
    probed: Option<u64>,
    /// Whether the server supports hash field expiry. If not, a sorted set holds the expiry times
    /// and each heartbeat removes expired fields.
    has_field_ttl: bool,
}

impl OwnerStore {
    pub(super) fn new(
        context: &AssignmentContext,
        me: &LeaseHolder,
        interrupt: &Arc<Interrupt>,
    ) -> Self {
        Self {
            context: context.clone(),
            me: me.clone(),
            connection: context.tasks.connection(&context.env.target, interrupt),
            probed: None,
            has_field_ttl: false,
        }
    }

    pub(super) fn connection(&mut self) -> &mut PooledConnection {
        &mut self.connection
    }

    /// Identifies the connection of the last request.
    pub(super) fn connection_id(&self) -> Option<u64> {
        self.probed
    }

    /// Writes this instance's partitions and presence with a fresh TTL. Returns the hash from
    /// before and after the write.
    ///
    /// Blocks for two round trips, or four without hash field expiry.
    pub(super) fn heartbeat(&mut self, held: &BTreeSet<u32>) -> Result<[OwnerEntries; 2]> {
        let fields = self.fields(held, true);
        self.run("register ownership", |store, c| {
            let (context, me) = (&store.context, store.me.as_str());
            let (key, ttl) = (&context.env.keys.ownership, clock::ceil_ms(context.ttl()));
            let mode = if store.has_field_ttl { "f" } else { "s" };
            let (keys, args) = ((key, &context.env.keys.expiries), (mode, ttl, NO_DEADLINE));
            let now: u64 = SHORTEN_EXPIRIES.invoke(c, keys, args, context.timeout())?;
            let read = || commands::hgetall(key).map(|all| Some(OwnerEntries::parse(all)));
            let pairs: Vec<_> = fields.iter().map(|field| (field, me)).collect();
            let write = commands::hset(key, pairs).map(|()| None);
            let (requests, write_at, expire_at) = if store.has_field_ttl {
                let expire = commands::hpexpire(key, ttl, &fields).map(|()| None);
                ([read(), write, expire, read()], 1, 2)
            } else {
                remove_expired(c, context, now).inspect_err(|_| {
                    // Other tasks must not inherit an open transaction or a watched key.
                    let _ = (commands::discard(), commands::unwatch()).run(c, context.timeout());
                })?;
                let scores: Vec<_> = fields.iter().map(|field| (now + ttl, field)).collect();
                let expire = commands::zadd(&context.env.keys.expiries, scores).map(|_| None);
                // Write the expiry first, so that a crash cannot leave an entry without one.
                ([read(), expire, write, read()], 2, 1)
            };
            let replies = run_each(c, requests, context.timeout())?;
            if replies[write_at].is_ok() && replies[expire_at].is_err() {
                // An entry without an expiry would outlive this process. Report the original error.
                let _ = commands::hdel(key, &fields).run(c, context.timeout());
            }
            let mut replies = replies.into_iter().collect::<Result<Vec<_>>>()?;
            Ok([0, 3].map(|i| replies[i].take().unwrap_or_default()))
        })
    }

    /// Deletes this instance's entries for `partitions`, and its heartbeat if `presence` is set.
    /// Entries overwritten by another instance are kept.
    pub(super) fn release(&mut self, partitions: &BTreeSet<u32>, presence: bool) -> Result<()> {
        let fields = self.fields(partitions, presence);
        self.run("release partitions", |store, c| {
            let (context, me, timeout) =
                (&store.context, store.me.as_str(), store.context.timeout());
            let (owners, expiries) = (&context.env.keys.ownership, &context.env.keys.expiries);
            RELEASE_LEASES.invoke(c, (owners, expiries), (me, &fields, NO_DEADLINE), timeout)
        })
    }

    fn fields(&self, partitions: &BTreeSet<u32>, presence: bool) -> Vec<String> {
        let fields = partitions.iter().map(u32::to_string);
        let ttl_ms = clock::ceil_ms(self.context.ttl());
        let own = presence.then(|| [self.me.presence(), self.me.process_field(ttl_ms)]);
        fields.chain(own.into_iter().flatten()).collect()
    }

    /// Calls `f` with a connection whose server has been probed.
    fn run<T>(
        &mut self,
        operation: &'static str,
        f: impl FnOnce(&Self, &mut Connection) -> Result<T>,
    ) -> Result<T> {
        let mut connection = self.connection.take_or_connect(self.context.timeout())?;
        let result = self
            .probe(&mut connection)
            .and_then(|()| f(self, &mut connection));
        self.connection.restore(connection);
        result.map_err(|e| {
            self.connection.on_error(&e);
            self.context.with_context(e.with_operation(operation))
        })
    }

    fn probe(&mut self, c: &mut Connection) -> Result<()> {
        if self.probed != Some(c.id()) {
            self.has_field_ttl = self.context.has_field_ttl(c, self.context.timeout())?;
            self.probed = Some(c.id());
        }
        Ok(())
    }
}

/// Removes the entries that have expired at `now`, the server time in ms.
fn remove_expired(c: &mut Connection, context: &AssignmentContext, now: u64) -> Result<()> {
    let (expiries, timeout) = (&context.env.keys.expiries, context.timeout());
    // WATCH protects an entry that is renewed before the deletion.
    let list = commands::zrangebyscore(expiries, now);
    let ((), expired) = (commands::watch(expiries), list).run(c, timeout)?;
    if expired.is_empty() {
        run_each(c, [commands::unwatch()], timeout)?;
    } else {
        let delete = commands::hdel(&context.env.keys.ownership, &expired);
        let delete_expiry = commands::zrem(expiries, &expired);
        (commands::multi(), delete, delete_expiry, commands::exec()).run(c, timeout)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use super::*;
    use crate::{
        testing::{PrivateServer, Reply, eventually},
        wire::InstanceId,
    };

    const HASH: &str = "re:o:{t}:c";

    fn context(server: &PrivateServer, ttl: Duration) -> AssignmentContext {
        AssignmentContext::for_test(&server.url(), ttl, ttl)
    }

    fn store(context: &AssignmentContext, me: &LeaseHolder) -> OwnerStore {
        OwnerStore::new(context, me, &Arc::default())
    }

    fn token(pod: &str) -> LeaseHolder {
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
        let (of_a, of_b) = (context(&server, brief), context(&server, long));
        let (a, b) = (token("svc-0"), token("svc-1"));
        let mut first = store(&of_a, &a);
        let [before, after] = first.heartbeat(&[0, 1].into()).unwrap();
        assert_eq!(before, OwnerEntries::default());
        let owners = |e: &OwnerEntries| e.owners.clone().into_iter().collect::<Vec<_>>();
        assert_eq!(owners(&after), [(0, a.clone()), (1, a.clone())]);
        assert_eq!(after.members, [a.clone()].into());

        let mut second = store(&of_b, &b);
        let gone = || {
            let [before, after] = second.heartbeat(&[1, 2].into()).unwrap();
            assert_eq!(after.owners[&1], b, "the last writer wins");
            owners(&before) == owners(&after) && after.members == [b.clone()].into()
        };
        assert!(eventually(Duration::from_secs(20), gone));
        assert_eq!(
            fields(&server).len(),
            4,
            "expected two partitions, a presence field and a process field"
        );
        let [before, _] = first.heartbeat(&BTreeSet::new()).unwrap();
        assert_eq!(before.members, [b].into(), "renewed entries must remain");
    }

    #[test]
    fn release_keeps_other_owners() {
        let server = PrivateServer::start().unwrap();
        let context = context(&server, Duration::from_mins(10));
        let (a, b) = (token("svc-0"), token("svc-1"));

        let (mut own, mut theirs) = (store(&context, &a), store(&context, &b));
        own.heartbeat(&[0, 1, 2].into()).unwrap();
        theirs.heartbeat(&[1].into()).unwrap();
        own.release(&[2].into(), false).unwrap();
        let presence = [&a, &b]
            .map(|m| [m.presence(), m.process_field(600_000)])
            .concat();
        let all = |partitions: &[&str], of: &[String]| -> BTreeSet<String> {
            let partitions = partitions.iter().map(|c| (*c).to_owned());
            partitions.chain(of.iter().cloned()).collect()
        };
        assert_eq!(fields(&server), all(&["0", "1"], &presence));
        own.release(&[0, 1].into(), true).unwrap();
        assert_eq!(fields(&server), all(&["1"], &presence[2..]));
        theirs.release(&[1].into(), true).unwrap();
        assert_eq!(fields(&server), BTreeSet::new());
        let left = server.command(&["ZCARD", "re:e:{t}:c"]).unwrap();
        assert_eq!(left.text(), "0");
    }

    #[test]
    fn denied_expiry_leaves_no_entry() {
        let server = PrivateServer::start().unwrap();
        let context = context(&server, Duration::from_mins(10));
        let me = token("svc-0");
        let mut store = store(&context, &me);
        store.release(&BTreeSet::new(), true).unwrap(); // Connects.
        let needed = if store.has_field_ttl {
            "hpexpire"
        } else {
            "zadd"
        };
        let without = format!("-{needed}");
        server
            .command(&["ACL", "SETUSER", "default", &without])
            .unwrap();
        let e = store.heartbeat(&[0].into()).unwrap_err();
        assert!(!e.is_retryable() && e.key() == Some(HASH), "{e}");
        assert!(e.is_denied() && e.reply_contains(needed), "{e}");
        assert_eq!(fields(&server), BTreeSet::new());
    }
}
