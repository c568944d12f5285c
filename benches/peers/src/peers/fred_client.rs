//! The `fred` client on a current-thread Tokio runtime, which is fastest for a single caller.

use fred::{
    clients::Client,
    interfaces::{ClientLike, FredResult, StreamsInterface},
    types::{Builder, FromValue, Value, config::Config, streams::XReadResponse},
};
use tokio::runtime::{self, Runtime};

use super::{Peer, items};
use crate::{BenchResult, MAX_LEN, meter::Meter, workload::Workload};

struct Fred {
    client: Client,
    key: String,
    workload: Workload,
    runtime: Runtime,
}

pub(super) fn open(workload: &Workload) -> BenchResult<Box<dyn Peer>> {
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let client = Builder::from_config(Config::from_url(&workload.url())?)
        .with_connection_config(|c| c.tcp.nodelay = Some(true))
        .build()?;
    runtime.block_on(client.init())?;

    Ok(Box::new(Fred {
        client,
        key: workload.stream(),
        workload: workload.clone(),
        runtime,
    }))
}

/// Sends `XADD` through a client or a pipeline.
async fn xadd<R: FromValue>(
    to: &impl StreamsInterface,
    key: &str,
    body: &'static [u8],
) -> FredResult<R> {
    let kept = ("MAXLEN", "~", MAX_LEN.cast_signed());
    let items = items(body).map(|(name, value)| (name, Value::from_static(value)));
    to.xadd(key, false, kept, "*", Vec::from(items)).await
}

impl Peer for Fred {
    fn drain(&mut self, meter: &Meter) -> BenchResult<()> {
        let mut lane_meter = meter.lane(0);
        self.runtime.block_on(async {
            let mut cursor = "0-0".to_owned();
            while lane_meter.is_running() {
                let count = Some(self.workload.batch.into());
                let key = &*self.key;
                let mut reply: XReadResponse<String, String, String, Value> = self
                    .client
                    .xread_map(count, Some(1000), key, cursor)
                    .await?;
                let entries = reply.remove(key).ok_or("the stream ended early")?;
                cursor = String::new();

                for (id, fields) in entries {
                    if let Some(body) = fields.get("b").and_then(Value::as_bytes) {
                        lane_meter.record(body);
                    }
                    cursor = id;
                }
            }

            Ok(())
        })
    }

    fn publish(&mut self) -> BenchResult<()> {
        let id = xadd(&self.client, &self.key, self.workload.body);
        let _id: String = self.runtime.block_on(id)?;
        Ok(())
    }

    fn publish_batch(&mut self) -> BenchResult<()> {
        self.runtime.block_on(async {
            let pipeline = self.client.pipeline();
            for _ in 0..self.workload.batch {
                let () = xadd(&pipeline, &self.key, self.workload.body).await?;
            }
            let _ids: Vec<String> = pipeline.all().await?;
            Ok(())
        })
    }
}
