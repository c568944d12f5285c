//! Reads and writes the baseline instruction counts in `expected.txt`.

use std::{collections::BTreeMap, fmt, fmt::Write as _, fs, path::PathBuf};

use crate::BenchResult;

/// A count above this multiple of the baseline is a regression.
const MARGIN: f64 = 1.05;

/// Counts by machine and path.
pub(crate) struct Expected {
    counts: BTreeMap<(String, String), u64>,
    machine: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Comparison {
    Unchanged,
    /// Low enough that the baseline should be updated.
    Improved,
    Regressed,
    /// No baseline exists for this machine and path.
    Unknown,
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unchanged => "ok",
            Self::Improved => "improved; update with --accept",
            Self::Regressed => "regression",
            Self::Unknown => "no baseline",
        })
    }
}

impl Expected {
    pub(crate) fn load() -> BenchResult<Self> {
        let mut counts = BTreeMap::new();
        for line in fs::read_to_string(file())?.lines() {
            let line = line.split('#').next().unwrap_or_default();
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [] => {}
                [machine, path, count] => {
                    counts.insert((machine.into(), path.into()), count.parse()?);
                }
                _ => {
                    return Err(format!(
                        "expected.txt: expected `machine path count`, got: {line}"
                    )
                    .into());
                }
            }
        }

        Ok(Self {
            counts,
            machine: machine(),
        })
    }

    /// Returns this machine's key in the file.
    pub(crate) fn machine(&self) -> &str {
        &self.machine
    }

    pub(crate) fn of(&self, path: &str) -> Option<u64> {
        self.counts
            .get(&(self.machine.clone(), path.to_owned()))
            .copied()
    }

    #[allow(clippy::cast_precision_loss)]
    pub(crate) fn compare(&self, path: &str, counted: f64) -> Comparison {
        match self.of(path).map(|n| counted / n as f64) {
            None => Comparison::Unknown,
            Some(ratio) if ratio > MARGIN => Comparison::Regressed,
            Some(ratio) if ratio < 1.0 / MARGIN => Comparison::Improved,
            Some(_) => Comparison::Unchanged,
        }
    }

    #[allow(clippy::cast_sign_loss)]
    pub(crate) fn update(&mut self, path: &str, counted: f64) {
        let key = (self.machine.clone(), path.to_owned());
        self.counts.insert(key, counted.round() as u64);
    }

    pub(crate) fn save(&self) -> BenchResult<()> {
        let mut text = String::from(HEAD);
        for ((machine, path), count) in &self.counts {
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "{machine} {path} {count}");
        }
        Ok(fs::write(file(), text)?)
    }
}

const HEAD: &str = "\
# Instructions per message, by processor and path, as counted by `cargo bench --profile instructions --bench instructions`.
# Written by `cargo bench --profile instructions --bench instructions -- --accept`.
";

fn file() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("benches/instructions/expected.txt")
}

/// Lists the CPU features that select libc's string functions. Valgrind supports none beyond AVX2.
fn machine() -> String {
    let flags = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let flags = flags
        .lines()
        .find(|l| l.starts_with("flags"))
        .unwrap_or_default();
    let has = |flag: &&&str| flags.split_whitespace().any(|f| f == **flag);
    let known = ["sse4_2", "avx2", "erms"];
    let known = known.iter().filter(has).copied().collect::<Vec<_>>();
    format!("{}+{}", std::env::consts::ARCH, known.join("+"))
}
