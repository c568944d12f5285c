//! Loads the file of `--settings`.

use std::path::Path;

use serde::Deserialize;
use streamlane::{
    __private::{MAX_SETTINGS_DEPTH, nesting_error, read_settings_file},
    Settings,
};
use toml::de::{DeTable, DeValue};

use crate::exit::{CliError, Result};

/// Reads a TOML file. Errors never quote its lines, which may contain a password.
pub(super) fn read_settings(path: &Path) -> Result<Settings> {
    let error = |text: &str| CliError::usage(format!("settings in {}: {text}", path.display()));
    let text =
        read_settings_file(path).map_err(|e| error(&format!("the file cannot be read: {e}")))?;
    let mut table = parse_toml(&text).map_err(|text| error(&text))?;

    let settings = match table.remove("streamlane") {
        None => table.into(),
        Some(_) if let Some(name) = find_misplaced_table(&table) => {
            return Err(error(&format!(
                "the table `{name}` is outside of [streamlane]; rename it to `streamlane.{name}`"
            )));
        }
        Some(nested) => nested,
    };
    Settings::deserialize(settings).map_err(|e| error(e.message()))
}

fn parse_toml(text: &str) -> std::result::Result<toml::Table, String> {
    let describe = |e: toml::de::Error| {
        let before = &text.as_bytes()[..e.span().map_or(0, |span| span.start)];
        let line = before.split(|b| *b == b'\n').count();
        format!("invalid TOML in line {line}: {}", e.message())
    };

    // The parser limits inline tables and dotted keys separately. Together, they overflow the stack in `deserialize`.
    let document = DeTable::parse(text).map_err(describe)?;
    let mut values = document.get_ref().values();
    if values.any(|value| is_deeper_than(value.get_ref(), MAX_SETTINGS_DEPTH - 1)) {
        return Err(nesting_error());
    }
    toml::Table::deserialize(toml::de::Deserializer::from(document)).map_err(describe)
}

/// Returns whether `value` has more than `levels` levels of tables and lists.
fn is_deeper_than(value: &DeValue<'_>, levels: usize) -> bool {
    let is_too_deep =
        |item: &toml::Spanned<DeValue<'_>>| is_deeper_than(item.get_ref(), levels - 1);
    match value {
        DeValue::Table(table) => levels == 0 || table.values().any(is_too_deep),
        DeValue::Array(list) => levels == 0 || list.iter().any(is_too_deep),
        _ => false,
    }
}

/// Returns a table of the file that contains valid settings. An application can have its own tables with these names.
fn find_misplaced_table(file: &toml::Table) -> Option<&'static str> {
    let has_settings = |name: &&str| {
        let mut alone = file.clone();
        alone.retain(|key, _| key == *name);
        !alone.is_empty() && Settings::deserialize(alone).is_ok()
    };

    let names = ["topics", "consumers", "buffered_publishers"];
    names.into_iter().find(has_settings)
}
