//! Reusable receive buffers.

use std::sync::Arc;

use crate::{base::lock::Mutex, wire::resp::ByteRange};

/// Offsets into an arena are 32 bits wide.
const MAX_BYTES: usize = u32::MAX as usize;

/// A lane's receive buffer. Received bytes are not modified until it is cleared.
#[derive(Debug)]
pub(crate) struct Arena {
    bytes: Vec<u8>,
    filled: usize,
}

impl Arena {
    /// Allocates `bytes` bytes. Untouched pages use no physical memory.
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self {
            bytes: vec![0; bytes],
            filled: 0,
        }
    }

    pub(crate) fn received(&self) -> &[u8] {
        &self.bytes[..self.filled]
    }

    /// Returns the unfilled part of the buffer.
    pub(crate) fn unfilled(&mut self) -> &mut [u8] {
        &mut self.bytes[self.filled..]
    }

    /// Marks `n` more bytes as received.
    pub(crate) fn advance(&mut self, n: usize) {
        self.filled += n;
        debug_assert!(self.filled <= self.bytes.len());
    }

    pub(crate) fn capacity(&self) -> usize {
        self.bytes.len()
    }

    /// Grows the buffer to at least `bytes`. Returns `false` if that exceeds the maximum size.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> bool {
        if bytes > MAX_BYTES {
            return false;
        }
        if bytes > self.bytes.len() {
            // A new zeroed allocation is mapped lazily, whereas `resize` would touch every page.
            let mut grown = vec![0; bytes];
            grown[..self.filled].copy_from_slice(self.received());
            self.bytes = grown;
        }
        true
    }

    /// Appends up to `max` bytes. `write` receives the contents and the space for them, and returns their number.
    pub(crate) fn append_with(
        &mut self,
        max: usize,
        write: impl FnOnce(&[u8], &mut [u8]) -> Option<usize>,
    ) -> Option<ByteRange> {
        let at = self.filled;
        if self.capacity() < at + max && !self.grow_to(at + max + at / 4) {
            return None;
        }

        let (received, unfilled) = self.bytes.split_at_mut(at);
        let len = write(received, &mut unfilled[..max])?;
        self.advance(len);
        Some(ByteRange {
            at: at as u32,
            len: len as u32,
        })
    }

    /// Like [`clear`](Self::clear), but keeps a prefix.
    pub(crate) fn truncate(&mut self, len: usize) {
        if cfg!(debug_assertions) {
            self.bytes[len..self.filled].fill(POISON);
        }
        self.filled = len;
    }

    /// Discards the contents. Debug builds overwrite them to expose stale offsets.
    pub(crate) fn clear(&mut self) {
        self.truncate(0);
    }

    /// Releases excess memory. The arena must be empty.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        debug_assert_eq!(self.filled, 0);
        if self.bytes.len() > bytes {
            self.bytes = vec![0; bytes];
        }
    }
}

const POISON: u8 = 0xDB;

/// Reuses arenas across a consumer's lanes.
#[derive(Clone, Debug)]
pub(crate) struct ArenaPool {
    spare: Arc<Mutex<Vec<Arena>>>,
    bytes: usize,
}

impl ArenaPool {
    pub(crate) fn new(bytes: usize) -> Self {
        Self {
            spare: Arc::default(),
            bytes,
        }
    }

    pub(crate) fn take(&self) -> Arena {
        let spare = self.spare.lock().pop();
        spare.unwrap_or_else(|| Arena::with_capacity(self.bytes))
    }

    pub(crate) fn put(&self, mut arena: Arena) {
        arena.clear();
        arena.shrink_to(self.bytes);
        self.spare.lock().push(arena);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receive(a: &mut Arena, bytes: &[u8]) {
        a.unfilled()[..bytes.len()].copy_from_slice(bytes);
        a.advance(bytes.len());
    }

    #[test]
    fn growing_preserves_contents() {
        let mut a = Arena::with_capacity(4);
        receive(&mut a, b"abcd");
        assert!(a.unfilled().is_empty());
        assert!(a.grow_to(8));
        receive(&mut a, b"efgh");
        assert_eq!(a.received(), b"abcdefgh");
        assert!(!a.grow_to(MAX_BYTES + 1));
    }

    #[test]
    fn cleared_bytes_are_poisoned_in_debug_builds() {
        let mut a = Arena::with_capacity(4);
        receive(&mut a, b"abcd");
        a.clear();
        assert!(a.received().is_empty());
        assert_eq!(
            a.unfilled(),
            if cfg!(debug_assertions) {
                [POISON; 4]
            } else {
                *b"abcd"
            }
        );
    }

    #[test]
    fn pooled_arena_is_reused_at_original_size() {
        let pool = ArenaPool::new(16);
        let mut a = pool.take();
        a.grow_to(1000);
        receive(&mut a, b"x");
        pool.put(a);
        let a = pool.take();
        assert_eq!((a.capacity(), a.received().len()), (16, 0));
        assert!(pool.spare.lock().is_empty());
    }
}
