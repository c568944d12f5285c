//! Every public function that can write a `Record` belongs to a row of the tables in `tests/integration/write_paths`.

#[allow(unreachable_pub)]
#[path = "../integration/write_paths/path.rs"]
mod path;

use std::collections::BTreeSet;

use self::path::WritePath;
use crate::{
    api::words,
    source_tree::{Member, library},
};

/// The functions that have a `Record` in their signature, but write none.
const NO_WRITES: [&str; 1] = ["BufferedPublisher::reclaim"];

/// Returns the path of a function, such as `Publisher::send`, or `None` for another member.
fn function_name(member: &Member) -> Option<String> {
    let mut words = words(&member.signature).filter(|word| !word.is_empty());
    let name = words.by_ref().skip_while(|word| *word != "fn").nth(1)?;
    let path = format!("{}::{name}", member.owner);
    Some(path.trim_start_matches(':').into())
}

#[test]
fn every_function_that_takes_a_record_has_a_write_path() {
    let mut all = BTreeSet::new();
    let mut with_record = BTreeSet::new();
    for (path, module) in &library().modules {
        // The test doubles write nothing to Redis.
        if path.first().is_some_and(|name| name == "testing") {
            continue;
        }

        for member in &module.members {
            let Some(name) = function_name(member) else {
                continue;
            };
            if member.owner != "Record" && words(&member.signature).any(|word| word == "Record") {
                with_record.insert(name.clone());
            }
            all.insert(name);
        }
    }

    let paths = WritePath::ALL.iter().flat_map(|path| path.functions());
    let listed: BTreeSet<_> = paths.chain(&NO_WRITES).map(ToString::to_string).collect();
    let missing: Vec<_> = with_record.difference(&listed).collect();
    assert!(missing.is_empty(), "add these to a WritePath: {missing:?}");
    let outdated: Vec<_> = listed.difference(&all).collect();
    assert!(outdated.is_empty(), "these do not exist: {outdated:?}");
    assert!(with_record.contains("Publisher::send"));
}
