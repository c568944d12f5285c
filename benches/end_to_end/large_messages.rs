//! Measures messages that exceed all default buffer sizes.

use streamlane::Batch;

use crate::{
    Bench, BenchResult,
    baseline::{Request, stream},
    drain,
    meter::Meter,
    report::{Case, compare},
    setup,
};

pub(crate) const TOPIC: &str = "large";

const BODY: usize = 20 * 1024 * 1024;
const MESSAGES: u64 = 20;

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let title = format!("large: {} MiB", BODY >> 20);
    if !bench.options.wants_any_of(&title) {
        return Ok(());
    }

    setup::fill(bench, &stream(TOPIC), &drain::body(BODY), MESSAGES)?;
    let columns = ["k msg/s", "client CPU ns/msg", "server CPU ns/msg"];
    let cases = vec![
        Case::baseline("bare socket", || baseline(bench)),
        Case::new("batch handler", || batches(bench)),
    ];
    compare(&bench.options, &title, &columns, cases)?;
    bench.server.command(&["DEL", &stream(TOPIC)])?;
    Ok(())
}

fn baseline(bench: &Bench) -> BenchResult<Vec<f64>> {
    let meter = Meter::new(bench, 1, MESSAGES)?;
    let mut lane_meter = meter.lane(0);
    let mut request = Request::new(&stream(TOPIC), 1);
    let mut connection = bench.connect()?;
    let mut cursor = b"0-0".to_vec();
    while lane_meter.is_running() {
        connection.send(request.after(&cursor))?;
        let mut bytes = 0;
        let n = connection.entries(&mut cursor, |body| bytes += drain::sum(body))?;
        if n == 0 {
            return Err("the stream ended early".into());
        }
        lane_meter.add(n, bytes);
    }

    meter.results(BODY)
}

fn batches(bench: &Bench) -> BenchResult<Vec<f64>> {
    let meter = Meter::new(bench, 1, MESSAGES)?;
    let shared_meter = meter.clone();
    let consumer = setup::reader(bench, TOPIC)
        .batch_handler_factory(move |_| {
            let mut lane_meter = shared_meter.lane(0);
            move |batch: &Batch<'_>| {
                let bytes = batch.messages().map(|m| drain::sum(m.body())).sum();
                lane_meter.add(batch.len(), bytes);
                batch.done_all();
                Ok(())
            }
        })
        .start()?;
    meter.wait()?;
    let _ = consumer.stop();
    meter.results(BODY)
}
