//! Fuzz checks of the entries that an operator sees.

use super::{dead_letters::DeadLetter, entries::parse_entry};
use crate::wire::{
    Entry, Keys, ParsedDeadLetter, PartitionStream, StreamId,
    fuzzing::{Pair, assert_printable},
};

pub(crate) fn fields(fields: &[Pair]) {
    let id = StreamId::new(1, 0);
    let source = PartitionStream {
        topic: "t",
        partition: 0,
        key: b"re:s:{t}:0",
    };
    let stored = parse_entry(&Keys::default(), source, None, (id, fields.to_vec()));
    stored.to_string().split('\n').for_each(assert_printable);

    let entry = Entry::from_pairs(fields.iter().map(|(name, value)| (&name[..], &value[..])));
    match entry {
        Ok(entry) => assert_eq!(
            (stored.body(), stored.key().as_bytes()),
            (entry.body, entry.key)
        ),
        Err(_) => assert!(stored.malformed().is_some()),
    }

    if let Some(letter) = ParsedDeadLetter::parse(fields.to_vec()) {
        let replay_record = fields.last().map(|(_, value)| &value[..]);
        assert_printable(DeadLetter::from_entry(id, letter, replay_record));
    }
}
