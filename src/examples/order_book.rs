//! Matches buy and sell orders exactly once, and expires each order with a named timer.
//!
//! Run with `cargo run --example order_book [REDIS_URL]`.
#![allow(clippy::print_stdout)]

mod support;

use std::{
    cmp::Reverse,
    sync::mpsc,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize};
use streamlane::{
    HandlerResult, Message, Record, Result, Settings, Streams,
    consumer::ConsumerBuilder,
    publisher::DeliveryTime,
    state::{HandlerTransaction, KeyedState},
};

/// The messages of the topic `orders`. Their key is the symbol, so each book receives them in order.
#[derive(Serialize, Deserialize)]
enum Request {
    Place(Order),
    Cancel {
        id: u64,
    },
    /// The timer of an order. It names a time and not the order, because the ID may have been reused when it arrives.
    Expire {
        due: SystemTime,
    },
}

/// The messages of the topic `events`. Each order is rejected, or ends filled, cancelled or expired.
#[derive(Serialize, Deserialize, PartialEq, Debug)]
enum Event {
    Rejected {
        id: u64,
    },
    Traded {
        buy: u64,
        sell: u64,
        cents: u64,
        quantity: u64,
    },
    Cancelled {
        id: u64,
        unfilled: u64,
    },
    Expired {
        id: u64,
        unfilled: u64,
    },
}

#[derive(Clone, Copy, Serialize, Deserialize, PartialEq)]
enum Side {
    Buy,
    Sell,
}

#[derive(Serialize, Deserialize)]
struct Order {
    /// Unique among the open orders of a symbol.
    id: u64,
    side: Side,
    /// The highest price of a buyer, or the lowest of a seller.
    cents: u64,
    /// The quantity that is not filled yet.
    quantity: u64,
    /// Counts from the time that Redis stored the request.
    lifetime_ms: u32,
}

#[derive(Serialize, Deserialize)]
struct OpenOrder {
    order: Order,
    expires: SystemTime,
}

/// The open orders of each symbol, oldest first. Each message decodes a whole book, so split one that can be large.
const BOOKS: KeyedState<Vec<OpenOrder>> = KeyedState::new("books");

fn matcher(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.name("matcher").transactional_handler(handle)
}

fn handle(message: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
    let request = message.variant()?;
    let symbol = message.key().as_str()?;
    let open = tx.get(BOOKS, symbol)?.unwrap_or_default();
    let mut book = Book { symbol, open, tx };

    // A timer can be late, and arrives after the backlog of a consumer that is behind. So each request first expires
    // the orders that were due when it was stored. The timers only ensure that a book without requests does so too.
    let now = message.timestamp();
    book.expire(now)?;

    match request {
        Request::Place(order) => book.place(order, now)?,
        Request::Cancel { id } => book.cancel(id)?,
        // A timer can also arrive after its cancellation. It then finds nothing to expire.
        Request::Expire { due } => book.expire(due)?,
    }
    Ok(book.save()?)
}

/// The book of one symbol during a handler call. Its orders, timers and events are committed together.
struct Book<'a, 'tx> {
    symbol: &'a str,
    open: Vec<OpenOrder>,
    tx: &'a mut HandlerTransaction<'tx>,
}

impl Book<'_, '_> {
    fn place(&mut self, mut order: Order, now: SystemTime) -> Result<()> {
        if order.quantity == 0 || self.index_of(order.id).is_some() {
            return self.publish(&Event::Rejected { id: order.id });
        }

        while let Some(index) = self.best_match(&order) {
            self.trade(&mut order, index)?;
            if order.quantity == 0 {
                return Ok(());
            }
        }

        let expires = now + Duration::from_millis(order.lifetime_ms.into());
        let timer = Record::variant(&Request::Expire { due: expires })?.key(self.symbol);
        let name = self.timer_name(order.id);
        self.tx
            .schedule_named("orders", &name, &timer, DeliveryTime::At(expires))?;
        self.open.push(OpenOrder { order, expires });
        Ok(())
    }

    /// Returns the index of the oldest open order with the best acceptable price.
    fn best_match(&self, new: &Order) -> Option<usize> {
        let orders = self.open.iter().map(|open| &open.order).enumerate();
        let matches = orders.filter(|(_, order)| match new.side {
            Side::Buy => order.side == Side::Sell && order.cents <= new.cents,
            Side::Sell => order.side == Side::Buy && order.cents >= new.cents,
        });
        let best =
            matches.max_by_key(|(index, order)| (order.cents.abs_diff(new.cents), Reverse(*index)));
        best.map(|(index, _)| index)
    }

    /// Trades at the price of the open order. If that is only partly filled, it keeps its place and its timer.
    fn trade(&mut self, new: &mut Order, index: usize) -> Result<()> {
        let open = &mut self.open[index].order;
        let cents = open.cents;
        let quantity = open.quantity.min(new.quantity);
        let (buy, sell) = match new.side {
            Side::Buy => (new.id, open.id),
            Side::Sell => (open.id, new.id),
        };

        new.quantity -= quantity;
        open.quantity -= quantity;
        if open.quantity == 0 {
            self.remove(index)?;
        }
        self.publish(&Event::Traded {
            buy,
            sell,
            cents,
            quantity,
        })
    }

    /// Does nothing if the order has already ended.
    fn cancel(&mut self, id: u64) -> Result<()> {
        let Some(index) = self.index_of(id) else {
            return Ok(());
        };
        let unfilled = self.remove(index)?.quantity;
        self.publish(&Event::Cancelled { id, unfilled })
    }

    fn expire(&mut self, now: SystemTime) -> Result<()> {
        while let Some(index) = self.open.iter().position(|open| open.expires <= now) {
            let order = self.remove(index)?;
            self.publish(&Event::Expired {
                id: order.id,
                unfilled: order.quantity,
            })?;
        }
        Ok(())
    }

    /// Removes an order and its timer.
    fn remove(&mut self, index: usize) -> Result<Order> {
        let order = self.open.remove(index).order;
        let name = self.timer_name(order.id);
        self.tx.cancel_named("orders", &name)?;
        Ok(order)
    }

    fn index_of(&self, id: u64) -> Option<usize> {
        self.open.iter().position(|open| open.order.id == id)
    }

    /// All books share the names of the topic, so a name includes the symbol.
    fn timer_name(&self, id: u64) -> String {
        format!("expire:{}:{id}", self.symbol)
    }

    fn publish(&mut self, event: &Event) -> Result<()> {
        self.tx
            .send("events", &Record::variant(event)?.key(self.symbol))
    }

    fn save(self) -> Result<()> {
        if self.open.is_empty() {
            self.tx.delete(BOOKS, self.symbol)
        } else {
            self.tx.set(BOOKS, self.symbol, &self.open)
        }
    }
}

fn place(id: u64, side: Side, cents: u64, quantity: u64, lifetime_ms: u32) -> Request {
    Request::Place(Order {
        id,
        side,
        cents,
        quantity,
        lifetime_ms,
    })
}

fn main() -> support::Result {
    const HOUR_MS: u32 = 3_600_000;

    // The hash tag in the prefix puts both topics and the books into one slot, which a cluster needs.
    let sandbox = support::Sandbox::start("exchange")?;
    let settings = Settings::default().url(&sandbox.url);
    let streams = Streams::open(settings.key_prefix(format!("{{{}}}:", sandbox.topic)))?;

    let (sender, events) = mpsc::channel();
    let _matcher = matcher(streams.consumer("orders")).start()?;
    let ticker = streams.consumer("events").name("ticker");
    let ticker = ticker.handler(move |message| Ok(sender.send(message.variant::<Event>()?)?));
    let _ticker = ticker.start()?;

    let orders = streams.publisher("orders")?;
    for request in [
        place(1, Side::Sell, 100, 4, HOUR_MS),
        place(2, Side::Sell, 120, 5, HOUR_MS),
        Request::Cancel { id: 2 },
        place(3, Side::Buy, 130, 10, 500),
    ] {
        orders.send(&Record::variant(&request)?.key("TEA"))?;
    }

    // No request follows the last order, so its timer expires it.
    for expected in [
        Event::Cancelled { id: 2, unfilled: 5 },
        Event::Traded {
            buy: 3,
            sell: 1,
            cents: 100,
            quantity: 4,
        },
        Event::Expired { id: 3, unfilled: 6 },
    ] {
        let event = events.recv_timeout(Duration::from_mins(1))?;
        assert_eq!(event, expected);
        println!("{expected:?}");
    }

    assert!(streams.state_reader(BOOKS).get("TEA")?.is_none());
    Ok(streams.stop()?)
}

#[cfg(test)]
mod tests {
    use streamlane::{
        StreamId,
        testing::{Disposition, TestConsumer, TestMessage},
    };

    use super::{Event::*, Side::*, *};

    const SECOND: Duration = Duration::from_secs(1);

    struct Exchange(TestConsumer);

    impl Exchange {
        fn new() -> Self {
            Self(TestConsumer::new("orders", matcher).unwrap())
        }

        fn send(&mut self, request: &Request) {
            self.send_at("TEA", self.0.now(), request);
        }

        /// Delivers a request that Redis stored at `time`.
        fn send_at(&mut self, symbol: &str, time: SystemTime, request: &Request) {
            let record = Record::variant(request).unwrap().key(symbol);
            let message = TestMessage::from_record(&record).with_id(StreamId::starting_at(time));
            let report = self.0.deliver(&message);
            assert_eq!(report.disposition, Disposition::Processed, "{report:?}");
        }

        /// Lets time pass, and returns the number of timers that arrived.
        fn wait(&mut self, seconds: u32) -> usize {
            let reports = self.0.advance(seconds * SECOND);
            assert!(reports.iter().all(|r| r.errors.is_empty()), "{reports:?}");
            reports.len()
        }

        fn events(&self) -> Vec<Event> {
            let decode = |event: &TestMessage| event.message().variant().unwrap();
            self.0.published("events").iter().map(decode).collect()
        }
    }

    fn traded(buy: u64, sell: u64, cents: u64, quantity: u64) -> Event {
        Traded {
            buy,
            sell,
            cents,
            quantity,
        }
    }

    #[test]
    fn best_price_trades_first_and_then_the_oldest_order() {
        let mut exchange = Exchange::new();
        for (id, cents) in [(1, 110), (2, 100), (3, 100), (4, 121)] {
            exchange.send(&place(id, Sell, cents, 1, 1000));
        }
        exchange.send(&place(5, Buy, 120, 4, 1000));
        exchange.send(&place(6, Buy, 119, 1, 1000));
        exchange.send(&place(7, Sell, 90, 1, 1000));

        let expected = [
            traded(5, 2, 100, 1),
            traded(5, 3, 100, 1),
            traded(5, 1, 110, 1),
            traded(5, 7, 120, 1),
        ];
        assert_eq!(exchange.events(), expected);
    }

    #[test]
    fn partly_filled_order_expires_at_its_original_time() {
        let mut exchange = Exchange::new();
        exchange.send(&place(1, Sell, 100, 10, 10_000));
        assert_eq!(exchange.wait(9), 0);

        exchange.send(&place(2, Buy, 100, 4, 10_000));
        assert_eq!(exchange.wait(1), 1);
        assert_eq!(
            exchange.events(),
            [traded(2, 1, 100, 4), Expired { id: 1, unfilled: 6 }]
        );
        assert!(exchange.0.state(BOOKS, "TEA").unwrap().is_none());
    }

    #[test]
    fn filled_cancelled_and_rejected_orders_leave_no_timer() {
        let mut exchange = Exchange::new();
        exchange.send(&place(1, Sell, 100, 1, 1000));
        exchange.send(&place(2, Buy, 100, 3, 1000));
        exchange.send(&place(2, Buy, 100, 9, 1000));
        exchange.send(&place(3, Buy, 100, 0, 1000));
        exchange.send(&Request::Cancel { id: 2 });

        assert_eq!(exchange.wait(60), 0);
        let expected = [
            traded(2, 1, 100, 1),
            Rejected { id: 2 },
            Rejected { id: 3 },
            Cancelled { id: 2, unfilled: 2 },
        ];
        assert_eq!(exchange.events(), expected);
    }

    #[test]
    fn timer_that_arrives_after_its_cancellation_keeps_a_new_order_with_the_same_id() {
        let mut exchange = Exchange::new();
        let due = exchange.0.now() + SECOND;
        exchange.send(&place(1, Sell, 100, 5, 1000));
        exchange.send(&Request::Cancel { id: 1 });
        exchange.send(&place(1, Sell, 100, 7, 60_000));

        // The first timer was published before the consumer reached the cancellation.
        exchange.wait(1);
        exchange.send(&Request::Expire { due });
        assert_eq!(exchange.events(), [Cancelled { id: 1, unfilled: 5 }]);

        assert_eq!(exchange.wait(59), 1);
        assert_eq!(exchange.events()[1..], [Expired { id: 1, unfilled: 7 }]);
    }

    #[test]
    fn books_with_the_same_order_id_have_separate_timers() {
        let mut exchange = Exchange::new();
        exchange.send_at("RICE", exchange.0.now(), &place(1, Sell, 100, 3, 1000));
        exchange.send(&place(1, Sell, 100, 5, 1000));
        exchange.send(&Request::Cancel { id: 1 });

        exchange.wait(1);
        assert_eq!(exchange.events()[1..], [Expired { id: 1, unfilled: 3 }]);
    }

    #[test]
    fn consumer_that_is_behind_makes_the_same_trades() {
        let requests = [
            (0, place(1, Sell, 100, 10, 10_000)),
            (9, place(2, Buy, 100, 4, 10_000)),
            (10, place(3, Buy, 100, 5, 10_000)),
        ];
        let expected = [
            traded(2, 1, 100, 4),
            Expired { id: 1, unfilled: 6 },
            Expired { id: 3, unfilled: 5 },
        ];

        for is_behind in [false, true] {
            let mut exchange = Exchange::new();
            let start = exchange.0.now();
            if is_behind {
                exchange.wait(3600);
            }

            let mut elapsed = 0;
            for (second, request) in &requests {
                if !is_behind {
                    exchange.wait(second - elapsed);
                    elapsed = *second;
                }
                exchange.send_at("TEA", start + *second * SECOND, request);
            }

            exchange.wait(10);
            assert_eq!(exchange.events(), expected, "{is_behind}");
        }
    }
}
