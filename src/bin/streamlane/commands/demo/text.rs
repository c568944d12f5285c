//! Formats the demo report for an 80-column terminal.

use std::{
    fmt::{self, Formatter},
    time::Duration,
};

use super::{
    report::{DemoReport, Quantiles},
    workload::{BATCH, Phase},
};
use crate::output::format::with_commas;

impl fmt::Display for DemoReport {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let messages = with_commas(self.messages as u64);
        let bytes = self.body_bytes;
        let keys = self.keys;
        writeln!(f, "{messages} messages of {bytes} bytes, {keys} keys")?;
        let threads = self.publishers;
        let lanes = self.lanes;
        writeln!(f, "{threads} publishing threads, {lanes} lanes")?;
        writeln!(f, "server: {}", self.server)?;
        writeln!(f, "topic:  {}", self.topic)?;
        write_rates(self, f)?;
        write_latencies(self, f)?;
        write_stored(self, f)?;
        write_verification(self, f)
    }
}

fn write_rates(report: &DemoReport, f: &mut Formatter<'_>) -> fmt::Result {
    head(f, "", ["messages", "published/s", "handled/s"])?;
    for p in &report.phases {
        let numbers = [p.messages, p.published_per_s, p.handled_per_s].map(with_commas);
        row(f, p.phase.name(), numbers)?;
    }
    Ok(())
}

fn write_latencies(report: &DemoReport, f: &mut Formatter<'_>) -> fmt::Result {
    head(f, "latency", ["p50", "p99", "p99.9"])?;
    for p in &report.phases {
        let (call, end_to_end) = match p.phase {
            Phase::Single => ("publish, one at a time".into(), "end to end, one at a time"),
            Phase::Batches => (
                format!("publish, a batch of {BATCH}"),
                "end to end, batches *",
            ),
        };
        let times = |q: &Quantiles| [q.p50_ns, q.p99_ns, q.p99_9_ns].map(time);
        row(f, &call, times(&p.publish))?;
        row(f, end_to_end, times(&p.end_to_end))?;
    }

    if report.phases.iter().any(|p| p.phase == Phase::Batches) {
        writeln!(f, "  * includes queueing behind earlier messages")?;
    }

    writeln!(
        f,
        "  The README has fixed-rate figures from `cargo bench -- --only durable:`."
    )?;
    writeln!(
        f,
        "  This load runs at full speed, and .ci/demo uses a less optimized build."
    )
}

fn write_stored(report: &DemoReport, f: &mut Formatter<'_>) -> fmt::Result {
    let handled = "handled";
    let last = "last handled";
    let stored = "stored position";
    writeln!(f, "\npartition  {handled:>10}   {last:22}{stored}")?;

    for p in &report.positions {
        let partition = p.partition;
        let handled = with_commas(p.handled as u64);
        let last = p.last_handled.to_string();
        let stored = p.stored.map_or("none".into(), |id| id.to_string());
        let mark = if p.matches { "" } else { "  mismatch" };
        writeln!(f, "{partition:>9}  {handled:>10}   {last:22}{stored}{mark}")?;
    }

    Ok(())
}

fn write_verification(report: &DemoReport, f: &mut Formatter<'_>) -> fmt::Result {
    let v = &report.verdict;
    let [published, handled] = [v.published, v.handled].map(|n| with_commas(n as u64));
    writeln!(
        f,
        "\npublished {published}, handled {handled}, compared id by id:"
    )?;
    writeln!(
        f,
        "lost {}, duplicated {}, reordered {}, unexpected {}, unpublished {}",
        v.lost, v.duplicated, v.reordered, v.unexpected, v.unpublished
    )?;
    for example in &v.examples {
        writeln!(f, "  {example}")?;
    }

    let verdict = if report.ok {
        "OK: each message was handled exactly once, in order per key"
    } else {
        "FAILED"
    };
    writeln!(f, "{verdict} ({:.1} s)", report.seconds)
}

fn head(f: &mut Formatter<'_>, label: &str, [a, b, c]: [&str; 3]) -> fmt::Result {
    writeln!(f, "\n{label:27}{a:>12}{b:>15}{c:>15}")
}

fn row(f: &mut Formatter<'_>, label: &str, [a, b, c]: [String; 3]) -> fmt::Result {
    writeln!(f, "  {label:25}{a:>12}{b:>15}{c:>15}")
}

fn time(ns: u64) -> String {
    format!("{:.1?}", Duration::from_nanos(ns))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_numbers_and_durations() {
        for (n, text) in [
            (0, "0"),
            (999, "999"),
            (1000, "1,000"),
            (100_000, "100,000"),
            (1_234_567, "1,234,567"),
        ] {
            assert_eq!(with_commas(n), text);
        }

        for (ns, text) in [
            (312, "312.0ns"),
            (42_130, "42.1µs"),
            (2_000_000, "2.0ms"),
            (1_500_000_000, "1.5s"),
        ] {
            assert_eq!(time(ns), text);
        }
    }
}
