//! A strict parser for the Prometheus text exposition format, and a `promtool` runner.
#![allow(unreachable_pub, dead_code)]

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    process::{Command, Stdio},
};

/// Asserts that `promtool` accepts `input`. Skips the check if it is missing; `.ci/run` installs it.
pub fn promtool(args: &[&str], input: &str) {
    let child = Command::new("promtool")
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = match child {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            super::harness::not_installed("promtool");
            return;
        }
        child => child.expect("cannot run promtool"),
    };

    let written = child.stdin.take().unwrap().write_all(input.as_bytes());
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success() && written.is_ok(), "{output:?}");
}

/// Labels, and the value.
pub type Series = (BTreeMap<String, String>, f64);

/// One line with a value.
struct Sample {
    name: String,
    labels: BTreeMap<String, String>,
    value: f64,
}

#[derive(Default)]
struct Histogram {
    /// The upper bound and count of each bucket.
    buckets: Vec<(f64, f64)>,
    sum: Option<f64>,
    count: Option<f64>,
}

/// A metric family.
#[derive(Debug, Default)]
pub struct Family {
    pub help: String,
    pub kind: String,
    /// Samples with their names, including any `_bucket`, `_sum` or `_count` suffix.
    pub series: Vec<(String, Series)>,
}

/// Parses `text` into metric families by name.
pub fn parse(text: &str) -> Result<BTreeMap<String, Family>, String> {
    let mut families: BTreeMap<String, Family> = BTreeMap::new();
    let mut current = String::new();
    let mut seen = BTreeSet::new();
    if !text.is_empty() && !text.ends_with('\n') {
        return Err("missing final newline".into());
    }

    for line in text.lines() {
        let fail = |why: &str| Err(format!("{why}: {line}"));
        if let Some(help) = line.strip_prefix("# HELP ") {
            let Some((name, help)) = help.split_once(' ') else {
                return fail("no help");
            };

            check_name(name, ':')?;
            name.clone_into(&mut current);
            let family = Family {
                help: unescape(help, false)?,
                ..Family::default()
            };
            if families.insert(current.clone(), family).is_some() {
                return fail("duplicate HELP line");
            }
        } else if let Some(kind) = line.strip_prefix("# TYPE ") {
            let Some((name, kind)) = kind.split_once(' ') else {
                return fail("no type");
            };

            let family = families.get_mut(name).filter(|_| name == current);
            let Some(family) = family.filter(|f| f.kind.is_empty() && f.series.is_empty()) else {
                return fail("misplaced TYPE line");
            };
            if !["counter", "gauge", "histogram"].contains(&kind) {
                return fail("an unknown type");
            }
            if (kind == "counter") != name.ends_with("_total") {
                return fail("a name must end in _total if and only if it is a counter");
            }
            kind.clone_into(&mut family.kind);
        } else {
            let Sample {
                name,
                labels,
                value,
            } = sample(line).map_err(|e| format!("{e}: {line}"))?;
            let Some(family) = families.get_mut(&current) else {
                return fail("sample before the first HELP line");
            };

            let rest = name.strip_prefix(&*current);
            let belongs = match &*family.kind {
                "histogram" => matches!(rest, Some("_bucket" | "_sum" | "_count")),
                _ => rest == Some(""),
            };
            if !belongs {
                return fail("sample outside its family");
            }
            if !seen.insert((name.clone(), labels.clone())) {
                return fail("duplicate series");
            }
            if family.kind != "gauge" && value < 0.0 {
                return fail("negative value");
            }
            family.series.push((name, (labels, value)));
        }
    }

    for (name, family) in &families {
        if family.kind.is_empty() || family.series.is_empty() || family.help.is_empty() {
            return Err(format!("{name} is not complete"));
        }
        if family.kind == "histogram" {
            check_histogram(name, family)?;
        }
    }

    Ok(families)
}

fn check_name(name: &str, also: char) -> Result<(), String> {
    let valid = |(i, c): (usize, char)| {
        c.is_ascii_alphabetic() || c == '_' || c == also || i > 0 && c.is_ascii_digit()
    };
    if name.is_empty() || !name.chars().enumerate().all(valid) {
        return Err(format!("invalid name: {name:?}"));
    }
    Ok(())
}

fn sample(line: &str) -> Result<Sample, String> {
    let end = line.find(['{', ' ']).ok_or("no value")?;
    let (name, mut rest) = line.split_at(end);
    check_name(name, ':')?;
    let mut labels = BTreeMap::new();
    if let Some(after) = rest.strip_prefix('{') {
        rest = after;
        loop {
            let (label, after) = rest.split_once("=\"").ok_or("no label")?;
            check_name(label, '_')?;
            let mut escaped = false;
            let end = after.find(|c| {
                let ends = c == '"' && !escaped;
                escaped = c == '\\' && !escaped;
                ends
            });
            let (value, after) = after.split_at(end.ok_or("unterminated label value")?);
            if labels
                .insert(label.into(), unescape(value, true)?)
                .is_some()
            {
                return Err("duplicate label".into());
            }

            match after.as_bytes().get(1) {
                Some(b',') => rest = &after[2..],
                Some(b'}') => {
                    rest = &after[2..];
                    break;
                }
                _ => return Err("unterminated label set".into()),
            }
        }
    }

    let value = rest
        .strip_prefix(' ')
        .ok_or("missing space before the value")?;
    let number: f64 = value.parse().map_err(|e| format!("{e}"))?;
    if !number.is_finite() || value.contains(char::is_whitespace) {
        return Err("invalid number".into());
    }
    Ok(Sample {
        name: name.into(),
        labels,
        value: number,
    })
}

fn unescape(text: &str, quotes: bool) -> Result<String, String> {
    let mut out = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (c, quotes) {
            ('\\', _) => match (chars.next(), quotes) {
                (Some('\\'), _) => out.push('\\'),
                (Some('n'), _) => out.push('\n'),
                (Some('"'), true) => out.push('"'),
                (other, _) => return Err(format!("invalid escape {other:?}")),
            },
            ('"', true) => return Err("a quote was not escaped".into()),
            _ => out.push(c),
        }
    }

    Ok(out)
}

fn check_histogram(name: &str, family: &Family) -> Result<(), String> {
    let mut by_labels: BTreeMap<_, Histogram> = BTreeMap::new();
    for (line, (labels, value)) in &family.series {
        let mut labels = labels.clone();
        let end = labels.remove("le");
        let histogram = by_labels.entry(labels).or_default();
        match (&line[name.len()..], end) {
            ("_bucket", Some(end)) => {
                let end = if end == "+Inf" {
                    f64::INFINITY
                } else {
                    end.parse().map_err(|e| format!("{e}"))?
                };
                histogram.buckets.push((end, *value));
            }
            ("_sum", None) => histogram.sum = Some(*value),
            ("_count", None) => histogram.count = Some(*value),
            _ => return Err(format!("unexpected histogram sample {line}")),
        }
    }

    for (
        labels,
        Histogram {
            buckets,
            sum,
            count,
        },
    ) in by_labels
    {
        let grows = buckets.is_sorted_by(|a, b| a.0 < b.0 && a.1 <= b.1);
        let last = buckets.last().copied();
        if !grows || last != count.map(|n| (f64::INFINITY, n)) || sum.is_none() {
            return Err(format!(
                "invalid histogram {name}{labels:?}: {buckets:?} {sum:?} {count:?}"
            ));
        }
    }

    Ok(())
}
