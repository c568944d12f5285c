//! sea-streamer on a current-thread Tokio runtime, which is fastest for a single caller. It uses
//! one field per entry, cannot trim, and supports only TCP.

use sea_streamer_redis::{
    AutoStreamReset, RedisConnectOptions, RedisConsumerOptions, RedisProducer,
    RedisProducerOptions, RedisStreamer,
};
use sea_streamer_types::{
    Buffer, Consumer, ConsumerMode, ConsumerOptions, Message, Producer, StreamKey, Streamer,
};
use tokio::runtime::{Builder, Runtime};

use super::Peer;
use crate::{BenchResult, meter::Meter, workload::Workload};

struct Sea {
    streamer: RedisStreamer,
    key: StreamKey,
    producer: RedisProducer,
    workload: Workload,
    runtime: Runtime,
}

pub(super) fn open(workload: &Workload) -> BenchResult<Box<dyn Peer>> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let key = StreamKey::new(&*workload.topic)?;
    let mut options = RedisConnectOptions::default();
    options.set_message_field("b");
    let (streamer, producer) = runtime.block_on(async {
        let streamer = RedisStreamer::connect(workload.url().parse()?, options).await?;
        let producer = streamer
            .create_producer(key.clone(), RedisProducerOptions::default())
            .await?;
        BenchResult::Ok((streamer, producer))
    })?;

    Ok(Box::new(Sea {
        streamer,
        key,
        producer,
        workload: workload.clone(),
        runtime,
    }))
}

impl Peer for Sea {
    fn drain(&mut self, meter: &Meter) -> BenchResult<()> {
        let mut lane_meter = meter.lane(0);
        let mut options = RedisConsumerOptions::new(ConsumerMode::RealTime);
        options
            .set_auto_stream_reset(AutoStreamReset::Earliest)
            .set_batch_size(self.workload.batch as usize);

        self.runtime.block_on(async {
            let key = [self.key.clone()];
            let consumer = self.streamer.create_consumer(&key, options).await?;
            while lane_meter.is_running() {
                let message = consumer.next().await?;
                lane_meter.record(message.message().as_bytes());
            }
            Ok(())
        })
    }

    fn publish(&mut self) -> BenchResult<()> {
        let receipt = self.producer.send(self.workload.body)?;
        self.runtime.block_on(receipt)?;
        Ok(())
    }

    fn publish_batch(&mut self) -> BenchResult<()> {
        let send = |_| self.producer.send(self.workload.body);
        let receipts = (0..self.workload.batch)
            .map(send)
            .collect::<Result<Vec<_>, _>>()?;
        self.runtime.block_on(async {
            for receipt in receipts {
                receipt.await?;
            }
            Ok(())
        })
    }
}
