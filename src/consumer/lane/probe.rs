//! Queries the counters of an idle lane's stream. While they are unchanged, there is no new gap.

use super::{control::Control, fetcher::Fetcher};
use crate::{commands::StreamInfo, error::Result};

/// Returns the stream's counters and the size of the reply. There are no counters if the stream is
/// missing or the server rejects the query. No read may be outstanding.
#[cold]
pub(crate) fn probe_stream(
    fetcher: &mut Fetcher,
    control: &Control,
) -> Result<(Option<StreamInfo>, usize)> {
    let encode = |out: &mut Vec<u8>| {
        StreamInfo::encode_request(out, control.key());
        1
    };
    let (mut info, mut kept_bytes) = (None, 0);
    let dropped_bytes = fetcher
        .connection("check the stream")?
        .exchange_without_long_strings(control.config().read.slack, encode, |_, reply| {
            info = StreamInfo::from_reply(reply.bytes()).ok().flatten();
            kept_bytes = reply.bytes().len();
            Ok(())
        })
        .map_err(|e| fetcher.with_context(e))?;
    Ok((info, kept_bytes + dropped_bytes))
}
