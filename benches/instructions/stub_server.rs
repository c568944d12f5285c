//! A stub server. `XREAD` always returns a full batch of identical messages after the requested ID,
//! and `XADD` returns increasing IDs, also in a transaction. Other commands are forwarded to Redis.

use std::{
    io::{Read, Write},
    os::unix::net::{UnixListener, UnixStream},
    thread,
};

use streamlane::testing::{Client, Reply};

use crate::{
    BenchResult,
    paths::{KEY, TYPE, body_of},
};

/// Serves until this process is killed.
pub(crate) fn serve(socket: &str, upstream: &str) -> BenchResult<()> {
    for connection in UnixListener::bind(socket)?.incoming() {
        let connection = connection?;
        let upstream = upstream.to_owned();
        // The thread exits when its client disconnects.
        thread::spawn(move || serve_connection(connection, &upstream));
    }
    Ok(())
}

fn serve_connection(mut connection: UnixStream, upstream: &str) -> BenchResult<()> {
    let mut upstream = Client::connect_unix(upstream)?;
    let mut input = vec![0; 1 << 20];
    let mut filled = 0;
    let mut out = Vec::new();

    let mut appended = 0;
    // The number of commands in the open transaction.
    let mut queued = None;
    loop {
        match connection.read(&mut input[filled..])? {
            0 => return Ok(()),
            n => filled += n,
        }

        let mut at = 0;
        while let Some((args, end)) = command(&input[..filled], at) {
            match args[0] {
                // A read of wake-ups waits, and never gets an entry.
                b"XREAD" if args.iter().any(|arg| arg.starts_with(b"re:w:")) => {}
                b"XREAD" => batch(&args, &mut out)?,
                b"MULTI" => {
                    queued = Some(0);
                    out.extend(b"+OK\r\n");
                }
                b"XADD" if queued.is_some() => {
                    queued = queued.map(|n| n + 1);
                    out.extend(b"+QUEUED\r\n");
                }
                b"XADD" | b"EXEC" => {
                    if let Some(n) = queued {
                        write!(out, "*{n}\r\n")?;
                    }
                    for _ in 0..queued.take().unwrap_or(1) {
                        appended += 1;
                        write!(out, "$20\r\n1700000000000-{appended:06}\r\n")?;
                    }
                }
                _ => match upstream.command(&args) {
                    Ok(reply) => out.extend(reply.to_bytes()),
                    Err(error) => out.extend(Reply::Error(error.to_string()).to_bytes()),
                },
            }
            at = end;
        }

        input.copy_within(at..filled, 0);
        filled -= at;
        connection.write_all(&out)?;
        out.clear();
    }
}

/// Parses the command at `at`, returning its arguments and end offset if it is complete.
fn command(bytes: &[u8], at: usize) -> Option<(Vec<&[u8]>, usize)> {
    let (n, mut at) = number(bytes, at)?;
    let mut args = Vec::with_capacity(n);
    for _ in 0..n {
        let (len, text) = number(bytes, at)?;
        args.push(bytes.get(text..text + len)?);
        at = text + len + 2;
    }
    (at <= bytes.len()).then_some((args, at))
}

/// Parses the RESP header at `at`. Returns its integer and the offset after it.
fn number(bytes: &[u8], at: usize) -> Option<(usize, usize)> {
    let rest = bytes.get(at + 1..)?;
    let len = rest.windows(2).position(|w| w == b"\r\n")?;
    let digits = std::str::from_utf8(&rest[..len]).ok()?;
    Some((digits.parse().ok()?, at + 1 + len + 2))
}

/// Writes an `XREAD` reply with `COUNT` entries.
fn batch(args: &[&[u8]], out: &mut Vec<u8>) -> BenchResult<()> {
    let after = |word: &[u8]| args.iter().position(|w| *w == word).map(|i| args[i + 1]);
    let count = after(b"COUNT").ok_or("no COUNT")?;
    let count: u64 = std::str::from_utf8(count)?.parse()?;
    let key = args[args.len() - 2];
    let cursor = args[args.len() - 1];
    let cursor = std::str::from_utf8(cursor)?;
    let (_, last) = cursor.split_once('-').ok_or("no id")?;
    let last: u64 = last.parse()?;
    let body = body_of(key);
    write!(out, "*1\r\n*2\r\n${}\r\n", key.len())?;
    out.extend_from_slice(key);
    write!(out, "\r\n*{count}\r\n")?;

    for n in last + 1..=last + count {
        // Use IDs of realistic length.
        let id = format!("1700000000000-{n}");
        write!(out, "*2\r\n${}\r\n{id}\r\n*6\r\n", id.len())?;
        for word in [b"b", body, b"t", TYPE.as_bytes(), b"k", KEY] {
            write!(out, "${}\r\n", word.len())?;
            out.extend_from_slice(word);
            out.extend_from_slice(b"\r\n");
        }
    }

    Ok(())
}
