//! Omits `MAXLEN ~` from most `XADD` commands of a pipeline, which saves the server from parsing it.
//!
//! For each partition, these commands keep the option:
//!
//! - The last, so that the stream ends up as long as if every command had trimmed it.
//! - The first, so that pipelines that are cut off or rejected halfway cannot grow the stream.
//! - One after every [`Encoder::max_untrimmed`] commands.
//!
//! A separate `XTRIM` would need another ACL permission and could fail on its own.

use std::ops::Range;

use super::encoder::Encoder;

/// The approximate limit of a chunk with several messages.
const MAX_CHUNK_BYTES: usize = 256 * 1024;

/// The trimming state of the chunk that is being encoded.
#[derive(Debug, Default)]
pub(super) struct BatchTrim {
    partitions: Vec<LastCommand>,
    /// The partitions in this chunk.
    used: Vec<u32>,
    /// Scratch buffer for the part of the chunk that [`Self::finish`] rewrites.
    tail: Vec<u8>,
}

/// The latest `XADD` for a partition.
#[derive(Clone, Debug, Default)]
struct LastCommand {
    is_used: bool,
    /// How many more commands may omit the option.
    untrimmed_left: u32,
    /// The position of the arguments before the fields, or empty if the command trims.
    head: Range<usize>,
    pairs: usize,
}

impl BatchTrim {
    /// Starts a chunk.
    pub(super) fn begin(&mut self, encoder: &Encoder) {
        for partition in self.used.drain(..) {
            self.partitions[partition as usize] = LastCommand::default();
        }
        let partitions = encoder.partitions() as usize;
        self.partitions
            .resize_with(partitions, LastCommand::default);
        self.used.reserve(partitions);
    }

    /// Like [`Encoder::head`]. Call [`Self::finish`] before sending `out`.
    #[inline]
    pub(super) fn head(
        &mut self,
        encoder: &Encoder,
        out: &mut Vec<u8>,
        pairs: usize,
        partition: u32,
    ) {
        let last = &mut self.partitions[partition as usize];
        if last.untrimmed_left > 0 {
            let start = out.len();
            encoder.untrimmed_head(out, pairs, partition);
            last.untrimmed_left -= 1;
            (last.head, last.pairs) = (start..out.len(), pairs);
        } else {
            if !last.is_used {
                self.used.push(partition);
            }
            *last = LastCommand {
                is_used: true,
                untrimmed_left: encoder.max_untrimmed(),
                ..LastCommand::default()
            };
            encoder.head(out, pairs, partition);
        }
    }

    /// Adds the option to the last command of each partition.
    pub(super) fn finish(&mut self, encoder: &Encoder, out: &mut Vec<u8>) {
        let last = |partition: &u32| &self.partitions[*partition as usize];
        self.used.sort_unstable_by_key(|p| last(p).head.start);
        let untrimmed = self.used.iter().filter(|p| !last(p).head.is_empty());
        let Some(start) = untrimmed.clone().next().map(|p| last(p).head.start) else {
            return;
        };
        self.tail.clear();
        self.tail.reserve(out.capacity().min(MAX_CHUNK_BYTES)); // The length of the tail varies with the keys.
        self.tail.extend_from_slice(&out[start..]);
        out.truncate(start);
        let mut copied = 0;
        for partition in untrimmed {
            let LastCommand { head, pairs, .. } = last(partition);
            out.extend_from_slice(&self.tail[copied..head.start - start]);
            encoder.head(out, *pairs, *partition);
            copied = head.end - start;
        }
        out.extend_from_slice(&self.tail[copied..]);
    }
}
