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
    GroupSample {
        delivered: id(delivered),
        pending: 0,
        read: read.into(),
        is_at_end: false,
    }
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
        let last = stored.and_then(|stored| LagAnchor::from_stored(stored, &group));
        let found = [stream(1, 10, 10, 10), stream(2, 10, 10, 9)]
            .map(|stream| anchor(&stream, &group, last.as_ref()).map(|a| a.ordinal));
        assert_eq!(found, [complete, trimmed], "{read:?} {stored:?}");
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

#[test]
fn parses_group_by_name() {
    let facts = |name: &str, read: &str| {
        format!(
            "$4\r\nname\r\n${}\r\n{name}\r\n+consumers\r\n:2\r\n+pending\r\n:3\r\n\
             +last-delivered-id\r\n+7-1\r\n+entries-read\r\n{read}\r\n+lag\r\n$-1\r\n",
            name.len()
        )
    };
    let a = facts("other", ":1");
    let b = facts("mine", ":6");
    let reply = format!("*2\r\n*12\r\n{a}*12\r\n{b}");
    let group = parse_group(reply.as_bytes(), b"mine").unwrap();
    let want = GroupSample {
        delivered: StreamId::new(7, 1),
        pending: 3,
        read: Some(6),
        is_at_end: false,
    };
    assert_eq!(group, want);
    assert_eq!(parse_group(reply.as_bytes(), b"nobody"), None);

    let nil = format!("*1\r\n*12\r\n{}", facts("mine", "$-1"));
    assert_eq!(parse_group(nil.as_bytes(), b"mine").unwrap().read, None);
    for invalid in [
        "*0\r\n",
        "-ERR no\r\n",
        ":1\r\n",
        "*1\r\n:1\r\n",
        "*1\r\n*2\r\n",
    ] {
        assert_eq!(parse_group(invalid.as_bytes(), b"mine"), None, "{invalid}");
    }
}

#[test]
fn pending_summary_reports_maxima() {
    let reply = "*2\r\n*4\r\n$3\r\n1-0\r\n+a\r\n:1500\r\n:1\r\n*4\r\n+2-0\r\n+b\r\n:20\r\n:7\r\n";
    let want = PendingSample {
        oldest_idle: Some(Duration::from_millis(1500)),
        max_deliveries: Some(7),
        waiting: Some(StreamId::new(2, 0)),
    };
    assert_eq!(parse_pending(reply.as_bytes()), want);
    let released = parse_pending(b"*1\r\n*4\r\n$3\r\n1-1\r\n$0\r\n\r\n:-1\r\n:1\r\n");
    assert_eq!(released.oldest_idle, Some(Duration::ZERO));

    let id = StreamId::starting_at(clock::wall() - Duration::from_mins(5));
    let old = format!("*1\r\n*4\r\n+{id}\r\n+\r\n:-1\r\n:1\r\n");
    let age = parse_pending(old.as_bytes()).oldest_idle.unwrap();
    assert!((300..600).contains(&age.as_secs()), "{age:?}");

    for none in [
        "*0\r\n",
        "-ERR no\r\n",
        "*1\r\n*3\r\n:1\r\n:2\r\n:3\r\n",
        "*1\r\n",
    ] {
        assert_eq!(
            parse_pending(none.as_bytes()),
            PendingSample::default(),
            "{none}"
        );
    }
}
