//! A global allocator that counts allocations per thread.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
    fs,
    sync::atomic::{AtomicI32, AtomicU64, AtomicUsize, Ordering::Relaxed},
};

#[global_allocator]
static COUNTING: CountingAllocator = CountingAllocator;

struct CountingAllocator;

/// Allocation and reallocation totals of one thread.
struct Slot {
    thread: AtomicI32,
    calls: AtomicU64,
    bytes: AtomicU64,
}

/// Exceeds the number of threads that all test cases start.
const SLOTS: usize = 1024;
static TABLE: [Slot; SLOTS] = [const {
    Slot {
        thread: AtomicI32::new(0),
        calls: AtomicU64::new(0),
        bytes: AtomicU64::new(0),
    }
}; SLOTS];
static USED: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SLOT_INDEX: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Records an allocation without allocating. Does nothing during thread-local teardown.
fn count(bytes: usize) {
    let _ = SLOT_INDEX.try_with(|slot_index| {
        let at = slot_index.get().unwrap_or_else(|| {
            let at = USED.fetch_add(1, Relaxed);
            if let Some(slot) = TABLE.get(at) {
                slot.thread
                    .store(rustix::thread::gettid().as_raw_nonzero().get(), Relaxed);
            }
            slot_index.set(Some(at));
            at
        });
        if let Some(slot) = TABLE.get(at) {
            slot.calls.fetch_add(1, Relaxed);
            slot.bytes.fetch_add(bytes as u64, Relaxed);
        }
    });
}

// SAFETY: every call is forwarded unchanged to the system allocator. Counting only touches atomics
// and a const thread-local without a destructor, so it neither allocates nor unwinds.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller upholds the contract of `alloc_zeroed`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size);
        // SAFETY: `block` was allocated by the system allocator with this layout.
        unsafe { System.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: `block` was allocated by the system allocator with this layout.
        unsafe { System.dealloc(block, layout) }
    }
}

/// Allocation totals of a running thread.
#[derive(Debug)]
pub struct AllocCount {
    pub name: String,
    thread: i32,
    pub calls: u64,
    pub bytes: u64,
}

/// Returns the totals of all running threads whose name starts with one of `names`.
pub fn sample(names: &[&str]) -> Vec<AllocCount> {
    assert!(USED.load(Relaxed) < SLOTS, "more threads than slots");
    let mut found = Vec::new();
    for task in fs::read_dir("/proc/self/task").unwrap() {
        let task = task.unwrap();
        let thread: i32 = task.file_name().to_str().unwrap().parse().unwrap();

        // The thread may have exited since the directory was listed.
        let Ok(name) = fs::read_to_string(task.path().join("comm")) else {
            continue;
        };

        let name = name.trim().to_owned();
        if names.iter().any(|n| name.starts_with(n)) {
            // Thread IDs are reused; the newest slot belongs to the running thread.
            let slot = TABLE.iter().rfind(|s| s.thread.load(Relaxed) == thread);
            let of = |n: fn(&Slot) -> &AtomicU64| slot.map_or(0, |s| n(s).load(Relaxed));
            found.push(AllocCount {
                name,
                thread,
                calls: of(|s| &s.calls),
                bytes: of(|s| &s.bytes),
            });
        }
    }

    found.sort_by(|a, b| a.name.cmp(&b.name));
    found
}

/// Returns the difference between two samples of the same threads.
pub fn between(before: &[AllocCount], after: Vec<AllocCount>) -> Vec<AllocCount> {
    let threads = |all: &[AllocCount]| all.iter().map(|c| c.thread).collect::<Vec<_>>();
    assert_eq!(threads(before), threads(&after), "the threads changed");
    let mut deltas = after;
    for (c, b) in deltas.iter_mut().zip(before) {
        c.calls -= b.calls;
        c.bytes -= b.bytes;
    }
    deltas
}
