//! Reads a topic's properties. Unlike `Admin::describe`, it needs only the permissions of a publisher or a live reader.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    admin::{Admin, client::AdminClient, context::AdminContext, operation::Operation},
    config::{AclRole, TopicSettings},
    error::{Error, ErrorKind, Result},
    net::{Target, commands},
    server::WriteKind,
    topic::RetentionRecord,
    wire::{
        slot_of,
        topic::{DEFAULT_PARTITIONS, excess_partitions_error},
    },
};

const OPERATION: &str = "look up a topic";

/// The stored properties of a topic that a publisher must match.
#[derive(Debug)]
pub struct StoredTopic {
    /// Whether it has metadata or streams.
    pub exists: bool,
    /// The name of its partitioner, if that is recorded.
    pub partitioner: Option<String>,
    /// Its `co_locate_partitions`, if the metadata or a stream shows it.
    pub co_located: Option<bool>,
}

impl StoredTopic {
    /// Blocks for one round trip, or a few if the metadata is incomplete.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, or the metadata cannot be read.
    pub fn read(admin: &Admin, topic: &str) -> Result<Self> {
        Operation::new(admin, topic).run(OPERATION, |client| {
            let record = client.metadata()?;
            let has_metadata = record.partitions.is_some() || record.has_excess_partitions;

            // Streams can be on other cluster nodes, which may be down. The publisher then checks the layout itself.
            let is_complete = has_metadata && record.co_located.is_some();
            let layout = (!is_complete).then(|| client.layout().ok()).flatten();
            let layout =
                layout.filter(|layout| layout.partitions > 0 && !layout.has_existing_streams());
            Ok(Self {
                exists: has_metadata || layout.is_some(),
                partitioner: record.partitioner.map(String::from),
                co_located: record.co_located.or(layout.map(|layout| layout.co_located)),
            })
        })
    }
}

/// The state of one topic, and what its publishers need from a server.
#[derive(Debug, Default)]
pub struct TopicDiagnosis {
    /// The topic.
    pub name: String,
    /// Why it cannot be read.
    pub error: Option<Error>,
    /// 0 if it has neither metadata nor streams.
    pub partitions: u32,
    /// Whether it has the packed format.
    pub is_packed: bool,
    /// Whether it has `keep_latest`.
    pub keeps_latest: bool,
    /// Those of its streams and metadata that have a TTL, with the remaining time.
    pub expiring: Vec<(String, Duration)>,
    /// The kinds of writes of a publisher, and of an outbox, which accepts no loss on any topic.
    pub(super) kinds: Vec<WriteKind>,
    pub(super) outbox_kinds: Vec<WriteKind>,
    /// The kind for which its consumers check the server, if they wait for replicas.
    pub(super) consumer_kind: Option<WriteKind>,
    /// Its `wait_for_replicas`.
    pub(super) replicas: Option<u32>,
    metadata_slot: u16,
    stream_slots: BTreeSet<u16>,
}

impl TopicDiagnosis {
    /// Blocks for a few round trips. A topic that does not exist is judged by its settings.
    ///
    /// # Errors
    ///
    /// Fails on timeout or connection loss. Other errors are part of the result.
    pub fn read(admin: &Admin, name: &str) -> Result<Self> {
        let mut topic = Self::of_new_topic(&admin.context, name);
        let operation = Operation::new(admin, name).per_round_trip();
        match operation.run(OPERATION, |client| topic.add_stored(client)) {
            // A server at `maxclients` must still get its other findings.
            Err(e) if e.is_retryable() && e.kind() != ErrorKind::Server && !e.is_client_limit() => {
                return Err(e);
            }
            read => topic.error = read.err(),
        }
        Ok(topic)
    }

    pub(super) fn of_new_topic(context: &AdminContext, name: &str) -> Self {
        let settings = context.settings.topic(name);
        let partitions = 0..settings.partitions.unwrap_or(DEFAULT_PARTITIONS);
        let streams =
            partitions.map(|p| context.keys.stream(name, p, settings.co_locate_partitions));
        let mut topic = Self {
            name: name.into(),
            is_packed: settings.is_packed(),
            keeps_latest: settings.keep_latest,
            consumer_kind: match settings.wait_for_replicas {
                None => Some(WriteKind::Delivery),
                Some(0) => None,
                Some(_) => Some(WriteKind::Counted),
            },
            replicas: settings.wait_for_replicas,
            metadata_slot: context.keys.slot(name),
            stream_slots: streams.map(|key| slot_of(key.as_bytes())).collect(),
            ..Self::default()
        };
        if !settings.has_existing_streams() {
            topic.set_publisher(&settings, RetentionRecord::default(), false);
        }
        topic
    }

    fn set_publisher(
        &mut self,
        settings: &TopicSettings,
        stored: RetentionRecord,
        has_metadata: bool,
    ) {
        let limits = stored.predict_limits(settings, has_metadata);
        let kinds =
            |role| WriteKind::of_publisher(role, settings, &limits, self.keeps_latest).collect();
        self.kinds = kinds(AclRole::Publisher);
        self.outbox_kinds = kinds(AclRole::Outbox);
    }

    fn add_stored(&mut self, client: &mut AdminClient<'_>) -> Result<()> {
        // `layout` takes corrupt metadata for none.
        if client.metadata()?.has_excess_partitions {
            return Err(excess_partitions_error(&self.name));
        }

        let layout = client.layout()?;
        if layout.partitions == 0 {
            return Ok(());
        }

        self.partitions = layout.partitions;
        self.stream_slots = layout
            .streams
            .iter()
            .map(|key| slot_of(key.as_bytes()))
            .collect();
        if layout.has_metadata {
            self.is_packed = layout.format.is_packed();
            self.keeps_latest = layout.keeps_latest;
        }
        if layout.has_existing_streams() {
            // It has no publishers.
            self.kinds.clear();
            self.outbox_kinds.clear();
        } else {
            let settings = client.context.settings.topic(&self.name);
            self.set_publisher(&settings, client.retention()?, layout.has_metadata);
        }

        let mut keys = vec![client.keys.topic_meta(&self.name)];
        keys.extend(layout.streams);
        let ttls = client.run_each(keys.iter().map(commands::pttl))?;
        // Publishers lack that command.
        let expiring = keys
            .into_iter()
            .zip(ttls)
            .filter_map(|(key, ttl)| Some((key, ttl.ok()??)));
        self.expiring = expiring.collect();
        Ok(())
    }

    /// Returns whether the topic's publishers check `node`.
    pub(super) fn is_on(&self, node: &Target) -> bool {
        node.for_slot(self.metadata_slot).same_node(node) || self.has_stream_on(node)
    }

    pub(super) fn has_stream_on(&self, node: &Target) -> bool {
        self.stream_slots
            .iter()
            .any(|slot| node.for_slot(*slot).same_node(node))
    }
}
