//! Fills streams, creates consumers and connects replicas.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use streamlane::{
    Streams,
    config::StartFrom,
    consumer::ConsumerBuilder,
    testing::{PrivateServer, eventually},
};

use crate::{
    Bench, BenchResult, TIMEOUT,
    baseline::{RawConnection, command, fields},
    harness::replicas::link,
};

/// Returns a builder for a new consumer that starts at the beginning of the topic.
pub(crate) fn reader(bench: &Bench, topic: &str) -> ConsumerBuilder {
    let builder = bench.streams.consumer(topic).name(group());
    builder.start_from(StartFrom::Beginning)
}

/// Returns a unique consumer name.
pub(crate) fn group() -> String {
    static NEXT_ID: AtomicU32 = AtomicU32::new(0);
    format!("reader-{}", NEXT_ID.fetch_add(1, Relaxed))
}

/// Appends messages to a stream in pipelines of up to 1000.
pub(crate) fn fill(bench: &Bench, key: &str, body: &[u8], messages: u64) -> BenchResult<()> {
    fill_on(bench.connect()?, key, "*", body, messages)
}

/// Like [`fill`], for any server. `id` is the ID argument of `XADD`.
pub(crate) fn fill_on(
    mut connection: RawConnection,
    key: &str,
    id: &str,
    body: &[u8],
    messages: u64,
) -> BenchResult<()> {
    let piece = (4 * 1024 * 1024 / body.len()).clamp(1, 1000);
    let head: [&[u8]; 3] = [b"XADD", key.as_bytes(), id.as_bytes()];
    let one = command(&[&head[..], &fields(body)].concat());
    let mut left = messages as usize;
    while left > 0 {
        let n = left.min(piece);
        connection.send(&one.repeat(n))?;
        connection.ids(n)?;
        left -= n;
    }

    Ok(())
}

/// Removes the consumer groups of earlier rounds, which would slow down later ones.
pub(crate) fn destroy_groups(bench: &Bench, key: &str) -> BenchResult<()> {
    for group in bench.server.command(&["XINFO", "GROUPS", key])?.items() {
        bench
            .server
            .command(&["XGROUP", "DESTROY", key, &group.items()[1].text()])?;
    }
    Ok(())
}

/// Makes `replica` follow `primary`, and waits until it confirms writes.
pub(crate) fn replicate(primary: &PrivateServer, replica: &PrivateServer) -> BenchResult<()> {
    link(replica, primary.port())?;
    wait_for_replicas(primary)
}

/// Waits until every connected replica has confirmed all writes.
pub(crate) fn wait_for_replicas(primary: &PrivateServer) -> BenchResult<()> {
    let mut client = primary.client()?;
    let info = client.command(&["INFO", "replication"])?.text();
    let count = info.matches(",state=").count().to_string();

    client.command(&["INCR", "replicated"])?;
    let is_confirmed = || {
        let reply = client.command(&["WAIT", &count, "100"]);
        reply.is_ok_and(|reply| reply.int() == count.parse().ok())
    };
    if !eventually(TIMEOUT, is_confirmed) {
        return Err("the replicas do not confirm writes".into());
    }
    Ok(())
}

/// Fails unless the publishers of `streams` wait for this many replicas.
pub(crate) fn check_in_sync(streams: &Streams, count: u32) -> BenchResult<()> {
    match &streams.health().replicas[..] {
        [primary] if primary.in_sync == count => Ok(()),
        other => Err(format!("expected {count} replicas in sync, but found {other:?}").into()),
    }
}
