use super::*;

fn id(n: u64) -> StreamId {
    StreamId::new(n, 0)
}

fn stream(first: u64, last: u64, added: u64, length: u64) -> StreamInfo {
    StreamInfo {
        is_packed: false,
        entries: 0,
        first: (length > 0).then(|| id(first)),
        newest: (length > 0).then(|| id(last)),
        deleted: None,
        last: id(last),
        added,
        removed: added - length,
    }
}

fn group(delivered: u64, read: impl Into<Option<u64>>) -> GroupSample {
    GroupSample::new(id(delivered), 0, read.into())
}

fn anchor(stream: &StreamInfo, group: &GroupSample, last: Option<&LagAnchor>) -> Option<LagAnchor> {
    group.anchor(stream, None, last.copied())
}

/// The stream, the position, its ordinal and the expected lag.
type Row = (StreamInfo, u64, Option<u64>, Option<u64>);

#[test]
fn lag_is_exact_or_unknown() {
    let ten = stream(1, 10, 10, 10);
    let without_the_last = StreamInfo {
        newest: Some(id(8)),
        deleted: Some(id(10)),
        ..stream(1, 10, 10, 8)
    };

    let without = |n| StreamInfo {
        deleted: Some(id(n)),
        ..stream(1, 10, 10, 9)
    };
    let rows: [Row; 22] = [
        // Empty stream.
        (StreamInfo::default(), 0, Some(0), Some(0)),
        (StreamInfo::default(), 0, None, Some(0)),
        (stream(0, 10, 10, 0), 3, None, Some(0)),
        // No ordinal is needed before the first entry, or at or after the last.
        (ten, 0, None, Some(10)),
        (ten, 10, None, Some(0)),
        (ten, 11, None, Some(0)),
        (stream(7, 10, 10, 4), 2, None, Some(4)),
        (stream(7, 10, 10, 4), 6, None, Some(4)),
        // A single message, unread and then read.
        (stream(1, 1, 1, 1), 0, Some(0), Some(1)),
        (stream(1, 1, 1, 1), 1, Some(1), Some(0)),
        // In the middle of the stream.
        (ten, 1, Some(1), Some(9)),
        (ten, 4, Some(4), Some(6)),
        (ten, 9, Some(9), Some(1)),
        (ten, 4, None, None),
        (stream(7, 10, 10, 4), 8, Some(8), Some(2)),
        // Ordinals that are impossible for this stream.
        (ten, 4, Some(11), None),
        (ten, 4, Some(10), None),
        (ten, 4, Some(0), None),
        // Entries deleted before the position, after it, and at the end.
        (without(3), 5, Some(5), Some(5)),
        (without(7), 5, Some(5), None),
        (without_the_last, 8, None, Some(0)),
        (without_the_last, 5, Some(5), None),
    ];
    for (stream, at, ordinal, want) in rows {
        assert_eq!(
            stream.entries_after(id(at), ordinal),
            want,
            "{at} {ordinal:?} {stream:?}"
        );
    }
}

#[test]
fn group_lag_is_tracked_from_last_anchor() {
    let unread = |s: &StreamInfo, g: &GroupSample, last: Option<&LagAnchor>| {
        let anchor = anchor(s, g, last);
        (anchor.and_then(|a| a.unread(s)), anchor)
    };
    let ten = stream(1, 10, 10, 10);

    // Without trimming, `entries-read` is correct.
    assert_eq!(unread(&ten, &group(0, None), None).0, Some(10));
    assert_eq!(unread(&ten, &group(4, 4), None).0, Some(6));
    assert_eq!(unread(&ten, &group(10, None), None).0, Some(0));

    // `entries-read` is unavailable.
    assert_eq!(unread(&ten, &group(4, None), None).0, None);

    // Of five entries, one is read and four are trimmed. `entries-read` is 1 and then 2.
    let trimmed = stream(5, 5, 5, 1);
    assert_eq!(unread(&trimmed, &group(1, 1), None).0, Some(1));
    assert_eq!(unread(&trimmed, &group(5, 2), None).0, Some(0));

    // Without an anchor, the lag in a trimmed stream is unknown.
    let many = stream(4, 9, 9, 6);
    let after = group(6, 3);
    assert_eq!(unread(&many, &after, None).0, None);

    // A position before the first entry provides an anchor.
    let (n, certain) = unread(&many, &group(1, 1), None);
    assert_eq!(n, Some(6));
    let (n, again) = unread(&many, &group(6, 4), certain.as_ref());
    assert_eq!((n, again.unwrap().ordinal), (Some(3), 6));
    let grown = stream(4, 12, 12, 9);
    let (n, again) = unread(&grown, &group(11, 9), again.as_ref());
    assert_eq!((n, again.unwrap().ordinal), (Some(1), 11));

    // An unchanged position does not need `entries-read`.
    assert_eq!(unread(&grown, &group(11, None), again.as_ref()).0, Some(1));

    // Without `entries-read`, a new position has a known lag only at the end of the stream.
    assert_eq!(unread(&grown, &group(12, None), again.as_ref()).0, Some(0));
    let more = stream(4, 14, 14, 11);
    assert_eq!(unread(&more, &group(13, None), again.as_ref()).0, None);
}

#[test]
fn trimmed_unread_entries_invalidate_anchor() {
    let last = anchor(&stream(1, 10, 10, 10), &group(5, 5), None).unwrap();

    // Entries 1 to 4 are trimmed, all of which were read.
    let s = stream(5, 20, 20, 16);
    let a = anchor(&s, &group(12, 12), Some(&last)).unwrap();
    assert_eq!(a.unread(&s), Some(8));

    // Entries 1 to 8 are trimmed, and 6 to 8 may have been unread.
    let s = stream(9, 20, 20, 12);
    assert_eq!(anchor(&s, &group(12, 9), Some(&last)), None);
    assert_eq!(anchor(&s, &group(12, 12), Some(&last)), None);

    // The group was rewound.
    let s = stream(1, 20, 20, 20);
    assert_eq!(
        anchor(&s, &group(3, 3), Some(&last)).and_then(|a| a.unread(&s)),
        Some(17)
    );
    let s = stream(2, 20, 20, 19);
    assert_eq!(anchor(&s, &group(3, 3), Some(&last)), None);
}

#[test]
fn entries_read_counts_only_if_a_stored_ordinal_or_a_complete_stream_confirms_it() {
    // The group is at 4-0. Columns: `entries-read`, stored ordinal, result, result in a trimmed stream.
    let rows = [
        (Some(8), Some((4, 7)), Some(7), Some(7)),
        (None, Some((4, 7)), Some(7), Some(7)),
        (Some(8), Some((2, 7)), Some(8), Some(8)),
        (Some(8), Some((2, 8)), Some(8), None),
        (Some(8), Some((5, 7)), Some(8), None),
        (Some(8), None, Some(8), None),
        (None, Some((2, 7)), None, None),
        (None, None, None, None),
    ];
    for (read, stored, complete, trimmed) in rows {
        let group = group(4, read);
        let stored = stored.map(|(ms, entries)| Ordinal {
            id: id(ms),
            entries,
        });
        let found = [stream(1, 10, 10, 10), stream(2, 10, 10, 9)]
            .map(|stream| group.anchor(&stream, stored, None).map(|a| a.ordinal));
        assert_eq!(found, [complete, trimmed], "{read:?} {stored:?}");
    }
}

#[test]
fn stored_ordinal_overrides_the_previous_anchor() {
    // Columns: the ID of both, and the group's ordinal without and with the stored one.
    for (ms, without, with) in [(4, 3, 5), (2, 8, 7)] {
        let stored = Ordinal {
            id: id(ms),
            entries: 5,
        };
        let last = LagAnchor {
            id: id(ms),
            ordinal: 3,
            read: Some(2),
        };
        let found = [None, Some(stored)].map(|stored| {
            let anchor = group(4, 7).anchor(&stream(1, 10, 10, 10), stored, Some(last));
            anchor.unwrap().ordinal
        });
        assert_eq!(found, [without, with], "{ms}");
    }
}

#[test]
fn only_a_group_at_the_last_entry_gives_the_counters_of_its_stream() {
    // Columns: last delivered ID, `entries-read`, whether `lag` is 0, length, added and removed entries.
    let rows = [
        (id(9), Some(9), true, 4, Some((9, 5))),
        (id(9), Some(9), true, 0, Some((9, 9))),
        (id(9), Some(9), false, 4, None),
        (id(9), None, true, 4, None),
        (id(9), Some(3), true, 4, None),
        (id(9).before(), Some(9), true, 4, None),
    ];
    for (delivered, read, is_at_end, length, expected) in rows {
        let group = GroupSample {
            delivered,
            is_at_end,
            ..group(0, read)
        };
        let found = group.stream(length).map(|s| (s.added, s.removed));
        assert_eq!(found, expected, "{group:?} {length}");
    }
}
