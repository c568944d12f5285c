//! Captures and searches log output.

use std::{
    cell::{OnceCell, RefCell},
    collections::HashMap,
    sync::{Arc, Mutex},
};

/// Shared by all tests in the process, so filter by a unique topic or server.
static LOG: Capture = Capture(Mutex::new(Vec::new()));

/// Called for every log line, on the logging thread.
type Listener = Box<dyn Fn(&str) + Send + Sync>;

static LISTENERS: Mutex<Vec<Arc<Listener>>> = Mutex::new(Vec::new());

/// Registers a listener for all future log lines.
pub fn on_log(listener: impl Fn(&str) + Send + Sync + 'static) {
    LISTENERS.lock().unwrap().push(Arc::new(Box::new(listener)));
}

struct Capture(Mutex<Vec<Arc<str>>>);

impl log::Log for Capture {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let line = format!("{} {}", record.level(), record.args());
        self.0.lock().unwrap().push(line.as_str().into());
        // Release the locks first, because listeners may log.
        let listeners = LISTENERS.lock().unwrap().clone();
        for listen in &listeners {
            listen(&line);
        }
    }

    fn flush(&self) {}
}

thread_local! {
    /// The length of the log at this thread's first [`capture_logs`]. Earlier lines belong to other tests.
    static START: OnceCell<usize> = const { OnceCell::new() };
}

pub fn capture_logs() {
    START.with(|start| _ = start.get_or_init(|| LOG.0.lock().unwrap().len()));
    if log::set_logger(&LOG).is_ok() {
        log::set_max_level(log::LevelFilter::Debug);
    }
}

/// A level counts only at the start of a line, because the random name of a directory can contain it.
fn line_matches(line: &str, text: &str) -> bool {
    if log::Level::iter().any(|level| level.as_str() == text) {
        line.starts_with(text)
    } else {
        line.contains(text)
    }
}

/// Returns the log lines that contain all of `texts`. Each line starts with its level.
/// A text such as `WARN` selects that level.
pub fn logged(texts: &[&str]) -> Vec<String> {
    thread_local! {
        /// The number of lines searched and the matches so far, by query.
        static SEARCHES: RefCell<HashMap<String, (usize, Vec<String>)>> = RefCell::default();
    }

    // Tests poll this function. Searching the whole log under the lock would stall every thread
    // that logs.
    SEARCHES.with_borrow_mut(|searches| {
        let start = START.with(|start| start.get().copied().unwrap_or(0));
        let (searched, matches) = searches
            .entry(texts.join("\0"))
            .or_insert((start, Vec::new()));
        let new = LOG.0.lock().unwrap()[*searched..].to_vec();
        *searched += new.len();

        let wanted = new
            .iter()
            .filter(|line| texts.iter().all(|t| line_matches(line, t)));
        matches.extend(wanted.map(ToString::to_string));
        matches.clone()
    })
}

/// Waits for a matching line and returns all of them. A state change is often visible before it is logged.
#[track_caller]
pub fn wait_for_log(texts: &[&str]) -> Vec<String> {
    super::time::wait_until(&format!("a log line with {texts:?}"), || {
        !logged(texts).is_empty()
    });
    logged(texts)
}

/// Returns the warnings and errors that contain `text`.
pub fn warned(text: &str) -> Vec<String> {
    let lines = logged(&[text]).into_iter();
    let is_warning = |l: &String| l.starts_with("WARN") || l.starts_with("ERROR");
    lines.filter(is_warning).collect()
}
