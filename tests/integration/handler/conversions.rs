//! Error wrapping and JSON decoding never cause a valid message to be skipped.

use std::io;

use serde::{Deserialize, Serialize};
use streamlane::{
    Failure, Record,
    config::Delivery,
    consumer::LaneState,
    handler::{Action, Schema, any_type},
    message::Json,
};

use crate::support::*;

const MODES: [Delivery; 3] = [
    Delivery::Ordered,
    Delivery::WorkQueue,
    Delivery::LeasedQueue,
];

#[test]
fn classify_finds_an_error_inside_anyhow() {
    let server = server();
    let streams = open(&server.url(), "wrapped", 1);
    publish(&streams, "wrapped", 0..1);
    for mode in MODES {
        for context in [false, true] {
            let builder = streams
                .consumer("wrapped")
                .name(format!("{mode:?}-{context}"));
            let consumer = builder
                .delivery(mode)
                .classify(|e| e.is::<io::Error>().then_some(Action::Block))
                .handler(move |_| {
                    let e = anyhow::Error::new(io::Error::other("disk full"));
                    Err(if context { e.context("saving") } else { e })?
                })
                .start()
                .unwrap();
            wait_until("a blocked lane", || {
                consumer
                    .partitions()
                    .iter()
                    .any(|p| p.state == LaneState::Blocked)
            });
        }
    }
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Transfer {
    amount: u128,
    rate: f32,
}

impl Schema for Transfer {
    type Of<'a> = Self;
}

#[test]
fn published_json_is_consumed_as_the_same_value() {
    let server = server();
    let streams = open(&server.url(), "transfers", 1);
    let publisher = streams.publisher("transfers").unwrap();

    // The second rate changes if it is parsed as f64 first.
    let sent = [0.5, 7.038_531e-26].map(|rate| Transfer {
        amount: 20_000_000_000_000_000_000,
        rate,
    });
    for transfer in &sent {
        publisher
            .send(&Record::json("T", &transfer).unwrap().key("k"))
            .unwrap();
    }

    for mode in MODES {
        let seen = Seen::default();
        let record = seen.clone();
        let builder = streams.consumer("transfers").name(format!("{mode:?}"));
        let builder = builder.delivery(mode).handler_factory(move |_| {
            let record = record.clone();
            any_type::<Transfer>(Json::default(), move |transfer, _| {
                record.push(transfer);
                Ok(())
            })
        });
        let _consumer = builder.start().unwrap();
        assert_eq!(seen.wait_for(2), sent);
    }
}

#[test]
fn failure_with_cyclic_sources_can_be_displayed() {
    use std::{
        error, fmt,
        sync::atomic::{AtomicU32, Ordering::Relaxed},
    };

    #[derive(Debug, Default)]
    struct Cyclic(AtomicU32);

    impl fmt::Display for Cyclic {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("again")
        }
    }

    impl error::Error for Cyclic {
        fn source(&self) -> Option<&(dyn error::Error + 'static)> {
            assert!(self.0.fetch_add(1, Relaxed) < 100_000, "endless loop");
            Some(self)
        }
    }

    assert_eq!(Failure::from(Cyclic::default()).to_string(), "again");
}
