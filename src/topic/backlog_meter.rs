//! Measures the entries of a stream that follow an ID.
//!
//! Redis reports the size of a whole stream, but not of a range. If the range or the part before it is short, that
//! part is read. If both are long, the range is estimated while it is far from the limits. Otherwise it is read once,
//! and later measurements only read what has changed.

use std::{collections::VecDeque, iter::Sum, time::Duration};

use super::limits::RetentionLimits;
use crate::{
    commands::{self, StreamInfo, if_available},
    error::Result,
    net::Connection,
    scripts::MEASURE_RANGE,
    wire::StreamId,
};

/// More than a stream node of the default size, which trimming can leave behind.
const SHORT_RANGE: u32 = 120;
/// The number of entries per request for a long range.
const STEP: u32 = 500;
const MAX_SAMPLES: usize = 256;

/// A number of messages and their size.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Size {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

impl Size {
    #[inline]
    pub(crate) fn of_message(bytes: usize) -> Self {
        let bytes = bytes as u64;
        Self { messages: 1, bytes }
    }

    /// Returns the used share of the backlog limit that is closer to being reached.
    pub(crate) fn percent(self, limits: &RetentionLimits) -> u64 {
        let share = |n: u64, limit: u64| n.saturating_mul(100) / limit;
        share(self.messages, limits.max_backlog).max(share(self.bytes, limits.max_backlog_bytes))
    }

    /// Returns whether the size is so far from the limits that an upper bound is precise enough.
    pub(crate) fn is_small(self, limits: &RetentionLimits) -> bool {
        self.percent(limits) < 50
    }
}

impl Sum for Size {
    fn sum<I: Iterator<Item = Self>>(sizes: I) -> Self {
        sizes.fold(Self::default(), |a, b| Self {
            messages: a.messages + b.messages,
            bytes: a.bytes + b.bytes,
        })
    }
}

/// The entries after one ID, up to and including another.
#[derive(Clone, Copy, Debug)]
struct MeasuredRange {
    after: StreamId,
    last: StreamId,
    size: Size,
}

/// The results of earlier measurements of one stream.
#[derive(Debug, Default)]
pub(crate) struct BacklogMeter {
    /// The previous low watermark, stream state and result.
    previous: Option<(StreamId, StreamInfo, Size)>,
    /// Recent states of the stream, oldest first.
    samples: VecDeque<StreamInfo>,
    /// Consecutive parts of a long backlog.
    ranges: VecDeque<MeasuredRange>,
}

impl BacklogMeter {
    /// Returns the low watermark of the previous measurement.
    pub(crate) fn low_watermark(&self) -> StreamId {
        self.previous.map_or(StreamId::MIN, |(low, ..)| low)
    }

    /// Returns the size of the entries after `low`. With `limits`, a [small](Size::is_small) result may be an
    /// estimate. `timeout` is for each round trip.
    pub(crate) fn measure(
        &mut self,
        c: &mut Connection,
        stream: &[u8],
        low: StreamId,
        limits: Option<&RetentionLimits>,
        timeout: Duration,
    ) -> Result<Size> {
        let info = StreamInfo::without_bodies(c, stream, timeout)?;
        match self.previous {
            Some((previous, known, size)) if (previous, known) == (low, info) => return Ok(size),
            Some((_, known, _)) if info.added < known.added || info.deleted > Some(low) => {
                *self = Self::default(); // Entries that were measured no longer exist.
            }
            _ => {}
        }
        let mut reader = RangeReader {
            c,
            stream,
            is_packed: info.is_packed,
            timeout,
        };
        let mut size = match info.first.filter(|_| low < info.last) {
            None => Size::default(),
            Some(first) => {
                let after = low.max(first.before());
                self.measure_after(&mut reader, after, &info, limits)?
            }
        };
        if info.is_packed {
            // The measured ranges consist of whole entries, but `low` can be within one.
            let exact = commands::count_packed(c, stream, (low, info.last), &info, timeout)?;
            size.messages = exact.unwrap_or(size.messages);
        }
        self.previous = Some((low, info, size));
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(info);
        Ok(size)
    }

    fn measure_after(
        &mut self,
        reader: &mut RangeReader<'_>,
        after: StreamId,
        info: &StreamInfo,
        limits: Option<&RetentionLimits>,
    ) -> Result<Size> {
        let (newest, rest) = reader.read("XREVRANGE", info.last, after.next(), SHORT_RANGE)?;
        if rest.is_none() {
            self.ranges.clear();
            return Ok(newest);
        }
        let (processed, rest) = reader.read("XRANGE", StreamId::MIN, after, SHORT_RANGE)?;
        if rest.is_none()
            && let Some(whole) = reader.whole_stream()?
        {
            self.ranges.clear();
            return Ok(Size {
                messages: whole.messages.saturating_sub(processed.messages),
                bytes: whole.bytes.saturating_sub(processed.bytes),
            });
        }
        let earlier = self.samples.iter().rfind(|sample| sample.last <= after);
        let added = info.added - earlier.map_or(0, |sample| sample.added.min(info.added));
        let messages = added.min(info.length());
        let bytes = messages.saturating_mul(newest.bytes / newest.messages);
        let is_small = |size: Size| limits.is_some_and(|limits| size.is_small(limits));
        if self.ranges.is_empty() && is_small(Size { messages, bytes }) {
            let mut estimate = Size { messages, bytes };
            // The newest entries can be smaller than the others. `MEMORY USAGE` is slow for a very long stream.
            if limits.is_some_and(|limits| info.length() <= limits.max_backlog)
                && let Some(whole) = reader.whole_stream()?
            {
                let average = processed.bytes / processed.messages.max(1);
                let history = (info.length() - messages).saturating_mul(average);
                estimate.bytes = bytes.max(whole.bytes.saturating_sub(history));
            }
            if is_small(estimate) {
                return Ok(estimate);
            }
        }
        self.update_ranges(reader, after, info.last)?;
        let size = self.ranges.iter().map(|range| range.size).sum();
        if is_small(size) {
            self.ranges.clear();
        }
        Ok(size)
    }

    /// Makes the ranges cover exactly the entries after `after`, up to `last`.
    fn update_ranges(
        &mut self,
        reader: &mut RangeReader<'_>,
        after: StreamId,
        last: StreamId,
    ) -> Result<()> {
        self.ranges.retain(|r| r.after >= after && r.last <= last);
        if let Some(first) = self.ranges.front() {
            let mut head = VecDeque::new();
            reader.read_all(after, first.after, &mut head)?;
            head.append(&mut self.ranges);
            self.ranges = head;
        }
        let measured = self.ranges.back().map_or(after, |range| range.last);
        reader.read_all(measured, last, &mut self.ranges)
    }
}

struct RangeReader<'a> {
    c: &'a mut Connection,
    stream: &'a [u8],
    is_packed: bool,
    timeout: Duration,
}

impl RangeReader<'_> {
    /// Measures about `max` entries of an inclusive range. If more may follow, also returns the last measured ID.
    fn read(
        &mut self,
        command: &str,
        from: StreamId,
        to: StreamId,
        max: u32,
    ) -> Result<(Size, Option<StreamId>)> {
        let args = (command, from.to_string(), to.to_string(), max);
        let (messages, bytes, last): (u64, u64, Vec<u8>) =
            MEASURE_RANGE.invoke(self.c, self.stream, args, self.timeout)?;
        Ok((Size { messages, bytes }, StreamId::parse(&last)))
    }

    fn read_all(
        &mut self,
        mut after: StreamId,
        end: StreamId,
        ranges: &mut VecDeque<MeasuredRange>,
    ) -> Result<()> {
        while after < end {
            let (size, last) = self.read("XRANGE", after.next(), end, STEP)?;
            let last = last.unwrap_or(end);
            ranges.push_back(MeasuredRange { after, last, size });
            after = last;
        }
        Ok(())
    }

    /// Returns `None` if the server does not report memory usage.
    fn whole_stream(&mut self) -> Result<Option<Size>> {
        let messages = commands::length(self.stream, self.is_packed).run(self.c, self.timeout)?;
        let bytes = commands::exact_memory_usage(self.stream).run(self.c, self.timeout);
        Ok(if_available(bytes)?.map(|bytes| Size { messages, bytes }))
    }
}
