//! The body of a record, and the per-thread pool of buffers for JSON bodies and replies.

use std::{borrow::Cow, cell::RefCell, mem, ops::Deref};

use serde::Serialize;

use crate::{
    error::Result,
    message::encode::{JsonEncoder, append_body},
};

/// The limit for the total capacity of a thread's unused buffers.
const MAX_RETAINED_BYTES: usize = 1024 * 1024;

thread_local! {
    static POOL: RefCell<BufferPool> = RefCell::default();
}

#[derive(Default)]
struct BufferPool {
    buffers: Vec<Vec<u8>>,
    capacity: usize,
}

#[derive(Clone)]
pub(crate) enum Body<'a> {
    Bytes(Cow<'a, [u8]>),
    Json(PooledBuffer),
}

impl Body<'_> {
    pub(super) fn json<V: Serialize + ?Sized>(value: &V) -> Result<Self> {
        let mut buffer = PooledBuffer::take();
        append_body(&JsonEncoder, value, &mut buffer.0)?;
        Ok(Self::Json(buffer))
    }

    pub(super) fn into_owned(self) -> Body<'static> {
        match self {
            Self::Bytes(bytes) => Body::Bytes(bytes.into_owned().into()),
            Self::Json(buffer) => Body::Json(buffer),
        }
    }
}

impl Deref for Body<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Json(buffer) => &buffer.0,
        }
    }
}

/// A buffer that returns to the pool of the thread that drops it. The pool is unavailable during thread exit.
#[derive(Clone, Default)]
pub(crate) struct PooledBuffer(pub(crate) Vec<u8>);

impl PooledBuffer {
    pub(crate) fn take() -> Self {
        let buffer = POOL.try_with(|pool| {
            let mut pool = pool.borrow_mut();
            let buffer = pool.buffers.pop().unwrap_or_default();
            pool.capacity -= buffer.capacity();
            buffer
        });
        Self(buffer.unwrap_or_default())
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let _ = POOL.try_with(|pool| {
            let mut pool = pool.borrow_mut();
            let capacity = self.0.capacity();
            if capacity > 0 && pool.capacity + capacity <= MAX_RETAINED_BYTES {
                self.0.clear();
                pool.capacity += capacity;
                pool.buffers.push(mem::take(&mut self.0));
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_kept_up_to_the_limit() {
        for (len, count, kept) in [(1000, 3, 3), (300_000, 5, 1), (MAX_RETAINED_BYTES, 1, 0)] {
            let text = "x".repeat(len);
            let bodies: Vec<_> = (0..count).map(|_| Body::json(&text).unwrap()).collect();
            assert!(bodies.iter().all(|body| body.len() == len + 2));
            drop(bodies);
            assert_eq!(POOL.take().buffers.len(), kept, "{len}");
        }
    }
}
