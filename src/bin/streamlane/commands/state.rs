//! `streamlane state`: lists, reads and deletes the tables of keyed state.

use std::{ffi::OsString, os::unix::ffi::OsStrExt};

use serde::de::IgnoredAny;
use serde_json::json;
use streamlane::{
    __private::escape_json,
    admin::{
        Admin,
        state::{DeleteState, StateEntry},
    },
};

use crate::{
    args::{BuilderExt, ConfirmArgs, GlobalArgs},
    exit::{CliError, Exit, Result},
    output::{
        Output,
        format::{counted, format_bytes, with_commas},
        json,
        progress::{self, Job},
        table::Table,
    },
};

/// List, read, export and delete the tables of keyed state
///
///   streamlane state list
///   streamlane state get balances ann
///
/// A table holds the values of one KeyedState. All commands except `get` scan the
/// server in short steps, which takes a few seconds per million keys.
#[derive(Debug, clap::Subcommand)]
#[command(verbatim_doc_comment)]
pub(crate) enum State {
    List(List),
    Get(Get),
    Export(Export),
    Delete(Delete),
}

/// List the tables with their sizes
///
///   streamlane state list
///
/// JSON output: one line per table with "table", "values", "memory_bytes".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct List;

/// Print one value
///
///   streamlane state get balances ann
///
/// Exits with status 1 if the key has no value.
///
/// JSON output: one object, like a line of `state export`.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Get {
    /// Table name
    table: String,
    /// Key of the value
    key: OsString,
}

/// Print all values of a table as JSON lines
///
///   streamlane state export balances > balances.jsonl
///
/// The lines are not sorted, and are not a snapshot. For values that are
/// consistent with each other, first pause the consumers that write the table.
///
/// Exits with status 1 if the table has no values.
///
/// Each line has "key", "key_hash" (which identifies the key in errors) and
/// "value". A value that is not JSON is a string in "malformed" instead.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Export {
    /// Table name
    table: String,
}

/// Delete all values of a table
///
///   streamlane state delete balances --dry-run
///
/// Shows a preview and prompts for confirmation. Requires --discard. Any running
/// transactional consumer also requires --force, because Redis has no record of
/// the tables that it uses. Consumers keep their positions.
///
/// Exits with status 1 if the table has no values.
///
/// JSON output: one object with "table", "values", "applied".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Delete {
    /// Table name
    table: String,
    /// Allow losing the values
    #[arg(long)]
    discard: bool,
    /// Proceed although a transactional consumer is running
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl State {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let admin = global.admin()?;
        match self {
            Self::List(List) => List::run(&admin, out),
            Self::Get(get) => get.run(&admin, out),
            Self::Export(export) => export.run(&admin, out),
            Self::Delete(delete) => delete.run(&admin, global, out),
        }
    }
}

impl List {
    fn run(admin: &Admin, out: &mut Output) -> Result {
        let tables = progress::with_spinner("scanning keys", || admin.state_tables())?;
        for table in &tables {
            out.object(&json!({
                "table": table.name,
                "values": table.values,
                "memory_bytes": table.memory_bytes,
            }))?;
        }

        let listing = Table::new(&tables)
            .left("table", |t| &t.name)
            .right("values", |t| with_commas(t.values))
            .right("memory", |t| format_bytes(t.memory_bytes));
        out.lines(listing)?;
        Ok(Exit::Success)
    }
}

impl Get {
    fn run(&self, admin: &Admin, out: &mut Output) -> Result {
        let table = &self.table;
        let Some(entry) = admin.state_value(table, self.key.as_bytes())? else {
            let message = format!(
                "state table {table:?} has no value for this key, or does not exist; `state list` shows the tables"
            );
            return Err(CliError::NotFound(message));
        };

        if out.is_json() {
            out.raw(json_line(&entry).as_bytes())?;
        } else {
            out.line(escape_json(&String::from_utf8_lossy(&entry.value)))?;
        }
        Ok(Exit::Success)
    }
}

impl Export {
    fn run(&self, admin: &Admin, out: &mut Output) -> Result {
        let mut result = Err(no_table(&self.table));
        admin.export_state(&self.table, |entry| {
            result = out.raw(json_line(&entry).as_bytes());
            result.is_ok()
        })?;
        result.map(|()| Exit::Success)
    }
}

impl Delete {
    fn run(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        let table = &self.table;
        let job = Job::new()?;
        let delete = job
            .attach(admin)
            .delete_state(table)
            .flag(self.discard, DeleteState::discard)
            .flag(self.force, DeleteState::force);
        let preview = progress::with_spinner("scanning keys", || delete.preview())?;
        if preview.values == 0 {
            return Err(no_table(table));
        }

        out.lines(&preview)?;
        if !self.confirm.dry_run {
            delete.check(&preview)?;
        }

        let mut values = preview.values;
        let action = format!(
            "This permanently deletes state table {table} with {}.",
            counted(values, "value", "values")
        );
        let applied = out.confirm(global, &self.confirm, &action)?;
        if applied {
            values = job.run("deleting", values, "values", || delete.apply())?;
            out.line(format_args!(
                "{} deleted",
                counted(values, "value was", "values were")
            ))?;
        }

        out.object(&json!({ "table": table, "values": values, "applied": applied }))?;
        Ok(job.exit_status(Exit::Success))
    }
}

fn no_table(table: &str) -> CliError {
    CliError::NotFound(format!("state table {table:?} has no values"))
}

/// Formats an entry. The value's text is copied, because parsing it would round large numbers.
fn json_line(entry: &StateEntry) -> String {
    let mut object = json!({ "key_hash": entry.key_hash() });
    json::insert(&mut object, "key", Some(&entry.key));

    let line = match str::from_utf8(&entry.value) {
        Ok(text) if serde_json::from_str::<IgnoredAny>(text).is_ok() => {
            // In JSON, these characters occur only between tokens.
            let value = text.replace(['\n', '\r', '\t'], "");
            let fields = object.to_string();
            format!("{},\"value\":{value}}}", fields.trim_end_matches('}'))
        }
        _ => {
            json::insert(&mut object, "malformed", Some(&entry.value));
            object.to_string()
        }
    };
    escape_json(&line) + "\n"
}
