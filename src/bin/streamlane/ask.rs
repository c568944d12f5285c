//! Confirmation prompts for destructive commands.

use std::io::{self, BufRead, IsTerminal, Write};

use crate::{
    end::{Failure, Result},
    open::Global,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Consent {
    Given,
    /// Stdin is a terminal, so the user can be prompted.
    Ask,
    /// Stdin is not a terminal and `--yes` was not passed.
    Missing,
}

fn consent(yes: bool, terminal: bool) -> Consent {
    match (yes, terminal) {
        (true, _) => Consent::Given,
        (false, true) => Consent::Ask,
        (false, false) => Consent::Missing,
    }
}

fn means_yes(answer: &str) -> bool {
    matches!(&*answer.trim().to_ascii_lowercase(), "y" | "yes")
}

/// Describes an action in one sentence and returns `Ok` if the user confirms it.
pub(crate) fn before(global: &Global, what: &str) -> Result<()> {
    let mut err = io::stderr().lock();
    match consent(global.yes, io::stdin().is_terminal()) {
        Consent::Given => return Ok(()),
        Consent::Missing => {
            return Err(Failure::Unconfirmed(format!(
                "{what} Aborted: stdin is not a terminal; pass --yes to confirm"
            )));
        }
        Consent::Ask => {
            write!(err, "{what}\nContinue? [y/N] ")?;
            err.flush()?;
        }
    }
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    if means_yes(&answer) {
        return Ok(());
    }
    Err(Failure::Unconfirmed("Aborted".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmation_requires_an_explicit_yes() {
        assert_eq!(consent(true, true), Consent::Given);
        assert_eq!(consent(true, false), Consent::Given);
        assert_eq!(consent(false, true), Consent::Ask);
        assert_eq!(consent(false, false), Consent::Missing);
        for yes in ["y\n", "Y", " yes \n", "YES"] {
            assert!(means_yes(yes), "{yes:?}");
        }
        for no in ["", "\n", "n", "no", "ye", "yess", "ja"] {
            assert!(!means_yes(no), "{no:?}");
        }
    }
}
