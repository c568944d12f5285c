//! Resolves a consumer's start positions.

use std::{collections::BTreeSet, iter, ops::Range, sync::Arc, time::Duration};

use super::{
    replay_signal::ReplaySignal,
    store::{LoadedPosition, LoadedPositions, PositionStore},
};
use crate::{
    base::log,
    client::ConsumerEnv,
    config::{Commit, StartFrom},
    consumer::{
        leases::Lease,
        partition::{Partitions, ReadPosition, StoredMarker},
    },
    error::{Error, Result},
    net::{
        Connection,
        commands::{self, StreamInfo},
        scripts::write_despite_oom,
    },
    topic::date_position,
    wire::{MAX_ORDINAL_BYTES, Ordinal, ResetMarker, StreamId},
};

/// The state that the lanes and the flusher of an ordered consumer share.
pub(crate) struct Positions {
    pub(crate) store: PositionStore,
    pub(crate) replays: ReplaySignal,
    pub(super) partitions: Arc<Partitions>,
}

impl Positions {
    /// Resolves the start position in each of `streams`.
    pub(crate) fn start(
        connection: &mut Connection,
        env: &ConsumerEnv,
        lease: &Arc<Lease>,
        partitions: &Arc<Partitions>,
        streams: &[Box<[u8]>],
    ) -> Result<Self> {
        let mut store = PositionStore::new(lease, partitions);
        let persisted = (env.settings.commit != Commit::Never).then_some(&mut store);
        for (partition, start) in (0..).zip(resolve(connection, env, streams, persisted)?) {
            *partitions.get(partition).start.lock() = start;
        }

        Ok(Self {
            store,
            replays: ReplaySignal::load(connection, env)?,
            partitions: Arc::clone(partitions),
        })
    }

    /// Resolves the start positions of the partitions that were `added` while the consumer runs.
    pub(crate) fn add_partitions(
        &self,
        connection: &mut Connection,
        env: &ConsumerEnv,
        added: Range<u32>,
        timeout: Duration,
    ) -> Result<()> {
        let commits = env.settings.commit != Commit::Never;
        let start = if commits || env.is_live() {
            ADDED
        } else {
            ReadPosition::default()
        };
        let mut starts: Vec<_> = added.clone().map(|p| (p, start)).collect();
        if commits {
            store_initial(connection, &self.store, &mut starts, timeout)?;
            self.store
                .store_partition_count(connection, added.end, timeout)?;
        }

        for (partition, start) in starts {
            *self.partitions.get(partition).start.lock() = start;
        }
        Ok(())
    }

    /// Passes the reset markers of paused partitions to their lanes. Blocks for one or two round trips.
    pub(crate) fn poll_resets(
        &self,
        connection: &mut Connection,
        env: &ConsumerEnv,
        paused: &BTreeSet<u32>,
        timeout: Duration,
    ) -> Result<()> {
        // Only the flusher calls `begin_poll`, because its reply in flight may contain a committed marker.
        let fields = paused.iter().map(|p| format!("{}{p}", ResetMarker::FIELD));
        let markers = commands::hmget(self.store.key(), fields).run(connection, timeout)?;
        let new = paused
            .iter()
            .zip(markers)
            .filter_map(|(p, value)| Some((*p, self.partitions.get(*p).resets.parse_new(&value?)?)))
            .collect();
        self.offer_resets(connection, env, new, timeout)
    }

    /// Loads the details of newly found markers, and signals their lanes.
    pub(super) fn offer_resets(
        &self,
        connection: &mut Connection,
        env: &ConsumerEnv,
        new: Vec<(u32, StoredMarker)>,
        timeout: Duration,
    ) -> Result<()> {
        for (partition, marker) in self.store.complete_markers(connection, new, timeout)? {
            if let Some(reset) = self.partitions.get(partition).resets.offer(marker) {
                let target = reset.target;
                log::warn!(
                    "a reset was requested (event=reset_found {env} partition={partition} to={target})"
                );
            }
        }
        Ok(())
    }
}

/// Partitions added after a consumer's first start are read from the beginning, so that no message
/// is missed.
const ADDED: ReadPosition = ReadPosition {
    id: StreamId::MIN,
    ordinal: Some(0),
};

/// Returns the start position of each partition.
///
/// With a `store`, missing positions are stored before this returns, which pins `Now`. Reset markers are left for
/// the lanes.
fn resolve(
    connection: &mut Connection,
    env: &ConsumerEnv,
    streams: &[Box<[u8]>],
    store: Option<&mut PositionStore>,
) -> Result<Vec<ReadPosition>> {
    let Some(store) = store else {
        return initial_positions(connection, env, streams);
    };

    let partitions = streams.len() as u32;
    let LoadedPositions {
        positions,
        known_partitions: known,
        ..
    } = store.load(connection, 0..partitions, env.timeout)?;

    let mut missing = Vec::new();
    let mut new = Vec::new();
    let mut gone = Vec::new();
    let mut starts = vec![ReadPosition::default(); positions.len()];
    for ((p, stored), key) in (0..).zip(positions).zip(streams) {
        match stored {
            LoadedPosition::At(start) => starts[p as usize] = start,
            _ if known.is_some_and(|n| p >= n) => missing.push((p, ADDED)),
            _ => new.push((p, &**key)),
        }
        if stored == LoadedPosition::Lost {
            gone.push(p);
        }
    }

    let configured = configured_positions(connection, env, &new)?;
    missing.extend(new.iter().map(|(p, _)| *p).zip(configured));

    if !gone.is_empty() {
        log::error!(
            "stored positions have disappeared, messages may be redelivered or missed \
             (event=position_lost key={} partitions={gone:?} start_from={})",
            String::from_utf8_lossy(store.key()),
            env.settings.start_from,
        );
    }

    store_initial(connection, store, &mut missing, env.timeout)?;
    for (p, start) in missing {
        starts[p as usize] = start;
    }

    if known != Some(partitions) {
        store.store_partition_count(connection, partitions, env.timeout)?;
    }
    Ok(starts)
}

/// Stores initial positions. If another instance stored one first, keeps that position and puts it into `missing`.
fn store_initial(
    connection: &mut Connection,
    store: &PositionStore,
    missing: &mut [(u32, ReadPosition)],
    timeout: Duration,
) -> Result<()> {
    let pair = |p: u32, start: &ReadPosition| (p, store.value_of(start.id));
    let set_new = |(p, start): &_| commands::hsetnx(store.key(), pair(*p, start)).into_cmd();
    let commands: Vec<_> = missing.iter().map(set_new).collect();
    let mut follow_up = Vec::new();
    let replies = write_despite_oom(connection, store.key(), &commands, timeout)?;
    let is_new = |reply: &redis::Value| matches!(reply, redis::Value::Int(1));

    let mut loaded = Vec::new();
    if !replies.iter().all(is_new) {
        let end = missing.iter().map(|(p, _)| p + 1).max().unwrap_or(0);
        loaded = store.load(connection, 0..end, timeout)?.positions;
    }

    for ((p, start), reply) in missing.iter_mut().zip(&replies) {
        let mut is_new = is_new(reply);
        if !is_new {
            if let LoadedPosition::At(stored) = loaded[*p as usize] {
                *start = stored;
            } else {
                // Overwrite the corrupt value.
                follow_up.push(commands::hset(store.key(), pair(*p, start)).into_cmd());
                is_new = true;
            }
        }

        if let Some(entries) = start.ordinal
            && is_new
        {
            let id = start.id;
            let mut buf = [0; MAX_ORDINAL_BYTES];
            let ordinal = Ordinal { id, entries }.encode(&mut buf);
            let set = commands::hset(store.meta_key(), (Ordinal::field(*p), ordinal));
            follow_up.push(set.into_cmd());
        }
    }

    if !follow_up.is_empty() {
        write_despite_oom(connection, store.meta_key(), &follow_up, timeout)?;
    }
    Ok(())
}

/// Computes the start position of every partition, ignoring stored positions.
fn initial_positions(
    connection: &mut Connection,
    env: &ConsumerEnv,
    streams: &[Box<[u8]>],
) -> Result<Vec<ReadPosition>> {
    if let Some(ids) = &env.settings.start_after {
        // A reader that started before its topic existed can have surplus partitions, which stay empty.
        let unused = ids.iter().rev().take_while(|id| **id == StreamId::MIN);
        let given = ids.len() - unused.count();
        let count = streams.len();
        if given > count {
            let topic = &env.topic;
            let message =
                format!("start_after has {given} IDs, but topic {topic:?} has {count} partitions");
            return Err(Error::config(message));
        }

        let given = ids.iter().map(|&id| match id {
            StreamId::MIN => ADDED,
            id => ReadPosition { id, ordinal: None },
        });
        return Ok(given.chain(iter::repeat(ADDED)).take(count).collect());
    }

    let partitions: Vec<_> = (0..).zip(streams.iter().map(|key| &**key)).collect();
    configured_positions(connection, env, &partitions)
}

/// Computes the positions that `start_from` selects, given the numbers and keys of partitions.
fn configured_positions(
    connection: &mut Connection,
    env: &ConsumerEnv,
    partitions: &[(u32, &[u8])],
) -> Result<Vec<ReadPosition>> {
    let keys: Vec<_> = partitions.iter().map(|(_, key)| *key).collect();
    match env.settings.start_from {
        // With a count of zero, the lane reports the messages that were already trimmed as a gap.
        StartFrom::Beginning if env.is_live() => Ok(vec![ADDED; keys.len()]),
        // The lane moves to the position of its index.
        StartFrom::LatestPerKey => Ok(vec![ReadPosition::default(); keys.len()]),
        StartFrom::Beginning => {
            let ordinals = removed_baselines(connection, &keys, env.timeout)?;
            for ((partition, _), ordinal) in partitions.iter().zip(&ordinals) {
                if let Some(count @ 1..) = *ordinal {
                    env.trims
                        .report_trimmed_before_start(&env.topic, *partition, &env.name, count);
                }
            }

            let id = StreamId::MIN;
            let start = |ordinal| ReadPosition { id, ordinal };
            Ok(ordinals.into_iter().map(start).collect())
        }
        StartFrom::Now => {
            let start = |info: Result<StreamInfo>| {
                let now = match info {
                    Err(e) if e.is_wrong_type() => StreamInfo::default(), // The lane reports it.
                    now => now?,
                };
                Ok(ReadPosition {
                    id: now.last,
                    ordinal: Some(now.added),
                })
            };
            let infos = StreamInfo::each_without_bodies(connection, &keys, env.timeout)?;
            infos.into_iter().map(start).collect()
        }
        StartFrom::Timestamp(time) => {
            let before = StreamId::starting_at(time).before();
            let at = |id| ReadPosition { id, ordinal: None };
            if !env.topic_settings.has_existing_streams() {
                return Ok(vec![at(before); keys.len()]);
            }

            let infos = StreamInfo::each_without_bodies(connection, &keys, env.timeout)?;
            let start = |(key, info): (_, Result<StreamInfo>)| {
                date_position(&env.key_names, key, &info?, before).map(at)
            };
            keys.into_iter().zip(infos).map(start).collect()
        }
    }
}

/// Returns the number of entries removed from each empty stream, as the baseline for gap detection.
///
/// For a non-empty stream, the lane finds the baseline later. `XINFO STREAM` includes entries and
/// could exceed the server's output limit, which must not prevent startup.
fn removed_baselines(
    connection: &mut Connection,
    keys: &[&[u8]],
    timeout: Duration,
) -> Result<Vec<Option<u64>>> {
    let lengths = commands::run_each(connection, keys.iter().map(commands::xlen), timeout)?;
    let empty = keys
        .iter()
        .zip(&lengths)
        .filter(|(_, n)| matches!(n, Ok(0)));
    let empty: Vec<_> = empty.map(|(key, _)| key).collect();
    let mut infos = StreamInfo::each_without_bodies(connection, &empty, timeout)?.into_iter();

    let baseline = |length: Result<u64>| {
        let info = length.and_then(|n| {
            if n == 0 {
                infos.next().transpose()
            } else {
                Ok(None)
            }
        });
        match info {
            // Reading still works if these commands are denied.
            Err(e) if e.is_connection_reusable() && !e.is_retryable() => Ok(None),
            info => Ok(info?.map(|info| info.removed)),
        }
    };
    lengths.into_iter().map(baseline).collect()
}
