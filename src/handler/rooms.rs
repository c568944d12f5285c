//! Reusable scratch buffers for codecs.

/// One scratch buffer per message, from which its decoded value can borrow.
#[derive(Debug, Default)]
pub(super) struct Rooms {
    all: Vec<Vec<u8>>,
    /// Total capacity in bytes.
    held: usize,
    /// A decaying maximum of the bytes used per batch.
    needed: usize,
}

impl Rooms {
    /// Capacity above this is kept only while recent batches need it.
    const KEPT: usize = 4 << 20;

    /// Returns one empty buffer per message. Call [`take_back`](Self::take_back) afterwards.
    pub(super) fn lend(&mut self, messages: usize) -> &mut [Vec<u8>] {
        if self.all.len() < messages {
            self.all.resize_with(messages, Vec::new);
        }
        let rooms = &mut self.all[..messages];
        self.held -= rooms.iter().map(Vec::capacity).sum::<usize>();
        rooms
    }

    /// Clears the buffers, and frees them some time after a burst. Otherwise each would grow to the
    /// largest body ever seen.
    pub(super) fn take_back(&mut self, messages: usize) {
        let mut used = 0;
        for room in &mut self.all[..messages] {
            self.held += room.capacity();
            used += room.len();
            room.clear();
        }
        self.needed = used.max(self.needed - self.needed / 64);
        if self.held > Self::KEPT.max(4 * self.needed) {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_reused_and_freed_after_burst() {
        let mut rooms = Rooms::default();
        let mut batch = |messages: usize, bytes: usize| {
            for room in rooms.lend(messages) {
                assert!(room.is_empty());
                room.resize(bytes, 0);
            }
            rooms.take_back(messages);
            let held = rooms.all.iter().map(Vec::capacity).sum::<usize>();
            assert_eq!(rooms.held, held);
            held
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
        let held = (0..200).map(|_| batch(20, 100)).last();
        assert!(
            held.is_some_and(|held| held <= Rooms::KEPT),
            "buffers should be freed after the burst"
        );
    }
}
