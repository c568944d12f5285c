//! The blocking API of the `redis` crate, with raw `Value` replies and with its typed stream
//! replies.

use redis::{
    Client, Cmd, Commands, Connection, IntoConnectionInfo, Value, cmd,
    io::tcp::TcpSettings,
    pipe,
    streams::{StreamMaxlen, StreamReadOptions, StreamReadReply},
};

use super::{Peer, items};
use crate::{
    BenchResult, MAX_LEN,
    meter::{LaneMeter, Meter},
    workload::Workload,
};

struct Session {
    connection: Connection,
    key: String,
    workload: Workload,
}

struct Raw(Session);
struct Typed(Session);

pub(super) fn raw(workload: &Workload) -> BenchResult<Box<dyn Peer>> {
    Ok(Box::new(Raw(Session::open(workload)?)))
}

pub(super) fn typed(workload: &Workload) -> BenchResult<Box<dyn Peer>> {
    Ok(Box::new(Typed(Session::open(workload)?)))
}

impl Session {
    fn open(workload: &Workload) -> BenchResult<Self> {
        let tcp = TcpSettings::default().set_nodelay(true);
        let info = workload.url().into_connection_info()?.set_tcp_settings(tcp);
        Ok(Self {
            connection: Client::open(info)?.get_connection()?,
            key: workload.stream(),
            workload: workload.clone(),
        })
    }

    fn xadd(&self) -> Cmd {
        let mut cmd = cmd("XADD");
        cmd.arg(&self.key)
            .arg("MAXLEN")
            .arg("~")
            .arg(MAX_LEN)
            .arg("*");
        cmd.arg(&items(self.workload.body));
        cmd
    }
}

/// The error for an empty or malformed reply.
const NO_ENTRIES: &str = "the stream ended early";

impl Peer for Raw {
    fn drain(&mut self, meter: &Meter) -> BenchResult<()> {
        let mut lane_meter = meter.lane(0);
        let session = &mut self.0;
        let mut cursor = b"0-0".to_vec();
        while lane_meter.is_running() {
            let reply = cmd("XREAD")
                .arg("BLOCK")
                .arg(1000)
                .arg("COUNT")
                .arg(session.workload.batch)
                .arg("STREAMS")
                .arg(&session.key)
                .arg(&cursor)
                .query(&mut session.connection)?;
            cursor = record_all(reply, &mut lane_meter).ok_or(NO_ENTRIES)?;
        }

        Ok(())
    }

    fn publish(&mut self) -> BenchResult<()> {
        let _id: Value = self.0.xadd().query(&mut self.0.connection)?;
        Ok(())
    }

    fn publish_batch(&mut self) -> BenchResult<()> {
        let mut pipe = pipe();
        for _ in 0..self.0.workload.batch {
            pipe.add_command(self.0.xadd());
        }
        let _ids: Vec<Value> = pipe.query(&mut self.0.connection)?;
        Ok(())
    }
}

/// Passes the bodies of a reply to the meter and returns the last ID.
fn record_all(reply: Value, lane_meter: &mut LaneMeter) -> Option<Vec<u8>> {
    let [stream] = array(reply)?.try_into().ok()?;
    let [_key, entries] = array(stream)?.try_into().ok()?;
    let mut last = None;
    for entry in array(entries)? {
        let [id, fields] = array(entry)?.try_into().ok()?;
        for field in array(fields)?.as_chunks::<2>().0 {
            if let [Value::BulkString(name), Value::BulkString(value)] = field
                && name == b"b"
            {
                lane_meter.record(value);
            }
        }
        last = Some(id);
    }

    match last? {
        Value::BulkString(id) => Some(id),
        _ => None,
    }
}

fn array(value: Value) -> Option<Vec<Value>> {
    match value {
        Value::Array(values) => Some(values),
        _ => None,
    }
}

impl Peer for Typed {
    fn drain(&mut self, meter: &Meter) -> BenchResult<()> {
        let mut lane_meter = meter.lane(0);
        let session = &mut self.0;
        let options = StreamReadOptions::default()
            .block(1000)
            .count(session.workload.batch as usize);
        let mut cursor = "0-0".to_owned();
        while lane_meter.is_running() {
            let reply: Option<StreamReadReply> =
                session
                    .connection
                    .xread_options(&[&session.key], &[&cursor], &options)?;
            for stream in reply.ok_or(NO_ENTRIES)?.keys {
                for entry in stream.ids {
                    if let Some(Value::BulkString(body)) = entry.map.get("b") {
                        lane_meter.record(body);
                    }
                    cursor = entry.id;
                }
            }
        }

        Ok(())
    }

    fn publish(&mut self) -> BenchResult<()> {
        let session = &mut self.0;
        let items = items(session.workload.body);
        let kept = StreamMaxlen::Approx(MAX_LEN as usize);
        let _id: Option<String> =
            session
                .connection
                .xadd_maxlen(&session.key, kept, "*", &items)?;
        Ok(())
    }

    fn publish_batch(&mut self) -> BenchResult<()> {
        let session = &mut self.0;
        let items = items(session.workload.body);
        let mut pipe = pipe();
        for _ in 0..session.workload.batch {
            let kept = StreamMaxlen::Approx(MAX_LEN as usize);
            pipe.xadd_maxlen(&session.key, kept, "*", &items);
        }
        let _ids: Vec<String> = pipe.query(&mut session.connection)?;
        Ok(())
    }
}
