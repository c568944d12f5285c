//! `streamlane topics alter`: changes a topic's retention limits.

use std::time::Duration;

use serde_json::json;
use streamlane::{
    admin::{
        Admin,
        topics::{AlterTopic, LatestChange, RetentionLimits},
    },
    config::{Trim, WhenFull},
};

use crate::{
    args::{BuilderExt, ConfirmArgs, GlobalArgs, parse_size, time::parse_duration},
    exit::{CliError, Exit, Result},
    output::{Output, format::counted, progress},
};

pub(super) const MAX_LEN_WITHOUT_TRIM: &str =
    "--max-len has no effect with --trim none; remove one of the two";

/// Change how many messages a topic keeps, and for how long
///
///   streamlane topics alter orders --max-len 50000
///   streamlane topics alter orders --retention 7d --trim none --dry-run
///   streamlane topics alter ticks --when-full drop_oldest
///   streamlane topics alter prices --keep-latest true
///
/// Shows what the new limits would delete and prompts for confirmation. Without
/// options, shows the current limits. Running services apply the change within
/// 5 seconds. Existing streams cannot have limits; run `trim` regularly instead.
///
/// The length limit applies together with --retention. If the topic has only the
/// default of 10,000, --retention needs --max-len or --trim none.
///
/// JSON output: one object with "topic", "before" and "after" (each with
/// "max_len", "trim", "retention_seconds", "clamp_release_threshold",
/// "when_full", "max_backlog", "max_backlog_bytes", "max_history_bytes"),
/// "deleted", "unprocessed", "exact", "applied", and "latest" (null, or for
/// --keep-latest an object with "already_trimmed", "missed" or "deleted_keys").
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Alter {
    /// Topic name
    topic: String,
    /// Messages to keep per partition
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max_len: Option<u64>,
    #[command(flatten)]
    backlog: BacklogArgs,
    /// How partitions are trimmed: `approx`, `exact` or `none`
    #[arg(long, value_name = "MODE")]
    trim: Option<Trim>,
    /// Age limit, such as 7d, or `none`; enforced by running publishers and consumers
    #[arg(long, value_name = "DURATION", value_parser = parse_age_limit)]
    retention: Option<AgeLimit>,
    /// With `drop_oldest`, the fraction of --max-len at which the age limit also deletes unprocessed messages
    #[arg(long, value_name = "FRACTION", value_parser = parse_fraction)]
    clamp_release_threshold: Option<f64>,
    /// Keep the latest message of each key; repeating `true` with --discard accepts the loss of messages that were not recorded
    #[arg(long, value_name = "BOOL")]
    keep_latest: Option<bool>,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Allow deleting messages that a consumer has not processed, or the latest messages
    #[arg(long)]
    discard: bool,
}

#[derive(Debug, clap::Args)]
#[group(id = "backlog")]
pub(super) struct BacklogArgs {
    /// The action when consumers fall behind: `reject` new messages (default for new topics), or `drop_oldest`
    #[arg(long, value_name = "CHOICE")]
    pub(super) when_full: Option<WhenFull>,
    /// Unprocessed messages per partition at which publishes are rejected
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) max_backlog: Option<u64>,
    /// Size of the unprocessed messages per partition at which publishes are rejected, such as 256MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(super) max_backlog_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct AgeLimit(pub(super) Option<Duration>);

pub(super) fn parse_age_limit(text: &str) -> std::result::Result<AgeLimit, String> {
    if text == "none" {
        return Ok(AgeLimit(None));
    }

    let age = parse_duration(text)?;
    if age.subsec_nanos() > 0 {
        return Err("expected whole seconds".into());
    }
    Ok(AgeLimit(Some(age)))
}

fn parse_fraction(text: &str) -> std::result::Result<f64, &'static str> {
    let fraction = text.parse().ok().filter(|n| (0.0..=1.0).contains(n));
    fraction.ok_or("expected a number from 0 to 1")
}

impl Alter {
    pub(super) fn run(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        if self.max_len.is_some() && self.trim == Some(Trim::None) {
            return Err(CliError::usage(MAX_LEN_WITHOUT_TRIM));
        }

        let alter = self.build(admin);
        let preview = progress::with_spinner("counting", || alter.preview());
        let preview = preview.map_err(CliError::from_settings)?;
        out.lines(&preview)?;
        let has_changes = self.max_len.is_some()
            || self.trim.is_some()
            || self.backlog.when_full.is_some()
            || self.backlog.max_backlog.is_some()
            || self.backlog.max_backlog_bytes.is_some()
            || self.retention.is_some()
            || self.keep_latest.is_some()
            || self.clamp_release_threshold.is_some();
        if has_changes && !self.confirm.dry_run {
            alter.check(&preview)?;
        }

        let least = if preview.exact { "" } else { "at least " };
        let latest = match preview.latest {
            Some(LatestChange::TurnOff(keys @ 1..)) => {
                format!(
                    ", and the latest messages of {}",
                    counted(keys, "key", "keys")
                )
            }
            _ => String::new(),
        };
        let action = format!(
            "This changes the retention of topic {} and deletes {least}{}{latest}.",
            self.topic,
            counted(preview.deleted, "message", "messages")
        );
        let applied = has_changes && out.confirm(global, &self.confirm, &action)?;
        if applied {
            progress::with_spinner("altering", || alter.apply())?;
            out.line("altered")?;
        } else if !has_changes {
            out.line("nothing was changed")?;
        }

        out.object(&json!({
            "topic": self.topic,
            "before": to_json(preview.before),
            "after": to_json(preview.after),
            "deleted": preview.deleted,
            "unprocessed": preview.unprocessed,
            "exact": preview.exact,
            "latest": preview.latest.map(latest_json),
            "applied": applied,
        }))?;
        Ok(Exit::Success)
    }

    fn build(&self, admin: &Admin) -> AlterTopic {
        let threshold = self.clamp_release_threshold;
        admin
            .alter(&self.topic)
            .option(self.max_len, AlterTopic::max_len)
            .option(self.backlog.when_full, AlterTopic::when_full)
            .option(self.backlog.max_backlog, AlterTopic::max_backlog)
            .option(
                self.backlog.max_backlog_bytes,
                AlterTopic::max_backlog_bytes,
            )
            .option(self.trim, AlterTopic::trim)
            .option(self.retention.map(|age| age.0), AlterTopic::retention)
            .option(threshold, AlterTopic::clamp_release_threshold)
            .option(self.keep_latest, AlterTopic::keep_latest)
            .flag(self.discard, AlterTopic::discard)
    }
}

fn latest_json(change: LatestChange) -> serde_json::Value {
    match change {
        LatestChange::TurnOn(n) => json!({ "already_trimmed": n }),
        LatestChange::AcceptMissed(n) => json!({ "missed": n }),
        LatestChange::TurnOff(n) => json!({ "deleted_keys": n }),
        _ => json!({}),
    }
}

pub(super) fn to_json(limits: RetentionLimits) -> serde_json::Value {
    json!({
        "max_len": limits.max_len,
        "trim": limits.trim.to_string(),
        "retention_seconds": limits.retention.map(|age| age.as_secs()),
        "clamp_release_threshold": limits.clamp_release_threshold,
        "when_full": limits.when_full.to_string(),
        "max_backlog": limits.max_backlog,
        "max_backlog_bytes": limits.max_backlog_bytes,
        "max_history_bytes": limits.max_history_bytes,
    })
}
