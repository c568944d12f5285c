//! Entry points for the fuzz targets, which `fuzz/README.md` lists. Each panics if a check fails.
//!
//! A target for a group of parsers gives its input to all of them, so a valid input is a real value.

pub(crate) mod messages;
pub(crate) mod replies;
pub(crate) mod stored;
pub(crate) mod url;
