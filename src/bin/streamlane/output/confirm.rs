//! Confirmation prompts for destructive commands.

use std::io::{self, BufRead, IsTerminal, Write};

use streamlane::__private::Escaped;

use crate::exit::{CliError, Result};

fn means_yes(answer: &str) -> bool {
    matches!(&*answer.trim().to_ascii_lowercase(), "y" | "yes")
}

/// Describes an action in one sentence and returns `Ok` if the user confirms it.
pub(super) fn require(yes: bool, action: &str) -> Result<()> {
    if yes {
        return Ok(());
    }

    let action = Escaped(action);
    if !io::stdin().is_terminal() {
        let message = format!("{action} Aborted: stdin is not a terminal; pass --yes to confirm");
        return Err(CliError::Unconfirmed(message));
    }

    write!(io::stderr(), "{action}\nContinue? [y/N] ")?;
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
        for yes in ["y\n", "Y", " yes \n", "YES"] {
            assert!(means_yes(yes), "{yes:?}");
        }
        for no in ["", "\n", "n", "no", "ye", "yess", "ja"] {
            assert!(!means_yes(no), "{no:?}");
        }
    }
}
