//! Typed Redis commands and their replies.

mod scan;
mod stream_info;
mod xinfo;
mod xtrim;

pub(crate) use self::{
    scan::scan,
    stream_info::{StreamInfo, last_entry},
    xinfo::{GroupInfo, MemberInfo, parse_groups, parse_members},
    xtrim::{TrimOptions, TrimStrategy, has_holes, trim, trim_oldest},
};
