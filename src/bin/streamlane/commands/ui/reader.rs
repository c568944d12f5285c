//! Reads lists and items on demand, at a rate that does not depend on the number of viewers.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::{FairMutex, Mutex};
use streamlane::{ErrorKind, admin::Admin};

use super::{
    items::{self, Details},
    lists::{self, Page},
    monitor::INTERVAL,
    route::{Scope, View},
};
use crate::clock;

/// The minimum time between two reads, for all viewers together.
const READ_INTERVAL: Duration = Duration::from_millis(250);
/// Limits the wait for the reads of other viewers, so that requests do not pile up behind a slow server.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// Limits each round trip, so that a page reports a server that hangs within 5 s.
const READ_TIMEOUT: Duration = Duration::from_millis(3500);
/// With `PROBE_INTERVAL` and the 2 s between two updates of a page, this also stays below 5 s.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The result of reading a view.
pub(super) enum Loaded {
    Page(Page),
    Details(Box<Details>),
    /// The item or the partition does not exist.
    Missing,
    /// Has an error that a retry does not fix.
    Failed(String),
    /// Has the reason that Redis is unavailable.
    Outage(String),
    /// The view was not read, because the browser already has it.
    Unchanged,
}

impl Loaded {
    pub(super) fn no_reply() -> Self {
        Self::Outage("the server is not replying".into())
    }
}

/// A result and the time at which its read ended.
pub(super) type Timed = (u64, Arc<Loaded>);

#[derive(Default)]
pub(super) struct Reader {
    cache: Mutex<HashMap<(Scope, View), Timed>>,
    /// The end of the last read, and its result if that was an outage. Locked during a read.
    last_read: FairMutex<(u64, Option<Arc<Loaded>>)>,
    /// Locked during a probe.
    last_probe: FairMutex<Option<Timed>>,
}

impl Reader {
    /// Returns `None` if other reads took too long.
    pub(super) fn get(&self, admin: &Admin, scope: &Scope, view: &View) -> Option<Timed> {
        let key = (scope.clone(), view.clone());
        let cached = || {
            let mut cache = self.cache.lock();
            cache.retain(|_, (at_ns, _)| age(*at_ns) < INTERVAL);
            cache.get(&key).cloned()
        };
        if let Some(loaded) = cached() {
            return Some(loaded);
        }

        let requested_ns = clock::now_ns();
        let mut last_read = self.last_read.try_lock_for(MAX_WAIT)?;
        let (ended_ns, outage) = &*last_read;
        // In the meantime, another viewer may have read the view, or waited for a timeout.
        let outage = outage.clone().filter(|_| *ended_ns > requested_ns);
        if let Some(loaded) = cached().or(outage.map(|outage| (*ended_ns, outage))) {
            return Some(loaded);
        }

        clock::sleep(READ_INTERVAL.saturating_sub(age(*ended_ns)));
        let admin = admin.clone().with_timeout(READ_TIMEOUT);
        let loaded = Arc::new(read(&admin, scope, view).unwrap_or_else(|e| classify(&e)));

        let now_ns = clock::now_ns();
        let is_outage = matches!(*loaded, Loaded::Outage(_));
        *last_read = (now_ns, is_outage.then(|| Arc::clone(&loaded)));
        self.cache.lock().insert(key, (now_ns, Arc::clone(&loaded)));
        Some((now_ns, loaded))
    }

    /// Checks that Redis replies, for a page that keeps its list or item. The monitor has a much longer timeout.
    pub(super) fn probe(&self, admin: &Admin) -> Option<Arc<Loaded>> {
        let mut last_probe = self.last_probe.try_lock_for(MAX_WAIT)?;
        if let Some((at_ns, loaded)) = &*last_probe
            && age(*at_ns) < PROBE_INTERVAL
        {
            return Some(Arc::clone(loaded));
        }

        let reply = admin.clone().with_timeout(PROBE_TIMEOUT).topics(None, 1);
        let loaded = Arc::new(match reply.map_err(|e| classify(&e)) {
            Err(outage @ Loaded::Outage(_)) => outage,
            _ => Loaded::Unchanged,
        });
        *last_probe = Some((clock::now_ns(), Arc::clone(&loaded)));
        Some(loaded)
    }
}

fn read(admin: &Admin, scope: &Scope, view: &View) -> streamlane::Result<Loaded> {
    Ok(match view {
        View::Summary => Loaded::Unchanged,
        View::List(list, find) => {
            lists::read(admin, scope, *list, find)?.map_or(Loaded::Missing, Loaded::Page)
        }
        View::Item(item) => match items::read(admin, scope, item)? {
            Some(details) => Loaded::Details(Box::new(details)),
            None => Loaded::Missing,
        },
    })
}

fn classify(error: &streamlane::Error) -> Loaded {
    // The text of these errors says that the request may have been applied, which is irrelevant for a read.
    match error.kind() {
        ErrorKind::Timeout => Loaded::no_reply(),
        ErrorKind::Io => Loaded::Outage("the connection was lost".into()),
        _ if error.is_retryable() => Loaded::Outage(error.to_string()),
        _ => Loaded::Failed(error.to_string()),
    }
}

pub(super) fn age(at_ns: u64) -> Duration {
    Duration::from_nanos(clock::now_ns().saturating_sub(at_ns))
}
