//! `streamlane doctor`: checks a server's configuration and health.

mod acl;
mod checks;
mod facts;

use std::fmt::Write;

use serde::Serialize;

use self::{
    checks::run_checks,
    facts::{CheckScope, ServerFacts},
};
use crate::{
    exit::{Exit, Result},
    global_args::GlobalArgs,
    out::{Output, escape},
    topic_lookup, topics,
};

/// Check the server's configuration and suggest fixes
///
///   streamlane doctor
///   streamlane doctor orders payments
///   streamlane doctor --user billing-service
///
/// Checks the version, persistence, memory, eviction policy, ACL permissions,
/// clock skew, latency, and TTLs on topic keys. It is read-only and takes a few
/// seconds.
///
/// Exits with status 1 if any check reports an error.
///
/// JSON output: one line per check with "server" (the node, in a cluster),
/// "check", "status" (ok, warn, error or unknown), "message", "fix" (the
/// suggested remedy, or null).
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Doctor {
    /// Topics to check (default: all)
    topics: Vec<String>,

    /// Check the ACL permissions of this user instead of the connected user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
}

/// The result of one check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Finding {
    check: &'static str,
    status: CheckStatus,
    message: String,
    fix: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum CheckStatus {
    Ok,
    Warn,
    Error,
    /// The check could not be performed.
    Unknown,
}

#[derive(Serialize)]
struct NodeFinding<'a> {
    server: &'a str,
    #[serde(flatten)]
    finding: Finding,
}

impl Finding {
    fn text(&self) -> String {
        let status = match self.status {
            CheckStatus::Ok => "ok",
            CheckStatus::Warn => "warn",
            CheckStatus::Error => "error",
            CheckStatus::Unknown => "unknown",
        };
        let mut text = format!(
            "{status:7} {:12} {}",
            self.check,
            escape(self.message.as_bytes())
        );
        if let Some(fix) = &self.fix {
            let _ = write!(text, "\n{:21}-> {}", "", escape(fix.as_bytes()));
        }
        text
    }
}

impl Doctor {
    pub(crate) fn run(&self, global: &GlobalArgs) -> Result {
        let streams = global.open()?;
        let admin = streams.admin();
        let mut topics = self.topics.clone();
        if topics.is_empty() {
            // If listing is denied, the ACL check reports the missing permissions.
            topics = topics::all(&admin).unwrap_or_default();
        }
        let mut scope = CheckScope {
            prefix: topic_lookup::prefix(&streams),
            topics: &topics,
            user: self.user.as_deref(),
            timeout: global.timeout,
        };
        let mut out = Output::new(global);
        let mut sessions = admin.sessions()?;
        let (several, mut errors) = (sessions.len() > 1, 0);
        for session in &mut sessions {
            if several {
                out.line(format!("{}:", session.endpoint()))?;
            }
            let facts = ServerFacts::gather(session, &scope)?;
            for finding in run_checks(&facts) {
                errors += usize::from(finding.status == CheckStatus::Error);
                let server = session.endpoint();
                out.show(&NodeFinding { server, finding }, |f| f.finding.text())?;
            }
            // Topic checks are routed by key, so run them only once.
            scope.topics = &[];
        }
        out.line(match errors {
            0 => "No errors found".to_owned(),
            n => format!("{n} error(s) found"),
        })?;
        out.flush()?;
        Ok(Exit::success_if(errors == 0))
    }
}
