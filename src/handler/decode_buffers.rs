//! Reusable scratch buffers for codecs.

/// One scratch buffer per message, from which its decoded value can borrow.
#[derive(Debug, Default)]
pub(super) struct DecodeBuffers {
    all: Vec<Vec<u8>>,
    /// Total capacity in bytes.
    capacity: usize,
    /// A decaying maximum of the bytes used per batch.
    recent_peak: usize,
}

impl DecodeBuffers {
    /// Capacity above this is kept only while recent batches need it.
    const MAX_RETAINED_BYTES: usize = 4 << 20;

    /// Returns one empty buffer per message. Call [`release`](Self::release) afterwards.
    pub(super) fn acquire(&mut self, messages: usize) -> &mut [Vec<u8>] {
        if self.all.len() < messages {
            self.all.resize_with(messages, Vec::new);
        }
        let buffers = &mut self.all[..messages];
        self.capacity -= buffers.iter().map(Vec::capacity).sum::<usize>();
        buffers
    }

    /// Clears the buffers, and frees them some time after a burst. Otherwise each would grow to the
    /// largest body ever seen.
    pub(super) fn release(&mut self, messages: usize) {
        let mut used = 0;
        for buffer in &mut self.all[..messages] {
            self.capacity += buffer.capacity();
            used += buffer.len();
            buffer.clear();
        }
        self.recent_peak = used.max(self.recent_peak - self.recent_peak / 64);
        if self.capacity > Self::MAX_RETAINED_BYTES.max(self.recent_peak.saturating_mul(4)) {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_reused_and_freed_after_burst() {
        let mut buffers = DecodeBuffers::default();
        let mut batch = |messages: usize, bytes: usize| {
            for buffer in buffers.acquire(messages) {
                assert!(buffer.is_empty());
                buffer.resize(bytes, 0);
            }
            buffers.release(messages);
            let capacity = buffers.all.iter().map(Vec::capacity).sum::<usize>();
            assert_eq!(buffers.capacity, capacity);
            capacity
        };

        for _ in 0..2 {
            assert!(
                batch(100, 100) < 100 * 200,
                "small batches should use little memory"
            );
            assert!(
                batch(1, 100) >= 100 * 100,
                "a smaller batch should not free buffers"
            );
        }

        for _ in 0..2 {
            assert!(
                batch(20, 1 << 20) >= 20 << 20,
                "large batches should keep their buffers"
            );
            assert!(
                batch(1, 100) >= 20 << 20,
                "one small batch should not free buffers"
            );
        }

        let capacity = (0..200).map(|_| batch(20, 100)).last();
        assert!(
            capacity.is_some_and(|capacity| capacity <= DecodeBuffers::MAX_RETAINED_BYTES),
            "buffers should be freed after the burst"
        );
    }
}
