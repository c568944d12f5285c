//! The Redis protocol, without I/O: `encoder` writes commands, `parser` parses values in place, and
//! `reader` splits received bytes into complete `reply`s.
//!
//! The hot paths do not use the parser of the `redis` crate, because its owned values take several allocations per
//! message. Lanes record offsets into the arena instead. Infrequent commands still use that crate's types.

mod encoder;
mod parser;
mod reader;
mod reply;
#[cfg(test)]
mod tests;

#[cfg(any(test, all(fuzzing, feature = "fuzz-targets")))]
pub(crate) use self::parser::value_end;
pub(crate) use self::{
    encoder::{
        arg, arg_joined, arg_number, arg_with, command, encode_command, number_pair, pair, wrap_arg,
    },
    parser::{ByteRange, Cursor, Head, ParseError, ParseResult},
    reader::{ReadError, ReplyReader},
    reply::{RawReply, error_text, invalid_reply},
};
