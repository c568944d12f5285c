//! Fuzz checks of the stored formats, and helpers for those of other modules.

use std::fmt::{Debug, Display};

use super::{
    DeadLetterMetadata, InstanceId, Keys, LeaseHolder, MAX_ORDINAL_BYTES, MAX_POSITION_BYTES,
    MAX_REFERENCE_BYTES, Ordinal, ParsedDeadLetter, PayloadRef, PositionValue, ResetMarker,
    Traceparent, check_consumer, check_topic, indexed_payload_id, position_owner,
};

/// A field of a hash or entry: name and value.
pub(crate) type Pair = (Vec<u8>, Vec<u8>);

/// Splits `name=value` lines.
pub(crate) fn pairs(data: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    data.split(|b| *b == b'\n').map(|line| {
        let equals = line.iter().position(|b| *b == b'=').unwrap_or(line.len());
        (&line[..equals], line.get(equals + 1..).unwrap_or_default())
    })
}

pub(crate) fn to_fields<N: Into<Vec<u8>>>(
    pairs: impl IntoIterator<Item = (N, String)>,
) -> Vec<Pair> {
    let to_field = |(name, value): (N, String)| (name.into(), value.into());
    pairs.into_iter().map(to_field).collect()
}

/// Parses `data`, and checks that writing and parsing the value does not change it.
#[track_caller]
pub(crate) fn round_trip<T: Debug, E: AsRef<[u8]>>(
    data: &[u8],
    parse: impl Fn(&[u8]) -> Option<T>,
    encode: impl Fn(&T) -> E,
) -> Option<T> {
    let value = parse(data)?;
    let again = parse(encode(&value).as_ref());
    assert_eq!(format!("{again:?}"), format!("{:?}", Some(&value)));
    Some(value)
}

/// Checks that stored text cannot add a line to a log, or send a command to a terminal.
#[track_caller]
pub(crate) fn assert_printable(value: impl Display) {
    let text = value.to_string();
    assert!(!text.contains(char::is_control), "{text:?}");
}

/// Checks that a number of entries fits the counters of Redis, so that adding to it cannot overflow.
#[track_caller]
pub(crate) fn assert_entry_count(count: u64) {
    assert!(i64::try_from(count).is_ok(), "{count} entries");
}

pub(crate) fn value(data: &[u8]) {
    round_trip(data, InstanceId::parse, |id| id.encode());
    round_trip(data, PositionValue::parse, |position| {
        position.encode(&mut [0; MAX_POSITION_BYTES]).to_vec()
    });

    let encode = |ordinal: &Ordinal| ordinal.encode(&mut [0; MAX_ORDINAL_BYTES]).to_vec();
    if let Some(ordinal) = round_trip(data, Ordinal::parse, encode) {
        assert_entry_count(ordinal.entries);
    }

    // Writing can round the time.
    if let Some(marker) = ResetMarker::parse(data) {
        let again = ResetMarker::parse(marker.to_string().as_bytes());
        assert_eq!(again.map(|again| again.target), Some(marker.target));
    }

    if let Some(reference) = PayloadRef::parse(data) {
        assert_eq!(reference.encode(&mut [0; MAX_REFERENCE_BYTES]), data);
    }

    let holder = LeaseHolder::read(data);
    let successor = LeaseHolder::new(holder.instance(), holder.pod());
    assert_eq!(successor.pod(), holder.pod());
    assert_eq!(successor.presence(), holder.presence());
    assert!(!successor.is_foreign());

    if let Ok(text) = str::from_utf8(data) {
        assert!(Traceparent::parse(text).is_none_or(|parent| parent.as_str() == text));
        key_name(text);

        // A member of the index can name only a key that an entry could reference.
        if let Some(id) = indexed_payload_id(text) {
            assert!(PayloadRef::parse(format!("{id} 1").as_bytes()).is_some());
        }
    }
}

/// Treats `text` as a key that a scan has found, and as a topic and a consumer with a space between them.
fn key_name(text: &str) {
    let keys = Keys::default();
    if let Some((topic, consumer)) = position_owner(&keys, text) {
        assert!(text == keys.positions(topic, consumer) || text == keys.ownership(topic, consumer));
    }

    let (topic, consumer) = text.split_once(' ').unwrap_or_default();
    if check_topic(topic).is_err() || check_consumer(consumer).is_err() {
        return;
    }

    for (key, consumer, partition) in [
        (keys.stream(topic, 7, true), "", Some(7)),
        (keys.stream(topic, 7, false), "", Some(7)),
        (keys.positions(topic, consumer), consumer, None),
        (keys.dead_letters_meta(topic, consumer), consumer, None),
        (keys.mark(topic, consumer, 7), consumer, Some(7)),
    ] {
        let name = keys.read(key.as_bytes());
        let parts = name.map(|name| (name.topic, name.consumer, name.partition));
        assert_eq!(parts, Some((topic, consumer, partition)), "{key}");
    }
}

/// Checks that a dead letter keeps the fields of its message, and that its metadata round-trips.
pub(crate) fn fields(fields: &[Pair]) {
    let Some(letter) = ParsedDeadLetter::parse(fields.to_vec()) else {
        return;
    };
    assert!(fields.ends_with(&letter.fields));

    let Some(reason) = letter.reason else { return };
    let metadata = DeadLetterMetadata {
        topic: &letter.topic,
        partition: letter.partition,
        first: letter.first,
        last: letter.last,
        attempts: letter.attempts,
        deliveries: letter.deliveries,
        error: &letter.error,
        consumer: &letter.consumer,
        reason,
        omitted: letter.omitted,
        payload: letter.had_external_payload.then_some(b"x"),
    };
    let mut written = to_fields([
        ("!", metadata.metadata_count().to_string()),
        ("!since", letter.since_ms.to_string()),
        ("!until", letter.until_ms.to_string()),
    ]);
    written.extend(to_fields(metadata.pairs()));
    written.extend_from_slice(&letter.fields);

    let mut again = ParsedDeadLetter::parse(written).expect("a written dead letter is valid");
    assert!(letter.error.starts_with(&again.error));
    again.error.clone_from(&letter.error);
    assert_eq!(format!("{again:?}"), format!("{letter:?}"));
}
