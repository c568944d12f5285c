//! NATS JetStream with its official client, on a current-thread Tokio runtime.
//!
//! Each topic is one stream in memory. The message type and key are tokens of the subject, which costs less than headers.

use std::{
    net::{TcpListener, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use async_nats::{
    Subject,
    jetstream::{
        self, Context,
        consumer::{AckPolicy, pull, push},
        stream::{self, StorageType},
    },
};
use futures_util::{Stream, StreamExt};
use streamlane::testing::eventually;
use tokio::runtime::{Builder, Runtime};

use super::Peer;
use crate::{
    BenchResult, KEY, MAX_LEN, TYPE,
    meter::Meter,
    workload::{Bodies, FilledStream, TARGET, Workload},
};

const PROGRAM: &str = "nats-server";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Keeps the consumer of an earlier round from delivering to the next.
static NEXT_SUBJECT: AtomicU32 = AtomicU32::new(0);

/// Returns the version of the installed server.
pub(crate) fn server_version() -> BenchResult<String> {
    let output = Command::new(PROGRAM).arg("--version").output();
    let output = output.map_err(|e| format!("{PROGRAM}: {e}: install the package nats-server"))?;
    let text = String::from_utf8(output.stdout)?;
    Ok(text.trim().trim_start_matches("nats-server: v").into())
}

/// A private server, which is killed on drop.
pub(crate) struct Server {
    process: Child,
    pub(crate) port: u16,
}

impl Server {
    pub(crate) fn start(dir: &Path) -> BenchResult<Self> {
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let process = Command::new(PROGRAM)
            .args(["--jetstream", "--addr", "127.0.0.1"])
            .args(["--port", &port.to_string(), "--store_dir"])
            .arg(dir)
            .stderr(Stdio::null())
            .spawn()?;
        let server = Self { process, port };
        if !eventually(TIMEOUT, || TcpStream::connect(("127.0.0.1", port)).is_ok()) {
            return Err(format!("{PROGRAM} did not start").into());
        }

        let client = Client::connect(port, TARGET)?;
        client.create_stream(MAX_LEN)?;
        Ok(server)
    }

    /// Stores the same messages as `filled` has.
    pub(crate) fn fill(&self, filled: &FilledStream, size: usize) -> BenchResult<()> {
        const CHUNK_SIZE: usize = 1000;
        let client = Client::connect(self.port, &filled.topic)?;
        let mut bodies = Bodies::new(size);
        client.create_stream(filled.entries)?;
        for start in (0..filled.entries).step_by(CHUNK_SIZE) {
            let chunk = (start..filled.entries).take(CHUNK_SIZE);
            client.publish(chunk.map(|_| bodies.next().to_vec().into()))?;
        }
        Ok(())
    }

    pub(crate) fn clear(&self, filled: &FilledStream) -> BenchResult<()> {
        let client = Client::connect(self.port, &filled.topic)?;
        client
            .runtime
            .block_on(client.jetstream.delete_stream(&filled.topic))?;
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A connection for one stream.
struct Client {
    jetstream: Context,
    topic: String,
    subject: Subject,
    runtime: Runtime,
}

impl Client {
    fn connect(port: u16, topic: &str) -> BenchResult<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let connect = async_nats::connect(format!("127.0.0.1:{port}"));
        let jetstream = runtime.block_on(async { connect.await.map(jetstream::new) })?;
        let subject = [topic, TYPE, str::from_utf8(KEY)?].join(".");
        Ok(Self {
            jetstream,
            topic: topic.into(),
            subject: subject.into(),
            runtime,
        })
    }

    fn create_stream(&self, max_len: u64) -> BenchResult<()> {
        let config = stream::Config {
            name: self.topic.clone(),
            subjects: vec![format!("{}.>", self.topic)],
            storage: StorageType::Memory,
            max_messages: max_len.cast_signed(),
            ..stream::Config::default()
        };
        self.runtime
            .block_on(self.jetstream.create_stream(config))?;
        Ok(())
    }

    /// Sends all messages, and then waits for their acknowledgements.
    fn publish(&self, bodies: impl Iterator<Item = bytes::Bytes>) -> BenchResult<()> {
        self.runtime.block_on(async {
            let mut acks = Vec::with_capacity(bodies.size_hint().0);
            for body in bodies {
                acks.push(self.jetstream.publish(self.subject.clone(), body).await?);
            }
            for ack in acks {
                ack.await?;
            }
            Ok(())
        })
    }
}

/// Neither kind of consumer acknowledges messages.
#[derive(Clone, Copy)]
enum Style {
    /// Requests batches, and reads ahead.
    Pull,
    /// An ordered consumer, to which the server sends as much as flow control allows.
    Push,
}

struct Nats {
    client: Client,
    style: Style,
    workload: Workload,
}

pub(super) fn pull(workload: &Workload) -> BenchResult<Box<dyn Peer>> {
    open(workload, Style::Pull)
}

pub(super) fn push(workload: &Workload) -> BenchResult<Box<dyn Peer>> {
    open(workload, Style::Push)
}

fn open(workload: &Workload, style: Style) -> BenchResult<Box<dyn Peer>> {
    Ok(Box::new(Nats {
        client: Client::connect(workload.nats_port, &workload.topic)?,
        style,
        workload: workload.clone(),
    }))
}

async fn read<E: std::error::Error + Send + Sync + 'static>(
    mut messages: impl Stream<Item = Result<jetstream::Message, E>> + Unpin,
    meter: &Meter,
) -> BenchResult<()> {
    let mut lane_meter = meter.lane(0);
    while lane_meter.is_running() {
        let message = messages.next().await.ok_or("the stream ended early")??;
        lane_meter.record(&message.payload);
    }
    Ok(())
}

impl Peer for Nats {
    fn drain(&mut self, meter: &Meter) -> BenchResult<()> {
        self.client.runtime.block_on(async {
            let stream = self.client.jetstream.get_stream(&self.client.topic).await?;
            let name = match self.style {
                Style::Pull => {
                    let config = pull::Config {
                        ack_policy: AckPolicy::None,
                        memory_storage: true,
                        ..pull::Config::default()
                    };
                    let consumer = stream.create_consumer(config).await?;
                    let batches = consumer.stream();
                    let batches = batches.max_messages_per_batch(self.workload.batch as usize);
                    read(batches.messages().await?, meter).await?;
                    consumer.cached_info().name.clone()
                }
                Style::Push => {
                    let config = push::OrderedConfig {
                        deliver_subject: format!("deliver.{}", NEXT_SUBJECT.fetch_add(1, Relaxed)),
                        ..push::OrderedConfig::default()
                    };
                    let consumer = stream.create_consumer(config).await?;
                    let name = consumer.cached_info().name.clone();
                    read(consumer.messages().await?, meter).await?;
                    name
                }
            };

            // The server may already have deleted it, and an ordered consumer can replace itself.
            let _ = stream.delete_consumer(&name).await;
            Ok(())
        })
    }

    fn publish(&mut self) -> BenchResult<()> {
        self.client.publish([self.workload.body.into()].into_iter())
    }

    fn publish_batch(&mut self) -> BenchResult<()> {
        let Workload { body, batch, .. } = self.workload;
        self.client.publish((0..batch).map(|_| body.into()))
    }
}
