//! Queries the counters of an idle lane's stream. While they are unchanged, there is no new gap.

use super::{control::Control, fetcher::Fetcher};
use crate::{commands::StreamInfo, error::Result, net::ElidingReader};

/// Returns `None` if the stream is missing or the server rejects the query. No read may be outstanding.
#[cold]
pub(crate) fn probe_stream(
    fetcher: &mut Fetcher,
    control: &Control,
    replies: &mut ElidingReader,
) -> Result<Option<StreamInfo>> {
    let (connection, (request, _)) = fetcher.connection_with_buffers("check the stream")?;
    request.clear();
    StreamInfo::encode_request(request, control.key());
    let mut info = None;
    replies
        .exchange(
            connection,
            request,
            1,
            control.config().read.slack,
            |_, reply| {
                info = StreamInfo::from_reply(reply).ok().flatten();
            },
        )
        .map_err(|e| fetcher.with_context(e))?;
    Ok(info)
}
