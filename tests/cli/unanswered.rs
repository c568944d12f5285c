//! `streamlane status` while most requests time out.

use std::{thread, time::Duration};

use streamlane::Record;

use crate::support::*;

#[test]
fn status_fails_until_replies_are_in_time() {
    const LIMIT: Duration = Duration::from_mins(1);

    let server = server();
    let streams = seed_topic(&server, "t", 2, 0);
    let builder = streams.consumer("t").name("c").reply_handler_factory(|_| {
        |m| {
            thread::sleep(Duration::from_millis(m.json()?));
            Ok(Record::new("", ""))
        }
    });
    let _consumer = builder.start().unwrap();
    let requester = streams.requester("t").unwrap();
    let status_after = |count, work_ms: &str, timeout| {
        for _ in 0..count {
            let _ = requester.request(&Record::new("T", work_ms), timeout);
        }
        run(&server, &["status"])
    };

    let overload = || status_after(10, "200", Duration::from_millis(100));
    assert!(eventually(LIMIT, || overload().status == 1));
    let text = overload().stdout(1);
    assert!(text.contains("unanswered"), "{text}");
    assert!(text.contains("requests have timed out or failed"), "{text}");

    assert!(eventually(LIMIT, || status_after(50, "0", LIMIT).status == 0));
}
