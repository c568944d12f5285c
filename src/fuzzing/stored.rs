//! Checks of the values that other clients can write.

use crate::{
    admin, consumer, health, net, publisher, state, topic,
    wire::{self, fuzzing::pairs},
};

/// Gives one string to the parsers of all stored strings and key names.
pub fn stored_value(data: &[u8]) {
    wire::fuzzing::value(data);
    net::fuzzing::value(data);
    topic::fuzzing::value(data);
    health::fuzzing::value(data);
    publisher::fuzzing::value(data);
    consumer::fuzzing::value(data);
}

/// Gives `name=value` lines to the parsers of all stored hashes and entries.
pub fn stored_fields(data: &[u8]) {
    let to_owned = |(name, value): (&[u8], &[u8])| (name.to_vec(), value.to_vec());
    let fields: Vec<_> = pairs(data).map(to_owned).collect();

    wire::fuzzing::fields(&fields);
    topic::fuzzing::fields(&fields);
    state::fuzzing::fields(&fields);
    consumer::fuzzing::fields(&fields);
    admin::fuzzing::fields(&fields);
}
