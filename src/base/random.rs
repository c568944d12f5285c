//! Random bytes for tokens and IDs, which must be unique across processes.
//!
//! They come from the operating system, because a forked child would repeat the output of a
//! user-space generator. Use `fastrand` where repeats are harmless, as in jitter.

/// Returns random bytes. Like `HashMap::new`, panics if the system has no random source.
pub(crate) fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system provides random bytes");
    bytes
}
