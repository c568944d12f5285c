//! Text, table and JSON output.

use std::{
    fmt::{Display, Write as _},
    io::{self, BufWriter, IsTerminal, Write},
};

use serde::Serialize;

use crate::{exit::Result, global_args::GlobalArgs};

/// Buffered stdout in text or JSON mode.
pub(crate) struct Output {
    to: BufWriter<io::Stdout>,
    json: bool,
    auto_flush: bool,
}

impl Output {
    pub(crate) fn new(global: &GlobalArgs) -> Self {
        Self {
            to: BufWriter::new(io::stdout()),
            json: global.json,
            auto_flush: io::stdout().is_terminal(),
        }
    }

    /// Flushes after every write.
    pub(crate) fn unbuffered(mut self) -> Self {
        self.auto_flush = true;
        self
    }

    pub(crate) fn is_json(&self) -> bool {
        self.json
    }

    /// Writes a line of text. Does nothing in JSON mode.
    pub(crate) fn line(&mut self, text: impl Display) -> Result<()> {
        if !self.json {
            writeln!(self.to, "{text}")?;
            self.maybe_flush()?;
        }
        Ok(())
    }

    /// Writes one line of JSON. Does nothing in text mode.
    pub(crate) fn object(&mut self, object: &impl Serialize) -> Result<()> {
        if self.json {
            serde_json::to_writer(&mut self.to, object)?;
            self.to.write_all(b"\n")?;
            self.maybe_flush()?;
        }
        Ok(())
    }

    /// Writes an item as JSON or text, depending on the mode.
    pub(crate) fn show<T: Serialize>(
        &mut self,
        item: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<()> {
        if self.json {
            self.object(item)
        } else {
            self.line(text(item))
        }
    }

    pub(crate) fn raw(&mut self, bytes: &[u8]) -> Result<()> {
        self.to.write_all(bytes)?;
        self.maybe_flush()
    }

    pub(crate) fn flush(&mut self) -> Result<()> {
        Ok(self.to.flush()?)
    }

    fn maybe_flush(&mut self) -> Result<()> {
        if self.auto_flush {
            self.to.flush()?;
        }
        Ok(())
    }
}

/// A text table whose columns fit their widest cell.
pub(crate) struct Table {
    head: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table from column names. A `>` prefix right-aligns the column.
    pub(crate) fn new(head: &[&'static str]) -> Self {
        Self {
            head: head.to_vec(),
            rows: Vec::new(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn row(&mut self, row: Vec<String>) {
        self.rows.push(row);
    }

    pub(crate) fn rows(head: &[&'static str], rows: impl IntoIterator<Item = Vec<String>>) -> Self {
        let mut table = Self::new(head);
        table.rows.extend(rows);
        table
    }
}

impl Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names = self.head.iter().map(|name| name.trim_start_matches('>'));
        let wide = |text: &str| text.chars().count();
        let mut widths: Vec<_> = names.clone().map(wide).collect();
        for row in &self.rows {
            for (width, text) in widths.iter_mut().zip(row) {
                *width = wide(text).max(*width);
            }
        }
        let mut line = |cells: &mut dyn Iterator<Item = &str>| {
            let mut text = String::new();
            for ((cell, width), name) in cells.zip(&widths).zip(&self.head) {
                let fill = " ".repeat(width - wide(cell));
                let (left, right) = if name.starts_with('>') {
                    (&*fill, "")
                } else {
                    ("", &*fill)
                };
                let _ = write!(text, "{left}{cell}{right}  ");
            }
            writeln!(f, "{}", text.trim_end())
        };
        line(&mut names.clone())?;
        for row in &self.rows {
            line(&mut row.iter().map(String::as_str))?;
        }
        Ok(())
    }
}

/// Escapes control characters so that untrusted text is safe to print to a terminal.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for c in String::from_utf8_lossy(bytes).chars() {
        if c.is_control() {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
    }
    out
}

/// Like [`escape`], but preserves line breaks.
pub(crate) fn escape_lines(text: &str) -> String {
    let lines = text.lines().map(|line| escape(line.as_bytes()));
    lines.collect::<Vec<_>>().join("\n")
}

/// Truncates text to a number of characters, ending it with an ellipsis.
pub(crate) fn truncate(text: &str, max_chars: usize) -> String {
    if text.chars().count() <= max_chars {
        return text.to_owned();
    }
    let kept = text.chars().take(max_chars.saturating_sub(1));
    kept.chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_columns_are_aligned() {
        let rows = [
            vec!["0".into(), "billing".into()],
            vec!["1000".into(), "ü".into()],
        ];
        let table = Table::rows(&[">n", "who"], rows);
        assert_eq!(table.to_string(), "   n  who\n   0  billing\n1000  ü\n");
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            escape(b"a\x1b[2J\n\xff\xc2\x9b"),
            "a\\u{1b}[2J\\n\u{fffd}\\u{9b}"
        );
        assert_eq!(escape("grün {}".as_bytes()), "grün {}");
        assert_eq!(
            (truncate("abc", 3), truncate("abcd", 3)),
            ("abc".into(), "ab…".into())
        );
    }
}
