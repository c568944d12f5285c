use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::{
    config::ConsumerSettings,
    consumer::lane::read::{batch::SHRINK_AFTER_REPLIES, payloads::FirstMessage},
    message::{Arena, ArenaPool, BodyLocation},
    testing::{
        Reply,
        stub::{Stub, StubResponse},
    },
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

fn settings() -> ConsumerSettings {
    let settings = ConsumerSettings::new("t").batch_bytes(64 * 1024);
    settings
        .block_timeout(Duration::from_millis(10))
        .read_timeout(LONG)
}

/// A fetcher and the batch that it fills.
struct Rig {
    fetcher: Fetcher,
    io: LaneIo,
    batch: FetchedBatch,
}

fn fetcher(stub: &Stub, settings: ConsumerSettings) -> Rig {
    limited_fetcher(stub, settings, 64 * MB)
}

fn limited_fetcher(stub: &Stub, settings: ConsumerSettings, max_entry_bytes: usize) -> Rig {
    let env = Arc::new(ConsumerEnv {
        max_entry_bytes,
        ..ConsumerEnv::for_test(&stub.url(), settings)
    });
    let io = LaneIo::new(&env, &env.target, "fetcher".into(), Arc::default());

    Rig {
        fetcher: Fetcher::new(&env, &io, b"s"[..].into(), Some(0), Arc::default()),
        io,
        batch: FetchedBatch::new(&env, &ArenaPool::new(env.arena_bytes())),
    }
}

impl Rig {
    /// Receives the replies to `before` pipelined commands and to the read.
    fn receive(&mut self, before: usize) -> Result<FetchResult> {
        self.fetcher
            .receive(&mut self.io, &mut self.batch, before, Some(b"p"), |_, _| {
                Ok(())
            })
    }

    fn fetch_payloads(&mut self, start: usize) -> Result<()> {
        let first = FirstMessage {
            index: start,
            partition: 0,
            is_skipped: false,
        };
        self.batch.fetch_payloads(&mut self.io, b"re:x:{t}:", first)
    }
}

/// Reads once and, like a lane, disconnects on error.
fn read_once(r: &mut Rig) -> Result<FetchResult> {
    if !r.io.is_connected() {
        r.io.connect()?;
    }
    let fetched = r
        .fetcher
        .request(&mut r.io, false, |_| {})
        .and_then(|()| r.receive(0));
    fetched.inspect_err(|_| r.io.disconnect())
}

fn ids(r: &Rig) -> Vec<u64> {
    r.batch
        .records()
        .iter()
        .map(|record| record.id.ms())
        .collect()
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
    let mut r = fetcher(&stub, settings());
    assert_eq!(
        read_once(&mut r).unwrap(),
        FetchResult::Entries { full: false }
    );
    let first = ids(&r);
    assert!((2..16).contains(&first.len()), "{first:?}");
    assert_eq!(r.fetcher.cursor.id().ms(), first.len() as u64);
    assert!(r.batch.records().iter().all(|r| r.body.len == 100_000));
    assert!(
        !r.io.is_connected() && !r.io.is_outstanding(),
        "the rest of the reply must be discarded"
    );

    let mut all = first;
    while let FetchResult::Entries { .. } = read_once(&mut r).unwrap() {
        all.extend(ids(&r));
        assert!(r.batch.arena.capacity() <= r.fetcher.max_reply_bytes());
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
    let mut r = fetcher(&stub, settings());
    read_once(&mut r).unwrap();
    assert_eq!(
        (ids(&r), r.io.is_connected()),
        (vec![1], false),
        "complete entries must be returned first"
    );

    let before = r.batch.arena.capacity();
    read_once(&mut r).unwrap();
    assert_eq!(
        (ids(&r), r.batch.records()[0].body.len as usize),
        (vec![2], big)
    );
    let grown = r.batch.arena.capacity();
    assert!(
        before <= r.fetcher.max_reply_bytes() && grown > big && grown < big + big / 3,
        "{grown}"
    );

    let mut idle = 0;
    while r.batch.arena.capacity() > r.fetcher.env.arena_bytes() {
        assert_eq!(
            r.batch.arena.capacity(),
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
    let mut r = fetcher(&stub, settings());
    let mut grown = 0;
    while r.batch.arena.capacity() < 40 * MB {
        let room = r.batch.arena.unfilled().len();
        r.batch.arena.advance(room);
        // An unterminated line only asks for one more byte.
        let need = r.batch.arena.received().len() + 1;
        assert!(!r.fetcher.reserve_or_truncate(&mut r.batch, need).unwrap());
        grown += 1;
    }
    assert!(grown < 30, "grown {grown} times");
}

#[test]
fn oversized_entry_error_names_its_id() {
    let stub = serving(vec![entry(5, 10), entry(6, 3 * MB)]);
    let limit = 2 * MB;
    let mut r = limited_fetcher(&stub, settings(), limit);
    read_once(&mut r).unwrap();
    assert_eq!(ids(&r), [5]);

    for _ in 0..2 {
        let e = read_once(&mut r).unwrap_err();
        assert_eq!((e.kind(), e.key()), (ErrorKind::TooLarge, Some("s")));
        let text = e.to_string();
        for part in [
            "message 6-0 ",
            "6-0 --partition 0",
            "max_message_bytes",
            &limit.to_string(),
            &stub.addr().to_string(),
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        assert_eq!(r.fetcher.cursor.id(), StreamId::new(5, 0));
    }
}

#[test]
fn reads_message_of_maximum_size() {
    let limit = 2 * MB;
    let stub = serving(vec![entry(1, limit)]);
    let mut r = limited_fetcher(&stub, settings(), limit);
    read_once(&mut r).unwrap();
    assert_eq!(r.batch.records()[0].body.len as usize, limit);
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
    let mut r = fetcher(&stub, settings().batch_size(3 * 16));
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
    let mut r = fetcher(&stub, settings().batch_size(1));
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
    let mut r = fetcher(&stub, settings());
    r.io.connect().unwrap();

    let request = |r: &mut Rig| {
        r.fetcher
            .request(&mut r.io, false, |_| {})
            .and_then(|()| r.receive(0))
    };
    let e = request(&mut r).unwrap_err();
    assert_eq!(
        (e.kind(), e.server_code(), e.key()),
        (ErrorKind::Server, Some("LOADING"), Some("s"))
    );
    assert!(!r.io.is_outstanding());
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
    let mut r = fetcher(&stub, settings());
    r.io.connect().unwrap();
    let mut before = Vec::new();
    resp::encode_command(&mut before, &[b"PING"]);
    resp::encode_command(&mut before, &[b"CLIENT", b"ID"]);
    r.fetcher
        .request(&mut r.io, false, |out| out.extend_from_slice(&before))
        .unwrap();
    r.receive(2).unwrap();
    assert_eq!(ids(&r), [1]);

    resp::encode_command(&mut before, &[b"UNHEARD-OF"]);
    r.fetcher
        .request(&mut r.io, false, |out| out.extend_from_slice(&before))
        .unwrap();
    let e = r.receive(3).unwrap_err();
    assert!(
        e.kind() == ErrorKind::Server && e.to_string().contains("UNHEARD-OF"),
        "{e}"
    );
    assert!(r.io.is_outstanding(), "the read must still be outstanding");
    assert_eq!(r.fetcher.cursor.id(), StreamId::new(1, 0));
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

    let slow = settings()
        .block_timeout(LONG)
        .read_timeout(Duration::from_millis(200));
    let mut r = fetcher(&stub, slow.batch_bytes(4 * MB as u32));
    r.batch.arena = Arena::with_capacity(64 * 1024); // Forces several receives.
    r.io.connect().unwrap();

    let mut before = Vec::new();
    resp::encode_command(&mut before, &[b"PING"]);
    r.fetcher
        .request(&mut r.io, false, |out| out.extend_from_slice(&before))
        .unwrap();
    r.receive(1).unwrap();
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
    let mut r = fetcher(&stub, settings().read_timeout(Duration::from_millis(200)));
    for kind in [ErrorKind::Timeout, ErrorKind::Io] {
        let e = read_once(&mut r).unwrap_err();
        assert_eq!((e.kind(), e.key()), (kind, Some("s")), "{e}");
        assert_eq!(r.fetcher.cursor.id(), StreamId::MIN);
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
fn deliveries(r: &mut Rig) -> Vec<String> {
    let mut start = 0;
    let mut all = Vec::new();
    while start < r.batch.records().len() {
        if r.batch.needs_payload(start) {
            r.fetch_payloads(start).unwrap();
        }

        let records = r.batch.ready_from(start);
        let first_bytes = records.iter().map(|record| match record.location {
            BodyLocation::InArena => {
                let body = record.body.of(r.batch.bytes());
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
    let mut r = fetcher(&stub, settings());
    assert!(matches!(
        read_once(&mut r).unwrap(),
        FetchResult::Entries { .. }
    ));
    assert!(!r.batch.is_ready() && r.batch.needs_payload(0));
    assert_eq!(deliveries(&mut r), ["12x4", "5", "6x", "8", "9x"]);
    assert!(r.batch.is_ready());
    assert!(
        r.batch.arena.capacity() < MB + 128 * KB,
        "the arena must hold only one fetch"
    );

    let requests = stub
        .received()
        .iter()
        .filter(|s| s.name() == "GETRANGE")
        .count();
    assert_eq!(requests, 7, "each payload must be fetched once");
    assert_eq!(read_once(&mut r).unwrap(), FetchResult::Empty);
    assert!(r.batch.is_ready());

    for _ in 0..=SHRINK_AFTER_REPLIES {
        read_once(&mut r).unwrap();
    }
    assert_eq!(
        r.batch.arena.capacity(),
        r.fetcher.env.arena_bytes(),
        "the arena must shrink"
    );
}

#[test]
fn missing_payload_does_not_affect_other_messages() {
    let all = (1..=6).map(|n| external_entry(n, 2000)).collect();
    let stub = with_payloads(all, &[1, 4, 6]);
    let mut r = fetcher(&stub, settings());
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
    let mut r = fetcher(&stub, settings());
    read_once(&mut r).unwrap();

    let mut failed = Vec::new();
    while let Err(e) = r.fetch_payloads(0) {
        assert!(e.to_string().contains("external payload"), "{e}");
        if !e.is_connection_reusable() {
            r.io.disconnect();
            r.io.connect().unwrap();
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
