//! Confirmation prompts for destructive commands.

use std::io::{self, BufRead, IsTerminal, Write};

use crate::exit::{CliError, Result};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Consent {
    Given,
    /// Stdin is a terminal, so the user can be prompted.
    Prompt,
    /// Stdin is not a terminal and `--yes` was not passed.
    Missing,
}

fn consent(yes: bool, terminal: bool) -> Consent {
    match (yes, terminal) {
        (true, _) => Consent::Given,
        (false, true) => Consent::Prompt,
        (false, false) => Consent::Missing,
    }
}

fn means_yes(answer: &str) -> bool {
    matches!(&*answer.trim().to_ascii_lowercase(), "y" | "yes")
}

/// Describes an action in one sentence and returns `Ok` if the user confirms it.
pub(super) fn require(yes: bool, action: &str) -> Result<()> {
    let mut err = io::stderr().lock();
    match consent(yes, io::stdin().is_terminal()) {
        Consent::Given => return Ok(()),
        Consent::Missing => {
            return Err(CliError::Unconfirmed(format!(
                "{action} Aborted: stdin is not a terminal; pass --yes to confirm"
            )));
        }
        Consent::Prompt => {
            write!(err, "{action}\nContinue? [y/N] ")?;
            err.flush()?;
        }
    }
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    if means_yes(&answer) {
        return Ok(());
    }
    Err(CliError::Unconfirmed("Aborted".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmation_requires_an_explicit_yes() {
        assert_eq!(consent(true, true), Consent::Given);
        assert_eq!(consent(true, false), Consent::Given);
        assert_eq!(consent(false, true), Consent::Prompt);
        assert_eq!(consent(false, false), Consent::Missing);
        for yes in ["y\n", "Y", " yes \n", "YES"] {
            assert!(means_yes(yes), "{yes:?}");
        }
        for no in ["", "\n", "n", "no", "ye", "yess", "ja"] {
            assert!(!means_yes(no), "{no:?}");
        }
    }
}
