//! The lane's connection, and the batches that it reads.

pub(super) mod batch;
pub(super) mod fetch_size;
pub(super) mod history;
pub(super) mod io;
pub(super) mod payloads;
pub(super) mod retry_metadata;
