//! Books each request once in an event-sourced account, and projects the events into a statement.
//!
//! Run with `cargo run --features event-sourcing --example ledger [REDIS_URL]`.
#![allow(clippy::print_stdout)]

mod support;

use std::{collections::HashSet, time::Duration};

use serde::{Deserialize, Serialize};
use streamlane::{
    HandlerResult, Message, Settings, Streams,
    event_sourcing::{Aggregate, Entity, Repository},
    handler::Action,
    state::{HandlerTransaction, KeyedState},
};

#[derive(Serialize, Deserialize)]
enum AccountEvent {
    Booked { request: String, cents: i64 },
}

#[derive(Default)]
struct Account {
    balance: i64,
    requests: HashSet<String>,
}

impl Aggregate for Account {
    const NAME: &'static str = "Account";
    type Event = AccountEvent;

    fn apply(&mut self, AccountEvent::Booked { request, cents }: &AccountEvent) {
        self.balance += cents;
        self.requests.insert(request.clone());
    }
}

/// Books a deposit or a withdrawal. The request ID makes a retry safe after a lost reply.
fn book(account: &mut Entity<Account>, request: &str, cents: i64) -> anyhow::Result<()> {
    if !account.requests.contains(request) {
        anyhow::ensure!(account.balance + cents >= 0, "insufficient funds");
        let request = request.to_owned();
        account.raise(AccountEvent::Booked { request, cents });
    }
    Ok(())
}

const STATEMENTS: KeyedState<Statement> = KeyedState::new("statements");

/// Sums do not depend on the order of the events, which can change when the topic grows.
#[derive(Default, Debug, Serialize, Deserialize)]
struct Statement {
    deposited: i64,
    withdrawn: i64,
}

/// Adds an event to its statement exactly once, because the change is committed with the consumer's progress.
fn project(message: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
    let AccountEvent::Booked { cents, .. } = message.variant()?;
    let mut statement = tx.get(STATEMENTS, message.key())?.unwrap_or_default();
    if cents >= 0 {
        statement.deposited += cents;
    } else {
        statement.withdrawn -= cents;
    }
    Ok(tx.set(STATEMENTS, message.key(), &statement)?)
}

fn main() -> support::Result {
    let sandbox = support::Sandbox::start("accounts")?;

    // The hash tag in the prefix puts the topic and the statements into one slot, which a cluster needs.
    let prefix = format!("{{{}}}:", sandbox.topic);
    let settings = Settings::default().url(&sandbox.url).key_prefix(prefix);
    let streams = Streams::open(settings)?;

    let consumer = streams
        .consumer("accounts")
        .name("reports")
        .classify(|_| Some(Action::NeverSkip)) // A failed event blocks its partition.
        .transactional_handler(project)
        .start()?;

    // `execute` loads the account, then stores and publishes its new events in one transaction.
    let accounts = Repository::<Account>::new(streams.event_store("accounts")?);
    for (request, cents) in [("salary", 500), ("rent", -200), ("rent", -200)] {
        accounts.execute("ann", |account| book(account, request, cents))?;
    }
    consumer.drain(Duration::from_secs(30))?;

    let statements = streams.state_reader(STATEMENTS);
    let statement = statements.get("ann")?.unwrap_or_default();
    println!("ann: {statement:?}");
    assert_eq!((statement.deposited, statement.withdrawn), (500, 200));
    Ok(())
}

#[cfg(test)]
mod tests {
    use streamlane::{
        event_sourcing::Event,
        testing::{Disposition, TestConsumer, TestMessage},
    };

    use super::*;

    #[test]
    fn overdrafts_and_duplicates_do_not_reach_the_statement() -> HandlerResult {
        let mut account = Entity::new("ann");
        book(&mut account, "salary", 500)?;
        book(&mut account, "rent", -200)?;
        book(&mut account, "rent", -200)?;
        assert!(book(&mut account, "car", -301).is_err());

        let mut consumer = TestConsumer::new("accounts", |builder| {
            builder.name("reports").transactional_handler(project)
        })?;
        for event in account.unsaved_events() {
            let (message_type, body) = event.to_parts()?;
            let report = consumer.deliver(&TestMessage::new("ann", &message_type, body));
            assert_eq!(report.disposition, Disposition::Processed);
        }

        let statement = consumer.state(STATEMENTS, "ann")?.unwrap_or_default();
        assert_eq!((statement.deposited, statement.withdrawn), (500, 200));
        Ok(())
    }
}
