//! Reads a batch of blocks without io_uring: one thread starts all reads, and then waits for them.
//!
//! More threads join while blocks are left, so that a slow block does not hold back the others.

use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use base::runtime::{self, Spawner};
use engine::disk::page_cache;
use parking_lot::Mutex;

use super::Request;

/// The threads of a batch double after this time.
const STALL: Duration = Duration::from_millis(2);

pub(super) fn start(requests: Vec<Request>) {
    let misses: Vec<_> = requests.iter().map(|request| request.miss.clone()).collect();
    let prefetch = move || {
        misses
            .into_iter()
            .for_each(|miss| page_cache::prefetch(&miss.file, &miss.range))
    };
    share(requests, prefetch, read_all);
}

/// Runs `prepare` and then `drain` on one thread, and `drain` on more threads while items are left. It starts at most one thread
/// for each item.
pub(super) fn share<T: Send + 'static>(items: Vec<T>, prepare: impl FnOnce() + Send + 'static, drain: fn(&Mutex<Vec<T>>)) {
    let (count, queue) = (items.len(), Arc::new(Mutex::new(items)));
    let first = queue.clone();
    Spawner::current().spawn_blocking(move || {
        prepare();
        drain(&first);
    });
    if count == 1 {
        return;
    }
    runtime::spawn(async move {
        let mut threads = 1;
        while threads < count {
            runtime::sleep(STALL).await;
            let added = queue.lock().len().min(threads).min(count - threads);
            if added == 0 {
                return;
            }
            for queue in std::iter::repeat_n(queue.clone(), added) {
                Spawner::current().spawn_blocking(move || drain(&queue));
            }
            threads += added;
        }
    });
}

/// Starts with the last block, which the disk got last, so that one wait usually covers all. It delivers the blocks together,
/// but before any further wait.
fn read_all(queue: &Mutex<Vec<Request>>) {
    let (take_last, mut full) = (|| queue.lock().pop(), Vec::new());
    while let Some(mut request) = take_last() {
        let (file, offset, buffer) = (&request.miss.file, request.miss.range.start, &mut request.buffer.bytes);
        if !page_cache::read(file, buffer, offset) {
            full.drain(..).for_each(Request::complete);
            if file.read_exact_at(buffer, offset).is_err() {
                request.miss.fail();
                continue;
            }
        }
        full.push(request);
    }
    full.into_iter().for_each(Request::complete);
}
