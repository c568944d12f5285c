//! The commands and the replication traffic that the wait for replicas adds.

use super::*;

fn read_count(servers: &Deployment) -> u64 {
    call_count(servers.primary(), "xread") + call_count(servers.primary(), "xreadgroup")
}

#[test]
fn read_has_no_extra_command_without_a_replica() {
    const READS: u32 = 40;

    check_rows(ORDERED_AND_QUEUE, |mode| {
        let (servers, calls) = (Deployment::start(Topology::Lone, mode), Calls::default());
        let streams = servers.open();
        let builder = streams.consumer(&servers.topic).name("c");
        let builder = builder.delivery(mode.delivery).handler(calls.handler());
        let _consumer = builder.start().unwrap();
        wait_until_idle(&streams);

        let (server, key) = (servers.primary(), stream_key(&servers.topic, 0));
        run_command(server, &["CONFIG", "RESETSTAT"]);
        for body in numbers(0..READS) {
            run_command(server, &["XADD", &key, "*", "b", &body, "t", "T"]);
            calls.wait_for(&body);
        }

        // A queue also runs scripts that acknowledge its jobs and check for gaps.
        let scripts: &[_] = if mode.is_queue() {
            &[]
        } else {
            &["eval", "evalsha"]
        };
        for command in [&["set", "info", "ping"], scripts].concat() {
            let count = call_count(server, command);
            assert!(count < u64::from(READS), "{count} calls of {command}");
        }
        assert_eq!(wait_counts(server), [0, 0]);
    });
}

#[test]
fn replicated_backlog_needs_few_waits() {
    const READS: u32 = 100;
    const BATCH: u32 = 5;

    check_rows(ORDERED_AND_QUEUE, |mode| {
        let (servers, calls) = (Deployment::start(Topology::Pair, mode), Calls::default());
        servers.store(&numbers(0..READS * BATCH));
        servers.catch_up();

        run_command(servers.primary(), &["CONFIG", "RESETSTAT"]);
        let configure = |b: ConsumerBuilder| b.batch_size(BATCH).block_timeout(LONG_BLOCK);
        let _consumer = servers.consume(mode, configure, calls.handler());
        calls.seen.wait_for((READS * BATCH) as usize);

        let waits = call_count(servers.primary(), "wait");
        assert!(read_count(&servers) >= u64::from(READS));
        assert!((1..=10).contains(&waits), "{waits} waits");
    });
}

#[test]
fn idle_reads_add_nothing_to_replication() {
    const READS: u64 = 10;

    let rows = ORDERED_AND_QUEUE.into_iter().flat_map(|(name, mode)| {
        [("blocking", true), ("poll_interval", false)]
            .map(|(reads, blocks)| (format!("{name}, {reads}"), (mode, blocks)))
    });

    check_rows(rows, |(mode, blocks)| {
        let (servers, calls) = (Deployment::start(Topology::Pair, mode), Calls::default());
        let configure = |b: ConsumerBuilder| {
            let builder = b.commit_interval(NEVER).lease_ttl(HOUR);
            if blocks {
                builder.block_timeout(ms(5))
            } else {
                without_blocking(builder, ms(5))
            }
        };
        let _consumer = servers.consume(mode, configure, calls.handler());
        servers.store(&["only"]);
        calls.wait_for("only");

        // Heartbeats are replicated too, so the test needs a series of reads between two of them.
        wait_until("reads that replicate nothing", || {
            let (offset, reads) = (servers.replication_offset(), read_count(&servers));
            wait_until("more reads", || read_count(&servers) >= reads + READS);
            servers.replication_offset() == offset
        });
    });
}
