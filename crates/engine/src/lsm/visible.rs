//! [`Visible`] shows batches to readers in the order of their sequence numbers, although writers insert them concurrently.

#[cfg(test)]
mod interleavings;

use sync::atomic::Ordering::SeqCst;
use sync::atomic::{AtomicU64, AtomicUsize};
use sync::{Condvar, Mutex};

/// A writer checks this often whether the previous batch is visible before it sleeps.
const SPINS: u32 = if sync::IS_LOOM { 1 } else { 200 };

pub struct Visible {
    end: AtomicU64,
    /// The threads that sleep until `end` advances.
    sleepers: AtomicUsize,
    sleep: Mutex<()>,
    advanced: Condvar,
}

impl Visible {
    pub fn new(end: u64) -> Visible {
        Visible {
            end: AtomicU64::new(end),
            sleepers: AtomicUsize::new(0),
            sleep: Mutex::new(()),
            advanced: Condvar::new(),
        }
    }

    /// Readers see the batches below this sequence number.
    pub fn end(&self) -> u64 {
        self.end.load(SeqCst)
    }

    /// Makes a batch visible after all earlier ones. Call this for every sequence number, once its batch is in the memtables.
    pub fn publish(&self, seqno: u64) {
        self.wait_for(seqno - 1);
        self.end.store(seqno + 1, SeqCst);
        if self.sleepers.load(SeqCst) > 0 {
            let _sleep = self.sleep.lock();
            self.advanced.notify_all();
        }
    }

    /// Blocks until a batch is visible.
    pub fn wait_for(&self, seqno: u64) {
        let is_visible = || self.end() > seqno;
        for _ in 0..SPINS {
            if is_visible() {
                return;
            }
            std::hint::spin_loop();
        }
        self.sleepers.fetch_add(1, SeqCst);
        self.advanced.wait_while(&mut self.sleep.lock(), |()| !is_visible());
        self.sleepers.fetch_sub(1, SeqCst);
    }
}
