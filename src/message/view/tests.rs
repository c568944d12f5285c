use super::*;
use crate::{
    base::fence::RenewalTime,
    message::index::{Filter, Index},
    wire::resp,
};

fn reply(entries: &[(&str, &[&[u8]])]) -> Vec<u8> {
    let mut out = Vec::new();
    resp::command(&mut out, 1);
    resp::command(&mut out, 2);
    resp::arg(&mut out, b"s");
    resp::command(&mut out, entries.len());

    for (id, fields) in entries {
        resp::command(&mut out, 2);
        resp::arg(&mut out, id.as_bytes());
        resp::encode_command(&mut out, fields);
    }
    out
}

fn context() -> MessageContext {
    MessageContext {
        topic: "orders".into(),
        source_id: SourceId::default(),
        consumer: "billing".into(),
        partition: 3,
        interrupt: Arc::default(),
        fence: Arc::new(Fence::never_expiring()),
        generation: crate::message::Generation::default(),
        replay_id: None,
        retry_id: None,
        attempt: AtomicU32::new(1),
        cancellation: SeenCancellation::default(),
        missing_history: Arc::default(),
        timeout: None,
        request_deadline_us: 0.into(),
        is_in_burst: false,
        outputs: None,
    }
}

/// Calls `f` with a batch built from `entries`.
fn with_batch<R>(
    entries: &[(&str, &[&[u8]])],
    context: &MessageContext,
    f: impl FnOnce(&Batch<'_>) -> R,
) -> R {
    let bytes = reply(entries);
    let mut index = Index::with_capacity(4);
    index
        .advance(&bytes, StreamId::MIN, &Filter::default())
        .unwrap();
    f(&Batch::new(&bytes, index.records(), context, &|_| {}))
}

const FULL: &[&[u8]] = &[
    b"b", b"{}", b"t", b"T", b"k", b"K", b"c", b"c-1", b"p", b"00-ab", b"h", b"1:a1:b", b"x", b"y",
];
const BARE: &[&[u8]] = &[b"t", b"T", b"b", b""];

#[test]
fn accessors_return_all_message_fields() {
    let context = context();
    context.attempt.store(4, Ordering::Relaxed);
    with_batch(&[("1500-2", FULL), ("1501-0", BARE)], &context, |batch| {
        assert_eq!((batch.len(), batch.is_empty()), (2, false));
        assert_eq!((batch.topic(), batch.partition()), ("orders", 3));
        let m = batch.get(0).unwrap();
        assert_eq!(m.id(), StreamId::new(1500, 2));
        assert_eq!((m.body(), m.malformed()), (&b"{}"[..], None));
        assert!(m.key() == "K" && m.message_type() == "T" && m.correlation_id() == "c-1");
        assert_eq!(m.traceparent(), Some(Text(b"00-ab")));
        assert_eq!(
            m.headers().iter().collect::<Result<Vec<_>, _>>(),
            Ok(vec![(&b"a"[..], &b"b"[..])])
        );
        assert_eq!((m.topic(), m.partition(), m.attempt()), ("orders", 3, 4));
        assert_eq!(
            m.timestamp(),
            SystemTime::UNIX_EPOCH + std::time::Duration::from_millis(1500)
        );

        let bare = batch.messages().next_back().unwrap();
        assert!(bare.key().is_empty() && bare.correlation_id().is_empty());
        assert_eq!(
            (bare.traceparent(), bare.headers().iter().count()),
            (None, 0)
        );
        assert!(batch.get(2).is_none());
        assert_eq!(batch.messages().len(), 2);
    });
}

#[test]
fn last_duplicate_field_wins_and_raw_fields_show_all() {
    let fields: &[&[u8]] = &[
        b"b", b"1", b"c", b"one", b"t", b"T", b"b", b"2", b"c", b"two", b"", b"", b"h", b"1:a1:x",
        b"h", b"1:a1:y", b"p", b"", b"\0\xff", b"\r\n",
    ];
    with_batch(&[("1-0", fields)], &context(), |batch| {
        let m = batch.get(0).unwrap();
        assert_eq!(m.body(), b"2");
        assert_eq!(
            (m.correlation_id(), m.traceparent()),
            (Text(b"two"), Some(Text(b"")))
        );
        assert_eq!(
            m.headers().iter().next().unwrap(),
            Ok((&b"a"[..], &b"y"[..]))
        );
        let raw: Vec<&[u8]> = m.fields().flat_map(|(n, v)| [n, v]).collect();
        assert_eq!(raw, fields);
        assert_eq!(m.fields().size_hint(), (10, Some(10)));
    });
}

#[test]
fn raw_fields_omit_name_without_value() {
    with_batch(
        &[("1-0", &[b"b", b"1", b"t"]), ("2-0", &[])],
        &context(),
        |batch| {
            let m = batch.get(0).unwrap();
            assert_eq!(m.malformed(), Some(DecodeError::OddFields));
            assert_eq!(m.fields().collect::<Vec<_>>(), [(&b"b"[..], &b"1"[..])]);
            assert_eq!(batch.get(1).unwrap().fields().count(), 0);
        },
    );
}

#[test]
fn progress_starts_unset_and_never_decreases() {
    with_batch(
        &[("1-0", BARE), ("2-0", BARE), ("3-0", BARE)],
        &context(),
        |batch| {
            assert_eq!(batch.progress(), None);
            for (marked, expected) in [(0, 0), (2, 2), (1, 2), (99, 3), (0, 3)] {
                batch.done(marked);
                assert_eq!(batch.progress(), Some(expected), "done({marked})");
            }
        },
    );
}

#[test]
fn cancellation_outlasts_a_renewal_until_the_next_call() {
    let hour = Duration::from_hours(1);
    for (ttl, cause) in [
        (hour, Cancellation::Suspended),
        (Duration::ZERO, Cancellation::Interrupted),
    ] {
        let mut context = context();
        context
            .fence
            .extend(RenewalTime::now(), ttl, Some(Duration::ZERO));
        assert_eq!(context.cancellation.get(), None);

        // A helper thread sees it, and the handler does not.
        let seen = std::thread::scope(|s| s.spawn(|| context.check_cancelled()).join().unwrap());
        assert_eq!(seen.unwrap_err().kind(), ErrorKind::Cancelled);

        context.fence.extend(RenewalTime::now(), hour, None);
        with_batch(&[("1-0", BARE)], &context, |batch| {
            assert!(batch.check_cancelled().is_err());
        });
        assert_eq!(context.cancellation.get(), Some(cause));

        context.start_call(1);
        context.check_cancelled().unwrap();
    }
}

#[test]
fn done_all_marks_only_the_visible_messages() {
    let three = [("1-0", BARE), ("2-0", BARE), ("3-0", BARE)];
    with_batch(&three, &context(), |batch| {
        batch.truncate(2);
        batch.done_all();
        assert_eq!(batch.progress(), Some(2));
    });
}

#[test]
fn stop_cancels_the_batch_and_its_messages() {
    let context = context();
    with_batch(&[("1-0", BARE)], &context, |batch| {
        assert!(!context.is_cancelled_coarse());

        context.interrupt.set(STOP);
        assert!(context.is_cancelled_coarse());
        assert!(batch.check_cancelled().is_err());
        assert!(batch.get(0).unwrap().check_cancelled().is_err());
    });
}

#[test]
fn owned_copies_match_and_outlive_arena() {
    let broken: &[&[u8]] = &[b"b", b"B", b"t", b"T", b"h", b"1:a1:b9:x"];
    let copy = with_batch(
        &[("1-0", FULL), ("2-0", BARE), ("3-0", broken)],
        &context(),
        |batch| {
            assert_eq!(batch.len(), 3);
            batch.to_owned()
        },
    );
    assert_eq!(
        (&*copy.topic, copy.partition, copy.messages.len()),
        ("orders", 3, 3)
    );

    let m = &copy.messages[0];
    assert_eq!((m.id, m.partition), (StreamId::new(1, 0), 3));
    assert_eq!(
        [&*m.body, &*m.message_type, &*m.key, &*m.correlation_id],
        [&b"{}"[..], b"T", b"K", b"c-1"]
    );
    assert_eq!(m.traceparent.as_deref(), Some(&b"00-ab"[..]));

    let header = || -> (Box<[u8]>, Box<[u8]>) { ((*b"a").into(), (*b"b").into()) };
    assert_eq!(m.headers, [header()]);
    assert_eq!(copy.messages[1].traceparent, None);
    assert_eq!(
        copy.messages[2].headers,
        [header()],
        "headers before the invalid one should be kept"
    );
}

#[test]
fn text_accepts_invalid_utf8() {
    let odd = Text(b"a\xff\0\r\n");
    assert_eq!(odd.as_bytes(), b"a\xff\0\r\n");
    assert_eq!(odd.as_str().unwrap_err().valid_up_to(), 1);
    assert_eq!(odd.to_string(), "a\u{fffd}\0\r\n");
    assert_eq!(odd.to_string_lossy(), odd.to_string());
    assert_eq!(format!("{odd:?}"), r#""a\xff\x00\r\n""#);
    let plain = Text::from(&b"naiv"[..]);
    assert!(plain == "naiv" && plain == *"naiv" && plain != "Naiv" && plain < Text(b"nb"));
    assert_eq!(plain.as_str(), Ok("naiv"));
    assert!(matches!(plain.to_string_lossy(), Cow::Borrowed("naiv")));
    assert!(Text::default().is_empty() && !plain.is_empty());
}

#[test]
fn debug_output_omits_bodies_and_keys() {
    let secret: &[&[u8]] = &[b"b", b"SECRET", b"t", b"T", b"k", b"SECRET"];
    with_batch(&[("1-0", secret)], &context(), |batch| {
        let output = format!("{batch:?} {:?}", batch.get(0).unwrap());
        assert!(
            !output.contains("SECRET") && output.contains("orders") && output.contains("1-0"),
            "{output}"
        );
        assert!(output.contains("body_len: 6"), "{output}");
    });
}

#[test]
fn decode_json_leaves_body_unchanged() {
    let json: &[&[u8]] = &[b"b", br#"{"a":"x"}"#, b"t", b"T"];
    with_batch(&[("1-0", json), ("2-0", BARE)], &context(), |batch| {
        let mut scratch = Scratch::default();
        let m = batch.get(0).unwrap();
        for _ in 0..2 {
            let read: std::collections::BTreeMap<&str, &str> = m.decode_json(&mut scratch).unwrap();
            assert_eq!(read["a"], "x");
        }

        assert_eq!(m.body(), br#"{"a":"x"}"#);
        let e = batch
            .get(1)
            .unwrap()
            .decode_json::<u8>(&mut scratch)
            .unwrap_err();
        assert!(
            e.kind() == ErrorKind::Malformed && e.to_string().contains("2-0"),
            "{e}"
        );
    });
}
