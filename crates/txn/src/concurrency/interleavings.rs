//! Models of a read that races with the prewrite of an async commit.

use sync::atomic::AtomicBool;
use sync::atomic::Ordering::Relaxed;
use sync::model::{self, spawn};

use super::*;
use crate::lock::LockKind;

const READ_TS: Ts = Ts(30);

fn prewrite(concurrency: &ConcurrencyManager) -> (Ts, Guard) {
    let lock = Lock::new(LockKind::Put, Bytes::from_static(b"k"), Ts(25), 3000);
    concurrency.lock_keys(vec![(Key::from_user(b"k"), lock)], Ts(0))
}

fn is_read_blocked(concurrency: &ConcurrencyManager) -> bool {
    concurrency.raise_max_ts(READ_TS);
    concurrency
        .check_key(&Key::from_user(b"k"), &ReadOptions::snapshot(READ_TS))
        .is_err()
}

#[test]
fn a_read_sees_the_lock_or_the_write_of_a_commit_below_it() {
    model::must_hold_unless_relaxed("concurrency.rs", || {
        let shared = Arc::new((ConcurrencyManager::new(Ts(1), SafePoint::default()), AtomicBool::new(false)));
        let (for_reader, (concurrency, is_applied)) = (shared.clone(), &*shared);
        let reader = spawn(move || {
            let (concurrency, is_applied) = &*for_reader;
            is_read_blocked(concurrency) || is_applied.load(Relaxed)
        });
        let (min_commit_ts, guard) = prewrite(concurrency);
        is_applied.store(true, Relaxed);
        drop(guard);
        reader.join() || min_commit_ts > READ_TS
    });
}
