//! Measures the server time of one instance's lease renewals among simulated members.

use std::{thread, time::Duration};

use streamlane::{Message, Settings, Streams, config::TopicSettings, testing::PrivateServer};

use crate::{
    Bench, BenchResult,
    report::{Case, compare},
};

const PARTITIONS: u32 = 16;
const OWNERS: &str = "re:o:{renewals}:c";
const RENEW: Duration = Duration::from_millis(20);

/// Adds `ARGV[1]` members that share `ARGV[2]` partitions. The first renewal adds their expiries.
const ADD_MEMBERS: &str = "
    for n = 0, ARGV[1] - 1 do
      local id = string.format('%08x-0000-4000-8000-000000000000', n)
      local token = string.format('%s|pod-%d#%08x', id, n, n)
      redis.call('HSET', KEYS[1], 'i:' .. id, token, string.format('process:%08x,3600000,1', n), token)
      for p = n, ARGV[2] - 1, ARGV[1] do redis.call('HSET', KEYS[1], p, token) end
    end";

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let title = format!("renewals: {PARTITIONS} partitions, simulated members");
    let columns = ["server us, unchanged", "server us, survey"];
    let window = bench.options.window;
    let cases = vec![
        Case::baseline("10 members", || run(10, window)),
        Case::new("100 members", || run(100, window)),
        Case::new("1000 members", || run(1000, window)),
    ];
    compare(&bench.options, &title, &columns, cases)
}

fn run(members: u32, window: Duration) -> BenchResult<Vec<f64>> {
    // The instance has its own server and gets no partition, so it runs hardly any other script.
    let server = PrivateServer::start()?;
    let others = (members - 1).to_string();
    let partitions = PARTITIONS.to_string();
    server.command(&["EVAL", ADD_MEMBERS, "1", OWNERS, &others, &partitions])?;

    let topic = TopicSettings::default().partitions(PARTITIONS);
    let settings = Settings::default().with_topic("renewals", topic);
    let streams = Streams::open(settings.url(server.url()))?;
    let _consumer = streams
        .consumer("renewals")
        .name("c")
        .lease_ttl(Duration::from_hours(1))
        .lease_renew(RENEW)
        .handler(|_: &Message<'_>| Ok(()))
        .start()?;

    // The first renewals after a join are slower.
    thread::sleep(10 * window);

    let mut results = Vec::new();
    for forces_survey in [false, true] {
        let mut times = Vec::new();
        for _ in 0..=window.as_millis() / RENEW.as_millis() {
            times.push(time_next_renewal(&server, forces_survey)?);
        }
        times.sort_by(f64::total_cmp);
        results.push(times[times.len() / 2]);
    }
    Ok(results)
}

/// Returns the server time in microseconds.
fn time_next_renewal(server: &PrivateServer, forces_survey: bool) -> BenchResult<f64> {
    let mut client = server.client()?;
    client.command(&["CONFIG", "RESETSTAT"])?;
    if forces_survey {
        client.command(&["HDEL", OWNERS, "summary"])?;
    }

    for _ in 0..10_000 {
        thread::sleep(RENEW / 10);
        let stats = client.command(&["INFO", "commandstats"])?.text();
        let line = stats.lines().find(|l| l.starts_with("cmdstat_evalsha:"));
        let mut values = line.unwrap_or_default().split(',');
        if let Some(time) = values.find_map(|v| v.strip_prefix("usec_per_call=")) {
            return Ok(time.parse()?);
        }
    }
    Err("timed out waiting for a renewal".into())
}
