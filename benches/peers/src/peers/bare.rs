//! The bare-socket baseline, which measures almost only server and kernel time.

use super::Peer;
use crate::{
    BenchResult,
    baseline::{RawConnection, Request, xadd},
    meter::Meter,
    workload::Workload,
};

/// The same read size limit as streamlane. Larger reads are slower.
const BATCH_BYTES: usize = 256 * 1024;
/// Approximate protocol overhead per entry, in bytes.
const FRAMING: usize = 100;

struct Bare {
    connection: RawConnection,
    workload: Workload,
    /// Whether to request the next batch before handling the current one.
    ahead: bool,
    one: Vec<u8>,
    many: Vec<u8>,
}

pub(super) fn scanning(workload: &Workload) -> BenchResult<Box<dyn Peer>> {
    open(workload, false)
}

pub(super) fn reading_ahead(workload: &Workload) -> BenchResult<Box<dyn Peer>> {
    open(workload, true)
}

fn open(workload: &Workload, ahead: bool) -> BenchResult<Box<dyn Peer>> {
    let one = xadd(&workload.topic, workload.body);
    Ok(Box::new(Bare {
        connection: workload.connect()?,
        workload: workload.clone(),
        ahead,
        many: one.repeat(workload.batch as usize),
        one,
    }))
}

impl Peer for Bare {
    fn drain(&mut self, meter: &Meter) -> BenchResult<()> {
        let mut lane_meter = meter.lane(0);
        let fits = (BATCH_BYTES / (self.workload.body.len() + FRAMING)) as u32;
        let mut request = Request::new(&self.workload.stream(), self.workload.batch.min(fits));
        let mut cursor = b"0-0".to_vec();
        let mut spans = Vec::new();
        self.connection.send(request.after(&cursor))?;

        while lane_meter.is_running() {
            let n = if self.ahead {
                self.connection.index(&mut cursor, &mut spans)?
            } else {
                self.connection
                    .entries(&mut cursor, |body| lane_meter.record(body))?
            };

            if n == 0 {
                return Err("the stream ended early".into());
            }

            self.connection.send(request.after(&cursor))?;
            for span in &spans {
                lane_meter.record(self.connection.body(*span));
            }
        }

        Ok(())
    }

    fn publish(&mut self) -> BenchResult<()> {
        self.connection.send(&self.one)?;
        Ok(self.connection.ids(1)?)
    }

    fn publish_batch(&mut self) -> BenchResult<()> {
        self.connection.send(&self.many)?;
        Ok(self.connection.ids(self.workload.batch as usize)?)
    }
}
