//! Gateway threads send orders to an engine and wait for the result. No order is executed twice.
//!
//! Run with `cargo run --example order_gateway [REDIS_URL]`.
#![allow(clippy::print_stdout, clippy::disallowed_methods)]

mod support;

use std::{thread, time::Duration};

use serde::{Deserialize, Serialize};
use streamlane::{
    Error, Failure, HandlerResult, Message, MessageType, Outcome, Record, Settings, Streams,
    handler::Rejection,
    request::Request,
    state::{HandlerTransaction, KeyedState},
};

/// The engine does not commit an attempt after this time.
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_ATTEMPTS: u32 = 5;
const BACKOFF: Duration = Duration::from_millis(100);

const OPENING_BALANCE: u64 = 1000;
const BALANCES: KeyedState<u64> = KeyedState::new("balances");
/// A client can repeat an order for as long as its receipt is stored.
const RECEIPTS: KeyedState<Receipt> = KeyedState::new("receipts").ttl(Duration::from_hours(24));

#[derive(Serialize, Deserialize)]
struct Order {
    account: String,
    /// Chosen by the client, and unique within the account.
    id: u64,
    cents: u64,
}

impl MessageType for Order {
    const MESSAGE_TYPE: &'static str = "Order";
}

#[derive(Debug, Serialize, Deserialize)]
struct Receipt {
    balance: u64,
}

/// The engine. The balance, the receipt and the reply are committed together.
fn execute(message: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult<Receipt> {
    let order: Order = message.typed()?;
    let order_key = format!("{}:{}", order.account, order.id);
    if let Some(receipt) = tx.get(RECEIPTS, &order_key)? {
        return Ok(receipt);
    }

    // A rejection stores nothing, so a repeated order is checked again.
    let balance = tx.get(BALANCES, &order.account)?.unwrap_or(OPENING_BALANCE);
    let Some(balance) = balance.checked_sub(order.cents) else {
        return Err(Failure::reject("insufficient funds"));
    };

    let receipt = Receipt { balance };
    tx.set(BALANCES, &order.account, &balance)?;
    tx.set(RECEIPTS, &order_key, &receipt)?;
    Ok(receipt)
}

#[derive(Debug)]
enum OrderError {
    Rejected(String),
    /// No attempt was executed, and none will be.
    NotPlaced(Error),
    /// Redis was unavailable, and the order may have been executed. The client must repeat it with the same ID to get the result.
    Unknown(Error),
}

/// The gateway. A timeout is usually final. A retry is also safe otherwise, because the engine recognizes the order ID.
fn place(engine: &impl Request, order: &Order) -> Result<Receipt, OrderError> {
    // The key keeps the attempts of an order in sequence.
    let request = Record::typed(order).map_err(OrderError::NotPlaced)?;
    let request = request.key(&order.account);

    let mut attempts = 0;
    let mut may_be_executed = false;
    loop {
        let e = match engine.request(&request, TIMEOUT) {
            Ok(reply) => return reply.json().map_err(OrderError::Unknown),
            Err(e) => e,
        };
        if let Some(rejection) = Rejection::of(&e) {
            return Err(OrderError::Rejected(rejection.reason().into()));
        }

        // One attempt with an unknown outcome leaves the order in doubt, even if the next is not executed.
        may_be_executed |= e.outcome() != Outcome::NotApplied;
        attempts += 1;
        if e.is_retryable() && attempts < MAX_ATTEMPTS {
            thread::sleep(BACKOFF);
        } else if may_be_executed {
            return Err(OrderError::Unknown(e));
        } else {
            return Err(OrderError::NotPlaced(e));
        }
    }
}

/// Places an order, repeats it, and then places an order that exceeds the balance.
fn run_client(engine: &impl Request, account: &str) {
    for (id, cents) in [(1, 600), (1, 600), (2, 600)] {
        let order = Order {
            account: account.into(),
            id,
            cents,
        };
        let result = match place(engine, &order) {
            Ok(receipt) => format!("executed, {} cents left", receipt.balance),
            Err(OrderError::Rejected(reason)) => format!("rejected: {reason}"),
            Err(OrderError::NotPlaced(e)) => format!("not placed: {e}"),
            Err(OrderError::Unknown(e)) => format!("result unknown: {e}"),
        };
        println!("{account}, order {id}: {result}");
    }
}

fn main() -> support::Result {
    let sandbox = support::Sandbox::start("orders")?;

    // The hash tag in the prefix puts the topic and the state into one slot, which a cluster needs.
    let prefix = format!("{{{}}}:", sandbox.topic);
    let streams = Streams::open(Settings::default().url(&sandbox.url).key_prefix(prefix))?;

    let engine = streams
        .consumer("orders")
        .name("engine")
        .transactional_reply_handler(execute)
        .start()?;

    // All threads share one requester.
    let requester = &streams.transactional_requester("orders")?;
    let accounts = ["ann", "bob", "eve"];
    thread::scope(|scope| {
        for account in accounts {
            scope.spawn(move || run_client(requester, account));
        }
    });
    engine.drain(Duration::from_secs(30))?;

    let balances = streams.state_reader(BALANCES);
    for account in accounts {
        assert_eq!(balances.get(account)?, Some(400));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use streamlane::{
        ErrorKind,
        testing::{MemoryRequester, TestConsumer, error},
    };

    use super::*;

    fn order(id: u64) -> Order {
        Order {
            account: "ann".into(),
            id,
            cents: 600,
        }
    }

    #[test]
    fn order_is_executed_once_despite_failed_attempts() -> streamlane::Result<()> {
        let engine = TestConsumer::new("orders", |c| c.transactional_reply_handler(execute))?;
        let requester = MemoryRequester::transactional(&engine)?;
        requester.fail_next(error(ErrorKind::Timeout, Outcome::NotApplied));
        requester.expire_next();
        requester.lose_next_reply();

        let results = [1, 2].map(|id| place(&requester, &order(id)));
        assert!(matches!(results[0], Ok(Receipt { balance: 400 })));
        assert!(matches!(results[1], Err(OrderError::Rejected(_))));
        assert_eq!(engine.state(BALANCES, "ann")?, Some(400));
        Ok(())
    }

    #[test]
    fn result_is_unknown_only_after_an_outage() -> streamlane::Result<()> {
        let engine = TestConsumer::new("orders", |c| {
            c.transactional_reply_handler(|_, _| Err::<Receipt, _>("the engine is broken".into()))
        })?;
        let requester = MemoryRequester::transactional(&engine)?;
        requester.expire_next();
        assert!(matches!(
            place(&requester, &order(1)),
            Err(OrderError::NotPlaced(_))
        ));

        requester.lose_next_reply();
        assert!(matches!(
            place(&requester, &order(2)),
            Err(OrderError::Unknown(_))
        ));
        Ok(())
    }
}
