//! Fuzz checks of stored events, and of the replies to a transaction.

use redis::Value;

use super::{
    Reply, StoredEvent,
    exec_reply::{ExecResult, parse_exec_replies},
};
use crate::wire::{FieldMap, StreamId, fuzzing::Pair};

/// Checks that an event has the body that an operator sees.
pub(crate) fn fields(fields: &[Pair]) {
    if let Ok(event) = StoredEvent::parse((StreamId::MIN, fields.to_vec())) {
        assert_eq!(Some(&*event.body), FieldMap::find(None, fields, b"b"));
    }
}

/// Treats the items of an array as the replies to the commands of a transaction, and to `EXEC`.
pub(crate) fn reply(value: &Value) {
    Reply::from_value(value.clone());

    let Value::Array(replies) = value else { return };
    if let ExecResult::Done(results) = parse_exec_replies(replies.iter().cloned().map(Ok).collect())
    {
        assert_eq!(results.len() + 1, replies.len());
        assert_eq!(replies.last(), Some(&Value::Array(results)));
    }
}
