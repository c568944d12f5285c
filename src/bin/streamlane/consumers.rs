//! `streamlane consumers`: lists and deletes consumers.

use serde_json::json;
use streamlane::{Admin, ConsumerInfo, ConsumerKind, Forgotten};

use crate::{
    ask,
    end::{End, Failure, Result},
    open::Global,
    out::{Out, Table, shown, shown_lines},
    place::{date, span},
    status::{id, number},
    stderr::{say, with_progress},
};

/// List and delete the consumers of a topic
///
///   streamlane consumers list orders
///   streamlane consumers delete orders old-billing
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Consumers {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, clap::Subcommand)]
enum What {
    List(List),
    #[command(name = "delete", alias = "forget")]
    Forget(Forget),
}

/// List the current and former consumers of a topic
///
///   streamlane consumers list orders
///
/// `committed` is the lowest committed ID of any partition. `behind` is the
/// largest time difference between a committed ID and the newest message. `lag`
/// is the number of unprocessed messages.
///
/// JSON output: one line per consumer with "consumer", "kind" (positions, group
/// or ephemeral), "registered", "members" (live instances), "committed",
/// "behind_ms", "lag", "pending", "last_seen", "dead_letters".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
struct List {
    /// Topic name
    topic: String,

    /// Fail if the scan for consumers of other libraries is incomplete
    #[arg(long)]
    all: bool,
}

/// Delete the positions, leases and groups of an unused consumer
///
///   streamlane consumers delete orders old-billing
///
/// Shows a preview and prompts for confirmation. Afterwards the consumer no
/// longer holds back retention. Deleting a running consumer requires --force.
///
/// Exits with status 1 if the consumer has no stored state.
///
/// JSON output: one object with "keys", "groups" (partition numbers), "pending",
/// "scheduled_retries", "dead_letters".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
struct Forget {
    /// Topic name
    topic: String,
    /// Consumer name
    consumer: String,
    /// Also delete the consumer's dead letters
    #[arg(long)]
    dead_letters: bool,
    /// Proceed even if it is running, or if pending messages, retries or unreplayed dead letters are discarded
    #[arg(long)]
    force: bool,
}

impl Consumers {
    pub(crate) fn run(&self, global: &Global) -> Result {
        let admin = global.admin()?;
        let mut out = Out::of(global);
        let end = match &self.what {
            What::List(list) => list.run(&admin, &mut out),
            What::Forget(forget) => forget.run(&admin, global, &mut out),
        }?;
        out.flush()?;
        Ok(end)
    }
}

impl List {
    fn run(&self, admin: &Admin, out: &mut Out) -> Result {
        let found = if self.all {
            let looking = || "scanning keys".to_owned();
            with_progress(looking, || admin.find_consumers(&self.topic))??
        } else {
            admin.consumers(&self.topic)?
        };
        for c in &found {
            out.object(&object(c))?;
        }
        if !out.is_json() {
            let head = [
                "consumer",
                "kind",
                ">members",
                "committed",
                ">behind",
                ">lag",
                ">pending",
                ">dead letters",
                "last seen",
            ];
            out.raw(
                Table::rows(&head, found.iter().map(row))
                    .to_string()
                    .as_bytes(),
            )?;
        }
        Ok(End::Done)
    }
}

fn keeps(kind: ConsumerKind) -> &'static str {
    match kind {
        ConsumerKind::Positions => "positions",
        ConsumerKind::Group => "group",
        _ => "ephemeral",
    }
}

fn object(c: &ConsumerInfo) -> serde_json::Value {
    let ms = |d: std::time::Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    json!({
        "consumer": c.name,
        "kind": keeps(c.kind),
        "registered": c.registered,
        "members": c.members.len(),
        "committed": c.finished.map(|id| id.to_string()),
        "behind_ms": c.behind.map(ms),
        "lag": c.unread,
        "pending": c.pending,
        "last_seen": c.last_seen.map(date),
        "dead_letters": c.dead_letters,
    })
}

fn row(c: &ConsumerInfo) -> Vec<String> {
    vec![
        shown(c.name.as_bytes()),
        keeps(c.kind).into(),
        c.members.len().to_string(),
        id(c.finished),
        c.behind.map_or("?".into(), span),
        number(c.unread),
        c.pending.to_string(),
        c.dead_letters.to_string(),
        c.last_seen.map_or("?".into(), date),
    ]
}

impl Forget {
    fn run(&self, admin: &Admin, global: &Global, out: &mut Out) -> Result {
        let mut forget = admin
            .forget(&self.topic, &self.consumer)
            .timeout(global.timeout);
        if self.dead_letters {
            forget = forget.with_dead_letters();
        }
        if self.force {
            forget = forget.force();
        }
        let preview = forget.preview()?;
        let Self {
            topic, consumer, ..
        } = self;
        if preview.is_nothing() {
            say(format_args!(
                "consumer {consumer} has no stored state on topic {topic}"
            ));
            return Ok(End::Wrong);
        }
        out.line(shown_lines(&preview.to_string()))?;
        out.flush()?;
        if !self.force && !preview.alive.is_empty() {
            return Err(Failure::failed(format!(
                "consumer {consumer} is running; stop it first, or pass --force"
            )));
        }
        if !self.force && !preview.unprocessed.is_empty() {
            return Err(Failure::needs_force(preview.unprocessed.join(", ")));
        }
        ask::before(
            global,
            &format!("This permanently deletes consumer {consumer} of topic {topic}."),
        )?;
        let done = forget.apply()?;
        out.object(&told(&done))?;
        out.line("deleted")?;
        Ok(End::Done)
    }
}

fn told(f: &Forgotten) -> serde_json::Value {
    json!({
        "keys": f.keys,
        "groups": f.groups,
        "pending": f.pending,
        "scheduled_retries": f.waiting,
        "dead_letters": f.dead_letters,
    })
}
