//! The result of a check.

use std::fmt::Write;

use serde::Serialize;

use crate::output::format::escape;

/// The result of one check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Finding {
    pub(super) check: &'static str,
    pub(super) status: CheckStatus,
    pub(super) message: String,
    pub(super) fix: Option<String>,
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

impl CheckStatus {
    pub(super) fn finding(self, check: &'static str, message: impl Into<String>) -> Finding {
        Finding {
            check,
            status: self,
            message: message.into(),
            fix: None,
        }
    }
}

impl Finding {
    pub(super) fn with_fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }

    pub(super) fn text(&self) -> String {
        let status = format!("{:?}", self.status).to_lowercase();
        let mut text = format!("{status:7} {:12} {}", self.check, escape(&self.message));
        if let Some(fix) = &self.fix {
            let _ = write!(text, "\n{:21}-> {}", "", escape(fix));
        }
        text
    }
}
