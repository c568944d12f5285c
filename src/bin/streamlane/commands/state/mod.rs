//! `streamlane state`: lists, reads, changes and deletes the tables of keyed state.

mod lines;

use std::{
    ffi::{OsStr, OsString},
    fs::File,
    io,
    os::unix::ffi::OsStrExt,
    path::PathBuf,
    time::Duration,
};

use serde_json::json;
use streamlane::{
    __private::escape_json,
    admin::{
        Admin,
        state::{ChangeState, DeleteState},
    },
};

use crate::{
    args::{BuilderExt, ConfirmArgs, GlobalArgs, time::parse_duration},
    exit::{CliError, Exit, Result},
    input::{self, LineReader, RAISE_LIMIT},
    output::{
        Output,
        format::{counted, format_bytes, with_commas},
        progress::{self, Job},
        table::Table,
    },
};

/// List, read, repair, export, import and delete keyed state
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
    Set(Set),
    Export(Export),
    Import(Import),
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
    /// KEY is hexadecimal, like "key_hex" in `state export`
    #[arg(long)]
    hex: bool,
}

// The options of every command that changes a table.
#[derive(Debug, clap::Args)]
struct ChangeArgs {
    /// Allow losing stored values
    #[arg(long)]
    discard: bool,
    /// Proceed although a transactional consumer is running
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// Set one value
///
///   streamlane state set balances ann 120 --dry-run
///   streamlane state set carts ann --dry-run < cart.json
///
/// Shows a preview and prompts for confirmation. Replacing a value requires
/// --discard, and any running transactional consumer --force. A partition that the
/// old value has blocked resumes by itself.
///
/// The value must be JSON. The tool cannot check that it has the handler's type.
/// Standard input is limited to max_message_bytes.
///
/// JSON output: one object, as for `state import`.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Set {
    /// Table name
    table: String,
    /// Key of the value
    key: OsString,
    /// The value as JSON (default: standard input)
    value: Option<String>,
    /// KEY is hexadecimal, like "key_hex" in `state export`
    #[arg(long)]
    hex: bool,
    /// Let the value expire after this time, such as 7d (default: keep its expiry; a new value is permanent)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    change: ChangeArgs,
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
/// "value", and "expires_at" unless the value is permanent. A value that is not
/// JSON is a string in "malformed" instead. Bytes that are not UTF-8 are in
/// "key_hex" or "malformed_hex". `state import` reads these lines.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Export {
    /// Table name
    table: String,
}

/// Write the JSON lines of `state export` to a table
///
///   streamlane state import balances balances.jsonl --dry-run
///   streamlane state export old | streamlane state import new --yes
///
/// Checks the whole input in memory, shows a preview and prompts for confirmation.
/// Replacing values requires --discard, and any running transactional consumer
/// --force. Stop the consumers first: they would see a partial import, and it
/// would overwrite their changes. After a failure, repeat it with --discard.
///
/// The input is UTF-8, or UTF-16 with a byte order mark. Blank lines are skipped.
/// The length of a line is limited, to fit a value of max_message_bytes.
///
/// Keys that are not in the input stay. A value expires at its "expires_at", and
/// is skipped if that time has passed. Consumers keep their positions.
///
/// JSON output: one object with "table", the preview's counts ("added",
/// "replaced", "deleted", "expired", "malformed"), "values" (changed), "applied".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Import {
    /// Table name
    table: String,
    /// File to read (default, or -: standard input)
    file: Option<PathBuf>,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Delete one value, or all values of a table
///
///   streamlane state delete balances ann --dry-run
///   streamlane state delete balances --all --dry-run
///
/// Shows a preview and prompts for confirmation. Requires --discard. Any running
/// transactional consumer also requires --force, because Redis has no record of
/// the tables that it uses. Consumers keep their positions.
///
/// Exits with status 1 if there is nothing to delete.
///
/// JSON output: one object with "table", "values", "applied". With a KEY, it also
/// has the counts of `state import`.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Delete {
    /// Table name
    table: String,
    /// Key of the value
    #[arg(required_unless_present = "all")]
    key: Option<OsString>,
    /// KEY is hexadecimal, like "key_hex" in `state export`
    #[arg(long)]
    hex: bool,
    /// Delete the whole table
    #[arg(long, conflicts_with_all = ["key", "hex"])]
    all: bool,
    #[command(flatten)]
    change: ChangeArgs,
}

impl State {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let streams = global.open()?;
        let admin = streams.admin().with_timeout(global.timeout);
        let max_bytes = streams.settings().max_message_bytes;
        match self {
            Self::List(List) => List::run(&admin, out),
            Self::Get(get) => get.run(&admin, out),
            Self::Set(set) => set.run(&admin, max_bytes, global, out),
            Self::Export(export) => export.run(&admin, out),
            Self::Import(import) => import.run(&admin, max_bytes, global, out),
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
        let entry = admin.state_value(table, parse_key(&self.key, self.hex)?);
        let Some(entry) = entry.map_err(CliError::from_argument)? else {
            return Err(no_value(table));
        };

        if out.is_json() {
            out.raw(lines::format(&entry).as_bytes())?;
        } else {
            let text = lines::to_single_line(&entry.value);
            let text = text.unwrap_or_else(|| String::from_utf8_lossy(&entry.value).into());
            out.line(escape_json(&text))?;
        }
        Ok(Exit::Success)
    }
}

impl Export {
    fn run(&self, admin: &Admin, out: &mut Output) -> Result {
        let mut result = Err(no_table(&self.table));
        admin
            .export_state(&self.table, |entry| {
                result = out.raw(lines::format(&entry).as_bytes());
                result.is_ok() && !out.is_closed()
            })
            .map_err(CliError::from_argument)?;
        result.map(|()| Exit::Success)
    }
}

impl Set {
    fn run(&self, admin: &Admin, max_bytes: u32, global: &GlobalArgs, out: &mut Output) -> Result {
        let key = parse_key(&self.key, self.hex)?;
        let value = match &self.value {
            Some(text) => text.clone().into_bytes(),
            None => input::read_all(input::decode(io::stdin()), max_bytes, RAISE_LIMIT)?,
        };

        let set =
            |admin: Admin| admin.set_state_value(&self.table, key, value.trim_ascii(), self.ttl);
        self.change.run(set, admin, global, out)
    }
}

impl Import {
    fn run(&self, admin: &Admin, max_bytes: u32, global: &GlobalArgs, out: &mut Output) -> Result {
        let entries = match &self.file {
            Some(path) if path != "-" => {
                let file = File::open(path)
                    .map_err(|e| CliError::usage(format!("cannot read {}: {e}", path.display())))?;
                progress::with_spinner("reading", || {
                    lines::read(LineReader::json(file, max_bytes))
                })?
            }
            _ => lines::read(LineReader::json(io::stdin(), max_bytes))?,
        };
        if entries.is_empty() {
            return Err(CliError::usage(
                "nothing was changed: the input has no lines",
            ));
        }

        let import = |admin: Admin| admin.import_state(&self.table, entries);
        self.change.run(import, admin, global, out)
    }
}

impl ChangeArgs {
    /// Previews, confirms and applies the change that `build` returns.
    fn run(
        &self,
        build: impl FnOnce(Admin) -> ChangeState,
        admin: &Admin,
        global: &GlobalArgs,
        out: &mut Output,
    ) -> Result {
        let job = Job::new()?;
        let change = build(job.attach(admin))
            .flag(self.discard, ChangeState::discard)
            .flag(self.force, ChangeState::force);
        let preview = progress::with_spinner("checking keys", || change.preview());
        let preview = preview.map_err(CliError::from_argument)?;
        let table = &preview.table;
        let mut values = preview.changed();
        if values + preview.expired == 0 {
            return Err(no_value(table));
        }

        out.lines(&preview)?;
        if !self.confirm.dry_run {
            change.check(&preview)?;
        }

        let verb = if preview.deleted > 0 {
            "permanently deletes"
        } else {
            "writes"
        };
        let action = format!(
            "This {verb} {} in state table {table}.",
            counted(values, "value", "values")
        );
        let applied = out.confirm(global, &self.confirm, &action)?;
        if applied {
            values = job.run("changing", values, "values", || change.apply())?;
            out.line(format_args!(
                "{} changed",
                counted(values, "value was", "values were")
            ))?;
        }

        out.object(&json!({
            "table": table,
            "added": preview.added,
            "replaced": preview.replaced,
            "deleted": preview.deleted,
            "expired": preview.expired,
            "malformed": preview.malformed,
            "values": values,
            "applied": applied,
        }))?;
        Ok(progress::exit_status(Exit::Success))
    }
}

impl Delete {
    fn run(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        let Some(key) = &self.key else {
            return self.delete_table(admin, global, out);
        };

        let key = parse_key(key, self.hex)?;
        let delete = |admin: Admin| admin.delete_state_value(&self.table, key);
        self.change.run(delete, admin, global, out)
    }

    fn delete_table(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        let ChangeArgs {
            discard,
            force,
            confirm,
        } = &self.change;
        let table = &self.table;
        let job = Job::new()?;
        let delete = job
            .attach(admin)
            .delete_state(table)
            .flag(*discard, DeleteState::discard)
            .flag(*force, DeleteState::force);
        let preview = progress::with_spinner("scanning keys", || delete.preview());
        let preview = preview.map_err(CliError::from_argument)?;
        if preview.values == 0 {
            return Err(no_table(table));
        }

        out.lines(&preview)?;
        if !confirm.dry_run {
            delete.check(&preview)?;
        }

        let mut values = preview.values;
        let action = format!(
            "This permanently deletes state table {table} with {}.",
            counted(values, "value", "values")
        );
        let applied = out.confirm(global, confirm, &action)?;
        if applied {
            values = job.run("deleting", values, "values", || delete.apply())?;
            out.line(format_args!(
                "{} deleted",
                counted(values, "value was", "values were")
            ))?;
        }

        out.object(&json!({ "table": table, "values": values, "applied": applied }))?;
        Ok(progress::exit_status(Exit::Success))
    }
}

fn parse_key(key: &OsStr, is_hex: bool) -> Result<Vec<u8>> {
    if !is_hex {
        return Ok(key.as_bytes().into());
    }
    hex::decode(key.as_bytes()).map_err(|_| CliError::usage("the key is not hexadecimal"))
}

fn no_value(table: &str) -> CliError {
    CliError::NotFound(format!(
        "state table {table:?} has no value for this key, or does not exist; `state list` shows the tables"
    ))
}

fn no_table(table: &str) -> CliError {
    CliError::NotFound(format!("state table {table:?} has no values"))
}
