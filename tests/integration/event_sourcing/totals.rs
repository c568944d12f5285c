use serde::Deserialize;
use streamlane::state::{HandlerTransaction, KeyedState};
use streamlane::{Consumer, HandlerResult, Message, Streams, handler::Action};

pub const TOTALS: KeyedState<u64> = KeyedState::new("totals");

#[derive(Deserialize)]
struct Deposited {
    cents: u64,
}

fn add_deposit(message: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
    let Deposited { cents } = message.json()?;
    let total = tx.get(TOTALS, message.key())?.unwrap_or(0);
    Ok(tx.set(TOTALS, message.key(), &(total + cents))?)
}

pub fn start_totals(streams: &Streams) -> streamlane::Result<Consumer> {
    streams
        .consumer("accounts")
        .name("totals")
        .filter(["Deposited"])
        .classify(|_| Some(Action::NeverSkip)) // A failed event blocks its partition.
        .transactional_handler(add_deposit)
        .start()
}
