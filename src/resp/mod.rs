//! The Redis protocol, without I/O: `encoder` writes commands, `parser` reads replies in place, and
//! `buffer` holds received bytes until they are parsed.

mod buffer;
mod encoder;
mod parser;
#[cfg(test)]
mod tests;

#[cfg(any(test, fuzzing))]
pub(crate) use self::parser::value_end;
pub(crate) use self::{
    buffer::ReadBuffer,
    encoder::{arg, arg_joined, arg_number, arg_with, command, encode_command, pair},
    parser::{ByteRange, Cursor, Head, ParseError, ParseResult},
};
