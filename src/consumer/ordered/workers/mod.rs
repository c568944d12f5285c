//! Passes the messages of an ordered lane to the workers, in order per key.
//!
//! The lane adds each read to its `window`, and reads again until that is full. `look_ahead` adds the replayed dead
//! letters. A worker takes one message for one handler call. Instead of waiting for a retry, it returns the message to the
//! window. Only the lane moves the position and lists the processed ranges, between its reads.
//!
//! `sender` is the lane's side, `work` is a worker's side, and `shared` is the state of both.

mod look_ahead;
mod sender;
mod shared;
mod window;
mod work;

pub(crate) use self::sender::WindowSender;
