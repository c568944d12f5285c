//! The thread that reads the ends of a topic's streams for [`freshness`](super::freshness).
//!
//! The lanes cannot do that: an idle server ends a blocked read only on its timer tick, usually every 100 ms.

use std::{sync::Arc, time::Duration};

use super::{LiveReader, freshness::Probe};
use crate::{
    base::{LogThrottle, clock, log},
    client::ConsumerEnv,
    error::Result,
    net::{
        Connection, Interrupt, STOP, commands,
        scripts::{EvalMode, NO_ARGS, scripts},
        signals::CLOSING,
    },
    topic::{Topic, read_partition_count},
    wire::client_name,
};

scripts! {
    // Without `no-writes`, a server that has become a replica rejects the script instead of returning an outdated end.
    READ_END = "read_end", "allow-oom", [map, "../../topic/latest/prelude/head"];
}

/// The pause between two rounds, and its increase for each partition, which limits the load on the server.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const PAUSE_PER_PARTITION: Duration = Duration::from_micros(500);

const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(250);

/// Probes until `interrupt` has [`CLOSING`] or [`STOP`].
pub(crate) fn run_prober(
    reader: &LiveReader,
    env: &ConsumerEnv,
    topic: &Topic,
    interrupt: &Arc<Interrupt>,
) {
    let name = client_name(&["streams-prober", &env.topic, &env.name, &env.member]);
    let mut connection: Option<Connection> = None;
    let mut throttle = LogThrottle::default();
    let mut pause = Duration::ZERO;
    while !interrupt.sleep(pause, CLOSING | STOP) {
        let open = connection.take().filter(|c| !c.is_outdated());
        let connect = || env.target.connect(&name, Some(interrupt), env.timeout);
        let probed = open.map_or_else(connect, Ok).and_then(|mut c| {
            probe(&mut c, reader, topic, env.settings.read_timeout)?;
            Ok(c)
        });

        pause = match probed {
            Ok(c) => {
                connection = Some(c);
                MIN_PAUSE + PAUSE_PER_PARTITION * topic.readable()
            }
            // The lanes report an outage.
            Err(e) if e.is_retryable() || interrupt.is_aborted() => {
                log::debug!("cannot check how current the reader is: {e} ({env})");
                PAUSE_AFTER_ERROR
            }
            Err(e) => {
                log::warn_throttled!(
                    throttle,
                    "cannot check how current the reader is, retrying: {e} (event=lag_sample_failed {env}){suppressed}"
                );
                PAUSE_AFTER_ERROR
            }
        };
    }
}

fn probe(c: &mut Connection, reader: &LiveReader, topic: &Topic, timeout: Duration) -> Result<()> {
    let time = clock::boot_us();
    let partitions = topic.readable();
    let names = topic.to_ref();
    // The role of a live reader has no `EVALSHA`.
    let read_end = |p| {
        let keys = (names.stream(p), names.latest_index(p));
        commands::script_with_mode::<(String, u64, u64)>(&READ_END, EvalMode::Eval, keys, NO_ARGS)
    };
    let ends = commands::run_all(c, (0..partitions).map(read_end), timeout)?;

    // Publishers can already use partitions that this process does not know.
    if let Some(count) = read_partition_count(topic)
        .run(c, timeout)?
        .filter(|n| *n > partitions)
    {
        topic.note_streams(count);
        topic.request_refresh();
        return Ok(());
    }

    let probes = ends.into_iter().map(|(last, ordinal, epoch)| {
        Ok(Probe {
            time,
            last: last.parse()?,
            ordinal,
            epoch,
        })
    });
    reader.add_probes(probes.collect::<Result<_>>()?);
    Ok(())
}
