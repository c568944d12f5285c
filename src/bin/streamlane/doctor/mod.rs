//! `streamlane doctor`: checks a server's configuration and health.

mod facts;
mod judge;
mod rights;

use std::fmt::Write;

use serde::Serialize;

use crate::{
    end::{End, Result},
    known,
    open::Global,
    out::{Out, shown},
    topics,
};

use self::{
    facts::{Facts, Subject},
    judge::judge,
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
    status: Verdict,
    message: String,
    fix: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Verdict {
    Ok,
    Warn,
    Error,
    /// The check could not be performed.
    Unknown,
}

#[derive(Serialize)]
struct Found<'a> {
    server: &'a str,
    #[serde(flatten)]
    finding: Finding,
}

impl Finding {
    fn text(&self) -> String {
        let verdict = match self.status {
            Verdict::Ok => "ok",
            Verdict::Warn => "warn",
            Verdict::Error => "error",
            Verdict::Unknown => "unknown",
        };
        let mut text = format!(
            "{verdict:7} {:12} {}",
            self.check,
            shown(self.message.as_bytes())
        );
        if let Some(fix) = &self.fix {
            let _ = write!(text, "\n{:21}-> {}", "", shown(fix.as_bytes()));
        }
        text
    }
}

impl Doctor {
    pub(crate) fn run(&self, global: &Global) -> Result {
        let streams = global.open()?;
        let admin = streams.admin();
        let mut topics = self.topics.clone();
        if topics.is_empty() {
            // If listing is denied, the ACL check reports the missing permissions.
            topics = topics::all(&admin).unwrap_or_default();
        }
        let mut subject = Subject {
            prefix: known::prefix(&streams),
            topics: &topics,
            user: self.user.as_deref(),
            timeout: global.timeout,
        };
        let mut out = Out::of(global);
        let mut sessions = admin.sessions()?;
        let (several, mut bad) = (sessions.len() > 1, 0);
        for session in &mut sessions {
            if several {
                out.line(format!("{}:", session.endpoint()))?;
            }
            let facts = Facts::gather(session, &subject)?;
            for finding in judge(&facts) {
                bad += usize::from(finding.status == Verdict::Error);
                let server = session.endpoint();
                out.show(&Found { server, finding }, |f| f.finding.text())?;
            }
            // Topic checks are routed by key, so run them only once.
            subject.topics = &[];
        }
        out.line(match bad {
            0 => "No errors found".to_owned(),
            n => format!("{n} error(s) found"),
        })?;
        out.flush()?;
        Ok(End::well(bad == 0))
    }
}
