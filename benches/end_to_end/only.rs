//! Selects rows for the `--only` option of every benchmark.

use std::sync::atomic::{AtomicBool, Ordering};

static HAS_MATCHED: AtomicBool = AtomicBool::new(false);

/// Returns whether to run the row called `name`.
pub(crate) fn selects(only: Option<&str>, name: &str) -> bool {
    let is_selected = only.is_none_or(|text| name.contains(text));
    HAS_MATCHED.fetch_or(is_selected, Ordering::Relaxed);
    is_selected
}

/// Fails if `only` has selected no row, for example because of a typo.
pub(crate) fn require_match(only: Option<&str>) -> Result<(), String> {
    match only {
        Some(text) if !HAS_MATCHED.load(Ordering::Relaxed) => Err(format!(
            "--only {text:?} matches no benchmark that runs with these options"
        )),
        _ => Ok(()),
    }
}
