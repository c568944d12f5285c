//! Encodes `XREAD` and `XREADGROUP`.

use crate::{client::ConsumerEnv, wire::resp};

/// A cached read request without its last argument, the stream ID.
#[derive(Debug, Default)]
pub(super) struct RequestPrefix {
    bytes: Vec<u8>,
    /// The `COUNT` and `BLOCK` values in `bytes`.
    args: (u32, Option<u64>),
}

impl RequestPrefix {
    /// Returns the prefix. `env` and `key` must be the same in every call.
    #[inline]
    pub(super) fn get(
        &mut self,
        env: &ConsumerEnv,
        key: &[u8],
        count: u32,
        block: Option<u64>,
    ) -> &[u8] {
        if self.args != (count, block) {
            self.encode(env, key, count, block);
        }
        &self.bytes
    }

    fn encode(&mut self, env: &ConsumerEnv, key: &[u8], count: u32, block: Option<u64>) {
        self.args = (count, block);
        self.bytes.clear();
        let mut args = 6;
        if block.is_some() {
            args += 2;
        }
        if env.group().is_some() {
            args += 3;
        }

        resp::command(&mut self.bytes, args);
        match env.group() {
            None => resp::arg(&mut self.bytes, b"XREAD"),
            Some(group) => {
                for word in ["XREADGROUP", "GROUP", group, &env.member] {
                    resp::arg(&mut self.bytes, word.as_bytes());
                }
            }
        }

        if let Some(block) = block {
            resp::arg(&mut self.bytes, b"BLOCK");
            resp::arg_number(&mut self.bytes, block);
        }

        resp::arg(&mut self.bytes, b"COUNT");
        resp::arg_number(&mut self.bytes, u64::from(count));
        resp::arg(&mut self.bytes, b"STREAMS");
        resp::arg(&mut self.bytes, key);
    }
}
