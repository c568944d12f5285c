//! A small system with deliberate failures, for `streamlane demo --ui`.

use std::{net::SocketAddr, thread, time::Duration};

use crossbeam_channel::{RecvTimeoutError, bounded};
use serde_json::json;
use streamlane::{
    __private::quote_for_shell,
    OrAction, Publisher, Record, Settings, Streams,
    config::{Commit, Delivery, TopicSettings},
    publisher::DeliveryTime,
    testing::PrivateServer,
};

use crate::{clock, commands::ui, exit::Result, output::Output};

/// Far below the dashboard's refresh interval, so that the charts show a smooth rate.
const TICK: Duration = Duration::from_millis(100);
const NS_PER_SECOND: u64 = 1_000_000_000;

pub(super) fn run(listen: SocketAddr, out: &mut Output) -> Result {
    // The failures are intended, and the dashboard shows them.
    log::set_max_level(log::LevelFilter::Off);
    let server = PrivateServer::start()?;
    let topic = TopicSettings::default().partitions(4).max_backlog(10_000);
    let settings = Settings::default()
        .url(server.url())
        .instance_name("shop-1");
    crate::suggestion::set_server(&settings, None, false);

    let streams = Streams::open(settings.with_topic("orders", topic))?;
    let orders = streams.publisher("orders")?;
    let emails = streams.publisher("emails")?;
    let started_ns = clock::now_ns();
    let seconds = move || (clock::now_ns() - started_ns) / NS_PER_SECOND;

    let _billing = streams
        .consumer("orders")
        .name("billing")
        .commit(Commit::Batch)
        .handler(|_| Ok(()))
        .start()?;

    let _shipping = streams
        .consumer("orders")
        .name("shipping")
        .handler(move |order| {
            let is_down = order.partition() == 2 && seconds() % 150 < 120;
            fail_if(is_down, "warehouse API: connection refused").or_block()
        })
        .start()?;

    let _mailer = streams
        .consumer("emails")
        .name("mailer")
        .delivery(Delivery::WorkQueue)
        .retries(3)
        .handler(|email| {
            Ok(fail_if(
                email.key().as_bytes().ends_with(b"13"),
                "SMTP 552: mailbox is full",
            )?)
        })
        .start()?;

    out.line(format_args!(
        "for other commands, pass --url {}",
        quote_for_shell(&server.url())
    ))?;
    let (stop, stopped) = bounded::<()>(0);

    thread::scope(|scope| {
        scope.spawn(|| {
            let mut order = 0;
            while stopped.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
                // The load rises and falls every 40 s.
                for _ in 0..fastrand::u64(4..8) + (seconds() % 40).abs_diff(20) / 4 {
                    order += 1;
                    // The dashboard shows a full topic or an outage.
                    let _ = publish(order, &orders, &emails);
                }
            }
        });

        let admin = streams.admin();
        let exit = ui::serve(move || Ok(admin.clone()), listen, &[], Duration::MAX, out);
        drop(stop);
        let _ = streams.stop(); // The data is discarded with the server.
        exit
    })
}

fn fail_if(condition: bool, error: &str) -> std::io::Result<()> {
    if condition {
        Err(std::io::Error::other(error))
    } else {
        Ok(())
    }
}

fn publish(order: u64, orders: &Publisher, emails: &Publisher) -> streamlane::Result<()> {
    let customer = format!("customer-{}", order % 97);
    let body = json!({ "order": order, "cents": fastrand::u32(500..20_000) });
    orders.send(&Record::json("OrderPlaced", &body)?.key(&customer))?;
    let email = json!({ "to": format!("{customer}@example.com"), "order": order });
    if order.is_multiple_of(50) {
        let reminder = Record::json("ReviewReminder", &email)?.key(&customer);
        emails.schedule(&reminder, DeliveryTime::After(Duration::from_mins(2)))?;
    } else if order.is_multiple_of(3) {
        emails.send(&Record::json("Receipt", &email)?.key(&customer))?;
    }

    Ok(())
}
