//! Refuses a publish that bypasses the transaction of the handler that makes it.
//!
//! A conflict repeats the calls of a whole transaction, so such a publish creates duplicates without any fault.

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
};

use crate::{
    client::ConsumerEnv,
    error::{Error, ErrorKind, Result},
    handler::{Failure, HandlerResult},
};

struct Call {
    consumer: Arc<ConsumerEnv>,
    refusal: Option<Error>,
}

thread_local! {
    static CALL: RefCell<Option<Call>> = const { RefCell::new(None) };
    /// Whether `CALL` is set. Cheaper to read, because it has no destructor.
    static IS_IN_CALL: Cell<bool> = const { Cell::new(false) };
}

/// Runs one call of a transactional handler. `call` must not unwind.
///
/// A refusal replaces the result. The handler may have unwrapped or wrapped the error, which would dead-letter the message.
pub(crate) fn run_transactional_call(
    consumer: &Arc<ConsumerEnv>,
    call: impl FnOnce() -> HandlerResult,
) -> HandlerResult {
    let outer = CALL.replace(Some(Call {
        consumer: Arc::clone(consumer),
        refusal: None,
    }));
    let was_in_call = IS_IN_CALL.replace(true);
    let result = call();
    IS_IN_CALL.set(was_in_call);

    match CALL.replace(outer).and_then(|call| call.refusal) {
        Some(e) => Err(Failure::of_library(e)),
        None => result,
    }
}

/// Fails if this thread runs a transactional handler whose transaction `can_reach` the topic. `method` is the
/// replacement in `HandlerTransaction`.
#[inline]
pub(crate) fn refuse_in_transaction(
    topic: &str,
    method: &'static str,
    can_reach: impl FnOnce(&ConsumerEnv) -> bool,
) -> Result<()> {
    if !IS_IN_CALL.get() {
        return Ok(());
    }
    refuse(topic, method, can_reach)
}

#[cold]
fn refuse(topic: &str, method: &str, can_reach: impl FnOnce(&ConsumerEnv) -> bool) -> Result<()> {
    let refusal = CALL.try_with(|call| {
        let mut call = call.borrow_mut();
        // Imported RedisEvents settings keep their behaviour.
        let call = call.as_mut().filter(|call| call.consumer.has_safe_defaults && can_reach(&call.consumer))?;
        let reason = format!(
            "a transactional handler can be called again for the same message, which would repeat this call; \
             use `tx.{method}({topic:?}, ..)` of the handler's transaction instead"
        );
        let e = Error::new(ErrorKind::Config, "publish", reason).with_key(topic);
        call.refusal.get_or_insert_with(|| e.clone());
        Some(e)
    });
    refusal.ok().flatten().map_or(Ok(()), Err)
}
