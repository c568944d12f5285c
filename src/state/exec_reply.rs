//! Interprets the replies of a `MULTI`/`EXEC` transaction.

use redis::Value;

use super::{command::Reply, condition::Condition};
use crate::error::{Error, ErrorKind, Outcome, Result};

/// The result of the first round trip.
pub(super) struct BeginResult {
    /// Whether all conditions hold, or the first error.
    pub(super) holds: Result<bool>,
    pub(super) in_multi: bool,
}

/// Interprets the replies to `WATCH` (if there are conditions), the condition reads and `MULTI`.
pub(super) fn parse_begin_replies(
    conditions: &[Condition],
    has_watch: bool,
    replies: Vec<Result<Value>>,
) -> BeginResult {
    let mut replies = replies.into_iter();
    let watch = if has_watch { replies.next() } else { None };
    let multi = replies.next_back().unwrap_or(Ok(Value::Nil));
    let in_multi = matches!(multi, Ok(Value::Okay));

    let expect_ok = |step: &str, response: Result<Value>| {
        match response {
            Ok(Value::Okay) => Ok(()),
            Ok(_) => Err(protocol_error("the reply is not OK").with_outcome(Outcome::NotApplied)),
            Err(e) => Err(e),
        }
        .map_err(|e| in_step(step, e))
    };
    let evaluate = || {
        if let Some(response) = watch {
            expect_ok("WATCH", response)?;
        }

        let mut all = true;
        for (condition, response) in conditions.iter().zip(replies) {
            let read = condition.read();
            let key = read.keys().next().unwrap_or_default();
            let reply = response.map_err(|e| in_step(&read.name(), e).with_key(key))?;
            all = all && condition.holds(&Reply::from_value(reply));
        }

        expect_ok("MULTI", multi)?;
        Ok(all)
    };

    BeginResult {
        holds: evaluate(),
        in_multi,
    }
}

/// The result of the second round trip.
#[derive(Debug)]
pub(super) enum ExecResult {
    /// The transaction ran. Contains each command's reply.
    Done(Vec<Value>),
    /// A watched key changed, so nothing ran.
    WatchFailed,
    /// The index of the first rejected command, if any, and the error.
    Failed(Option<usize>, Error),
}

/// Interprets the replies to the queued commands and the final `EXEC`.
pub(super) fn parse_exec_replies(mut replies: Vec<Result<Value>>) -> ExecResult {
    let exec = replies.pop().unwrap_or(Ok(Value::Nil));
    let queued = |a: &Result<Value>| match a {
        Ok(Value::SimpleString(text)) => text == "QUEUED",
        response => response.is_err(),
    };
    if !replies.iter().all(queued) {
        let reason = "a command in the transaction was not queued";
        return ExecResult::Failed(None, protocol_error(reason));
    }

    let n = replies.len();
    let refused = replies
        .into_iter()
        .enumerate()
        .find_map(|(i, reply)| Some((i, reply.err()?)));
    match (exec, refused) {
        // The command's error is more specific than `EXECABORT`.
        (Err(_), Some((i, e))) => ExecResult::Failed(Some(i), e),
        (Err(e), None) => ExecResult::Failed(None, in_step("EXEC", e)),
        (Ok(Value::Nil), None) => ExecResult::WatchFailed,
        (Ok(Value::Array(values)), None) if values.len() == n => ExecResult::Done(values),
        _ => ExecResult::Failed(
            None,
            protocol_error("the EXEC reply does not match the transaction"),
        ),
    }
}

/// Prefixes an error message with the failed step.
#[cold]
pub(super) fn in_step(step: &str, e: Error) -> Error {
    let description = format!("{step}: {}", e.message());
    e.with_message(description)
}

/// Creates a protocol error with an unknown outcome.
#[cold]
pub(super) fn protocol_error(reason: &'static str) -> Error {
    Error::new(ErrorKind::Protocol, "outbox", reason).with_outcome(Outcome::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ServerErrorKind;

    fn queued() -> Result<Value> {
        response("+QUEUED\r\n")
    }

    fn response(wire: &str) -> Result<Value> {
        redis::parse_redis_value(wire.as_bytes())
            .map_err(|e| Error::new(ErrorKind::Protocol, "call", e.to_string()))
    }

    fn server_error(text: &str) -> Result<Value> {
        Err(Error::server("call", text.as_bytes()))
    }

    const ABORT: &str = "EXECABORT Transaction discarded because of previous errors.";

    #[test]
    fn first_rejection_is_reported_instead_of_execabort() {
        let oom = "OOM command not allowed when used memory > 'maxmemory'.";
        for (replies, command, class, retryable) in [
            (
                vec![
                    queued(),
                    server_error("NOPERM no"),
                    server_error(oom),
                    server_error(ABORT),
                ],
                Some(1),
                ServerErrorKind::NoPermission,
                false,
            ),
            (
                vec![server_error(oom), queued(), server_error(ABORT)],
                Some(0),
                ServerErrorKind::OutOfMemory,
                true,
            ),
            (
                vec![
                    queued(),
                    server_error(&format!(
                        "EXECABORT Transaction discarded because of: {oom}"
                    )),
                ],
                None,
                ServerErrorKind::OutOfMemory,
                true,
            ),
            (
                vec![
                    queued(),
                    server_error("EXECABORT Transaction discarded because of: READONLY You can't"),
                ],
                None,
                ServerErrorKind::ReadOnly,
                true,
            ),
            (
                vec![queued(), server_error("LOADING")],
                None,
                ServerErrorKind::Loading,
                true,
            ),
        ] {
            match parse_exec_replies(replies) {
                ExecResult::Failed(at, e) => {
                    assert_eq!((at, e.server_error_kind()), (command, Some(class)), "{e}");
                    assert_eq!(e.is_retryable(), retryable, "{e}");
                    assert_eq!(e.outcome(), Outcome::NotApplied);
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn conditions_have_a_result_only_if_every_step_succeeded() {
        let ok = || Ok(Value::Okay);
        let one = || Ok(Value::Int(1));
        let exists = || Condition::key_exists("{t}k");
        let err = |text: &str| server_error(text);
        for (conditions, replies, holds, in_multi) in [
            (vec![], vec![ok()], Some(true), true),
            (vec![exists()], vec![ok(), one(), ok()], Some(true), true),
            (
                vec![exists(), exists()],
                vec![ok(), one(), Ok(Value::Int(0)), ok()],
                Some(false),
                true,
            ),
            (vec![exists()], vec![err("NOPERM"), one(), ok()], None, true),
            (
                vec![exists()],
                vec![ok(), err("WRONGTYPE"), ok()],
                None,
                true,
            ),
            (
                vec![exists()],
                vec![ok(), one(), err("NOPERM")],
                None,
                false,
            ),
            (vec![], vec![err("NOPERM")], None, false),
            // `QUEUED` means that an earlier transaction is still open.
            (vec![], vec![queued()], None, false),
            (vec![exists()], vec![queued(), one(), ok()], None, true),
        ] {
            let shown = format!("{conditions:?} {replies:?}");
            let begun = parse_begin_replies(&conditions, !conditions.is_empty(), replies);
            assert_eq!(begun.in_multi, in_multi, "{shown}");
            if let Err(e) = &begun.holds {
                assert_eq!(e.outcome(), Outcome::NotApplied, "{shown}");
            }
            assert_eq!(begun.holds.ok(), holds, "{shown}");
        }
    }

    #[test]
    fn exec_nil_is_conflict_and_array_is_success() {
        assert!(matches!(
            parse_exec_replies(vec![queued(), Ok(Value::Nil)]),
            ExecResult::WatchFailed
        ));
        let id = || Value::BulkString(b"1-0".to_vec());
        let both = Ok(Value::Array(vec![Value::Int(1), id()]));
        match parse_exec_replies(vec![queued(), queued(), both]) {
            ExecResult::Done(values) => assert_eq!(values, [Value::Int(1), id()]),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn mismatched_replies_have_unknown_outcome() {
        let array = |n| Ok(Value::Array(vec![Value::Int(1); n]));
        for replies in [
            // The command ran immediately, as if a proxy had dropped `MULTI`.
            vec![Ok(Value::Int(1)), server_error("ERR EXEC without MULTI")],
            vec![Ok(Value::Int(1)), array(1)],
            vec![Ok(Value::Okay), Ok(Value::Nil)],
            vec![queued(), array(2)],
            vec![queued(), queued(), array(1)],
            vec![queued(), Ok(Value::Okay)],
            vec![server_error("OOM"), array(1)],
            vec![server_error("OOM"), Ok(Value::Nil)],
        ] {
            let shown = format!("{replies:?}");
            match parse_exec_replies(replies) {
                ExecResult::Failed(None, e) => {
                    let description = (e.kind(), e.outcome());
                    assert_eq!(
                        description,
                        (ErrorKind::Protocol, Outcome::Unknown),
                        "{shown}"
                    );
                }
                other => panic!("{shown}: {other:?}"),
            }
        }
    }
}
