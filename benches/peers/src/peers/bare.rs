//! The bare-socket baseline, which measures almost only server and kernel time.

use super::Peer;
use crate::{
    BenchResult,
    floor::{Request, RawConnection, xadd},
    meter::Meter,
    site::Workload,
};

/// The same read size limit as streamlane. Larger reads are slower.
const BATCH_BYTES: usize = 256 * 1024;
/// Approximate protocol overhead per entry, in bytes.
const FRAMING: usize = 100;

struct Bare {
    wire: RawConnection,
    site: Workload,
    /// Whether to request the next batch before handling the current one.
    ahead: bool,
    one: Vec<u8>,
    many: Vec<u8>,
}

pub(super) fn scanning(site: &Workload) -> BenchResult<Box<dyn Peer>> {
    open(site, false)
}

pub(super) fn reading_ahead(site: &Workload) -> BenchResult<Box<dyn Peer>> {
    open(site, true)
}

fn open(site: &Workload, ahead: bool) -> BenchResult<Box<dyn Peer>> {
    let one = xadd(&site.topic, site.body);
    Ok(Box::new(Bare {
        wire: site.wire()?,
        site: site.clone(),
        ahead,
        many: one.repeat(site.batch as usize),
        one,
    }))
}

impl Peer for Bare {
    fn drain(&mut self, meter: &Meter) -> BenchResult<()> {
        let mut lap = meter.lap(0);
        let fits = (BATCH_BYTES / (self.site.body.len() + FRAMING)) as u32;
        let mut request = Request::new(&self.site.stream(), self.site.batch.min(fits));
        let mut cursor = b"0-0".to_vec();
        let mut places = Vec::new();
        self.wire.send(request.after(&cursor))?;
        while lap.is_running() {
            let n = if self.ahead {
                self.wire.index(&mut cursor, &mut places)?
            } else {
                self.wire.entries(&mut cursor, |body| lap.see(body))?
            };
            if n == 0 {
                return Err("the stream ended early".into());
            }
            self.wire.send(request.after(&cursor))?;
            for place in &places {
                lap.see(self.wire.body(*place));
            }
        }
        Ok(())
    }

    fn publish(&mut self) -> BenchResult<()> {
        self.wire.send(&self.one)?;
        Ok(self.wire.ids(1)?)
    }

    fn publish_batch(&mut self) -> BenchResult<()> {
        self.wire.send(&self.many)?;
        Ok(self.wire.ids(self.site.batch as usize)?)
    }
}
