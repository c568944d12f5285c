//! Runs the commands through Redis Sentinel.

use streamlane::testing::PrivateServer;

use crate::{
    harness::replicas::sentinel,
    support::{CliOutput, number, program},
};

#[test]
fn commands_reach_the_primary_through_a_sentinel() {
    let primary = PrivateServer::builder().tcp().start().unwrap();
    let sentinel = sentinel(PrivateServer::builder(), "main", primary.port(), 1);
    let sentinel = sentinel.start().unwrap();
    let run = |url: &str, line: &str| {
        let words: Vec<_> = line.split(' ').chain(["--url", url]).collect();
        CliOutput::of(&program(&words).output().unwrap())
    };

    let host = format!("127.0.0.1:{}", sentinel.port());
    run(
        &format!("redis+sentinel://{host}/main"),
        "topics create orders --partitions 1",
    )
    .stdout(0);

    run(
        &format!("{host},serviceName=main"),
        "publish orders --type T body",
    )
    .stdout(0);
    assert_eq!(number(&primary, "XLEN re:s:{orders}:0"), 1);
}
