//! Queries about one topic that several admin calls need.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Deref, DerefMut, Range},
    sync::Arc,
    time::{Duration, SystemTime},
};

use super::{
    context::{AdminContext, MemoryCache, ScanResult},
    paging::{INITIAL_COUNT, fields_size, next_count},
};
use crate::{
    base::{
        Deadline,
        clock::{self, parse_timestamp},
        log,
    },
    config::{EntryFormat, TopicSettings},
    consumer::ProcessedRanges,
    error::{Error, ErrorKind, Result, ServerErrorKind},
    metrics::Backlog,
    net::{
        Connection, Interrupt,
        commands::{self, GroupInfo, MemoryInfo, Request, StreamInfo, Work},
    },
    topic::{
        ClientRole, CommitMode, ConsumerScan, Registry, RetentionLimits, RetentionRecord,
        ScanRecord, TimeLimit, TopicClient, TopicRef, count_streams, infer_partition_count,
        progress::read_positions,
        read_metadata,
        retention::{PartitionReader, measure, read_partitions, readers},
        verify_existing,
    },
    wire::{
        ExistingStreams, FieldMap, PartitionStream, StreamId, slot_of,
        topic::{TopicRecord, excess_partitions_error, field},
    },
};

/// How long a cached keyspace scan stays valid. A scan visits every key, so frequent calls must not repeat it.
pub(super) const MAX_SCAN_AGE: Duration = Duration::from_mins(1);

/// The layout of a topic as stored in Redis.
pub(super) struct StoredLayout {
    /// 0 if neither metadata nor streams exist.
    pub(super) partitions: u32,
    /// The key of each partition.
    pub(super) streams: Vec<String>,
    /// Whether the partition count comes from metadata rather than from counting streams.
    pub(super) has_metadata: bool,
    pub(super) co_located: bool,
    pub(super) format: EntryFormat,
    pub(super) keeps_latest: bool,
    pub(super) created: Option<SystemTime>,
    pub(super) partitioner: Option<String>,
    pub(super) max_len: Option<u64>,
    pub(super) memory_trimmed: Option<SystemTime>,
    /// Set if the partitions are existing streams.
    pub(super) field_map: Option<FieldMap>,
}

impl StoredLayout {
    pub(super) fn has_existing_streams(&self) -> bool {
        self.field_map.is_some()
    }

    /// Returns the hash tag of each delay queue. A spread topic has one per partition.
    pub(super) fn delay_tags<'a>(&'a self, topic: &'a str) -> Vec<&'a str> {
        if self.co_located || self.has_existing_streams() {
            vec![topic]
        } else {
            self.streams.iter().map(String::as_str).collect()
        }
    }
}

/// The client of one admin call.
pub(super) struct AdminClient<'a> {
    pub(super) context: &'a AdminContext,
    client: TopicClient<'a>,
}

impl<'a> Deref for AdminClient<'a> {
    type Target = TopicClient<'a>;

    fn deref(&self) -> &Self::Target {
        &self.client
    }
}

impl DerefMut for AdminClient<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.client
    }
}

impl<'a> AdminClient<'a> {
    pub(super) fn new(
        context: &'a AdminContext,
        topic: &'a str,
        connection: &'a mut Connection,
        limit: impl Into<TimeLimit>,
    ) -> Self {
        let client = TopicClient::new(connection, &context.keys, topic, limit);
        Self { context, client }
    }

    /// Calls `f` with a connection to the server of `key`, which may be another cluster node.
    pub(super) fn on_server_of<T>(
        &mut self,
        key: &str,
        f: impl FnOnce(&mut Connection, Deadline) -> Result<T>,
    ) -> Result<T> {
        let deadline = self.deadline();
        let target = self.context.target.for_key(key.as_bytes());
        if target.is_served_by(self.connection.address()) {
            return f(self.connection, deadline);
        }

        let mut connection = self.context.connect_for_key(key.as_bytes(), deadline)?;
        let value = f(&mut connection, deadline)?;
        self.context.release(connection);
        Ok(value)
    }

    pub(super) fn run_on_registry<T: 'static>(&mut self, request: &Request<T>) -> Result<T> {
        self.on_server_of(&self.keys.topics(), |c, by| request.run(c, by))
    }

    /// Loads the layout of the topic in a few round trips.
    pub(super) fn layout(&mut self) -> Result<StoredLayout> {
        let keys = self.keys;
        let topic = self.topic;
        let fields = TopicRecord::FIELDS
            .iter()
            .chain(&[field::CREATED, field::MAX_LEN, field::MEMORY_TRIMMED])
            .chain(&ExistingStreams::FIELDS);

        // Corrupt metadata counts as missing, so that the topic can be inspected and deleted.
        let report = |e| log::error!("{e} (event=topic_metadata_corrupt topic={topic})");
        let values = match self.run(&commands::hmget(keys.topic_meta(topic), fields)) {
            Err(e) if e.server_error_kind() == Some(ServerErrorKind::WrongType) => {
                report(e);
                Vec::new()
            }
            values => values?,
        };

        let get = |i: usize| values.get(i)?.as_deref();
        let text = |i| str::from_utf8(get(i)?).ok();
        let record = TopicRecord::parse([get(0), get(1), get(2), get(3)]);
        if record.has_excess_partitions {
            report(excess_partitions_error(topic));
        }

        let created = text(4).and_then(|t| parse_timestamp(t).ok());
        let max_len = text(5).and_then(|n| n.parse().ok());
        let trimmed_ms = text(6).and_then(|ms| ms.parse().ok());
        let memory_trimmed = trimmed_ms.and_then(|ms| StreamId::new(ms, 0).checked_timestamp());
        let existing = match self.verify_existing(ExistingStreams::parse([get(7), get(8)]))? {
            None if record.partitions.is_none() => {
                self.context.settings.topic(topic).existing_streams()
            }
            recorded => recorded,
        };

        if let Some(ExistingStreams {
            keys: streams,
            fields,
        }) = existing
        {
            return Ok(StoredLayout {
                partitions: streams.len() as u32,
                co_located: streams
                    .iter()
                    .all(|key| slot_of(key.as_bytes()) == keys.slot(topic)),
                streams,
                has_metadata: record.partitions.is_some(),
                created,
                format: EntryFormat::Plain,
                keeps_latest: false,
                partitioner: None,
                max_len,
                memory_trimmed,
                field_map: Some(fields),
            });
        }

        let co_located = self.resolve_co_location(&record)?;
        let stream = |p| keys.stream(topic, p, co_located);
        let partitions = if let Some(n) = record.partitions {
            count_streams(self, stream, n)?
        } else {
            let settings = TopicSettings::default().co_locate_partitions(co_located);
            let topic = TopicRef::new(keys, topic, &settings);
            let role = ClientRole::Operator;
            infer_partition_count(self, topic, role)?.unwrap_or(0)
        };

        Ok(StoredLayout {
            partitions,
            streams: (0..partitions).map(stream).collect(),
            has_metadata: record.partitions.is_some(),
            co_located,
            created,
            format: EntryFormat::recorded(&record).unwrap_or(EntryFormat::Plain),
            keeps_latest: record.keeps_latest(),
            partitioner: record.partitioner.map(String::from),
            max_len,
            memory_trimmed,
            field_map: None,
        })
    }

    /// Returns the `recorded` streams if they are valid as a setting.
    pub(super) fn verify_existing(
        &mut self,
        recorded: Option<ExistingStreams>,
    ) -> Result<Option<ExistingStreams>> {
        verify_existing(self, recorded)
    }

    pub(super) fn metadata(&mut self) -> Result<TopicRecord> {
        let request = read_metadata(self.keys, self.topic);
        self.run(&request)
    }

    pub(super) fn is_co_located(&mut self) -> Result<bool> {
        let record = self.metadata()?;
        self.resolve_co_location(&record)
    }

    /// Returns the recorded co-location. Falls back to the key of partition 0, and then to the settings.
    fn resolve_co_location(&mut self, record: &TopicRecord) -> Result<bool> {
        if let Some(co_located) = record.co_located {
            return Ok(co_located);
        }

        // One at a time, because the second key may be on an unrelated cluster node.
        for co_located in [true, false] {
            let stream = self.keys.stream(self.topic, 0, co_located);
            if self.run(&commands::exists(stream))? {
                return Ok(co_located);
            }
        }
        Ok(self.context.settings.topic(self.topic).co_locate_partitions)
    }

    /// Reads the recorded retention limits.
    pub(super) fn retention(&mut self) -> Result<RetentionRecord> {
        let meta = self.keys.topic_meta(self.topic);
        RetentionRecord::read(self, &meta)
    }

    /// Returns the key of each partition. Fails if the topic does not exist.
    pub(super) fn streams(&mut self) -> Result<Vec<String>> {
        Ok(self.require_layout()?.streams)
    }

    /// Like [`layout`](Self::layout), but fails if the topic does not exist.
    pub(super) fn require_layout(&mut self) -> Result<StoredLayout> {
        let layout = self.layout()?;
        self.select(layout.partitions, None)?;
        Ok(layout)
    }

    /// Selects one or all of `count` partitions. Fails if the topic or partition does not exist.
    pub(super) fn select(&self, count: u32, only: Option<u32>) -> Result<Range<u32>> {
        let topic = self.topic;
        let message = match only {
            _ if count == 0 => format!("topic {topic:?} does not exist"),
            None => return Ok(0..count),
            Some(p) if p < count => return Ok(p..p + 1),
            Some(p) => format!(
                "partition {p} does not exist: topic {topic:?} has {count}, numbered from 0"
            ),
        };
        Err(Error::new(ErrorKind::NotFound, "look up a topic", message))
    }

    /// Runs `XINFO STREAM`. Returns `None` for each stream that does not exist.
    pub(super) fn stream_infos(&mut self, streams: &[String]) -> Result<Vec<Option<StreamInfo>>> {
        let mut infos = Vec::with_capacity(streams.len());
        for chunk in streams.chunks(Work::SCRIPT.per_round_trip()) {
            let timeout = self.timeout();
            infos.extend(StreamInfo::all_without_bodies(
                self.connection,
                chunk,
                timeout,
            )?);
        }
        Ok(infos)
    }

    pub(super) fn stream_info(&mut self, stream: &str) -> Result<StreamInfo> {
        let timeout = self.timeout();
        StreamInfo::without_bodies(self.connection, stream.as_bytes(), timeout)
    }

    /// Returns the number of messages in a stream, without transferring any.
    pub(super) fn length(&mut self, stream: &str) -> Result<u64> {
        Ok(self.stream_info(stream)?.length())
    }

    /// Returns the named group of each stream.
    pub(super) fn group(
        &mut self,
        streams: &[String],
        name: &str,
    ) -> Result<Vec<Option<GroupInfo>>> {
        let find = |all: Vec<GroupInfo>| all.into_iter().find(|g| g.name == name.as_bytes());
        let groups = self.run_all(streams.iter().map(commands::xinfo_groups))?;
        Ok(groups.into_iter().map(find).collect())
    }

    pub(super) fn registered(&mut self) -> Result<BTreeMap<String, CommitMode>> {
        Ok(self.registry()?.modes)
    }

    pub(super) fn registry(&mut self) -> Result<Registry> {
        Registry::read(self)
    }

    /// Returns the memory of the server that has `key`, unless the server does not report it.
    pub(super) fn server_memory(
        &mut self,
        key: &str,
        cache: &MemoryCache,
    ) -> Result<Option<MemoryInfo>> {
        let key = key.as_bytes();
        let node = self.context.target.for_key(key).cluster_node();
        cache.get_or_load(node, self.deadline(), || {
            let request = commands::server_memory(self.connection.routing_key(key));
            commands::if_available(self.run(&request))
        })
    }

    /// Returns the progress of a partition's registered consumers and of those in `scanned`.
    pub(super) fn readers(
        &mut self,
        partition: u32,
        stream: &str,
        scanned: &BTreeSet<String>,
    ) -> Result<Vec<PartitionReader>> {
        let location = PartitionStream {
            topic: self.topic,
            partition,
            key: stream.as_bytes(),
        };
        readers(self, location, scanned)
    }

    /// Measures the backlogs of the partitions from `first` on. Their reserves depend on the number of `streams`.
    pub(super) fn backlogs(
        &mut self,
        first: u32,
        streams: &[String],
        registry: &Registry,
        limits: &RetentionLimits,
        keeps_latest: bool,
        memory: &MemoryCache,
    ) -> Result<Vec<Backlog>> {
        let mut locations = Vec::new();
        let mut servers = Vec::new();
        for (partition, stream) in (first..).zip(streams) {
            servers.push(self.server_memory(stream, memory)?);
            locations.push(PartitionStream {
                topic: self.topic,
                partition,
                key: stream.as_bytes(),
            });
        }

        let count = streams.len() as u64;
        let mut backlogs = Vec::new();
        let chunks = locations.chunks(Work::SCRIPT.per_round_trip());
        for (locations, servers) in chunks.zip(servers.chunks(Work::SCRIPT.per_round_trip())) {
            let client = &mut self.for_one_call();
            let partitions = read_partitions(client, locations, registry, keeps_latest)?;
            backlogs.extend(measure(client, &partitions, servers, limits, count)?);
        }

        Ok(backlogs)
    }

    /// Returns a consumer's position in each partition.
    pub(super) fn positions(
        &mut self,
        consumer: &str,
        partitions: Range<u32>,
    ) -> Result<Vec<Option<StreamId>>> {
        let key = self.keys.positions(self.topic, consumer);
        self.run(&read_positions(key.as_bytes(), partitions))
    }

    /// Returns the messages after its position that a consumer with `concurrency` has processed.
    pub(super) fn processed(&mut self, consumer: &str, partition: u32) -> Result<ProcessedRanges> {
        let keys = self.keys;
        let topic = self.topic;
        let field = format!("{partition}:processed");
        let (ranges, position) = self.pipeline((
            commands::hget::<Vec<u8>>(keys.positions_meta(topic, consumer), field),
            commands::hget::<Vec<u8>>(keys.positions(topic, consumer), partition),
        ))?;
        let ranges = ranges
            .zip(position)
            .and_then(|(ranges, at)| ProcessedRanges::parse(&ranges, &at));
        Ok(ranges.unwrap_or_default())
    }

    /// Reads and parses a metadata field of a consumer's position in each partition.
    pub(super) fn position_metadata<T>(
        &mut self,
        consumer: &str,
        partitions: Range<u32>,
        field: &str,
        parse: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<Vec<Option<T>>> {
        let key = self.keys.positions_meta(self.topic, consumer);
        let fields = partitions.map(|p| format!("{p}:{field}"));
        let values = self.run(&commands::hmget(key, fields))?;
        Ok(values.into_iter().map(|value| parse(&value?)).collect())
    }

    /// Returns `true` if a message lies strictly between two IDs.
    pub(super) fn has_entry_between(
        &mut self,
        key: &str,
        after: StreamId,
        before: StreamId,
    ) -> Result<bool> {
        let first = commands::first_id(key, after.next(), before.before());
        Ok(self.run(&first)?.is_some())
    }

    /// Counts the messages in `(after, upto]` and returns whether the count is exact. Stops at `cap`
    /// entries or at `until`.
    pub(super) fn count(
        &mut self,
        key: &str,
        mut after: StreamId,
        upto: StreamId,
        stream: &StreamInfo,
        cap: u64,
        until: Deadline,
    ) -> Result<(u64, bool)> {
        let Some((oldest, newest)) = stream.first.zip(stream.newest) else {
            return Ok((0, true));
        };
        if after < oldest && upto >= newest {
            return Ok((stream.length(), true));
        }

        if stream.is_packed {
            let timeout = self.timeout();
            let n = commands::count_packed(
                self.connection,
                key.as_bytes(),
                after,
                upto,
                stream,
                timeout,
            )?;
            return Ok((n.unwrap_or(0), n.is_some()));
        }

        let mut found = 0;
        let mut page = INITIAL_COUNT;
        while after < upto {
            if found >= cap || until.remaining().is_zero() {
                return Ok((found, false));
            }

            let requested = page.min(usize::try_from(cap - found).unwrap_or(page));
            let entries = self.run(&commands::xrange_ids(key, after.next(), upto, requested))?;
            found += entries.len() as u64;
            let Some((last, _)) = entries.last() else {
                break;
            };
            after = *last;

            let bytes = entries.iter().map(|(_, fields)| fields_size(fields)).sum();
            page = next_count(bytes, entries.len());
        }

        Ok((found, true))
    }

    /// Finds the consumers that have positions or leases with a throttled `SCAN`. `hint` is
    /// appended to the timeout error.
    pub(super) fn scan_consumers(&mut self, hint: &str) -> Result<BTreeSet<String>> {
        let mut found = self.scan(Some(self.topic), hint)?;
        Ok(found.remove(self.topic).unwrap_or_default())
    }

    /// Finds the consumers of one topic, or of all topics on this server.
    fn scan(&mut self, topic: Option<&str>, hint: &str) -> Result<ScanResult> {
        let mut names = ScanResult::new();
        let mut scan = ConsumerScan::new(self.keys, topic);
        while !scan.done {
            let pause = clock::until(scan.next);
            let deadline = self.deadline();
            if deadline.remaining() <= pause {
                let message =
                    format!("timed out scanning the keyspace for unregistered consumers{hint}");
                return Err(Error::new(
                    ErrorKind::Timeout,
                    "scan for consumers",
                    message,
                ));
            }

            Interrupt::default().pause(pause);
            let found = scan.step(
                self.client.connection,
                self.client.keys,
                deadline.remaining(),
            )?;
            for (topic, consumer) in found {
                names.entry(topic).or_default().insert(consumer);
            }
        }

        Ok(names)
    }

    /// Returns the RedisEvents consumers for a listing. Scans only on request, or if the topic is known to be shared.
    pub(super) fn discover_consumers(&mut self, registry: &Registry) -> Result<BTreeSet<String>> {
        let request = ScanRecord::request(self.keys, self.topic);
        let record = self.run(&request)?;
        let is_shared = record.with_registry(registry).is_shared
            || self.context.settings.has_redis_events_defaults;
        if is_shared || self.context.require_complete_scan {
            return self.scan_for_listing();
        }
        Ok(BTreeSet::new())
    }

    /// Like [`scan_consumers`](Self::scan_consumers), for listings. By default, a denied or slow
    /// scan logs an error and returns no names.
    pub(super) fn scan_for_listing(&mut self) -> Result<BTreeSet<String>> {
        let context = self.context;
        let topic = self.topic;
        if context.require_complete_scan {
            return self.scan_consumers("");
        }
        let Some(cache) = &context.cache else {
            let mut found = self.scan_or_log(Some(topic))?;
            return Ok(found.remove(topic).unwrap_or_default());
        };

        let key = self.connection.endpoint().to_owned();
        let found = cache.scans.get_or_load(key, self.deadline(), || {
            self.scan_or_log(None).map(Arc::new)
        })?;

        Ok(found.get(topic).cloned().unwrap_or_default())
    }

    fn scan_or_log(&mut self, only: Option<&str>) -> Result<ScanResult> {
        let context = self.context;
        let topic = self.topic;

        // A timeout makes a connection unusable, so the scan has its own.
        let mut connection = context.connect(topic, self.deadline())?;
        let half = Deadline::after(self.timeout() / 2);
        let mut client = AdminClient::new(context, topic, &mut connection, half);

        Ok(client.scan(only, "").unwrap_or_else(|e| {
            log::error!(
                "RedisEvents consumers may be missing from the result: {e} \
                 (event=consumer_scan_failed topic={topic}); grant +scan, or query the consumer \
                 by name"
            );
            ScanResult::new()
        }))
    }
}
