//! The Redis protocol, without I/O: `encoder` writes commands, `parser` parses values in place, and
//! `reader` splits received bytes into complete `reply`s.

mod encoder;
mod parser;
mod reader;
mod reply;
#[cfg(test)]
mod tests;

#[cfg(any(test, fuzzing))]
pub(crate) use self::parser::value_end;
pub(crate) use self::{
    encoder::{arg, arg_joined, arg_number, command, encode_command, number_pair, pair, wrap_arg},
    parser::{ByteRange, Cursor, Head, ParseError, ParseResult},
    reader::{ReadError, ReplyReader},
    reply::{Reply, error_text, invalid_reply},
};
