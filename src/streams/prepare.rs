//! Consumer startup: validates settings, creates the topic and resolves start positions.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use parking_lot::Mutex;

use super::{Inner, Streams, env_var};
use crate::{
    assignment::{AssignmentConfig, Assignor, ConflictConfig, InstanceSlot, Lease, StaticAssignor},
    config::{ConsumerSettings, Delivery, Instances, Persist, ReadMode, Settings, StartFrom},
    consumer::{
        CommittedPosition, GroupContext, GroupIdentity, GroupKeys, GroupLanes, GroupStart,
        LaneSpecFactory, PositionStore, ReadConfig, StartContext, StartPoint, member_name, resolve,
    },
    error::{Error, ErrorKind, Result},
    message::{ArenaPool, Filter},
    metrics::TrimCounters,
    net::{Connection, Target},
    resp::ShortReplyReader,
    runtime::{Deadline, fork::PerProcess, log},
    topic::{
        ClientRole, CommitMode, PartitionCount, TopicRef, count_streams, ensure_topic, register,
    },
    wire::{LeaseHolder, StreamId, check_consumer, check_topic, client_name},
};

/// The resources needed to start a consumer.
pub(crate) struct PreparedConsumer {
    pub(crate) settings: ConsumerSettings,
    pub(crate) lane_specs: LaneSpecFactory,
    /// The topic's current partition count.
    pub(crate) partitions: Arc<PartitionCount>,
    pub(crate) starts: Vec<CommittedPosition>,
    pub(crate) store: PositionStore,
    /// Consumer group state shared by the lanes (queue modes only).
    pub(crate) group: Option<Arc<GroupContext>>,
    /// The partition assignment strategy.
    pub(crate) assignor: Assignor,
    /// How long startup waits for the first assignment.
    pub(crate) assignment_timeout: Duration,
    pub(crate) read_config: Arc<ReadConfig>,
    pub(crate) pool: ArenaPool,
    pub(crate) target: Arc<Target>,
    pub(crate) flusher_name: String,
    pub(crate) flush_timeout: Duration,
    pub(crate) name_guard: NameGuard,
}

impl Streams {
    /// Runs the startup steps that need Redis, retrying while the server is not ready.
    pub(crate) fn prepare(&self, entry: &ConsumerSettings) -> Result<PreparedConsumer> {
        let inner = &*self.inner;
        let settings = validate(&inner.settings, entry)?;
        let (topic, consumer) = (settings.topic.clone(), inner.settings.name_of(&settings));
        check_topic(&topic)?;
        check_consumer(&consumer)?;
        let name_guard = NameGuard::take(inner, &topic, &consumer)?;
        let topic_settings = inner.settings.topic(&topic);
        let partitions = inner.topics.partitions(&topic, &topic_settings);
        inner.delays.watch(&topic, &topic_settings, &partitions);
        inner.retention.watch(&topic, &topic_settings, &partitions);
        let dead_letter_max_age = settings.dead_letters_max_age;
        inner
            .retention
            .watch_dead_letters((&topic, &consumer), dead_letter_max_age, &partitions);
        let mut store = PositionStore::new(&inner.keys, &topic, &consumer, inner.instance);
        let assignor = self.assignor(&settings, &consumer);
        let group = settings
            .delivery
            .is_queue()
            .then(|| self.group(&settings, &consumer, &assignor));
        let group = group.transpose()?.map(Arc::new);
        let topic_target = self.topic_target(&topic);
        let mut recorded = 0;
        let starts = self.retry_until_ready(&topic_target, |c| {
            let mut streams = self.ensure_topic(c, &settings, &consumer)?;
            let timeout = self.connect_timeout();
            recorded = streams.len() as u32;
            let key = |p| {
                inner
                    .keys
                    .stream(&topic, p, topic_settings.co_locate_partitions)
            };
            let readable = count_streams(c, key, recorded, Deadline::after(timeout))?;
            streams.extend((recorded..readable).map(|p| key(p).into_bytes().into()));
            let buffers = (&mut Vec::new(), &mut ShortReplyReader::default());
            partitions.limits.refresh(
                c,
                streams.len() as u32,
                buffers,
                Deadline::after(timeout),
            )?;
            partitions.register(c, &topic, Deadline::after(timeout))?;
            let commit_mode =
                CommitMode::from_settings(settings.delivery, settings.persist, settings.ack_delete);
            register(c, &inner.keys, (&topic, &consumer), commit_mode, timeout)?;
            match &group {
                None => self.resolve_start_positions(c, &streams, &settings, &consumer, &mut store),
                Some(group) => group.create_groups(c, &streams),
            }
        })?;
        partitions.update_and_notify(recorded);
        partitions.note_streams(starts.len() as u32);
        let store = store.with_assignor(&assignor);
        let read_config = ReadConfig {
            batch_size: settings.batch_size,
            batch_bytes: settings.batch_bytes as usize,
            block: (settings.read_mode == ReadMode::Block).then_some(settings.block),
            slack: settings.read_slack,
            spin: settings.spin,
            connect_timeout: self.connect_timeout(),
            max_entry_bytes: inner.settings.max_message_bytes as usize,
            filter: Filter::new(settings.filter.iter().map(String::as_str)),
            group: group.as_ref().map(|group| group.member.clone()),
        };
        // The member name identifies this run of the process in CLIENT LIST.
        let pod = group
            .as_ref()
            .map_or(&*inner.pod, |group| &group.member.name);
        Ok(PreparedConsumer {
            pool: ArenaPool::new(read_config.arena_bytes()),
            read_config: Arc::new(read_config),
            flusher_name: client_name(&["streams-positions", &topic, &consumer, pod]),
            lane_specs: LaneSpecFactory {
                topic: Arc::from(&*topic),
                consumer: consumer.into(),
                keys: inner.keys.clone(),
                co_located: inner.settings.topic(&topic).co_locate_partitions,
                pod: pod.to_owned(),
            },
            partitions,
            starts,
            store,
            group,
            assignor,
            assignment_timeout: 2 * self.connect_timeout(),
            target: topic_target,
            flush_timeout: self.connect_timeout().min(settings.shutdown_timeout),
            name_guard,
            settings,
        })
    }

    pub(crate) fn trims(&self) -> &Arc<TrimCounters> {
        &self.inner.counters.trims
    }

    /// Creates the consumer's partition assignment strategy.
    fn assignor(&self, c: &ConsumerSettings, consumer: &str) -> Assignor {
        let (inner, topic) = (&*self.inner, &c.topic);
        let config = AssignmentConfig {
            topic: topic.as_str().into(),
            consumer: consumer.into(),
            target: self.topic_target(topic),
            client_name: client_name(&["streams-leases", topic, consumer, &inner.pod]),
            connect_timeout: self.connect_timeout(),
            owners_key: inner.keys.ownership(topic, consumer),
            expiries_key: inner.keys.expiries(topic, consumer),
            ttl: c.effective_lease_ttl(),
            renew: c.effective_lease_renew(),
            max_partitions: c.max_partitions,
            modulo: c.partition_modulo,
            remainder: c.partition_remainder,
            shutdown_timeout: c.shutdown_timeout,
        };
        let claimant = LeaseHolder::new(inner.instance, &inner.pod);
        if c.instances == Instances::Lease {
            return Assignor::Lease(Arc::new(Lease::new(config, claimant)));
        }
        let (count, index) = (c.instances_count, c.instances_index);
        let (slot, notices) =
            InstanceSlot::resolve(count, index, |name| env_var(&inner.settings, name));
        for (level, message) in notices {
            log::log!(
                level,
                "{message} (event=static_instance_config topic={topic} consumer={consumer})"
            );
        }
        let contention = ConflictConfig {
            grace: c.contested_grace,
            recheck: c.contested_recheck,
        };
        Assignor::Static(Arc::new(StaticAssignor::new(
            config, slot, contention, claimant,
        )))
    }

    /// Creates the consumer group state for a queue consumer.
    fn group(
        &self,
        c: &ConsumerSettings,
        consumer: &str,
        assignor: &Assignor,
    ) -> Result<GroupContext> {
        let inner = &*self.inner;
        if !inner.settings.topic(&c.topic).co_locate_partitions {
            let message = format!(
                "Delivery {:?} requires co-located partitions; set CoLocatePartitions of \
                 topic {:?} to true",
                c.delivery, c.topic
            );
            return Err(Error::new(ErrorKind::Config, "start", message));
        }
        let lease = assignor.lease().ok_or_else(|| {
            Error::new(
                ErrorKind::Config,
                "start",
                "queue delivery requires Instances:Mode Lease",
            )
        })?;
        let member = GroupIdentity {
            group: consumer.into(),
            name: member_name(lease.claimant()).into(),
        };
        let from = match c.start_from {
            StartFrom::Stored => c.start_from_when_missing,
            from => from,
        };
        let group_start = match (from, c.start_from_date) {
            (StartFrom::Now, _) => GroupStart::Tail,
            (StartFrom::Date, Some(date)) => {
                GroupStart::After(StreamId::starting_at(date).before())
            }
            _ => GroupStart::After(StreamId::MIN),
        };
        Ok(GroupContext {
            member,
            lease: (c.delivery == Delivery::LeasedQueue).then(|| Arc::clone(lease)),
            start: group_start,
            ack_delete: c.ack_delete,
            deletes_on_ack: false.into(),
            ack_interval: c.persist_interval,
            keys: GroupKeys::new(&inner.keys, &c.topic, consumer),
            lanes: GroupLanes::default(),
            checkpoints: Mutex::default(),
            missed: Mutex::default(),
            topic: c.topic.as_str().into(),
            key_names: inner.keys.clone(),
            timeout: self.connect_timeout(),
            trims: Arc::clone(&inner.counters.trims),
        })
    }

    fn ensure_topic(
        &self,
        c: &mut Connection,
        settings: &ConsumerSettings,
        consumer: &str,
    ) -> Result<Vec<Box<[u8]>>> {
        let Inner {
            keys,
            settings: all,
            ..
        } = &*self.inner;
        let name = &settings.topic;
        let topic = TopicRef {
            keys,
            name,
            settings: &all.topic(name),
        };
        let role = ClientRole::Consumer(consumer);
        ensure_topic(c, topic, role, Deadline::after(self.connect_timeout()))
    }

    fn resolve_start_positions(
        &self,
        c: &mut Connection,
        streams: &[Box<[u8]>],
        settings: &ConsumerSettings,
        consumer: &str,
        store: &mut PositionStore,
    ) -> Result<Vec<CommittedPosition>> {
        let Inner { keys, instance, .. } = &*self.inner;
        let (name, timeout) = (&settings.topic, self.connect_timeout());
        let context = StartContext {
            streams,
            ownership: &keys.ownership(name, consumer),
            expiries: &keys.expiries(name, consumer),
            instance: *instance,
            on_trimmed: &|p, count| {
                self.trims()
                    .report_trimmed_before_start((name, p, consumer), count);
            },
            timeout,
        };
        let point = StartPoint {
            from: settings.start_from,
            when_missing: settings.start_from_when_missing,
            date: settings.start_from_date,
        };
        let persisted = settings.persist != Persist::None;
        resolve(c, &context, point, persisted.then_some(store))
    }
}

/// Reserves a consumer instance's name in this process until dropped.
#[derive(Debug)]
pub(crate) struct NameGuard(String);

/// Two consumers with the same identity would overwrite each other's positions.
static NAMES: PerProcess<Mutex<BTreeSet<String>>> = PerProcess::new();

impl NameGuard {
    fn take(inner: &Inner, topic: &str, consumer: &str) -> Result<Self> {
        let Inner {
            target,
            keys,
            instance,
            ..
        } = inner;
        let (endpoint, db, prefix) = (target.endpoint(), target.db(), keys.prefix());
        let name = format!("{endpoint}/{db} {prefix} {{{topic}}} {consumer} {instance}");
        if NAMES
            .get_or_init(Mutex::default)
            .lock()
            .insert(name.clone())
        {
            return Ok(Self(name));
        }
        let message = format!(
            "consumer {consumer:?} of topic {topic:?} is already running in this process, or \
             was stopped and its handler has not returned; stop it first, or use a distinct \
             Consumer name (or a distinct PodName to run two instances of one consumer)"
        );
        Err(Error::new(ErrorKind::Config, "start", message))
    }
}

impl Drop for NameGuard {
    fn drop(&mut self) {
        NAMES.get_or_init(Mutex::default).lock().remove(&self.0);
    }
}

/// Validates a consumer's settings with the same rules as a settings file.
fn validate(all: &Settings, entry: &ConsumerSettings) -> Result<ConsumerSettings> {
    let mut one = all.clone();
    one.consumers = vec![entry.clone()];
    one.check().map_err(|e| {
        let name = format!("consumer {}/{}", entry.topic, all.name_of(entry));
        let message = e.message().replace("Streams:Consumers[0]", &name);
        e.with_message(message)
    })?;
    let mut entry = entry.clone();
    // Warnings about configured consumers were logged when the settings were opened.
    let logged = all.check().unwrap_or_default();
    for warning in entry.clear_ignored().iter().filter(|w| !logged.contains(w)) {
        log::warn!("{warning}");
    }
    Ok(entry)
}
