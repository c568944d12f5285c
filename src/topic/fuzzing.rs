//! Fuzz checks of the values that are stored for a topic.

use std::collections::BTreeMap;

use super::{
    Member, OwnerEntries, Pauses, Registry, RetentionRecord, delay::item, read_existing,
    read_metadata, stream_users::StreamUser,
};
use crate::{
    net::{commands, fuzzing::read_hash},
    wire::{
        ExistingStreams, Keys,
        fuzzing::{Pair, assert_printable, round_trip, to_fields},
        topic::{MAX_PARTITIONS, check_partitioner, check_version},
    },
};

pub(crate) fn value(data: &[u8]) {
    if let Some(user) = round_trip(data, StreamUser::parse, StreamUser::encode) {
        assert_printable(user.group_conflict());
        let _ = user.positions_key();
    }

    round_trip(data, item::parse, |(target, fields)| {
        let mut out = Vec::new();
        item::write_header(&mut out, *target, fields.len());
        for (name, value) in fields {
            item::write_string(&mut out, name);
            item::write_string(&mut out, value);
        }
        out
    });
}

pub(crate) fn fields(fields: &[Pair]) {
    metadata(fields);
    limits(fields);
    pauses(fields);

    let entries = OwnerEntries::parse(fields.to_vec());
    assert!(entries.owners.keys().all(|p| *p < MAX_PARTITIONS));
    for holder in entries.owners.values().chain(&entries.members) {
        assert_printable(Member::from(holder));
    }

    // Trimming must wait for every registered consumer, whatever its value is.
    if let Some(all) = read_hash::<BTreeMap<_, _>>(&commands::hgetall("c"), fields) {
        let registry = Registry::parse(all.clone());
        assert_eq!(registry.modes.len() + registry.found.len(), all.len());
    }
}

fn metadata(fields: &[Pair]) {
    let keys = Keys::default();
    let record = read_hash(&read_metadata(&keys, "t"), fields).expect("any metadata is read");
    assert!(
        record
            .partitions
            .is_none_or(|n| (1..=MAX_PARTITIONS).contains(&n))
    );
    assert!(record.partitions.is_none() || !record.has_excess_partitions);
    let _ = check_version("t", &record).map_err(assert_printable);
    let _ = check_partitioner("t", "own", &record).map_err(assert_printable);

    let read = |fields: &[Pair]| read_hash(&read_existing(&keys, "t"), fields).flatten();
    if let Some(existing) = read(fields) {
        let written = to_fields(ExistingStreams::FIELDS.into_iter().zip(existing.encode()));
        assert_eq!(read(&written), Some(existing));
    }
}

fn limits(fields: &[Pair]) {
    let read = |fields: &[Pair]| {
        let reply = read_hash(&RetentionRecord::request("m"), fields);
        reply.expect("any limits are read").stored
    };
    let record = read(fields);
    assert_eq!(read(&to_fields(record.fields())), record);

    // A limit of zero would delete or reject every message.
    let limits = record.limits();
    assert!(limits.max_len > 0 && limits.max_backlog > 0 && limits.max_backlog_bytes > 0);
    assert!(limits.retention.is_none_or(|age| !age.is_zero()));
    assert!((0.0..=1.0).contains(&limits.clamp_release_threshold));
    assert_printable(limits);
}

fn pauses(fields: &[Pair]) {
    let read =
        |fields: &[Pair]| read_hash(&Pauses::read("pa"), fields).expect("any pauses are read");
    let names = |pauses: &Pauses| {
        let mut names = pauses.fields();
        names.extend(pauses.skips.iter().map(|message| message.skip_field()));
        names.extend(
            pauses
                .refusals
                .iter()
                .map(|message| message.refusal_field()),
        );
        names
    };

    let stored = names(&read(fields));
    let written = to_fields(stored.iter().map(|name| (&name[..], "1".into())));
    assert_eq!(names(&read(&written)), stored);
}
