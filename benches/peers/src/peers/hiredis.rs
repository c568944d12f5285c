//! The hiredis C client, using its argv API because that is faster than format strings.

use std::{
    ffi::{CString, c_char, c_int, c_longlong, c_void},
    ptr::{self, NonNull},
    slice,
};

use super::{Peer, items};
use crate::{
    BenchResult, MAX_LEN,
    meter::Meter,
    workload::{Address, Workload},
};

/// Mirrors `redisReply` in hiredis.h.
#[repr(C)]
struct Reply {
    kind: c_int,
    _integer: c_longlong,
    #[cfg(hiredis_1)]
    _double: f64,
    len: usize,
    text: *const c_char,
    #[cfg(hiredis_1)]
    _verbatim: [c_char; 4],
    elements: usize,
    element: *const NonNull<Reply>,
}

/// `REDIS_REPLY_ERROR`
const ERROR: c_int = 6;
/// `REDIS_OK`
const OK: c_int = 0;

unsafe extern "C" {
    fn redisConnect(ip: *const c_char, port: c_int) -> *mut c_void;
    fn redisConnectUnix(path: *const c_char) -> *mut c_void;
    fn redisAppendCommandArgv(
        context: *mut c_void,
        argc: c_int,
        argv: *const *const u8,
        lengths: *const usize,
    ) -> c_int;
    fn redisGetReply(context: *mut c_void, reply: *mut *mut Reply) -> c_int;
    fn freeReplyObject(reply: *mut Reply);
    fn redisFree(context: *mut c_void);
}

/// A valid, uniquely owned `redisContext`.
struct Context(NonNull<c_void>);

// SAFETY: hiredis keeps all connection state in the context, which has no thread affinity.
unsafe impl Send for Context {}

impl Context {
    fn open(address: &Address) -> BenchResult<Self> {
        let context = match address {
            Address::Tcp(port) => {
                // SAFETY: the string is NUL-terminated.
                unsafe { redisConnect(c"127.0.0.1".as_ptr(), (*port).into()) }
            }
            Address::Unix(path) => {
                let path = CString::new(path.as_os_str().as_encoded_bytes())?;
                // SAFETY: the string is NUL-terminated, and hiredis copies it.
                unsafe { redisConnectUnix(path.as_ptr()) }
            }
        };

        let mut context =
            Self(NonNull::new(context).ok_or("hiredis failed to allocate a context")?);

        // Verify that the connection succeeded.
        context.append([b"PING"])?;
        context.reply()?;
        Ok(context)
    }

    /// Queues a command. It is sent by the next call to `reply`.
    fn append<const N: usize>(&mut self, args: [&[u8]; N]) -> BenchResult<()> {
        let pointers = args.map(<[u8]>::as_ptr);
        let lengths = args.map(<[u8]>::len);
        let count = c_int::try_from(N)?;

        // SAFETY: the context is valid, both arrays have N elements, and each pointer is valid for
        // its length. hiredis copies the data.
        let done = unsafe {
            redisAppendCommandArgv(self.0.as_ptr(), count, pointers.as_ptr(), lengths.as_ptr())
        };
        if done == OK {
            Ok(())
        } else {
            Err("hiredis cannot queue a command".into())
        }
    }

    /// Flushes the queued commands and waits for the next reply.
    fn reply(&mut self) -> BenchResult<Owned> {
        let mut reply = ptr::null_mut();
        // SAFETY: the context is valid, and `reply` is a valid out-pointer.
        let done = unsafe { redisGetReply(self.0.as_ptr(), &raw mut reply) };
        match NonNull::new(reply).map(Owned) {
            Some(reply) if done == OK => {
                let top = reply.get();
                if top.kind == ERROR {
                    return Err(String::from_utf8_lossy(top.text()).into());
                }
                Ok(reply)
            }
            _ => Err("hiredis has lost its connection".into()),
        }
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: the context is valid and is not used again.
        unsafe { redisFree(self.0.as_ptr()) }
    }
}

/// A complete reply allocated by hiredis and freed on drop.
struct Owned(NonNull<Reply>);

impl Owned {
    fn get(&self) -> &Reply {
        // SAFETY: the reply is valid and unmodified until `self` is dropped.
        unsafe { self.0.as_ref() }
    }
}

impl Drop for Owned {
    fn drop(&mut self) {
        // SAFETY: hiredis allocated the reply, and it is not used again.
        unsafe { freeReplyObject(self.0.as_ptr()) }
    }
}

impl Reply {
    /// Returns the bytes of a string, status or error reply. Empty for other types.
    fn text(&self) -> &[u8] {
        if self.text.is_null() {
            return &[];
        }
        // SAFETY: a non-null `text` points to `len` bytes that live as long as the reply.
        unsafe { slice::from_raw_parts(self.text.cast(), self.len) }
    }

    /// Returns the elements of an array reply. Empty for other types.
    fn elements(&self) -> &[&Reply] {
        if self.elements == 0 {
            return &[];
        }
        // SAFETY: the elements of a complete reply are non-null and live as long as the reply.
        // `&Reply` has the same layout as `NonNull<Reply>`.
        unsafe { slice::from_raw_parts(self.element.cast(), self.elements) }
    }
}

struct Hiredis {
    context: Context,
    key: String,
    workload: Workload,
}

pub(super) fn open(workload: &Workload) -> BenchResult<Box<dyn Peer>> {
    Ok(Box::new(Hiredis {
        context: Context::open(&workload.address)?,
        key: workload.stream(),
        workload: workload.clone(),
    }))
}

impl Hiredis {
    fn xadd(&mut self) -> BenchResult<()> {
        let kept = MAX_LEN.to_string();
        let [(b, body), (t, message_type), (k, key)] = items(self.workload.body);
        self.context.append([
            b"XADD",
            self.key.as_bytes(),
            b"MAXLEN",
            b"~",
            kept.as_bytes(),
            b"*",
            b.as_bytes(),
            body,
            t.as_bytes(),
            message_type,
            k.as_bytes(),
            key,
        ])
    }
}

impl Peer for Hiredis {
    fn drain(&mut self, meter: &Meter) -> BenchResult<()> {
        let mut lane_meter = meter.lane(0);
        let count = self.workload.batch.to_string();
        let mut cursor = b"0-0".to_vec();
        while lane_meter.is_running() {
            self.context.append([
                b"XREAD",
                b"BLOCK",
                b"1000",
                b"COUNT",
                count.as_bytes(),
                b"STREAMS",
                self.key.as_bytes(),
                &cursor,
            ])?;

            let reply = self.context.reply()?;
            let [stream] = reply.get().elements() else {
                return Err("the stream ended early".into());
            };
            let [_key, entries] = stream.elements() else {
                return Err("malformed stream in XREAD reply".into());
            };

            for entry in entries.elements() {
                let [id, fields] = entry.elements() else {
                    return Err("malformed entry in XREAD reply".into());
                };
                for field in fields.elements().as_chunks::<2>().0 {
                    if field[0].text() == b"b" {
                        lane_meter.record(field[1].text());
                    }
                }
                cursor.clear();
                cursor.extend_from_slice(id.text());
            }
        }

        Ok(())
    }

    fn publish(&mut self) -> BenchResult<()> {
        self.xadd()?;
        self.context.reply()?;
        Ok(())
    }

    fn publish_batch(&mut self) -> BenchResult<()> {
        for _ in 0..self.workload.batch {
            self.xadd()?;
        }
        for _ in 0..self.workload.batch {
            self.context.reply()?;
        }
        Ok(())
    }
}
