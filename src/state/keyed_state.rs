//! Typed values by key, which transactional handlers update and any client can read.

use std::{fmt, marker::PhantomData, sync::Arc, time::Duration};

use serde::{Serialize, de::DeserializeOwned};

use super::{
    command::Reply,
    prefix_client::PrefixClient,
    unknown_fields::{self, UnknownFields},
};
use crate::{
    client::Context,
    config::AclRole,
    error::{Error, ErrorKind, Result},
    message::encode::{JsonEncoder, append_body},
    net::{Connection, Repeat, commands},
    wire::{Keys, hash_of},
};

/// Redis rejects an expiry time that overflows, and would apply the rest of the transaction.
const MAX_TTL: Duration = Duration::from_hours(100 * 366 * 24);
/// A longer key would displace the cause from a truncated error.
const MAX_QUOTED_KEY_BYTES: usize = 64;
/// The most keys of one call of a reader.
const MAX_KEYS: usize = 10_000;
const READ: &str = "read state";
pub(crate) const INVALID_NAME: &str =
    "the name of a state must not be empty, or contain braces or control characters";

/// The name and value type of a table that [transactional handlers](crate::guide::state) update.
///
/// Each value is a Redis string with JSON, at `re:kv:{NAME}:KEY` for the default `key_prefix`. It expires only with a
/// [`ttl`](Self::ttl). All consumers that use the same name share the values.
///
/// If another client stores a Redis type other than a string at a value's key, `get` returns `None` and `set` replaces
/// it.
///
/// ```
/// use streamlane::state::{HandlerTransaction, KeyedState};
/// use streamlane::{HandlerResult, Message};
///
/// const VISITS: KeyedState<u64> = KeyedState::new("visits");
///
/// fn count(m: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
///     let visits = tx.get(VISITS, m.key())?.unwrap_or(0);
///     Ok(tx.set(VISITS, m.key(), &(visits + 1))?)
/// }
/// ```
pub struct KeyedState<T> {
    name: &'static str,
    ttl: Option<Duration>,
    value: PhantomData<fn(T) -> T>,
}

impl<T> KeyedState<T> {
    /// Declares a state. Nothing is stored until a handler sets a value.
    ///
    /// # Panics
    ///
    /// Panics if `name` is empty, or contains a brace or an ASCII control character. In a constant, that is a compile error.
    pub const fn new(name: &'static str) -> Self {
        assert!(is_valid_name(name), "{}", INVALID_NAME);
        Self {
            name,
            ttl: None,
            value: PhantomData,
        }
    }

    /// Makes each value expire this long after the commit of its last write. By default, values never expire.
    ///
    /// Reads do not extend the time. It passes on the server's clock, **also while consumers are stopped or behind**.
    /// A change applies to a value at its next write, and a write without a `ttl` makes the value permanent.
    ///
    /// The server needs `maxmemory-policy noeviction`. The `volatile-*` policies delete such values early, so the
    /// write is [refused](crate::Streams::open) on such a server, and blocks its message.
    ///
    /// ```
    /// use std::time::Duration;
    /// use streamlane::state::KeyedState;
    ///
    /// const REQUESTS: KeyedState<()> = KeyedState::new("requests").ttl(Duration::from_hours(7 * 24));
    /// ```
    ///
    /// # Panics
    ///
    /// Panics unless `ttl` is between 1 ms and 100 years. In a constant, that is a compile error.
    #[must_use]
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        assert!(
            ttl.as_millis() >= 1 && ttl.as_millis() <= MAX_TTL.as_millis(),
            "the ttl of a state must be between 1 ms and 100 years"
        );
        self.ttl = Some(ttl);
        self
    }

    pub(crate) fn key(self, keys: &Keys, key: &[u8]) -> Result<StateKey> {
        if key.is_empty() {
            let reason = "the key is empty; publish the message with a key";
            return Err(Error::new(ErrorKind::Argument, "access state", reason).with_key(self.name));
        }
        let bytes = keys.keyed_state(self.name, key);
        let prefix_len = bytes.len() - key.len();
        Ok(StateKey {
            bytes,
            prefix_len,
            ttl: self.ttl,
        })
    }
}

impl<T> Clone for KeyedState<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for KeyedState<T> {}

impl<T> fmt::Debug for KeyedState<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KeyedState").field(&self.name).finish()
    }
}

pub(crate) const fn is_valid_name(name: &str) -> bool {
    let mut rest = name.as_bytes();
    while let [b' '..=b'z' | b'|' | b'~' | 0x80.., tail @ ..] = rest {
        rest = tail;
    }
    !name.is_empty() && rest.is_empty()
}

/// Identifies an application's key in errors. The key itself can be part of a message.
pub(crate) fn key_hash(key: &[u8]) -> String {
    format!("{:016x}", hash_of(key))
}

/// The Redis key of one value.
pub(crate) struct StateKey {
    pub(crate) bytes: Vec<u8>,
    prefix_len: usize,
    /// The time to live that a write sets.
    pub(crate) ttl: Option<Duration>,
}

impl StateKey {
    /// Returns the part that all keys of the state share.
    pub(super) fn prefix(&self) -> &[u8] {
        &self.bytes[..self.prefix_len]
    }

    /// Returns the application's key.
    pub(crate) fn suffix(&self) -> &[u8] {
        &self.bytes[self.prefix_len..]
    }

    pub(crate) fn decode<T: DeserializeOwned>(&self, value: Option<&[u8]>) -> Result<Option<T>> {
        let decoded = value.map(|json| self.decode_for(b"", json));
        Ok(decoded.transpose()?.map(|(value, _)| value))
    }

    /// Decodes a value and its unknown fields, in the handler of a message with the key `message_key`.
    pub(super) fn decode_for<T: DeserializeOwned>(
        &self,
        message_key: &[u8],
        json: &[u8],
    ) -> Result<(T, Option<UnknownFields>)> {
        unknown_fields::decode(json)
            .map_err(|e| self.add_context(Error::undecodable_state(e), message_key))
    }

    /// Adds the state, the key and the commands that repair it to an error.
    ///
    /// Any key other than the message's may come from its body, which errors never contain.
    #[cold]
    fn add_context(&self, e: Error, message_key: &[u8]) -> Error {
        let key = self.suffix();
        let subject = match str::from_utf8(key) {
            Ok(text) if key == message_key && key.len() <= MAX_QUOTED_KEY_BYTES => {
                format!("key {text:?}")
            }
            _ => format!("key_hash {} in `streamlane state export`", key_hash(key)),
        };
        let message = format!(
            "{subject} (repair it with `streamlane state set`, `state delete` or `state import`): {}",
            e.message()
        );
        e.with_message(message).with_key(self.prefix())
    }
}

pub(super) fn encode_state<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    let mut json = Vec::new();
    append_body(&JsonEncoder, value, &mut json)?;
    Ok(json)
}

/// Collects the keys of one call of a reader, and stops at their limit.
pub(super) fn collect_keys<K>(
    keys: impl IntoIterator<Item = K>,
    operation: &'static str,
) -> Result<Vec<K>> {
    let keys: Vec<_> = keys.into_iter().take(MAX_KEYS + 1).collect();
    if keys.len() > MAX_KEYS {
        let reason = format!("more than {MAX_KEYS} keys; read them in several calls");
        return Err(Error::new(ErrorKind::Argument, operation, reason));
    }
    Ok(keys)
}

/// Reads the committed values of a [`KeyedState`], without a consumer.
///
/// Created by [`Streams::state_reader`](crate::Streams::state_reader).
/// Cloning is cheap. Clones run [up to 64 calls](crate::guide::publishing#sharing-a-handle) at the same time.
pub struct StateReader<T> {
    state: KeyedState<T>,
    keys: Keys,
    client: Arc<PrefixClient>,
}

impl<T: DeserializeOwned> StateReader<T> {
    pub(crate) fn new(context: &Context, state: KeyedState<T>) -> Self {
        let keys = context.keys.clone();
        let prefix = String::from_utf8_lossy_owned(keys.keyed_state(state.name, b""));
        let client = PrefixClient::new(
            context,
            "streams-state",
            state.name,
            AclRole::StateReader,
            prefix,
            Vec::new(),
        );

        Self {
            state,
            keys,
            client,
        }
    }

    /// Returns the value for `key`, or `None` if there is none.
    ///
    /// Blocks for one round trip, at most `publish_timeout` (default 5 s).
    ///
    /// # Errors
    ///
    /// Fails if `key` is empty, the value cannot be decoded, or the Redis request fails. Safe to retry.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<T>> {
        let key = self.state.key(&self.keys, key.as_ref())?;
        let reply = self.client.call(
            redis::cmd("GET").arg(&key.bytes),
            Repeat::Always,
            self.client.deadline(),
        );
        let reply = reply.map_err(|e| e.with_operation(READ))?;
        key.decode(Reply::from_value(reply).text())
    }

    /// Returns the value for each of `keys`, in their order. All values are from the same moment, so they never show half
    /// of a transaction.
    ///
    /// Blocks for one round trip, at most `publish_timeout` (default 5 s). Redis serves no other client meanwhile.
    ///
    /// ```no_run
    /// # use streamlane::state::KeyedState;
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// const BALANCES: KeyedState<i64> = KeyedState::new("balances");
    ///
    /// let balances = streams.state_reader(BALANCES).get_many(["alice", "bob"])?;
    /// let total: i64 = balances.into_iter().flatten().sum();
    /// # Ok::<(), streamlane::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Fails like [`get`](Self::get) if that would fail for any key, and with [`ErrorKind::Argument`] for more than 10,000 keys.
    /// Unlike `get`, it returns `None` if another client has stored a Redis type other than a string.
    pub fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<T>>> {
        let keys = collect_keys(keys, READ)?;
        let keys = keys
            .iter()
            .map(|key| self.state.key(&self.keys, key.as_ref()));
        let keys = keys.collect::<Result<Vec<_>>>()?;
        if keys.is_empty() {
            return Ok(Vec::new());
        }

        let request = commands::mget(&Vec::from_iter(keys.iter().map(|key| &key.bytes[..])));
        let read = |c: &mut Connection, by| request.run(c, by);
        let values = self
            .client
            .request(Repeat::Always, self.client.deadline(), read);
        let values = values.map_err(|e| e.with_operation(READ))?;
        keys.iter()
            .zip(values)
            .map(|(key, value)| key.decode(value.as_deref()))
            .collect()
    }
}

impl<T> Clone for StateReader<T> {
    fn clone(&self) -> Self {
        Self {
            state: self.state,
            keys: self.keys.clone(),
            client: Arc::clone(&self.client),
        }
    }
}

impl<T> fmt::Debug for StateReader<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StateReader").field(&self.client).finish()
    }
}
