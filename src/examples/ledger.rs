//! Books each request once in an event-sourced account, and projects the events into a statement.
//!
//! Run with `cargo run --features event-sourcing --example ledger [REDIS_URL]`.
#![allow(clippy::print_stdout)]

mod support;

use std::{collections::HashSet, time::Duration};

use serde::{Deserialize, Serialize};
use streamlane::{
    OrAction, Settings, StreamId, Streams,
    config::{TopicSettings, Trim},
    event_sourcing::{Aggregate, Entity, Projector, RedisViewStore, Repository, ViewStore},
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

#[derive(Clone, Default, Serialize, Deserialize)]
struct Statement {
    amounts: Vec<i64>,
    last_id: StreamId,
}

fn statements(views: impl ViewStore<Statement> + 'static) -> Projector<AccountEvent> {
    Projector::new().projection(move |AccountEvent::Booked { cents, .. }, message| {
        let account = message.key().as_str()?;
        let mut statement = views.get(account).or_block()?.unwrap_or_default();
        if statement.last_id >= message.id() {
            return Ok(()); // The event was redelivered.
        }
        statement.amounts.push(*cents);
        statement.last_id = message.id();
        views.set_fenced(message, account, &statement).or_block()
    })
}

fn main() -> support::Result {
    let sandbox = support::Sandbox::start("accounts")?;

    // A projection that is added or rebuilt later needs every event.
    let keep_all = TopicSettings::default().trim(Trim::None);
    let settings = Settings::default().url(&sandbox.url);
    let streams = Streams::open(settings.with_topic(&sandbox.topic, keep_all))?;

    // `execute` loads the account, then stores and publishes its new events in one transaction.
    let accounts = Repository::<Account>::new(streams.event_store(&sandbox.topic)?);
    for (request, cents) in [("salary", 500), ("rent", -200), ("rent", -200)] {
        accounts.execute("ann", |account| book(account, request, cents))?;
    }

    let views = RedisViewStore::new(streams.outbox(&sandbox.topic)?, "reports", "statements")?;
    let projector = statements(views.clone());
    let consumer = streams
        .consumer(&sandbox.topic)
        .name("reports")
        .handler(move |message| projector.handle(message))
        .start()?;
    consumer.drain(Duration::from_secs(30))?;

    let statement = views.get("ann")?.unwrap_or_default();
    println!("ann: {:?}", statement.amounts);
    assert_eq!(statement.amounts, [500, -200]);
    Ok(())
}

#[cfg(test)]
mod tests {
    use streamlane::{
        HandlerResult,
        event_sourcing::{Event, MemoryViewStore},
        testing::TestMessage,
    };

    use super::*;

    #[test]
    fn overdrafts_and_duplicates_do_not_reach_the_statement() -> HandlerResult {
        let mut account = Entity::new("ann");
        book(&mut account, "salary", 500)?;
        book(&mut account, "rent", -200)?;
        book(&mut account, "rent", -200)?;
        assert!(book(&mut account, "car", -301).is_err());

        let views = MemoryViewStore::default();
        let projector = statements(views.clone());
        for event in account.unsaved_events() {
            let (message_type, body) = event.to_parts()?;
            let event = TestMessage::new("ann", message_type, body);
            projector.handle(&event.message())?;
            projector.handle(&event.message())?;
        }
        assert_eq!(views.get("ann")?.unwrap_or_default().amounts, [500, -200]);
        Ok(())
    }
}
