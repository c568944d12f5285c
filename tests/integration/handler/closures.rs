//! Handlers that need no factory or trait implementation.

use std::num::TryFromIntError;

use anyhow::Context;
use streamlane::{
    Message, MessageType,
    config::OnError,
    consumer::ConsumerBuilder,
    handler::{Action, Schema, any_type, any_type_batch, typed_owned},
    message::Json,
    testing::{Disposition::*, TestConsumer, TestMessage},
};

use crate::support::{mark_all, mark_each};

#[derive(serde::Deserialize)]
struct Order {
    customer: String,
    cents: i32,
}

impl MessageType for Order {
    const MESSAGE_TYPE: &'static str = "Order";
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
    let forms: [fn(ConsumerBuilder) -> ConsumerBuilder; _] = [
        |c| {
            c.handler(|message| {
                u32::try_from(message.json::<Order>()?.cents)?;
                Ok(())
            })
        },
        |c| c.handler(|message| Ok(handle(message)?)),
        |c| {
            c.json_handler(|order: Order, message| {
                assert_eq!(message.key(), &*order.customer);
                u32::try_from(order.cents)?;
                Ok(())
            })
        },
        |c| c.json_handler(|order, _| Ok(bill(order)?)),
        |c| c.handler_factory(move |_| typed_owned(Json::default(), |order, _| Ok(bill(order)?))),
        |c| c.batch_handler(|batch| mark_each(batch, |m| Ok(handle(m)?))),
    ];
    let orders = ["1", "-1", "invalid"]
        .map(|cents| format!(r#"{{"customer":"ann","cents":{cents}}}"#))
        .map(|body| TestMessage::new("ann", "Order", body));
    for form in forms {
        let configure = |c| {
            form(c)
                .on_error(OnError::Discard)
                .classify(|e| e.is::<TryFromIntError>().then_some(Action::DeadLetter))
        };
        let mut consumer = TestConsumer::new("orders", configure).unwrap();
        let results = orders.each_ref().map(|m| consumer.deliver(m).disposition);
        assert_eq!(results, [Processed, DeadLettered, Skipped]);
    }
}

#[test]
fn start_requires_a_handler_and_polling_refuses_one() {
    let server = crate::support::server();
    let streams = crate::support::open(&server.url(), "orders", 1);
    let builder = || streams.consumer("orders").name("c");
    for e in [
        builder().start().err(),
        builder().handler(|_| Ok(())).start_polling().err(),
        TestConsumer::new("orders", |c| c).err(),
    ] {
        let e = e.unwrap();
        assert!(
            e.kind() == streamlane::ErrorKind::Config && e.to_string().contains("handler"),
            "{e}"
        );
    }
}

#[test]
fn second_handler_or_filter_is_refused() {
    let server = crate::support::server();
    let streams = crate::support::open(&server.url(), "orders", 1);
    let additions: [fn(ConsumerBuilder) -> ConsumerBuilder; _] = [
        |c| c.json_handler(|_: Order, _| Ok(())),
        |c| c.batch_handler(mark_all),
        |c| c.transactional_handler(|_, _| Ok(())),
        |c| c.filter(["Refund"]),
    ];

    for add in additions {
        let configure = |c: ConsumerBuilder| add(c.name("c").filter(["Order"]).handler(|_| Ok(())));
        for e in [
            configure(streams.consumer("orders")).start().unwrap_err(),
            TestConsumer::new("orders", configure).unwrap_err(),
        ] {
            assert_eq!(e.kind(), streamlane::ErrorKind::Config);
            assert!(e.to_string().contains("more than one"), "{e}");
        }
    }
}

#[test]
fn second_call_of_a_method_that_takes_a_function_is_refused() {
    type Method = fn(ConsumerBuilder) -> ConsumerBuilder;

    let server = crate::support::server();
    let streams = crate::support::open(&server.url(), "orders", 1);
    let methods: [(_, Method); _] = [
        ("classify", |c| c.classify(|_| None)),
        ("on_assigned", |c| c.on_assigned(|_| {})),
        ("on_revoked", |c| c.on_revoked(|_, _| {})),
        ("on_gap", |c| c.on_gap(|_| {})),
        ("on_fail", |c| c.on_fail(|_| {})),
        ("partition_filter", |c| c.partition_filter(|_| true)),
        ("retry_backoff_with", |c| {
            c.retry_backoff_with(|_| crate::support::SOON)
        }),
    ];

    let call_each = |c: ConsumerBuilder| methods.iter().fold(c.name("c"), |c, (_, call)| call(c));
    let once = || call_each(streams.consumer("orders"));
    for (name, call) in methods {
        for e in [
            call(once()).handler(|_| Ok(())).start().unwrap_err(),
            call(once()).start_polling().unwrap_err(),
            TestConsumer::new("orders", |c| call(call_each(c)).handler(|_| Ok(()))).unwrap_err(),
        ] {
            assert_eq!(e.kind(), streamlane::ErrorKind::Config);
            assert!(e.to_string().contains(&format!("`{name}`")), "{e}");
        }
    }

    // A later value of a setting still replaces an earlier one.
    let builder = once().retries(1).retries(2).handler(|_| Ok(()));
    builder.start().unwrap().stop().into_result().unwrap();
}

#[test]
fn only_an_explicit_call_decodes_another_type() {
    #[derive(serde::Deserialize)]
    enum Known {
        Order(Order),
    }

    struct Body;

    impl Schema for Body {
        type Of<'a> = Order;
    }

    let check = |form: fn(ConsumerBuilder) -> ConsumerBuilder, expected: [_; 3]| {
        let mut consumer = TestConsumer::new("orders", form).unwrap();
        let reports = ["Order", "Refund", ""].map(|name| {
            let fields = [("t", name), ("b", r#"{"customer":"ann","cents":1}"#)];
            consumer.deliver(&TestMessage::from_fields(fields))
        });
        let dispositions = reports.each_ref().map(|r| r.disposition);
        assert_eq!(dispositions, expected);
    };

    let checked = [Processed, DeadLettered, DeadLettered];
    check(|c| c.json_handler(|order, _| Ok(bill(order)?)), checked);
    check(
        |c| c.variant_handler(|Known::Order(order), _| Ok(bill(order)?)),
        checked,
    );
    check(|c| c.handler(|m| Ok(bill(m.typed()?)?)), checked);
    check(
        |c| c.handler(|m| Ok(m.variant::<Known>().map(drop)?)),
        checked,
    );
    check(|c| c.variant_handler(|_: Order, _| Ok(())), [Blocked; 3]);

    let unchecked = [Processed; 3];
    check(|c| c.handler(|m| Ok(handle(m)?)), unchecked);
    check(
        |c| c.handler_factory(|_| any_type::<Body>(Json::default(), |_, _| Ok(()))),
        unchecked,
    );
    check(
        |c| {
            c.batch_handler_factory(|_| any_type_batch::<Body>(Json::default(), |_, b| mark_all(b)))
        },
        unchecked,
    );
}
