//! The snapshot of a topic with `keep_latest` that has grown from two partitions to four, before an index's head had the
//! partition count. It cannot be recorded again, because such a topic now refuses a message that names its partition.
//!
//! Each stream has only its last entry. The keys were written as follows:
//!
//! | Key | Before the growth | After it |
//! |---|---|---|
//! | `kept-N` | `old` | |
//! | `changed-N` | `old` | `new` |
//! | `deleted-N` | `old` | A deletion |
//! | `named-only` | | `new` in a named partition |
//! | `named-last` | | `old`, then `new` in a named partition |
//! | `named-first` | | `old` in a named partition, then `new` |
//! | `named-deletion` | | `old`, then a deletion in a named partition |
//!
//! The growth has moved some of the four keys of each numbered kind. A named partition is never the key's own.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use streamlane::{config::StartFrom, testing::PrivateServer, *};

use super::read_snapshots;
use crate::support::*;

const FOLDER: &str = "grown_latest_snapshots";
const TOPIC: &str = "prices";

/// Each key that was ever written, and its value unless it is deleted.
type Table = BTreeMap<String, Option<&'static str>>;

fn recorded_table() -> Table {
    let mut table = Table::new();
    for (kind, value) in [
        ("kept", Some("old")),
        ("changed", Some("new")),
        ("deleted", None),
    ] {
        table.extend((0..4).map(|n| (format!("{kind}-{n}"), value)));
    }
    table.extend(["only", "last", "first"].map(|kind| (format!("named-{kind}"), Some("new"))));
    table.insert("named-deletion".into(), None);
    table
}

#[test]
fn grown_table_is_loaded_and_updated() {
    for snapshot in read_snapshots(FOLDER) {
        let server = server();
        snapshot.load(&server);
        let mut table = recorded_table();
        assert_table(&server, &table);

        let streams = Streams::connect(server.url()).unwrap();
        let publisher = streams.publisher(TOPIC).unwrap();
        for (key, value) in &mut table {
            *value = value.is_none().then_some("back");
            let record = value.map_or(Record::deletion(key), |v| Record::new("Price", v).key(key));
            publisher.send(&record).unwrap();
        }
        assert_table(&server, &table);
    }
}

/// Checks the load of a new reader, and the read of each key.
#[track_caller]
fn assert_table(server: &PrivateServer, table: &Table) {
    let streams = Streams::connect(server.url()).unwrap();
    let loaded = Arc::new(Mutex::new(BTreeMap::new()));
    let cache = Arc::clone(&loaded);
    let reader = streams.reader(TOPIC).start_from(StartFrom::LatestPerKey);
    let reader = reader.handler(move |m| {
        let value = (!m.is_deletion()).then(|| body_text(m));
        cache.lock().unwrap().insert(m.key().to_string(), value);
        Ok(())
    });
    let reader = reader.start().unwrap();
    reader.wait_until_loaded(WAIT_TIMEOUT).unwrap();

    let single = streams.latest_reader(TOPIC).unwrap();
    for (key, expected) in table {
        let value = loaded.lock().unwrap().get(key).cloned().flatten();
        assert_eq!(value.as_deref(), *expected, "{key}");
        let body = single.get(key).unwrap().map(|m| m.body);
        assert_eq!(body.as_deref(), expected.map(str::as_bytes), "{key}");
    }
}
