//! Spreads threads over copies of a value that they would otherwise contend for.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// Returns the index of the calling thread's copy. `count` must be a power of two.
pub fn of_thread(count: usize) -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static NUMBER: usize = THREADS.fetch_add(1, Relaxed));
    NUMBER.with(|number| number & (count - 1))
}
