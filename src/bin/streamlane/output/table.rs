//! Text tables.

use std::fmt::{self, Display};

use comfy_table::{Cell, CellAlignment, presets};

use crate::output::format::escape;

/// A borderless table with one row per item, built column by column. Cells are escaped.
pub(crate) struct Table<'a, T> {
    items: &'a [T],
    /// The header, then one row per item.
    rows: Vec<Vec<Cell>>,
}

impl<'a, T> Table<'a, T> {
    pub(crate) fn new(items: &'a [T]) -> Self {
        let rows = vec![Vec::new(); items.len() + 1];
        Self { items, rows }
    }

    /// Adds a left-aligned column.
    pub(crate) fn left<D: Display>(self, name: &str, cell: impl Fn(&'a T) -> D) -> Self {
        self.column(name, CellAlignment::Left, |item| cell(item).to_string())
    }

    /// Adds a right-aligned column.
    pub(crate) fn right<D: Display>(self, name: &str, cell: impl Fn(&'a T) -> D) -> Self {
        self.column(name, CellAlignment::Right, |item| cell(item).to_string())
    }

    /// Adds a right-aligned column, unless it has no values.
    pub(crate) fn optional(self, name: &str, cell: impl Fn(&'a T) -> Option<String>) -> Self {
        if self.items.iter().all(|item| cell(item).is_none()) {
            return self;
        }
        self.right(name, |item| cell(item).unwrap_or_default())
    }

    fn column(mut self, name: &str, align: CellAlignment, cell: impl Fn(&'a T) -> String) -> Self {
        let cells = std::iter::once(name.to_owned()).chain(self.items.iter().map(cell));
        for (row, text) in self.rows.iter_mut().zip(cells) {
            row.push(Cell::new(escape(text)).set_alignment(align));
        }
        self
    }
}

impl<T> Display for Table<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = comfy_table::Table::new();
        table
            .load_style(presets::NOTHING)
            .add_rows(self.rows.clone());
        for column in table.column_iter_mut() {
            column.set_padding((0, 2));
        }
        f.write_str(&table.trim_fmt())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_escaped_and_aligned_by_display_width() {
        let items = [("注文", 0), ("ü\n", 1000)];
        let table = Table::new(&items)
            .left("topic", |i| i.0)
            .right("n", |i| i.1);
        assert_eq!(table.to_string(), "topic     n\n注文      0\nü\\n    1000");
    }
}
