//! The Prometheus text exposition format, version 0.0.4.

use std::fmt::{self, Write as _};

use super::{Instrument, InstrumentKind, Sample, Value};

/// Writes samples, which must be grouped by instrument.
pub(super) struct PrometheusWriter<'a> {
    out: &'a mut String,
    /// The instrument whose `HELP` and `TYPE` lines were written last.
    current: Option<&'static str>,
}

impl<'a> PrometheusWriter<'a> {
    pub(super) fn new(out: &'a mut String) -> Self {
        Self { out, current: None }
    }

    pub(super) fn write(&mut self, sample: &Sample<'_>) {
        // Writing to a String never fails.
        let _ = self.try_write(sample);
    }

    fn try_write(
        &mut self,
        Sample {
            instrument,
            labels,
            value,
        }: &Sample<'_>,
    ) -> fmt::Result {
        let (name, out) = (PrometheusName(instrument), &mut *self.out);
        if self.current.replace(instrument.name) != Some(instrument.name) {
            let kind = match instrument.kind {
                InstrumentKind::Counter => "counter",
                InstrumentKind::Gauge => "gauge",
                InstrumentKind::Histogram => "histogram",
            };
            writeln!(out, "# HELP {name} {}", Escaped(instrument.help, false))?;
            writeln!(out, "# TYPE {name} {kind}")?;
        }
        match *value {
            Value::Counter(n) => writeln!(out, "{name}{} {n}", Labels(labels, None)),
            Value::Gauge(n) => writeln!(out, "{name}{} {n}", Labels(labels, None)),
            Value::Histogram {
                bounds,
                counts,
                sum,
                count,
            } => {
                let mut below = 0;
                for (i, n) in counts.iter().enumerate() {
                    below += n;
                    let end = bounds.get(i).copied().unwrap_or(f64::INFINITY);
                    let labels = Labels(labels, Some(end));
                    writeln!(out, "{name}_bucket{labels} {below}")?;
                }
                let labels = Labels(labels, None);
                writeln!(out, "{name}_sum{labels} {sum}")?;
                writeln!(out, "{name}_count{labels} {count}")
            }
        }
    }
}

/// Displays the Prometheus name of an instrument.
pub(super) struct PrometheusName<'a>(pub(super) &'a Instrument);

impl fmt::Display for PrometheusName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Instrument {
            name, kind, unit, ..
        } = self.0;
        write_name(f, name)?;
        if *unit == "ms" && !name.ends_with("ms") {
            f.write_str("_ms")?;
        }
        match kind {
            InstrumentKind::Counter => f.write_str("_total"),
            InstrumentKind::Gauge | InstrumentKind::Histogram => Ok(()),
        }
    }
}

fn write_name(f: &mut fmt::Formatter<'_>, name: &str) -> fmt::Result {
    name.chars()
        .try_for_each(|c| f.write_char(if c == '.' { '_' } else { c }))
}

/// Displays a label set, with an optional `le` bucket bound.
struct Labels<'a>(&'a [(&'static str, &'a str)], Option<f64>);

impl fmt::Display for Labels<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = '{';
        for (name, value) in self.0 {
            f.write_char(std::mem::replace(&mut separator, ','))?;
            write_name(f, name)?;
            write!(f, "=\"{}\"", Escaped(value, true))?;
        }
        match self.1 {
            None if self.0.is_empty() => return Ok(()),
            None => {}
            Some(end) if end.is_infinite() => write!(f, "{separator}le=\"+Inf\"")?,
            Some(end) => write!(f, "{separator}le=\"{end}\"")?,
        }
        f.write_char('}')
    }
}

/// Escapes backslashes, newlines and, if the flag is set, quotes.
struct Escaped<'a>(&'a str, bool);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|c| match c {
            '\\' => f.write_str("\\\\"),
            '\n' => f.write_str("\\n"),
            '"' if self.1 => f.write_str("\\\""),
            c => f.write_char(c),
        })
    }
}
