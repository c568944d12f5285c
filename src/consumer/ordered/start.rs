//! Resolves a consumer's start positions.

use std::{iter, ops::Range, sync::Arc, time::Duration};

use parking_lot::Mutex;

use super::{
    gap_check::ReadPosition,
    replays::ReplaySignal,
    resets::Resets,
    store::{LoadedPosition, LoadedPositions, PositionStore},
};
use crate::{
    base::log,
    config::{Commit, StartFrom},
    consumer::leases::Lease,
    error::{Error, Result},
    net::{
        Connection,
        commands::{self, StreamInfo},
        scripts::write_despite_oom,
    },
    services::ConsumerEnv,
    topic::date_position,
    wire::{MAX_ORDINAL_BYTES, Ordinal, StreamId},
};

/// The state that the lanes and the flusher of an ordered consumer share.
pub(crate) struct Positions {
    pub(super) store: PositionStore,
    pub(crate) resets: Arc<Resets>,
    pub(crate) replays: ReplaySignal,
    /// The start position of each partition.
    starts: Mutex<Vec<ReadPosition>>,
}

impl Positions {
    /// Resolves the start position in each of `streams`.
    pub(crate) fn start(
        connection: &mut Connection,
        env: &ConsumerEnv,
        lease: &Arc<Lease>,
        streams: &[Box<[u8]>],
    ) -> Result<Self> {
        let mut store = PositionStore::new(lease);
        let persisted = (env.settings.commit != Commit::Never).then_some(&mut store);
        Ok(Self {
            starts: Mutex::new(resolve(connection, env, streams, persisted)?),
            store,
            resets: Arc::default(),
            replays: ReplaySignal::default(),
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
        let mut starts: Vec<_> = added.clone().map(|p| (p, ADDED)).collect();
        if env.settings.commit == Commit::Never {
            starts.fill((0, ReadPosition::default()));
        } else {
            store_initial(connection, &self.store, &mut starts, timeout)?;
            self.store
                .store_partition_count(connection, added.end, timeout)?;
        }
        self.starts
            .lock()
            .extend(starts.iter().map(|(_, start)| *start));
        Ok(())
    }

    pub(crate) fn start_of(&self, partition: u32) -> ReadPosition {
        let start = self.starts.lock().get(partition as usize).copied();
        start.unwrap_or_default()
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
    let mut gone = Vec::new();
    let mut starts = Vec::with_capacity(positions.len());
    for ((p, stored), key) in (0..).zip(positions).zip(streams) {
        starts.push(match stored {
            LoadedPosition::At(s) => s,
            stored => {
                if stored == LoadedPosition::Lost {
                    gone.push(p);
                }
                let start = if known.is_some_and(|n| p >= n) {
                    ADDED
                } else {
                    initial_position(connection, env, p, key)?
                };
                missing.push((p, start));
                start
            }
        });
    }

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
    for ((p, start), new) in missing.iter_mut().zip(replies) {
        let mut is_new = matches!(new, redis::Value::Int(1));
        if !is_new {
            let loaded = store.load(connection, *p..*p + 1, timeout)?.positions[0];
            if let LoadedPosition::At(stored) = loaded {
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
            let set = commands::hset(store.meta_key(), (format!("{p}:ordinal"), ordinal));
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

        let given = ids.iter().map(|&id| ReadPosition { id, ordinal: None });
        return Ok(given.chain(iter::repeat(ADDED)).take(count).collect());
    }

    (0..)
        .zip(streams)
        .map(|(p, key)| initial_position(connection, env, p, key))
        .collect()
}

/// Computes one start position, ignoring the stored position.
fn initial_position(
    connection: &mut Connection,
    env: &ConsumerEnv,
    partition: u32,
    key: &[u8],
) -> Result<ReadPosition> {
    Ok(match env.settings.start_from {
        StartFrom::Beginning => {
            let ordinal = removed_baseline(connection, key, env.timeout)?;
            if let Some(count @ 1..) = ordinal
                && !env.is_live()
            {
                env.trims
                    .report_trimmed_before_start(&env.topic, partition, &env.name, count);
            }
            ReadPosition {
                id: StreamId::MIN,
                ordinal,
            }
        }
        StartFrom::Now => {
            let now = match StreamInfo::without_bodies(connection, key, env.timeout) {
                Err(e) if e.is_wrong_type() => StreamInfo::default(), // The lane reports it.
                now => now?,
            };
            ReadPosition {
                id: now.last,
                ordinal: Some(now.added),
            }
        }
        StartFrom::Timestamp(time) => {
            let mut id = StreamId::starting_at(time).before();
            if env.key_names.is_existing(key) {
                let info = StreamInfo::without_bodies(connection, key, env.timeout)?;
                id = date_position(&env.key_names, key, &info, id)?;
            }
            ReadPosition { id, ordinal: None }
        }
    })
}

/// Returns the number of entries removed from an empty stream, as the baseline for gap detection.
///
/// For a non-empty stream, the lane finds the baseline later. `XINFO STREAM` includes entries and
/// could exceed the server's output limit, which must not prevent startup.
fn removed_baseline(
    connection: &mut Connection,
    key: &[u8],
    timeout: Duration,
) -> Result<Option<u64>> {
    let gone = match commands::xlen(key).run(connection, timeout) {
        Ok(0) => StreamInfo::fetch(connection, key, timeout).map(|info| Some(info.removed)),
        Ok(_) => Ok(None),
        Err(e) => Err(e),
    };
    match gone {
        // Reading still works if these commands are denied.
        Err(e) if e.is_connection_reusable() && !e.is_retryable() => Ok(None),
        gone => gone,
    }
}
