//! Groups the partitions of a spread topic by cluster node.

use std::sync::Arc;

use super::{encoder::Encoder, record::Record};
use crate::{error::Result, net::Target};

/// One `T` for each node that serves a partition.
pub(super) struct NodeTable<T> {
    encoder: Arc<Encoder>,
    /// The generation of the slot map that `partitions` was built from.
    generation: u64,
    /// Each node is identified by one of its slots, so that it survives a failover.
    nodes: Vec<(Arc<Target>, Arc<T>)>,
    partitions: Vec<Arc<T>>,
    create: fn(Arc<Target>, Option<Arc<Encoder>>) -> T,
}

impl<T> NodeTable<T> {
    /// `home` is the value for the node of the topic's metadata.
    pub(super) fn new(
        encoder: Arc<Encoder>,
        home: Arc<T>,
        create: fn(Arc<Target>, Option<Arc<Encoder>>) -> T,
    ) -> Self {
        Self {
            nodes: vec![(Arc::clone(&encoder.config().target), home)],
            encoder,
            generation: 0,
            partitions: Vec::new(),
            create,
        }
    }

    /// Returns the node and the partition of a message.
    #[inline(never)]
    pub(super) fn route(&mut self, m: &Record<'_>) -> Result<(Arc<T>, u32)> {
        self.encoder.refresh();
        let generation = self.encoder.config().target.slot_map_generation();
        if generation != self.generation
            || self.partitions.len() != self.encoder.partitions() as usize
        {
            self.generation = generation;
            self.rebuild();
        }
        let partition = self.encoder.route(m, || self.encoder.next_partition())?;
        Ok((Arc::clone(&self.partitions[partition as usize]), partition))
    }

    #[cold]
    fn rebuild(&mut self) {
        self.partitions.clear();
        for partition in 0..self.encoder.partitions() {
            let target = self.encoder.target(partition);
            let found = self
                .nodes
                .iter()
                .position(|(node, _)| node.same_node(&target));
            let at = found.unwrap_or_else(|| {
                let node = (self.create)(Arc::clone(&target), Some(Arc::clone(&self.encoder)));
                self.nodes.push((target, Arc::new(node)));
                self.nodes.len() - 1
            });
            self.partitions.push(Arc::clone(&self.nodes[at].1));
        }
        self.nodes.retain(|(_, node)| Arc::strong_count(node) > 1);
    }
}
