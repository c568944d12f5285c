//! Inspection of messages with external payloads (`claim_check_above`).

use std::time::Duration;

use streamlane::{
    admin::{
        Admin,
        entries::{PayloadState, StoredEntry},
        reset::ResetTo,
    },
    testing::PrivateServer,
    *,
};

use crate::support::*;

/// Publishes a document of each of these sizes to the first partition.
fn publish_docs(streams: &Streams, topic: &str, sizes: &[usize]) -> Vec<StreamId> {
    let publisher = streams.publisher(topic).unwrap();
    let docs = sizes
        .iter()
        .enumerate()
        .map(|(n, bytes)| json_document(n, *bytes));

    docs.map(|doc| {
        publisher
            .send(&Record::new("T", &doc).partition(0))
            .unwrap()
            .id
    })
    .collect()
}

/// Reads partition 0 through each inspection API, oldest entry first.
fn read_with_each_api(admin: &Admin, topic: &str) -> [Vec<StoredEntry>; 4] {
    let entries = admin.entries(topic, 0);
    let mut recent = admin.recent(topic, 100).unwrap();
    recent.reverse();
    let mut backwards = entries.clone().newest_first().page(None, 100).unwrap();
    backwards.items.reverse();

    let mut follow = admin.tail(topic, ResetTo::Start).unwrap();
    let followed = std::iter::from_fn(|| {
        let next = follow.next(Duration::ZERO).unwrap();
        (!next.is_empty()).then_some(next)
    });

    [
        entries.page(None, 100).unwrap().items,
        backwards.items,
        recent,
        followed.flatten().collect(),
    ]
}

fn key_of(server: &PrivateServer, entry: &StoredEntry) -> String {
    let reference = String::from_utf8(entry.field("x").unwrap().as_bytes().to_vec()).unwrap();
    let id = reference.split(' ').next().unwrap();
    let keys = server.command(&["KEYS", &format!("*:{id}")]).unwrap();
    keys.items()[0].text()
}

#[test]
fn external_payload_is_fetched_or_reported_missing() {
    let server = server();
    for colocated in [true, false] {
        let topic = if colocated { "apart" } else { "apart-spread" };
        let settings = claim_check_settings().co_locate_partitions(colocated);
        let streams = open_with_topic(&server.url(), topic, settings);
        let sizes = [
            10,
            INLINE + 1,
            MB,
            MB + 1,
            3 * MB + 7,
            200_000,
            200_001,
            200_002,
        ];
        let ids = publish_docs(&streams, topic, &sizes);
        let admin = streams.admin();
        for entries in read_with_each_api(&admin, topic) {
            assert_eq!(entries.iter().map(StoredEntry::id).collect::<Vec<_>>(), ids);
            for (n, (entry, bytes)) in entries.iter().zip(sizes).enumerate() {
                let body = json_document(n, bytes);
                let state = (bytes > INLINE).then_some(PayloadState::Fetched);
                assert_eq!(
                    (entry.payload(), entry.has_external_payload()),
                    (state, n > 0)
                );
                assert!(entry.body() == body.as_bytes(), "{n}");

                if n > 0 {
                    let key = key_of(&server, entry);
                    assert_eq!(server.command(&["GET", &key]).unwrap().text(), body);
                }
            }
        }

        let one = |n: usize| admin.entry(topic, 0, ids[n]).unwrap().unwrap();
        for (n, bytes) in sizes.into_iter().enumerate() {
            assert_eq!(one(n).body(), json_document(n, bytes).as_bytes(), "{n}");
        }
        assert!(one(4).to_string().contains("body      3145735 bytes\n"));

        // Four failure modes: deleted, expired, wrong length and wrong type.
        let keys: Vec<_> = (4..8).map(|n| key_of(&server, &one(n))).collect();
        server.command(&["DEL", &keys[0]]).unwrap();
        server.command(&["PEXPIRE", &keys[1], "1"]).unwrap();
        server.command(&["APPEND", &keys[2], "more"]).unwrap();
        server.command(&["DEL", &keys[3]]).unwrap();
        server.command(&["LPUSH", &keys[3], "x"]).unwrap();
        wait_until("the payload to expire", || {
            server.command(&["EXISTS", &keys[1]]).unwrap().int() == Some(0)
        });

        for (n, bytes) in sizes.into_iter().enumerate().skip(4) {
            let entry = one(n);
            let gone = Some(PayloadState::Missing(bytes));
            assert_eq!((entry.payload(), entry.has_body()), (gone, false), "{n}");
            let expected = format!("body      missing: {bytes} bytes");
            assert!(entry.to_string().contains(&expected), "{entry}");
        }

        for entries in read_with_each_api(&admin, topic) {
            let state = |n: usize| entries[n].payload();
            assert_eq!(state(2), Some(PayloadState::Fetched));
            assert_eq!(state(3), Some(PayloadState::Fetched));
            for (n, bytes) in sizes.into_iter().enumerate().skip(4) {
                assert_eq!(state(n), Some(PayloadState::Missing(bytes)));
            }
        }
    }
}

#[test]
fn payload_fetches_are_paged_and_optional() {
    const N: usize = 40;
    const PAGE: usize = 17 * MB;

    let server = server();
    let streams = open_with_topic(&server.url(), "apart-many", claim_check_settings());
    let ids = publish_docs(&streams, "apart-many", &[MB; N]);
    let admin = streams.admin();
    let mut seen = Vec::new();

    let mut check_page = |entries: Vec<StoredEntry>| {
        let bodies = entries.iter().map(|e| e.body().len());
        assert!(bodies.sum::<usize>() <= PAGE);
        seen.extend(entries.iter().map(StoredEntry::id));
        seen.len()
    };

    let entries = admin.entries("apart-many", 0);
    let mut from = None;
    loop {
        let page = entries.page(from, 1000).unwrap();
        check_page(page.items);
        from = page.next;
        if from.is_none() {
            break;
        }
    }

    let mut follow = admin.tail("apart-many", ResetTo::Start).unwrap();
    while check_page(follow.next(Duration::ZERO).unwrap()) < 2 * N {}
    assert_eq!(seen, [&ids[..], &ids].concat());
    let recent = admin.recent("apart-many", 1000).unwrap();
    let newest: Vec<_> = recent.iter().rev().map(StoredEntry::id).collect();
    assert_eq!(newest, ids[N - newest.len()..]);
    assert!((16..=17).contains(&newest.len()), "{}", newest.len());

    // Fetch only selected payloads.
    let before = call_count(&server, "getrange");
    let heads = admin.without_payloads();
    let mut all = heads.recent("apart-many", 1000).unwrap();
    assert_eq!(all.len(), N);
    assert!(
        all.iter()
            .all(|e| e.payload() == Some(PayloadState::NotFetched(MB)))
    );
    assert_eq!(call_count(&server, "getrange"), before);
    assert_eq!(heads.fetch_payloads(&mut all[..3]).unwrap(), 3);
    assert_eq!(call_count(&server, "getrange"), before + 3);
    assert_eq!(all[2].body(), json_document(N - 3, MB).as_bytes());
    assert!(!all[3].has_body());
    let page = heads.fetch_payloads(&mut all).unwrap();
    assert!((16..=17).contains(&page), "{page}");
    assert!(all[page - 1].has_body() && !all[page].has_body());

    // A single-entry lookup always fetches the payload.
    let one = heads.entry("apart-many", 0, ids[0]).unwrap().unwrap();
    assert_eq!(one.payload(), Some(PayloadState::Fetched));
}

#[test]
fn entries_are_listed_without_getrange_permission() {
    let server = server();
    let streams = open_with_topic(&server.url(), "apart-rights", claim_check_settings());
    publish_docs(&streams, "apart-rights", &[MB]);
    let rules = "ACL SETUSER heads on >p ~* &* +@all -getrange";
    let rules: Vec<_> = rules.split(' ').collect();
    server.command(&rules).unwrap();

    let url = server.tcp_url().replacen("redis://", "redis://heads:p@", 1);
    let admin = Streams::connect(url).unwrap().admin();
    let e = admin.recent("apart-rights", 1).unwrap_err();
    assert_eq!(e.server_error_kind(), Some(ServerErrorKind::NoPermission));
    assert!(e.to_string().contains("+getrange"), "{e}");
    let heads = admin.without_payloads().recent("apart-rights", 1).unwrap();
    assert_eq!(heads[0].payload(), Some(PayloadState::NotFetched(MB)));
}
