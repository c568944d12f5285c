//! The connections that all `Publisher`s of one client share.
//!
//! Only single, small messages are multiplexed across topics. Topic creation, `WAIT`, batches and redirected messages
//! use pooled sockets. One topic therefore cannot block another, as long as the server accepts new connections.

use std::{
    array,
    sync::{Arc, Weak},
    time::Duration,
};

use super::{
    call_slots::CallSlots,
    context::PublishContext,
    encoder::{Encoder, parse_xadd_reply},
    multiplexer::{Multiplexer, Transport},
    shared_search::SharedSearch,
    topic_connection::requires_reconnect,
};
use crate::{
    base::{Deadline, MIN_SILENCE, attempt_timeout, lock::Mutex},
    config::{Address, TopicSettings},
    error::{Error, Result},
    net::{Connection, Dialer, Duplex, Pool, Target},
    services::Context,
    wire::{StreamId, resp::Head},
};

type SharedMultiplexer = Arc<Multiplexer<XaddTransport>>;

/// One multiplexed connection per server, and a pool for the requests that are not multiplexed.
pub(crate) struct PublisherConnections {
    /// How long a multiplexed connection may leave its requests without any reply.
    max_silence: Duration,
    /// By cluster node. The only key outside a cluster is `None`.
    nodes: Mutex<Vec<(Option<Address>, Weak<MultiplexedNode>)>>,
    /// For sockets that were checked for no wait command, for `WAIT`, for `WAITAOF` and for both.
    pools: [Arc<Pool>; 4],
}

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
    pub(super) fn pool(&self, settings: &TopicSettings) -> &Arc<Pool> {
        let has_replicas = settings.wait_for_replicas > 0;
        &self.pools[usize::from(has_replicas) + 2 * usize::from(settings.wait_for_fsync)]
    }

    fn node(&self, address: Option<Address>) -> Arc<MultiplexedNode> {
        let mut nodes = self.nodes.lock();
        nodes.retain(|(_, node)| node.strong_count() > 0);
        if let Some((_, known)) = nodes.iter().find(|(known, _)| *known == address)
            && let Some(node) = known.upgrade()
        {
            return node;
        }

        let node = Arc::default();
        nodes.push((address, Arc::downgrade(&node)));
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

        let pool = self.pool(&context.topic.settings);
        let connection = context.dial(&mut dialer, target, Some(pool), None, deadline)?;
        Ok(self.multiplex(connection))
    }

    /// Makes `connection` the multiplexed connection to its server.
    pub(super) fn multiplex(&self, connection: Connection) -> SharedMultiplexer {
        let is_in_cluster = connection.is_in_cluster();
        let node = self.node(is_in_cluster.then(|| connection.address().clone()));
        if let Some(mut dialer) = node.dialer.try_acquire() {
            dialer.clear();
        }

        let transport = XaddTransport {
            connection: Duplex::new(connection),
            is_in_cluster,
            search: SharedSearch::new(&self.pools[0]),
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
        let node = |p| connections.node(encoder.target(p).cluster_node());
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
    is_in_cluster: bool,
    /// Used once the connection has failed.
    pub(super) search: SharedSearch,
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
            requires_reconnect(e) && !(self.is_in_cluster && is_slot_error)
        });
        (id, should_close)
    }
}
