//! Reads the dead letters of consumer `c`.

use streamlane::{
    admin::dead_letters::{DeadLetter, DeadLetters},
    *,
};

use super::wait_until;

pub fn replaying(letters: DeadLetters, to_all: bool) -> DeadLetters {
    if to_all {
        letters.to_all_consumers()
    } else {
        letters
    }
}

pub fn dead_letter_admin(streams: &Streams, topic: &str) -> DeadLetters {
    streams.admin().dead_letters(topic, "c")
}

/// Waits for exactly `n` dead letters and returns them.
#[track_caller]
pub fn wait_for_dead_letters(streams: &Streams, topic: &str, n: usize) -> Vec<DeadLetter> {
    let all = dead_letter_admin(streams, topic);
    wait_until("dead letters", || all.count().unwrap() >= n as u64);
    let page = all.page(None, 10_000).unwrap();
    assert_eq!(page.items.len(), n, "{:?}", page.items);
    page.items
}

/// All dead letters of consumer `c`.
pub fn read_dead_letters(streams: &Streams, topic: &str) -> Vec<DeadLetter> {
    let page = streams
        .admin()
        .dead_letters(topic, "c")
        .page(None, 10_000)
        .unwrap();
    assert_eq!(page.next, None);
    page.items
}
