use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::{
    message::{BodyLocation, Filter},
    testing::{Reply, Stub, StubResponse},
};

const LONG: Duration = Duration::from_secs(20);
const MB: usize = 1024 * 1024;

/// Builds entry `n-0` with a body of `bytes` bytes.
fn entry(n: u64, bytes: usize) -> (StreamId, Reply) {
    let id = StreamId::new(n, 0);
    let body = vec![b'x'; bytes];
    let fields = [&b"b"[..], &body, b"t", b"T", b"k", b"K"];
    let fields = Reply::Array(fields.map(Reply::bulk).to_vec());
    (id, Reply::Array(vec![Reply::bulk(id.to_string()), fields]))
}

fn arg_after(args: &[Vec<u8>], after: &str) -> String {
    let at = args.iter().position(|a| a == after.as_bytes()).unwrap();
    String::from_utf8(args[at + 1].clone()).unwrap()
}

/// Starts a stub that serves these entries through `XREAD`.
fn serving(entries: Vec<(StreamId, Reply)>) -> Stub {
    Stub::start(move |args, _| match &args[0][..] {
        b"XREAD" => StubResponse::Reply(read(&entries, args)),
        _ => StubResponse::Default,
    })
    .unwrap()
}

fn read(entries: &[(StreamId, Reply)], args: &[Vec<u8>]) -> Reply {
    let after = StreamId::parse(args.last().unwrap()).unwrap();
    let count = arg_after(args, "COUNT").parse().unwrap();
    let found: Vec<_> = entries
        .iter()
        .filter(|(id, _)| *id > after)
        .take(count)
        .map(|(_, e)| e.clone())
        .collect();
    if found.is_empty() {
        return Reply::Nil;
    }
    Reply::Array(vec![Reply::Array(vec![
        Reply::bulk("s"),
        Reply::Array(found),
    ])])
}

fn config() -> ReadConfig {
    ReadConfig {
        batch_size: 100,
        batch_bytes: 64 * 1024,
        block: Some(Duration::from_millis(10)),
        slack: LONG,
        spin: Duration::ZERO,
        connect_timeout: LONG,
        max_entry_bytes: 64 * MB,
        filter: Filter::default(),
        group: None,
    }
}

fn fetcher(stub: &Stub, config: ReadConfig) -> Fetcher {
    let pool = ArenaPool::new(config.arena_bytes());
    Fetcher::new(
        Arc::new(config),
        Arc::new(Target::parse(&stub.url()).unwrap()),
        "fetcher".into(),
        Arc::default(),
        pool,
        b"s"[..].into(),
    )
}

/// Reads once and, like a lane, disconnects on error.
fn read_once(fetcher: &mut Fetcher) -> Result<FetchResult> {
    if !fetcher.is_connected() {
        fetcher.connect()?;
    }
    let fetched = fetcher
        .request(false, |_| {})
        .and_then(|()| fetcher.receive(0, Some(b""), |_, _| Ok(())));
    if fetched.is_err() {
        fetcher.disconnect();
    }
    fetched
}

fn ids(fetcher: &Fetcher) -> Vec<u64> {
    fetcher.records().iter().map(|r| r.id.ms()).collect()
}

fn counts(stub: &Stub) -> Vec<u32> {
    let seen = stub.received();
    let reads = seen.iter().filter(|s| s.name() == "XREAD");
    reads
        .map(|s| arg_after(&s.args, "COUNT").parse().unwrap())
        .collect()
}

#[test]
fn oversized_reply_is_truncated_after_last_complete_entry() {
    let stub = serving((1..=40).map(|n| entry(n, 100_000)).collect());
    let mut r = fetcher(&stub, config());
    assert_eq!(
        read_once(&mut r).unwrap(),
        FetchResult::Entries { full: false }
    );
    let first = ids(&r);
    assert!((2..16).contains(&first.len()), "{first:?}");
    assert_eq!(r.cursor().ms(), first.len() as u64);
    assert!(r.records().iter().all(|r| r.body.len == 100_000));
    assert!(
        !r.is_connected() && !r.is_outstanding(),
        "the rest of the reply must be discarded"
    );
    let mut all = first;
    while let FetchResult::Entries { .. } = read_once(&mut r).unwrap() {
        all.extend(ids(&r));
        assert!(r.arena.capacity() <= r.config.max_reply_bytes());
    }
    assert_eq!(
        all,
        (1..=40).collect::<Vec<_>>(),
        "each entry must be read once"
    );
    let counts = counts(&stub);
    assert!(counts[0] == 16 && counts[1] == 1, "{counts:?}");
    assert_eq!(stub.accepted(), 2);
}

#[test]
fn arena_grows_for_large_entry_and_shrinks_later() {
    let big = 20 * MB;
    let stub = serving(vec![entry(1, 10), entry(2, big)]);
    let mut r = fetcher(&stub, config());
    read_once(&mut r).unwrap();
    assert_eq!(
        (ids(&r), r.is_connected()),
        (vec![1], false),
        "complete entries must be returned first"
    );
    let before = r.arena.capacity();
    read_once(&mut r).unwrap();
    assert_eq!((ids(&r), r.records()[0].body.len as usize), (vec![2], big));
    let grown = r.arena.capacity();
    assert!(
        before <= r.config.max_reply_bytes() && grown > big && grown < big + big / 3,
        "{grown}"
    );
    let mut idle = 0;
    while r.arena.capacity() > r.config.arena_bytes() {
        assert_eq!(
            r.arena.capacity(),
            grown,
            "the arena must shrink in one step"
        );
        read_once(&mut r).unwrap();
        idle += 1;
        assert!(idle < 200, "the arena never shrank");
    }
    assert!(
        idle > 10,
        "the arena shrank after only {idle} small replies"
    );
}

#[test]
fn arena_grows_geometrically_for_entry_with_many_fields() {
    let stub = serving(Vec::new());
    let mut r = fetcher(&stub, config());
    let mut grown = 0;
    while r.arena.capacity() < 40 * MB {
        let room = r.arena.unfilled().len();
        r.arena.advance(room);
        // An unterminated line only asks for one more byte.
        let need = r.arena.received().len() + 1;
        assert!(!r.reserve_or_truncate(need).unwrap());
        grown += 1;
    }
    assert!(grown < 30, "grown {grown} times");
}

#[test]
fn oversized_entry_error_names_previous_id() {
    let stub = serving(vec![entry(5, 10), entry(6, 3 * MB)]);
    let limit = 2 * MB;
    let mut r = fetcher(
        &stub,
        ReadConfig {
            max_entry_bytes: limit,
            ..config()
        },
    );
    read_once(&mut r).unwrap();
    assert_eq!(ids(&r), [5]);
    for _ in 0..2 {
        let e = read_once(&mut r).unwrap_err();
        assert_eq!((e.kind(), e.key()), (ErrorKind::TooLarge, Some("s")));
        let text = e.to_string();
        for part in [
            "after 5-0",
            "MaxMessageBytes",
            &limit.to_string(),
            &stub.addr().to_string(),
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        assert_eq!(r.cursor(), StreamId::new(5, 0));
    }
}

#[test]
fn reads_message_of_maximum_size() {
    let limit = 2 * MB;
    let stub = serving(vec![entry(1, limit)]);
    let mut r = fetcher(
        &stub,
        ReadConfig {
            max_entry_bytes: limit,
            ..config()
        },
    );
    read_once(&mut r).unwrap();
    assert_eq!(r.records()[0].body.len as usize, limit);
}

#[test]
fn count_is_halved_when_server_closes_connection() {
    let entries: Vec<_> = (1..=9).map(|n| entry(n, 10)).collect();
    let stub = Stub::start(move |args, _| match &args[0][..] {
        b"XREAD" if arg_after(args, "COUNT").parse::<u32>().unwrap() > 3 => StubResponse::Close,
        b"XREAD" => StubResponse::Reply(read(&entries, args)),
        _ => StubResponse::Default,
    })
    .unwrap();
    let mut r = fetcher(
        &stub,
        ReadConfig {
            batch_size: 3 * 16,
            ..config()
        },
    );
    for _ in 0..3 {
        assert_eq!(read_once(&mut r).unwrap_err().kind(), ErrorKind::Io);
    }
    read_once(&mut r).unwrap();
    assert_eq!((ids(&r), counts(&stub)), (vec![1, 2], vec![16, 8, 4, 2]));
}

#[test]
fn repeated_close_on_single_entry_suggests_output_buffer_limit() {
    let stub = Stub::start(|args, _| match &args[0][..] {
        b"XREAD" => StubResponse::Close,
        _ => StubResponse::Default,
    })
    .unwrap();
    let mut r = fetcher(
        &stub,
        ReadConfig {
            batch_size: 1,
            ..config()
        },
    );
    let first = read_once(&mut r).unwrap_err().to_string();
    assert!(
        !first.contains("output-buffer"),
        "one failure must not blame the buffer limit: {first}"
    );
    let e = read_once(&mut r).unwrap_err();
    assert!(e.to_string().contains("client-output-buffer-limit"), "{e}");
    assert_eq!((e.kind(), e.key()), (ErrorKind::Io, Some("s")));
}

#[test]
fn error_reply_keeps_connection_unless_extra_data_follows() {
    let turn = AtomicUsize::new(0);
    let stub = Stub::start(move |args, _| match &args[0][..] {
        b"XREAD" => StubResponse::Bytes(match turn.fetch_add(1, Ordering::Relaxed) {
            0 => b"-LOADING wait\r\n".to_vec(),
            1 => b"*-1\r\n".to_vec(),
            2 => b"-LOADING wait\r\n*1\r\n".to_vec(),
            _ => b"*-1\r\n*-1\r\n".to_vec(),
        }),
        _ => StubResponse::Default,
    })
    .unwrap();
    let mut r = fetcher(&stub, config());
    r.connect().unwrap();
    let request = |r: &mut Fetcher| {
        r.request(false, |_| {})
            .and_then(|()| r.receive(0, Some(b""), |_, _| Ok(())))
    };
    let e = request(&mut r).unwrap_err();
    assert_eq!(
        (e.kind(), e.server_code(), e.key()),
        (ErrorKind::Server, Some("LOADING"), Some("s"))
    );
    assert!(!r.is_outstanding());
    assert_eq!(request(&mut r).unwrap(), FetchResult::Empty);
    for _ in 0..2 {
        let e = read_once(&mut r).unwrap_err();
        assert!(
            e.kind() == ErrorKind::Protocol && e.to_string().contains("more than one"),
            "{e}"
        );
    }
}

#[test]
fn pipelined_replies_are_received_before_read_reply() {
    let stub = serving(vec![entry(1, 10)]);
    let mut r = fetcher(&stub, config());
    r.connect().unwrap();
    let mut before = Vec::new();
    resp::encode_command(&mut before, &[b"PING"]);
    resp::encode_command(&mut before, &[b"CLIENT", b"ID"]);
    r.request(false, |out| out.extend_from_slice(&before))
        .unwrap();
    r.receive(2, Some(b"p"), |_, _| Ok(())).unwrap();
    assert_eq!(ids(&r), [1]);
    resp::encode_command(&mut before, &[b"UNHEARD-OF"]);
    r.request(false, |out| out.extend_from_slice(&before))
        .unwrap();
    let e = r.receive(3, Some(b"p"), |_, _| Ok(())).unwrap_err();
    assert!(
        e.kind() == ErrorKind::Server && e.to_string().contains("UNHEARD-OF"),
        "{e}"
    );
    assert!(r.is_outstanding(), "the read must still be outstanding");
    assert_eq!(r.cursor(), StreamId::new(1, 0));
}

/// Time spent in `BLOCK` must not count against the partial reply timeout.
#[test]
fn pipelined_read_gets_full_block_timeout() {
    let entries = vec![entry(1, MB), entry(2, MB)];
    let stub = Stub::start(move |args, _| match &args[0][..] {
        b"XREAD" => StubResponse::Delay(Duration::from_secs(3), read(&entries, args).to_bytes()),
        _ => StubResponse::Default,
    })
    .unwrap();
    let config = ReadConfig {
        batch_bytes: 4 * MB,
        block: Some(LONG),
        slack: Duration::from_millis(200),
        ..config()
    };
    let mut r = fetcher(&stub, config);
    r.arena = Arena::with_capacity(64 * 1024); // Forces several receives.
    r.connect().unwrap();
    let mut before = Vec::new();
    resp::encode_command(&mut before, &[b"PING"]);
    r.request(false, |out| out.extend_from_slice(&before))
        .unwrap();
    r.receive(1, Some(b"p"), |_, _| Ok(())).unwrap();
    assert_eq!(ids(&r), [1, 2]);
}

#[test]
fn missing_or_truncated_reply_error_names_key() {
    let half = Reply::Array(vec![Reply::Array(vec![
        Reply::bulk("s"),
        Reply::Array(vec![entry(1, 10).1]),
    ])]);
    let turn = AtomicUsize::new(0);
    let stub = Stub::start(move |args, _| match &args[0][..] {
        b"XREAD" if turn.fetch_add(1, Ordering::Relaxed) == 0 => StubResponse::Nothing,
        b"XREAD" => StubResponse::Half(half.to_bytes()),
        _ => StubResponse::Default,
    })
    .unwrap();
    let mut r = fetcher(
        &stub,
        ReadConfig {
            slack: Duration::from_millis(200),
            ..config()
        },
    );
    for kind in [ErrorKind::Timeout, ErrorKind::Io] {
        let e = read_once(&mut r).unwrap_err();
        assert_eq!((e.kind(), e.key()), (kind, Some("s")), "{e}");
        assert_eq!(r.cursor(), StreamId::MIN);
    }
}

/// Builds a reference to payload `n` of `bytes` bytes.
fn reference(n: u64, bytes: usize) -> String {
    format!("{n:032x} {bytes}")
}

/// Builds entry `n-0` with an external payload of `bytes` bytes.
fn external_entry(n: u64, bytes: usize) -> (StreamId, Reply) {
    let id = StreamId::new(n, 0);
    let reference = reference(n, bytes);
    let fields = ["b", "", "t", "T", "k", "K", "x", &reference];
    let fields = Reply::Array(fields.map(Reply::bulk).to_vec());
    (id, Reply::Array(vec![Reply::bulk(id.to_string()), fields]))
}

/// Starts a stub that serves these entries and all payloads not in `without`. A payload repeats the
/// last digit of its message number.
fn with_payloads(entries: Vec<(StreamId, Reply)>, without: &'static [u64]) -> Stub {
    Stub::start(move |args, _| match &args[0][..] {
        b"XREAD" => StubResponse::Reply(read(&entries, args)),
        b"GETRANGE" => {
            let id = args[1].strip_prefix(b"re:x:{t}:").unwrap();
            let n = u64::from_str_radix(std::str::from_utf8(id).unwrap(), 16).unwrap();
            let bytes: usize = std::str::from_utf8(&args[3]).unwrap().parse().unwrap();
            let body = vec![b'0' + (n % 10) as u8; bytes];
            StubResponse::Reply(Reply::bulk(if without.contains(&n) {
                &[][..]
            } else {
                &body
            }))
        }
        _ => StubResponse::Default,
    })
    .unwrap()
}

/// Walks the last read like a lane. Returns one string per delivery, with the first byte of each
/// body.
fn deliveries(r: &mut Fetcher) -> Vec<String> {
    let (mut start, mut all) = (0, Vec::new());
    while start < r.records().len() {
        if r.needs_payload(start) {
            r.fetch_payloads(start).unwrap();
        }
        let records = r.ready_from(start);
        let first_bytes = records.iter().map(|record| match record.location {
            BodyLocation::InArena => {
                let body = record.body.of(r.bytes());
                assert!(body.iter().all(|b| *b == body[0]));
                char::from(body[0])
            }
            BodyLocation::External => '?',
            BodyLocation::Missing => '-',
        });
        all.push(first_bytes.collect());
        start += records.len();
    }
    all
}

#[test]
fn payload_fetches_are_limited_by_batch_bytes() {
    const KB: usize = 1024;
    let all = vec![
        external_entry(1, 20 * KB),
        external_entry(2, 20 * KB),
        entry(3, 10),
        external_entry(4, 24 * KB),
        external_entry(5, KB),
        external_entry(6, MB),
        entry(7, 10),
        external_entry(8, 40 * KB),
        external_entry(9, 40 * KB),
        entry(10, 10),
    ];
    let stub = with_payloads(all, &[]);
    let mut r = fetcher(&stub, config()).with_payload_prefix(b"re:x:{t}:"[..].into());
    assert!(matches!(
        read_once(&mut r).unwrap(),
        FetchResult::Entries { .. }
    ));
    assert!(!r.is_ready() && r.needs_payload(0));
    assert_eq!(deliveries(&mut r), ["12x4", "5", "6x", "8", "9x"]);
    assert!(r.is_ready());
    assert!(
        r.arena.capacity() < MB + 128 * KB,
        "the arena must hold only one fetch"
    );
    let requests = stub
        .received()
        .iter()
        .filter(|s| s.name() == "GETRANGE")
        .count();
    assert_eq!(requests, 7, "each payload must be fetched once");
    assert_eq!(read_once(&mut r).unwrap(), FetchResult::Empty);
    assert!(r.is_ready());
    for _ in 0..=SHRINK_AFTER_REPLIES {
        read_once(&mut r).unwrap();
    }
    assert_eq!(
        r.arena.capacity(),
        r.config.arena_bytes(),
        "the arena must shrink"
    );
}

#[test]
fn missing_payload_does_not_affect_other_messages() {
    let all = (1..=6).map(|n| external_entry(n, 2000)).collect();
    let stub = with_payloads(all, &[1, 4, 6]);
    let mut r = fetcher(&stub, config()).with_payload_prefix(b"re:x:{t}:"[..].into());
    read_once(&mut r).unwrap();
    assert_eq!(deliveries(&mut r), ["-", "23", "-", "5", "-"]);
}

#[test]
fn invalid_payload_reply_fails_and_can_be_retried() {
    let entries = vec![external_entry(1, 2000)];
    let calls = AtomicUsize::new(0);
    let stub = Stub::start(move |args, _| match &args[0][..] {
        b"XREAD" => StubResponse::Reply(read(&entries, args)),
        b"GETRANGE" => match calls.fetch_add(1, Ordering::Relaxed) {
            0 => StubResponse::Bytes(b"$99999999\r\nx".to_vec()),
            1 => StubResponse::Reply(Reply::Array(vec![Reply::bulk("x")])),
            2 => StubResponse::Bytes(b"-LOADING wait\r\n".to_vec()),
            3 => StubResponse::Half([&b"$2000\r\n"[..], &[b'x'; 2000]].concat()),
            _ => StubResponse::Reply(Reply::bulk([b'1'; 2000])),
        },
        _ => StubResponse::Default,
    })
    .unwrap();
    let mut r = fetcher(&stub, config()).with_payload_prefix(b"re:x:{t}:"[..].into());
    read_once(&mut r).unwrap();
    let mut failed = Vec::new();
    while let Err(e) = r.fetch_payloads(0) {
        assert!(e.to_string().contains("external payload"), "{e}");
        if !e.is_connection_reusable() {
            r.disconnect();
            r.connect().unwrap();
        }
        failed.push(e.kind());
    }
    let expected = [
        ErrorKind::Protocol,
        ErrorKind::Protocol,
        ErrorKind::Server,
        ErrorKind::Io,
    ];
    assert_eq!(failed, expected);
    assert_eq!(deliveries(&mut r), ["1"]);
}
