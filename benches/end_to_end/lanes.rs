//! Compares concurrent lanes with the same number of bare-socket threads.

use std::thread;

use streamlane::Message;

use crate::{
    Bench, BenchResult,
    baseline::{Request, partition},
    drain,
    meter::Meter,
    report::{Case, compare},
    setup,
};

const BODY: usize = 100;
const COUNT: u32 = 100;

pub(crate) fn topic(lanes: u32) -> String {
    format!("lanes-{lanes}")
}

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    for &lanes in &bench.options.lanes {
        let title = format!("lanes: {lanes}, {BODY} B, batches of {COUNT}");
        if !bench.options.wants_any_of(&title) {
            continue;
        }

        let topic = topic(lanes);
        let per_lane = bench.options.entries / u64::from(lanes);
        for p in 0..lanes {
            setup::fill(bench, &partition(&topic, p), &drain::body(BODY), per_lane)?;
        }

        let columns = ["k msg/s", "client CPU ns/msg", "server CPU ns/msg"];
        let cases = vec![
            Case::baseline("bare sockets, a thread each", || {
                baseline(bench, lanes, per_lane)
            }),
            Case::new("message handler", || messages(bench, lanes, per_lane)),
        ];
        compare(&bench.options, &title, &columns, cases)?;

        for p in 0..lanes {
            bench.server.command(&["DEL", &partition(&topic, p)])?;
        }
    }

    Ok(())
}

fn baseline(bench: &Bench, lanes: u32, per_lane: u64) -> BenchResult<Vec<f64>> {
    let meter = Meter::new(bench, lanes, per_lane)?;
    let topic = topic(lanes);
    thread::scope(|s| {
        let lane = |p| {
            let mut lane_meter = meter.lane(p);
            let mut request = Request::new(&partition(&topic, p), COUNT);
            let mut cursor = b"0-0".to_vec();
            move || -> BenchResult<()> {
                let mut connection = bench.connect()?;
                while lane_meter.is_running() {
                    connection.send(request.after(&cursor))?;
                    let mut bytes = 0;
                    let n = connection.entries(&mut cursor, |body| bytes += drain::sum(body))?;
                    if n == 0 {
                        return Err("the stream ended early".into());
                    }
                    lane_meter.add(n, bytes);
                }

                Ok(())
            }
        };

        let threads: Vec<_> = (0..lanes).map(|p| s.spawn(lane(p))).collect();
        for thread in threads {
            thread.join().map_err(|_| "a reader panicked")??;
        }
        meter.results(BODY)
    })
}

fn messages(bench: &Bench, lanes: u32, per_lane: u64) -> BenchResult<Vec<f64>> {
    let meter = Meter::new(bench, lanes, per_lane)?;
    let shared_meter = meter.clone();
    let consumer = setup::reader(bench, &topic(lanes))
        .batch_size(COUNT)
        .handler_factory(move |p| {
            let mut lane_meter = shared_meter.lane(p);
            move |m: &Message<'_>| {
                lane_meter.add(1, drain::sum(m.body()));
                Ok(())
            }
        })
        .start()?;
    meter.wait()?;
    let _ = consumer.stop();
    meter.results(BODY)
}
