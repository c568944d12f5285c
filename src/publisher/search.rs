//! The requests of a [recovery](super::recovery): closing a failed connection, searching for tokens, and waiting for what
//! was found.

use std::collections::{BTreeSet, HashMap};

use super::{
    durability::{DurableWait, needs_wait},
    encoder::Encoder,
    timeouts::Timeouts,
};
use crate::{
    base::Deadline,
    config::Address,
    error::Result,
    net::{
        ClientId, Connection, HistoryId, Interrupt, WriteSocket,
        commands::{self, Request, RequestTuple, if_available},
        scripts::scripts,
    },
    topic::Stamp,
    wire::StreamId,
};

scripts! {
    FIND_TOKENS = "find_tokens", "allow-oom", [map, stream_id, "../net/commands/prelude/packed_trim"];
}

/// The state of a failed connection on the server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum OldConnection {
    Closed,
    /// The server can still execute its requests.
    MayBeOpen,
}

/// A connection that has failed before a request had its reply.
#[derive(Clone, Debug)]
pub(super) struct LostConnection {
    /// `None` if the server has not named it.
    pub(super) client: Option<ClientId>,
    /// The time until which the request is expected if the connection cannot be killed.
    pub(super) late_until: Deadline,
}

/// The server that has a partition, as far as it is known without a request.
#[derive(Clone, Default, Debug)]
pub(super) struct Server {
    /// `None` outside a cluster.
    pub(super) node: Option<Address>,
    /// `None` if the handshake has not read it, or was with another cluster node.
    pub(super) history: Option<HistoryId>,
}

impl Server {
    /// Returns the server to which `connection` sends the commands for a partition.
    pub(super) fn of(connection: &Connection, encoder: &Encoder, partition: u32) -> Self {
        let target = encoder.target(partition);
        let is_home = target.is_served_by(connection.address());
        Self {
            node: target.cluster_node(),
            history: connection.history_id().filter(|_| is_home),
        }
    }

    /// Returns `true` only if both are known to be the same server, with no sign of a failover or restart.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let is_known = self.history.is_some() || self.node.is_some();
        is_known && self.node == other.node && self.history == other.history
    }

    /// Returns `true` only if a failover or restart is known to lie between the two.
    pub(super) fn has_changed_from(&self, earlier: &Self) -> bool {
        let histories = self.history.zip(earlier.history);
        self.node != earlier.node
            || histories.is_some_and(|(later, earlier)| later.has_changed_from(earlier))
    }

    /// Returns `true` only if `client` is known to have written to this server, with no failover or restart since.
    pub(super) fn has_served(&self, client: &ClientId) -> bool {
        self.history.is_some() && self.history == client.history
    }
}

/// A message to search for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted {
    pub(super) stamp: Stamp,
    /// The number of messages from this one to the one with the token.
    pub(super) distance: u32,
}

/// The result of a search. The default is a certain miss.
#[derive(Default, Debug)]
pub(super) struct Findings {
    /// By token, the ID of its entry and then those of the preceding messages.
    pub(super) ids: HashMap<u64, Vec<StreamId>>,
    /// The reason why a miss proves nothing.
    pub(super) incomplete: Option<String>,
}

impl Findings {
    pub(super) fn id_of(&self, message: Wanted) -> Option<StreamId> {
        let ids = self.ids.get(&message.stamp.token)?;
        ids.get(message.distance as usize).copied()
    }
}

/// A search of one partition.
pub(super) struct Search<'a> {
    pub(super) connection: &'a mut Connection,
    pub(super) encoder: &'a Encoder,
    pub(super) partition: u32,
    /// Called for each request.
    pub(super) timeouts: &'a dyn Fn() -> Timeouts,
}

impl Search<'_> {
    pub(super) fn server(&self) -> Server {
        Server::of(self.connection, self.encoder, self.partition)
    }

    /// Returns whether successive requests for the partition can reach different cluster nodes.
    pub(super) fn can_change_node(&self) -> bool {
        !self.connection.needs_idle_home()
    }

    /// Returns `true` if one round trip proves that no message of `wanted` is stored or can still arrive, which is usual
    /// after a restart. `lost` has carried them. Otherwise [`close`](Self::close) and
    /// [`find`](Self::find) must decide.
    pub(super) fn proves_miss(&mut self, lost: &LostConnection, wanted: &[Wanted]) -> Result<bool> {
        // A server that may still have the connection must close it first, because the search can fail or block.
        let client = lost.client.as_ref();
        let Some(client) = client.filter(|client| self.connection.has_restarted_since(client))
        else {
            return Ok(false);
        };

        // The server's time is not known yet, so the reply must show that this bound was low enough.
        let from = bound(wanted, None);
        let stream = self.encoder.stream(self.partition);
        let requests = (
            commands::client_list_id(client.id),
            commands::time(),
            find_tokens(stream, from, from, None, wanted),
        );
        let Some((listed, now_ms, page)) =
            if_available(self.on_server(|c, by| requests.run(c, by)))?
        else {
            return Ok(false);
        };

        let page = page?;
        let is_whole_range = from <= bound(wanted, Some(now_ms)) && page.searched >= page.end;
        let may_be_stored = !is_whole_range || page.has_deletions || !page.found.is_empty();
        Ok(!may_be_stored && !is_listed(client, &listed))
    }

    /// Kills a failed connection on the server. If that is impossible, waits for its requests.
    pub(super) fn close(&mut self, lost: &LostConnection) -> Result<OldConnection> {
        if let Some(client) = &lost.client
            && if_available(self.kill(client))?.is_some()
        {
            return Ok(OldConnection::Closed);
        }

        let limit = (self.timeouts)().reply.remaining() / 2;
        Interrupt::default().pause(lost.late_until.remaining().min(limit));
        Ok(OldConnection::MayBeOpen)
    }

    /// Returns whether a message was sent to a partition of the same cluster node, as all are outside a cluster.
    pub(super) fn is_on_node(&self, message: Wanted) -> bool {
        let node = self.encoder.target(self.partition);
        self.encoder
            .target(message.stamp.partition)
            .same_node(&node)
    }

    /// Searches for messages, which may be stored in any order and in any partition of this node.
    pub(super) fn find(&mut self, wanted: &[Wanted]) -> Result<Findings> {
        let mut findings = Findings::default();
        let mut rest = wanted.to_vec();
        while let Some(partition) = rest.first().map(|message| message.stamp.partition) {
            let wanted: Vec<_> = rest
                .extract_if(.., |message| message.stamp.partition == partition)
                .collect();
            match self.scan(partition, &wanted, &mut findings) {
                Err(e) if e.is_permanent_rejection() && !e.is_node_failure() => {
                    findings.incomplete = Some(e.reason().to_string());
                }
                result => result?,
            }
        }
        Ok(findings)
    }

    /// Returns the socket of the barrier, or `None` if no wait is needed. `WAIT` only covers the writes up to the last
    /// one of its connection.
    pub(super) fn write_barrier(&mut self) -> Result<Option<WriteSocket>> {
        let durability = self.encoder.context().topic.settings.durability();
        if !needs_wait(durability, self.connection) {
            return Ok(None);
        }

        let (barrier, by) = (
            self.encoder.barrier(self.partition),
            (self.timeouts)().reply,
        );
        DurableWait::new(durability, self.connection)
            .write_barrier(barrier, by)
            .map(Some)
    }

    /// Waits until all that the server has is as durable as the topic requires. Writes a barrier unless it has a `socket`.
    pub(super) fn wait_until_durable(&mut self, socket: &mut Option<WriteSocket>) -> Result<()> {
        // In a cluster, only the search may have reached the node and its replicas.
        if socket.is_none() {
            *socket = self.write_barrier()?;
        }
        if socket.is_none() {
            self.connection.forget_writes();
            return Ok(());
        }

        let durability = self.encoder.context().topic.settings.durability();
        let timeouts = (self.timeouts)();
        let waited = DurableWait::new(durability, self.connection).run_until(
            None,
            timeouts.start_wait(),
            timeouts.call,
        );
        waited.map_err(|e| e.with_endpoint(self.connection.endpoint()))
    }

    /// Runs commands without a key on the server of the partition.
    fn on_server<T>(
        &mut self,
        run: impl FnOnce(&mut Connection, Deadline) -> Result<T>,
    ) -> Result<T> {
        self.encoder.target(self.partition).adopt(self.connection);
        let result = run(self.connection, (self.timeouts)().reply);
        self.encoder.context().target.adopt(self.connection);
        result
    }

    fn kill(&mut self, client: &ClientId) -> Result<()> {
        self.on_server(|connection, by| {
            let listed = commands::client_list_id(client.id).run(connection, by)?;
            if is_listed(client, &listed) {
                commands::client_kill(client.id).run(connection, by)?;
            }
            Ok(())
        })
    }

    fn scan(&mut self, partition: u32, wanted: &[Wanted], findings: &mut Findings) -> Result<()> {
        let mut distances = HashMap::<u64, u32>::new();
        for message in wanted {
            let distance = distances.entry(message.stamp.token).or_default();
            *distance = message.distance.max(*distance);
        }

        let now_ms =
            self.on_server(|connection, by| if_available(commands::time().run(connection, by)))?;
        let bound = bound(wanted, now_ms);
        let stream = self.encoder.stream(partition);

        let mut from = bound;
        // The first reply sets the end, so that later entries do not extend the search.
        let mut end = None;
        loop {
            let by = (self.timeouts)().reply;
            let page = find_tokens(stream, bound, from, end, wanted).run(self.connection, by)??;
            for (token, id) in page.found {
                if let Some(distance) = distances.remove(&token) {
                    findings
                        .ids
                        .insert(token, self.ids_up_to(stream, id, distance)?);
                }
            }

            from = page.searched;
            if from >= page.end || distances.is_empty() {
                if page.has_deletions && !distances.is_empty() {
                    findings.incomplete =
                        Some("entries that may include it were already deleted".into());
                }
                return Ok(());
            }
            end = Some(page.end);
        }
    }

    /// Returns `last`, followed by the IDs of the `count` messages before it.
    fn ids_up_to(&mut self, stream: &[u8], last: StreamId, count: u32) -> Result<Vec<StreamId>> {
        let mut ids = vec![last];
        let mut id = last;
        for _ in 0..count {
            id = id.before();
            // A transaction can span several milliseconds on Redis 7.0.
            if id.is_time_boundary() {
                let request = commands::last_id_up_to(stream, id);
                let by = (self.timeouts)().reply;
                id = request.run(self.connection, by)?.unwrap_or(id);
            }
            ids.push(id);
        }

        Ok(ids)
    }
}

/// The ID of `client` can belong to another one after a restart, or behind a proxy. The name is unique.
fn is_listed(client: &ClientId, list: &str) -> bool {
    list.contains(&format!(" name={} ", client.name))
}

/// See [`Stamp::bound`].
fn bound(wanted: &[Wanted], now_ms: Option<u64>) -> StreamId {
    let bounds = wanted.iter().map(|message| message.stamp.bound(now_ms));
    bounds.min().unwrap_or(StreamId::MIN)
}

/// The reply of `find_tokens.lua`.
struct TokenPage {
    /// The last ID that was searched.
    searched: StreamId,
    /// The last ID of the range.
    end: StreamId,
    /// Whether an entry of the range may have been deleted.
    has_deletions: bool,
    /// The tokens that were found, with the IDs of their entries.
    found: Vec<(u64, StreamId)>,
}

/// Searches the page after `from`. The whole range follows `bound`, and ends at `end` or with the stream.
fn find_tokens(
    stream: &[u8],
    bound: StreamId,
    from: StreamId,
    end: Option<StreamId>,
    wanted: &[Wanted],
) -> Request<Result<TokenPage>> {
    let tokens: BTreeSet<_> = wanted.iter().map(|message| message.stamp.token).collect();
    let end = end.map_or_default(|id| id.to_string());
    let args = (bound.to_string(), from.to_string(), end, tokens);
    commands::script(&FIND_TOKENS, stream, args).map(parse_page)
}

fn parse_page(reply: (String, String, bool, Vec<Vec<String>>)) -> Result<TokenPage> {
    let (searched, end, has_deletions, entries) = reply;
    let mut found = Vec::new();
    for entry in entries {
        if let [token, id] = &entry[..]
            && let Ok(token) = token.parse()
        {
            found.push((token, id.parse()?));
        }
    }

    Ok(TokenPage {
        searched: searched.parse()?,
        end: end.parse()?,
        has_deletions,
        found,
    })
}
