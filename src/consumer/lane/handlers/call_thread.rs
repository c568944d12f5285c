//! Lets a worker of a work queue continue after `handler_timeout`, although Rust cannot stop a thread.
//!
//! The worker runs each call on its *call thread*, with a copy of the messages, and abandons that thread after the
//! timeout. Other modes cannot do this, because the call would overlap with the next one of its key or partition.

use std::{
    cell::Cell,
    ptr,
    sync::{
        Arc,
        atomic::Ordering::Relaxed,
        mpsc::{self, RecvTimeoutError, Sender},
    },
    time::Duration,
};

use super::kinds::{Handler, HandlerFactory, factory_failure, handle_batch};
use crate::{
    base::{
        thread::{ThreadRole, spawn},
        unwind,
    },
    client::ConsumerEnv,
    handler::{Action, Failure, HandlerResult},
    message::{Batch, Cancellation, Message},
    metrics::LaneStats,
};

/// Unlike crossbeam's, the standard channels do not yield before they sleep.
type CallThread = Sender<Box<dyn FnOnce() + Send>>;

thread_local! {
    /// On a worker. The call thread exits when this is dropped.
    static CALL_THREAD: Cell<Option<CallThread>> = const { Cell::new(None) };
    /// On a call thread: its consumer.
    static CONSUMER: Cell<*const ConsumerEnv> = const { Cell::new(ptr::null()) };
}

/// Returns `true` on a thread that runs a call for a worker of this consumer.
pub(crate) fn is_call_thread(env: &ConsumerEnv) -> bool {
    ptr::eq(CONSUMER.get(), env)
}

/// Wraps each handler from `factory`, if the consumer is a work queue with a pool and a timeout.
pub(crate) fn on_call_threads(factory: HandlerFactory, env: &Arc<ConsumerEnv>) -> HandlerFactory {
    let has_pool = env.is_work_queue() && env.settings.concurrency.is_some();
    let Some(timeout) = env.settings.handler_timeout.filter(|_| has_pool) else {
        return factory;
    };

    let env = Arc::clone(env);
    Arc::new(move |partition| {
        let handler = factory(partition);
        let factory = Arc::clone(&factory);
        let env = Arc::clone(&env);
        let takes_batches = matches!(handler, Handler::Batches(_));
        let mut idle = Some(handler);

        let mut handle = move |batch: &Batch<'_>| {
            let handler = match idle.take() {
                Some(handler) => handler,
                None => unwind::catch(|| factory(partition))
                    .map_err(|cause| factory_failure(partition, &cause))?,
            };
            call(handler, &mut idle, batch, &env, timeout)
        };
        if takes_batches {
            return Handler::Batches(Box::new(handle));
        }
        Handler::Messages(Box::new(move |m: &Message<'_>| handle(&m.as_batch())))
    })
}

/// The result of a call, and the final state of its copy of the batch.
struct ReturnedCall {
    handler: Handler,
    /// `Err` after a panic.
    result: Result<HandlerResult, String>,
    len: usize,
    done: Option<usize>,
    is_chunked: bool,
    cancellation: Option<Cancellation>,
}

/// Blocks until the call has returned or is abandoned. Moves the handler to `idle` if it can be used again.
fn call(
    mut handler: Handler,
    idle: &mut Option<Handler>,
    batch: &Batch<'_>,
    env: &Arc<ConsumerEnv>,
    timeout: Duration,
) -> HandlerResult {
    let thread = match CALL_THREAD.take() {
        Some(thread) => thread,
        None => start_thread(env)?,
    };
    let bytes = batch.arena.to_vec();
    let records = batch.entries().to_vec();

    // Its own stats keep an abandoned call cancelled, and separate from the worker's next call.
    let mut context = batch.context.clone();
    let stats = Arc::<LaneStats>::default();
    stats.call_timer.start(records[0].id, timeout);
    context.timeout = Some((timeout, Arc::clone(&stats)));

    let (sender, returned) = mpsc::sync_channel(1);
    let consumer = Arc::clone(env);
    let _ = thread.send(Box::new(move || {
        CONSUMER.set(Arc::as_ptr(&consumer));
        let _scope = consumer.topic_id.enter_handler();
        context.register_outputs();
        let copy = Batch::new(&bytes, &records, &context, &|_| {});
        let result = unwind::catch(|| match &mut handler {
            Handler::Batches(h) => handle_batch(&mut **h, &copy),
            Handler::Messages(h) => copy.messages().try_for_each(|m| h.handle(&m)),
            _ => unreachable!("a work queue's pool has no other handlers"),
        });
        let _ = sender.send(ReturnedCall {
            handler,
            result,
            len: copy.len(),
            done: copy.progress(),
            is_chunked: copy.is_chunked.get(),
            cancellation: context.cancellation.get(),
        });
    }));

    let abandoned = &env.counters.abandoned_calls;
    let max = env.max_abandoned_calls();
    let reserve = || abandoned.try_update(Relaxed, Relaxed, |n| (n < max).then_some(n + 1));
    let mark = |done: Option<usize>| {
        if let Some(n) = done {
            batch.done(n);
        }
    };
    loop {
        let received = returned.recv_timeout(timeout);
        let is_running = matches!(received, Err(RecvTimeoutError::Timeout));
        if let Ok(call) = received {
            CALL_THREAD.set(Some(thread));
            batch.truncate(call.len);
            mark(call.done);
            batch.is_chunked.set(call.is_chunked);
            batch.context.cancellation.record(call.cancellation);

            *idle = call.result.is_ok().then_some(call.handler);
            let panicked = |cause| Err(Failure::panicked("handler", cause));
            return call.result.unwrap_or_else(panicked);
        }

        // A reply handler has ended its timer, and is sending the reply. The worker's own timer must not report that.
        if is_running && stats.call_timer.overdue_call().is_none() {
            batch.context.start_timeout(batch.entries()[0].id);
            continue;
        }

        // At the limit, the worker keeps waiting.
        if reserve().is_ok() {
            let counters = Arc::clone(&env.counters);
            let release = move || {
                counters.abandoned_calls.fetch_sub(1, Relaxed);
            };
            let _ = thread.send(Box::new(release));
            mark(stats.call_timer.overdue_call().and_then(|call| call.done));
            return Err("the call has exceeded handler_timeout".into());
        }
    }
}

fn start_thread(env: &ConsumerEnv) -> HandlerResult<CallThread> {
    let (sender, calls): (CallThread, _) = mpsc::channel();
    // Dropping the result of an abandoned call runs user code.
    let run = move || {
        for call in calls {
            let _ = unwind::catch(call);
        }
    };
    let role = ThreadRole::Call {
        topic: env.topic.to_string(),
        consumer: env.name.to_string(),
    };
    spawn(role, run)
        .map(|_| sender)
        .map_err(|e| Failure::new(Action::Block, e))
}
