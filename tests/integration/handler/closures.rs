//! Handlers that need no factory or trait implementation.

use std::num::TryFromIntError;

use anyhow::Context;
use streamlane::{
    Message,
    config::OnError,
    consumer::{ConsumerBuilder, HasHandler},
    handler::Action,
    message::Json,
    testing::{Disposition::*, TestConsumer, TestMessage},
};

#[derive(serde::Deserialize)]
struct Order {
    customer: String,
    cents: i32,
}

fn bill(order: Order) -> anyhow::Result<()> {
    u32::try_from(order.cents).context(order.customer)?;
    Ok(())
}

fn handle(message: &Message<'_>) -> anyhow::Result<()> {
    bill(message.json()?)
}

#[test]
fn every_form_infers_its_types_and_keeps_the_error_for_classify() {
    let forms: [fn(ConsumerBuilder) -> ConsumerBuilder<HasHandler>; _] = [
        |c| {
            c.handler(|message| {
                u32::try_from(message.json::<Order>()?.cents)?;
                Ok(())
            })
        },
        |c| c.handler_fn(handle),
        |c| c.handler_fn(|message| bill(message.json()?)),
        |c| {
            c.json_handler(|order: Order, message| {
                assert_eq!(message.key(), &*order.customer);
                u32::try_from(order.cents)?;
                Ok(())
            })
        },
        |c| c.json_handler(|order, _| Ok(bill(order)?)),
        |c| c.codec_handler(Json::default(), |order, _| Ok(bill(order)?)),
        |c| c.batch_handler(|batch| Ok(batch.each(handle)?)),
    ];
    let orders = ["1", "-1", "invalid"]
        .map(|cents| format!(r#"{{"customer":"ann","cents":{cents}}}"#))
        .map(|body| TestMessage::new("ann", "Order", body));
    for form in forms {
        let configure = |c| {
            form(c)
                .on_error(OnError::Skip)
                .classify(|e| e.is::<TryFromIntError>().then_some(Action::DeadLetter))
        };
        let mut consumer = TestConsumer::new("orders", configure).unwrap();
        let results = orders.each_ref().map(|m| consumer.deliver(m).disposition);
        assert_eq!(results, [Processed, DeadLettered, Skipped]);
    }
}
