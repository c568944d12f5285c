//! Decides how to load keyed state, from the sizes of the values that a table has returned recently.
//!
//! For small values, round trips are the main cost. They are loaded ahead, and the commit reads them again to detect a
//! change. For large values, the transfer is the main cost. Each is loaded when it is needed, and watched from then on.

/// The target size of one reply. The values that a transaction does not reach are loaded again by the next one.
const LOAD_BYTES: usize = 128 * 1024;
const MIN_LARGE_BYTES: usize = 32 * 1024;
/// The average follows about this many values.
const WINDOW: usize = 16;

/// How to load a value.
pub(super) struct LoadPlan {
    /// The maximum number of other values to load with it.
    pub(super) ahead: usize,
    /// Whether to `WATCH` it first.
    pub(super) is_watched: bool,
}

/// The moving average of the size of a table's values, in bytes. `None` before the first load.
#[derive(Default)]
pub(super) struct ValueSize(Option<usize>);

impl ValueSize {
    /// Adds a loaded value. A missing one has size 0.
    pub(super) fn record(&mut self, bytes: usize) {
        let average = self.0.unwrap_or(bytes);
        self.0 = Some(average - average / WINDOW + bytes / WINDOW);
    }

    pub(super) fn plan(&self) -> LoadPlan {
        let is_large = self.0 >= Some(MIN_LARGE_BYTES);
        let ahead = match self.0 {
            Some(bytes) if !is_large => LOAD_BYTES / bytes.max(1),
            _ => 0,
        };
        LoadPlan {
            ahead,
            is_watched: is_large,
        }
    }
}
