//! Manual trimming through the admin API.

use std::sync::{Arc, Once};

use streamlane::{
    admin::trim::{PartitionTrim, TrimTo},
    metrics::TrimReason,
    testing::PrivateServer,
    *,
};

use crate::support::{retention::*, *};

fn first(server: &PrivateServer, topic: &str) -> String {
    let found = server.command(&["XRANGE", &stream_key(topic, 0), "-", "+", "COUNT", "1"]);
    found.unwrap().items()[0].items()[0].text()
}

fn only(mut all: Vec<PartitionTrim>) -> PartitionTrim {
    assert_eq!(all.len(), 1);
    all.remove(0)
}

#[test]
fn trim_to_length_keeps_unread_unless_forced() {
    let server = server();
    add_old_topic(&server, "cutlen", 350);
    let admin = connect_admin(&server);
    let to = |n| admin.trim("cutlen", TrimTo::Length(n));
    let planned = only(to(345).preview().unwrap().partitions);
    assert_eq!(
        (planned.length, planned.trimmed, planned.exact),
        (350, 5, true)
    );
    assert_eq!(
        stream_len(&server, "cutlen", 0),
        350,
        "a preview must not write"
    );
    assert_eq!(to(345).apply().unwrap_err().kind(), ErrorKind::Argument);
    assert_eq!(only(to(350).apply().unwrap().partitions).trimmed, 0);
    assert_eq!(only(to(345).discard().apply().unwrap().partitions), planned);
    assert_eq!(first(&server, "cutlen"), old_id(5));

    // The position of an unregistered consumer.
    set_position(&server, "cutlen", "slow", 210);
    let planned = only(to(100).preview().unwrap().partitions);
    assert_eq!(
        (planned.trimmed, &planned.held_by[..]),
        (205, &["slow".into()][..])
    );
    assert_eq!(planned.committed.unwrap().to_string(), old_id(210));
    assert!(
        planned
            .to_string()
            .contains("partition 0: deletes 205 of 345 messages, held back by slow at ")
    );
    assert_eq!(only(to(100).apply().unwrap().partitions), planned);
    assert_eq!(
        (stream_len(&server, "cutlen", 0), &*first(&server, "cutlen")),
        (140, &*old_id(210))
    );

    // A consumer past the trim point does not block it.
    set_position(&server, "cutlen", "slow", 300);
    let done = only(to(100).apply().unwrap().partitions);
    assert_eq!((done.trimmed, done.held_by.len()), (40, 0));
    assert_eq!(
        only(to(3).discard().preview().unwrap().partitions).trimmed,
        97
    );
    assert_eq!(
        only(to(3).discard().apply().unwrap().partitions).trimmed,
        97
    );
    assert_eq!(
        (stream_len(&server, "cutlen", 0), &*first(&server, "cutlen")),
        (3, &*old_id(347))
    );
    assert_eq!(only(to(3).discard().apply().unwrap().partitions).trimmed, 0);
    assert_eq!(
        warned("topic trimmed on request (event=admin_change topic=cutlen count=97 ").len(),
        1
    );
}

#[test]
fn trim_to_age_keeps_unread_unless_forced() {
    let server = server();
    add_old_topic(&server, "cutage", 20);
    let streams = open(&server.url(), "cutage", 1);
    publish(&streams, "cutage", 0..5);
    set_position(&server, "cutage", "slow", 7);

    let to = streams.admin().trim("cutage", TrimTo::Age(HOUR));
    let planned = only(to.preview().unwrap().partitions);
    assert_eq!(
        (planned.trimmed, &planned.held_by[..]),
        (7, &["slow".into()][..])
    );
    assert_eq!(
        only(to.clone().discard().preview().unwrap().partitions).trimmed,
        20
    );
    assert_eq!(only(to.apply().unwrap().partitions), planned);
    assert_eq!(only(to.discard().apply().unwrap().partitions).trimmed, 13);
    assert_eq!(stream_len(&server, "cutage", 0), 5);
    let trimmed = &streams.trim_stats()[0];
    assert_eq!(trimmed.messages(TrimReason::Age), 20);
}

#[test]
fn invalid_trim_requests_are_rejected() {
    let server = server();
    let admin = connect_admin(&server);
    let e = admin
        .trim("nothing", TrimTo::Length(1))
        .apply()
        .unwrap_err();
    assert!(e.to_string().contains("does not exist"), "{e}");

    add_old_topic(&server, "something", 1);
    let e = admin
        .trim("something", TrimTo::Length(1))
        .partition(1)
        .preview()
        .unwrap_err();
    assert!(e.to_string().contains("partition 1 does not exist"), "{e}");
}

#[test]
fn long_stream_is_trimmed_in_small_steps() {
    let server = server();
    add_old_topic(&server, "long", 0);
    let mut client = server.client().unwrap();
    client.set_timeout(WAIT_TIMEOUT * 3).unwrap();

    let key = stream_key("long", 0);
    let make = "for i = 1, 20000 do redis.call('XADD', KEYS[1], ARGV[1] + i .. '-0', 'b', 'x') end";
    client
        .command(&["EVAL", make, "1", &key, &PAST_MS.to_string()])
        .unwrap();

    client
        .command(&["XGROUP", "CREATE", &key, "old", "0"])
        .unwrap();
    let read = [
        "XREADGROUP",
        "GROUP",
        "old",
        "m",
        "COUNT",
        "2000",
        "STREAMS",
        &key,
        ">",
    ];
    client.command(&read).unwrap();
    assert_eq!(stream_len(&server, "long", 0), 20_000);

    client.command(&["CONFIG", "RESETSTAT"]).unwrap();
    let admin = connect_admin(&server);
    let admin = admin.with_timeout(WAIT_TIMEOUT * 3);
    let listed = admin.consumers("long").unwrap();
    assert_eq!(listed, ["old"]);
    assert_eq!(admin.progress("long", "old").unwrap().pending(), 2000);
    let to = admin.trim("long", TrimTo::Length(10_000));
    let planned = only(to.preview().unwrap().partitions);
    assert_eq!(
        (planned.trimmed, &planned.held_by[..]),
        (0, &["old".into()][..])
    );
    assert_eq!(to.apply().unwrap().partitions[0].trimmed, 0);

    let forget = admin
        .delete_consumer("long", "old")
        .discard()
        .repeat()
        .force();
    assert_eq!(forget.apply().unwrap().pending, 2000);
    let to = admin.trim("long", TrimTo::Length(10_000));
    let reads = call_count(&server, "xrange");
    let planned = only(to.preview().unwrap().partitions);
    assert!(planned.exact && planned.trimmed == 10_000, "{planned}");
    // A preview that counted the entries would not be exact for a longer stream.
    assert!(call_count(&server, "xrange") - reads < 10);

    assert_eq!(
        only(to.discard().apply().unwrap().partitions).trimmed,
        10_000
    );
    let to = admin.trim("long", TrimTo::Age(HOUR));
    assert_eq!(
        only(to.discard().apply().unwrap().partitions).trimmed,
        10_000
    );

    // Count commands instead of timing them, to be independent of machine speed.
    let trims = call_count(&server, "xtrim");
    assert!(trims >= 20, "20,000 entries in {trims} steps");
    let acks = call_count(&server, "xack");
    assert!(acks >= 4, "2,000 pending entries in {acks} steps");

    // The stream is still usable.
    add_old_entries(&server, "long", 2_000_000..2_000_001);
}

#[test]
fn trim_to_length_allows_for_changes_after_it_has_counted() {
    // Columns: whether a consumer has processed all, the length to keep, the change, and the remaining messages.
    type Change = fn(&PrivateServer);
    let other_trim: Change = |server| {
        let trim = connect_admin(server).trim("t", TrimTo::Length(330));
        trim.apply().unwrap();
    };
    let append: Change = |server| add_old_entries(server, "t", 600..650);
    let append_at_limit: Change = |server| {
        add_old_entries(server, "t", 600..650);
        run_command(server, &["XTRIM", &stream_key("t", 0), "MAXLEN", "600"]);
    };
    let delete: Change = |server| {
        run_command(server, &["XDEL", &stream_key("t", 0), &old_id(299)]);
    };

    for (is_processed, keep, change, remaining) in [
        (true, 330, other_trim, 330),
        (true, 250, other_trim, 250),
        (true, 330, delete, 330),
        (true, 300, delete, 300),
        (true, 330, append, 380),
        (true, 330, append_at_limit, 380),
        (false, 600, append, 650),
    ] {
        let server = Arc::new(server());
        add_old_topic(&server, "t", 0);
        add_many(&server, &stream_key("t", 0), 0..600);
        if is_processed {
            set_position(&server, "t", "c", 599);
        }

        let once = Once::new();
        let shared = Arc::clone(&server);
        let admin = connect_admin(&server).on_progress(move |_| {
            once.call_once(|| change(&shared));
            true
        });
        admin.trim("t", TrimTo::Length(keep)).apply().unwrap();

        assert_eq!(command_text(&server, &["DEBUG", "RELOAD"]), "OK");
        assert_eq!(stream_len(&server, "t", 0), remaining, "{keep}");
    }
}

/// After an `XDEL`, an exact trim deletes the entries of the last node by their IDs.
#[test]
fn trim_does_not_download_the_entries_that_it_deletes() {
    let server = server();
    add_old_topic(&server, "holed", 0);
    run_command(&server, &["CONFIG", "SET", "stream-node-max-bytes", "0"]);

    let key = stream_key("holed", 0);
    let body = "x".repeat(200_000);
    let add = |id: &str| command_text(&server, &["XADD", &key, id, "b", &body]);
    for n in 0..3 {
        add(&old_id(n));
    }
    run_command(&server, &["XDEL", &key, &add("*")]);

    let admin = connect_admin(&server);
    let to = admin.trim("holed", TrimTo::Age(HOUR));
    assert_eq!(only(to.discard().apply().unwrap().partitions).trimmed, 3);
    assert!(call_count(&server, "xdel") > 1);
    assert!(server_stat(&server, "total_net_output_bytes") < body.len() as u64);
}
