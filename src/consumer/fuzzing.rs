//! Fuzz checks of the values that consumers store.

use redis::Value;

use super::{RetryMetadata, leases, observe, positions, queue, transactional};
use crate::wire::{
    fuzzing::{Pair, to_fields},
    resp,
};

pub(crate) fn value(data: &[u8]) {
    positions::fuzzing::value(data);
    transactional::fuzzing::value(data);
    queue::fuzzing::value(data);
}

pub(crate) fn fields(fields: &[Pair]) {
    leases::fuzzing::fields(fields);

    if let Some(metadata) = parse_retry(fields) {
        assert_eq!(
            parse_retry(&to_fields(metadata.pairs("error"))),
            Some(metadata)
        );
    }
}

pub(crate) fn sample(reply: &[u8]) {
    observe::fuzzing::reply(reply);
}

pub(crate) fn reply(value: &Value) {
    leases::fuzzing::reply(value);
}

/// Parses the metadata of a retry, and checks that the fields of the message start where it ends.
fn parse_retry(fields: &[Pair]) -> Option<RetryMetadata> {
    let encode = |fields: &[Pair]| {
        let mut out = Vec::new();
        for (name, value) in fields {
            resp::arg(&mut out, name);
            resp::arg(&mut out, value);
        }
        out
    };

    let bytes = encode(fields);
    let (metadata, end, count) = RetryMetadata::parse(&bytes, 0, fields.len() as u32)?;
    assert_eq!(bytes[end as usize..], encode(&fields[count as usize..]));
    Some(metadata)
}
