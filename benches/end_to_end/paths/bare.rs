//! Does the job of each write path with the fewest commands. Each message is encoded when it is sent.
//!
//! These writers have no back pressure, and do not undo a script or a transaction that fails half way.

use std::fmt::NumBuffer;

use super::{BATCH, HOUR, Pace, Run, SOURCE, TOPIC};
use crate::{
    BenchResult, KEY, TYPE,
    baseline::{RawConnection, Request, Span, push_command, stream},
    packed::Tick,
};

/// The default of a consumer.
const READ_COUNT: u32 = 100;
/// The size of a packed entry before compression.
const PACKED_BYTES: usize = 32 * 1024;

const DEDUPLICATE: &str = "local id = redis.call('GET', KEYS[2])
    if id then return id end
    id = redis.call('XADD', KEYS[1], '*', 'b', ARGV[1], 't', ARGV[2], 'k', ARGV[3])
    redis.call('SET', KEYS[2], id, 'EX', ARGV[4])
    return id";

const APPEND_EVENT: &str =
    "if redis.call('XLEN', KEYS[2]) ~= tonumber(ARGV[4]) then return redis.error_reply('conflict') end
    redis.call('XADD', KEYS[2], '*', 'b', ARGV[1], 't', ARGV[2])
    return redis.call('XADD', KEYS[1], '*', 'b', ARGV[1], 't', ARGV[2], 'k', ARGV[3])";

/// A connection, and the request that is being encoded.
struct Writer {
    connection: RawConnection,
    stream: String,
    request: Vec<u8>,
    /// The number of lines in the replies to `request`.
    reply_lines: usize,
    has_sent: bool,
}

impl Writer {
    fn new(run: &Run<'_>) -> BenchResult<Self> {
        Ok(Self {
            connection: run.bench.connect()?,
            stream: stream(TOPIC),
            request: Vec::new(),
            reply_lines: 0,
            has_sent: false,
        })
    }

    /// Adds a command whose reply has one line.
    fn command(&mut self, args: &[&[u8]]) {
        push_command(&mut self.request, args);
        self.reply_lines += 1;
    }

    fn xadd(&mut self, key: &[u8], body: &[u8]) {
        let (stream, kind) = (self.stream.as_bytes(), TYPE.as_bytes());
        let args: [&[u8]; 9] = [b"XADD", stream, b"*", b"b", body, b"t", kind, b"k", key];
        push_command(&mut self.request, &args);
        self.reply_lines += 2;
    }

    /// Adds a call of a script that returns an ID.
    fn script(&mut self, sha: &str, state_key: &[u8], key: &[u8], body: &[u8], last: &[u8]) {
        let (sha, stream, kind) = (sha.as_bytes(), self.stream.as_bytes(), TYPE.as_bytes());
        let args: [&[u8]; 9] = [
            b"EVALSHA", sha, b"2", stream, state_key, body, kind, key, last,
        ];
        push_command(&mut self.request, &args);
        self.reply_lines += 2;
    }

    /// Wraps the `count` commands that `add` adds in `MULTI` and `EXEC`.
    fn atomic(&mut self, count: usize, add: impl FnOnce(&mut Self)) {
        self.command(&[b"MULTI"]);
        add(self);
        self.command(&[b"EXEC"]);
        self.reply_lines += count; // Each is first answered with `QUEUED`.
    }

    /// Sends the request and receives its replies. Only those of the first request are checked for errors.
    fn send(&mut self) -> BenchResult<()> {
        self.connection.send(&self.request)?;
        if self.has_sent {
            self.connection.lines(self.reply_lines)?;
        } else {
            self.connection.lines_ending_with(self.reply_lines, b"")?;
        }

        self.has_sent = true;
        self.request.clear();
        self.reply_lines = 0;
        Ok(())
    }
}

fn load_script(run: &Run<'_>, source: &str) -> BenchResult<String> {
    let sha = run.bench.server.command(&["SCRIPT", "LOAD", source])?;
    Ok(sha.text())
}

/// Times one request for each message. `encode` also gets the number of earlier messages, in decimal.
fn time_each(
    run: &Run<'_>,
    mut encode: impl FnMut(&mut Writer, &[u8], &[u8], &[u8]),
) -> BenchResult<Vec<f64>> {
    let mut writer = Writer::new(run)?;
    let mut digits = NumBuffer::new();
    run.time(1, |step| {
        let (key, body) = &run.messages[step.messages.start];
        let number = step.number.format_into(&mut digits);
        encode(&mut writer, key.as_bytes(), body, number.as_bytes());
        writer.send()
    })
}

fn time_batches(
    run: &Run<'_>,
    mut encode: impl FnMut(&mut Writer, &[Tick]),
) -> BenchResult<Vec<f64>> {
    let mut writer = Writer::new(run)?;
    run.time(BATCH, |step| {
        encode(&mut writer, &run.messages[step.messages]);
        writer.send()
    })
}

pub(super) fn blocking(run: &Run<'_>) -> BenchResult<Vec<f64>> {
    time_each(run, |writer, key, body, _| writer.xadd(key, body))
}

pub(super) fn deduplicated(run: &Run<'_>) -> BenchResult<Vec<f64>> {
    let sha = load_script(run, DEDUPLICATE)?;
    let ttl = HOUR.as_secs().to_string();
    time_each(run, |writer, key, body, number| {
        writer.script(&sha, number, key, body, ttl.as_bytes());
    })
}

pub(super) fn pipeline(run: &Run<'_>) -> BenchResult<Vec<f64>> {
    time_batches(run, |writer, messages| {
        for (key, body) in messages {
            writer.xadd(key.as_bytes(), body);
        }
    })
}

/// Joins the messages with their lengths, and compresses them with LZ4.
pub(super) fn packed(run: &Run<'_>) -> BenchResult<Vec<f64>> {
    let per_entry = PACKED_BYTES / run.messages[0].1.len();
    let mut joined = Vec::new();
    time_batches(run, |writer, messages| {
        for entry in messages.chunks(per_entry) {
            joined.clear();
            for (key, body) in entry {
                for field in [TYPE.as_bytes(), key.as_bytes(), body] {
                    joined.extend_from_slice(&(field.len() as u16).to_le_bytes());
                    joined.extend_from_slice(field);
                }
            }
            writer.xadd(b"", &lz4_flex::block::compress(&joined));
        }
    })
}

pub(super) fn delayed(run: &Run<'_>) -> BenchResult<Vec<f64>> {
    time_each(run, |writer, _, body, number| {
        writer.atomic(2, |writer| {
            writer.command(&[b"HSET", b"items", number, body]);
            writer.command(&[b"ZADD", b"due", number, number]);
        });
    })
}

pub(super) fn outbox(run: &Run<'_>) -> BenchResult<Vec<f64>> {
    time_each(run, |writer, key, body, _| {
        writer.atomic(2, |writer| {
            writer.command(&[b"INCR", b"count"]);
            writer.xadd(key, body);
        });
    })
}

pub(super) fn event_store(run: &Run<'_>) -> BenchResult<Vec<f64>> {
    let sha = load_script(run, APPEND_EVENT)?;
    time_each(run, |writer, key, body, version| {
        writer.script(&sha, b"events", key, body, version);
    })
}

/// Forwards each message with a dedupe marker, before it handles the next.
pub(super) fn forwarder(run: &Run<'_>) -> BenchResult<Vec<f64>> {
    let sha = load_script(run, DEDUPLICATE)?;
    let ttl = HOUR.as_secs().to_string();
    let mut number = 0_u64;
    let mut digits = NumBuffer::new();
    consume(run, Pace::PerMessage, |writer, reader, spans, _| {
        for span in spans {
            number += 1;
            let marker = number.format_into(&mut digits).as_bytes();
            writer.script(&sha, marker, KEY, reader.body(*span), ttl.as_bytes());
            writer.send()?;
        }
        Ok(())
    })
}

/// Commits the outputs of a batch together with its position.
pub(super) fn transactional(run: &Run<'_>) -> BenchResult<Vec<f64>> {
    consume(run, Pace::PerBatch, |writer, reader, spans, position| {
        writer.atomic(spans.len() + 1, |writer| {
            for span in spans {
                writer.xadd(KEY, reader.body(*span));
            }
            writer.command(&[b"SET", b"position", position]);
        });
        writer.send()
    })
}

/// Reads the source, and calls `handle` with the bodies and the last ID of each batch.
fn consume(
    run: &Run<'_>,
    pace: Pace,
    mut handle: impl FnMut(&mut Writer, &mut RawConnection, &[Span], &[u8]) -> BenchResult<()>,
) -> BenchResult<Vec<f64>> {
    let mut writer = Writer::new(run)?;
    let mut reader = run.bench.connect()?;
    let mut request = Request::new(&stream(SOURCE), READ_COUNT);
    let mut cursor = b"0-0".to_vec();
    let mut spans = Vec::new();

    run.time_handler(pace, |meter| {
        let mut meter = meter.lane(0);
        while meter.is_running() {
            reader.send(request.after(&cursor))?;
            if reader.index(&mut cursor, &mut spans)? == 0 {
                return Err("the stream ended early".into());
            }
            handle(&mut writer, &mut reader, &spans, &cursor)?;
            let bytes = spans.iter().map(|span| reader.body(*span).len()).sum();
            meter.add(spans.len(), bytes);
        }
        Ok(())
    })
}
