//! The connections that all `Publisher`s of one client share.
//!
//! Only single, small messages are multiplexed across topics. Topic creation, batches and redirected messages use
//! pooled sockets. A `WAIT` blocks its connection, so only topics with the same `wait_for_replicas` share one. One topic
//! therefore cannot block another, as long as the server accepts new connections.

use std::{
    array,
    sync::{Arc, Weak},
    time::Duration,
};

use super::{
    call_slots::CallSlots,
    context::PublishContext,
    durability::missing_replicas,
    encoder::{Encoder, parse_xadd_reply},
    multiplexer::{Multiplexer, Transport},
    search::Server,
    shared_search::SharedSearch,
    topic_connection::check_waits,
};
use crate::{
    base::{Deadline, MIN_SILENCE, attempt_timeout, lock::Mutex},
    client::Context,
    config::{Address, Durability},
    error::{Error, Result},
    net::{Connection, Dialer, Duplex, Pool, Target, Wait, WaitStep, requires_reconnect},
    wire::{
        StreamId,
        resp::{Head, RawReply},
    },
};

type SharedMultiplexer = Arc<Multiplexer<XaddTransport>>;

/// One multiplexed connection per server, and a pool for the requests that are not multiplexed.
pub(crate) struct PublisherConnections {
    /// How long a multiplexed connection may leave its requests without any reply.
    max_silence: Duration,
    nodes: Mutex<Vec<(NodeKey, Weak<MultiplexedNode>)>>,
    /// For each kind of wait, because a new socket is prepared and checked for it.
    pools: [Arc<Pool>; 6],
}

/// The cluster node, which is `None` outside a cluster, and the wait of the topics that share a connection to it.
type NodeKey = (Option<Address>, Durability);

impl PublisherConnections {
    pub(crate) fn new(client_name: &str, context: &Context) -> Self {
        Self {
            pools: array::from_fn(|_| context.new_handle_pool(client_name)),
            max_silence: attempt_timeout(context.settings.publish_timeout).max(MIN_SILENCE),
            nodes: Mutex::default(),
        }
    }

    /// Returns a set with the same pools, and its own multiplexed connections.
    pub(super) fn dedicated(&self) -> Self {
        Self {
            max_silence: self.max_silence,
            nodes: Mutex::default(),
            pools: self.pools.clone(),
        }
    }

    /// Returns the pool whose sockets support the topic's durability.
    pub(super) fn pool(&self, durability: Durability) -> &Arc<Pool> {
        let replicas = match durability.replicas {
            None => 0,
            Some(0) => 1,
            Some(_) => 2,
        };
        &self.pools[replicas + 3 * usize::from(durability.fsync)]
    }

    fn node(&self, key: NodeKey) -> Arc<MultiplexedNode> {
        let mut nodes = self.nodes.lock();
        nodes.retain(|(_, node)| node.strong_count() > 0);
        if let Some((_, known)) = nodes.iter().find(|(known, _)| *known == key)
            && let Some(node) = known.upgrade()
        {
            return node;
        }

        let node = Arc::default();
        nodes.push((key, Arc::downgrade(&node)));
        node
    }

    /// Returns the node's multiplexer, connecting to `target` unless another caller just did.
    #[cold]
    pub(super) fn connect(
        &self,
        node: &MultiplexedNode,
        context: &PublishContext,
        target: &Target,
        deadline: Deadline,
    ) -> Result<SharedMultiplexer> {
        // A caller with a long timeout keeps the dialer throughout an outage.
        let dialer = match target.fast_failure(deadline) {
            Some(e) => node.dialer.try_acquire().ok_or(e),
            None => node
                .dialer
                .acquire_after("other callers to connect", deadline),
        };
        let mut dialer = dialer.map_err(|e| context.add_context(e))?;
        if let Some(multiplexer) = node.multiplexer() {
            return Ok(multiplexer);
        }

        let durability = context.topic.settings.durability();
        let pool = self.pool(durability);
        let mut connection = context.dial(&mut dialer, target, Some(pool), None, deadline)?;
        check_waits(context, &mut connection, deadline)?;
        Ok(self.multiplex(connection, durability))
    }

    /// Multiplexes `connection`, unless `node` has another one or a caller is connecting.
    #[cold]
    pub(super) fn offer(
        &self,
        node: &MultiplexedNode,
        context: &PublishContext,
        mut connection: Connection,
        deadline: Deadline,
    ) {
        if let Some(mut dialer) = node.dialer.try_acquire()
            && node.multiplexer().is_none()
            && check_waits(context, &mut connection, deadline).is_ok()
        {
            dialer.clear();
            self.multiplex(connection, context.topic.settings.durability());
        }
    }

    /// Makes `connection` the multiplexed connection to its server, for the topics with `durability`.
    pub(super) fn multiplex(
        &self,
        connection: Connection,
        durability: Durability,
    ) -> SharedMultiplexer {
        let is_in_cluster = connection.is_in_cluster();
        let node = self.node((
            is_in_cluster.then(|| connection.address().clone()),
            durability,
        ));
        if let Some(mut dialer) = node.dialer.try_acquire() {
            dialer.clear();
        }

        let transport = XaddTransport {
            server: Server {
                node: is_in_cluster.then(|| connection.address().clone()),
                history: connection.history_id(),
            },
            connection: Duplex::new(connection),
            step: WaitStep::replicas(durability),
            wait: Mutex::new(Wait::new(WaitStep::replicas(durability))),
            search: SharedSearch::new(self.pool(durability)),
        };
        let multiplexer = Arc::new(Multiplexer::new(transport, self.max_silence));
        let _previous = node.current.lock().replace(Arc::clone(&multiplexer));
        multiplexer
    }
}

/// The multiplexed connection to one server.
#[derive(Default)]
pub(super) struct MultiplexedNode {
    current: Mutex<Option<SharedMultiplexer>>,
    /// Serializes connection attempts.
    dialer: CallSlots<Dialer>,
}

impl MultiplexedNode {
    #[inline]
    pub(super) fn multiplexer(&self) -> Option<SharedMultiplexer> {
        let multiplexer = self.current.lock().clone();
        multiplexer.filter(|m| !m.transport().connection.is_expiring())
    }

    /// Discards a closed multiplexer unless it was already replaced.
    #[cold]
    pub(super) fn discard(&self, multiplexer: &SharedMultiplexer) {
        self.current.lock().take_if(|m| Arc::ptr_eq(m, multiplexer));
    }
}

/// The encoder of a topic and the server of each partition. Immutable.
pub(super) struct TopicRoutes {
    encoder: Arc<Encoder>,
    /// The generation of the slot map that `nodes` was built from.
    generation: u64,
    nodes: Vec<Arc<MultiplexedNode>>,
}

impl TopicRoutes {
    pub(super) fn new(encoder: Arc<Encoder>, connections: &PublisherConnections) -> Self {
        let durability = encoder.context().topic.settings.durability();
        let node = |p| connections.node((encoder.target(p).cluster_node(), durability));
        Self {
            generation: encoder.context().target.slot_map_generation(),
            nodes: (0..encoder.partitions()).map(node).collect(),
            encoder,
        }
    }

    #[inline]
    pub(super) fn is_stale(&self) -> bool {
        self.encoder.is_stale()
            || self.generation != self.encoder.context().target.slot_map_generation()
    }

    pub(super) fn encoder(&self) -> &Arc<Encoder> {
        &self.encoder
    }

    pub(super) fn node(&self, partition: u32) -> &MultiplexedNode {
        &self.nodes[partition as usize]
    }
}

/// Carries the `XADD` commands of all topics on one server.
pub(super) struct XaddTransport {
    connection: Duplex,
    pub(super) server: Server,
    /// The step of `wait`, which each call reads without the lock.
    step: WaitStep,
    /// Follows each group of writes. The length of its parts does not depend on the callers' timeouts.
    wait: Mutex<Wait>,
    /// Used once the connection has failed.
    pub(super) search: SharedSearch,
}

impl XaddTransport {
    /// Logs what the last calls have found. The multiplexer must not, because a logger can publish.
    #[inline]
    pub(super) fn log_refusal(&self) {
        if let Some(set) = self.connection.replicas() {
            set.log_refusal();
        }
    }

    /// Returns the cause of a call that has timed out behind a wait.
    #[cold]
    pub(super) fn missing_replicas(&self, timeout: Duration) -> Error {
        let set = self.connection.replicas();
        let acknowledged = self.wait.lock().shortfall();
        missing_replicas(
            acknowledged,
            self.step.required(set),
            timeout,
            &mut set.into_iter(),
        )
    }
}

impl Transport for XaddTransport {
    type Reply = StreamId;

    fn send(&self, bytes: &[u8], timeout: Duration) -> Result<(), (usize, Error)> {
        self.connection.send(bytes, timeout)
    }

    fn receive(&self, buf: &mut [u8], timeout: Duration) -> Result<Option<usize>> {
        self.connection.recv(buf, timeout)
    }

    fn check_idle(&self) -> Result<()> {
        self.connection.check_idle()
    }

    fn close_on_timeout(&self, timeout: Duration) -> Error {
        self.connection.close_on_timeout(timeout)
    }

    fn shutdown(&self) {
        self.connection.shutdown();
    }

    #[inline]
    fn parse_reply(&self, reply: Head, text: &[u8]) -> (Result<StreamId>, bool) {
        let id = parse_xadd_reply(reply, text);
        let should_close = id.as_ref().is_err_and(|e| {
            // The node may still serve the slots of other topics.
            let is_slot_error = matches!(e.server_code(), Some("MOVED" | "CLUSTERDOWN"));
            requires_reconnect(e) && !(self.server.node.is_some() && is_slot_error)
        });
        (id, should_close)
    }

    #[inline]
    fn needs_wait(&self) -> bool {
        self.step.required(self.connection.replicas()) > 0
    }

    fn encode_wait(&self, out: &mut Vec<u8>) -> Duration {
        self.wait.lock().encode(out, self.connection.replicas())
    }

    fn watch_wait(&self, timeout: Duration) {
        self.connection.watch_wait(timeout);
    }

    fn parse_wait(&self, reply: RawReply<'_>) -> Result<bool> {
        let reply = self.step.parse_reply(reply, self.connection.replicas())?;
        Ok(self.wait.lock().on_reply(reply))
    }
}
