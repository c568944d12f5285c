//! Appends commands to a buffer in RESP format.

use std::fmt::NumBuffer;

/// Begins a command of `args` arguments, its name included.
#[inline(always)]
pub(crate) fn command(out: &mut Vec<u8>, args: usize) {
    write_header(out, b'*', args);
}

/// Adds one argument.
#[inline(always)]
pub(crate) fn arg(out: &mut Vec<u8>, bytes: &[u8]) {
    write_header(out, b'$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Turns the bytes from `start` into an argument, which follows those that `head` encodes.
pub(crate) fn wrap_arg(out: &mut Vec<u8>, start: usize, head: impl FnOnce(&mut Vec<u8>)) {
    let len = out.len() - start;
    head(out);
    write_header(out, b'$', len);
    out[start..].rotate_left(len);
    out.extend_from_slice(b"\r\n");
}

/// Adds a one-byte field name and its value.
#[inline(always)]
pub(crate) fn pair(out: &mut Vec<u8>, [name]: [u8; 1], value: &[u8]) {
    out.extend_from_slice(&[b'$', b'1', b'\r', b'\n', name, b'\r', b'\n']);
    arg(out, value);
}

/// Like [`pair`], for a decimal value.
#[inline]
pub(crate) fn number_pair(out: &mut Vec<u8>, name: [u8; 1], n: u64) {
    pair(out, name, n.format_into(&mut NumBuffer::new()).as_bytes());
}

/// Adds the concatenation of two slices as one argument.
pub(crate) fn arg_joined(out: &mut Vec<u8>, first: &[u8], then: &[u8]) {
    write_header(out, b'$', first.len() + then.len());
    out.extend_from_slice(first);
    out.extend_from_slice(then);
    out.extend_from_slice(b"\r\n");
}

/// Adds an argument of `len` bytes, which `write` appends.
#[inline]
pub(crate) fn arg_with(out: &mut Vec<u8>, len: usize, write: impl FnOnce(&mut Vec<u8>)) {
    write_header(out, b'$', len);
    write(out);
    out.extend_from_slice(b"\r\n");
}

#[inline]
pub(crate) fn arg_number(out: &mut Vec<u8>, n: u64) {
    arg(out, n.format_into(&mut NumBuffer::new()).as_bytes());
}

pub(crate) fn encode_command(out: &mut Vec<u8>, args: &[&[u8]]) {
    command(out, args.len());
    for a in args {
        arg(out, a);
    }
}

#[inline(always)]
fn write_header(out: &mut Vec<u8>, tag: u8, n: usize) {
    let digit = |unit: u16| b'0' + (n as u16 / unit % 10) as u8;
    match n {
        0..10 => out.extend_from_slice(&[tag, digit(1), b'\r', b'\n']),
        10..100 => out.extend_from_slice(&[tag, digit(10), digit(1), b'\r', b'\n']),
        100..1000 => out.extend_from_slice(&[tag, digit(100), digit(10), digit(1), b'\r', b'\n']),
        _ => write_long_header(out, tag, n),
    }
}

#[inline(never)]
fn write_long_header(out: &mut Vec<u8>, tag: u8, n: usize) {
    out.push(tag);
    out.extend_from_slice(n.format_into(&mut NumBuffer::new()).as_bytes());
    out.extend_from_slice(b"\r\n");
}
