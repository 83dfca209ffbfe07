//! Disk space accounting. Bytes are counted from before they are written until they are freed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use base::MonoTime;
use parking_lot::{Condvar, Mutex};

use crate::Error;

/// The cost of a file's inode and directory entry.
const FILE_COST: u64 = 512;
/// The allocation unit of the file system.
const BLOCK: u64 = 4096;

/// Returns the disk space that a file of `len` bytes takes.
pub(crate) fn file_cost(len: u64) -> u64 {
    len.next_multiple_of(BLOCK) + FILE_COST
}

/// The requests to the collector.
#[derive(Default)]
struct Demand {
    /// The collector must run now.
    now: bool,
    /// The bytes that each waiting upload needs.
    sizes: Vec<u64>,
}

/// The used bytes and their limits.
pub(crate) struct Usage {
    used: AtomicU64,
    max: u64,
    soft: u64,
    /// Set by the collector while the disk is almost full, regardless of `used`.
    tight: AtomicBool,
    demand: Mutex<Demand>,
    wake: Condvar,
    freed: Condvar,
}

impl Usage {
    pub(crate) fn new(max: u64, soft: u64) -> Arc<Usage> {
        Arc::new(Usage {
            used: AtomicU64::new(0),
            max,
            soft,
            tight: AtomicBool::new(false),
            demand: Mutex::default(),
            wake: Condvar::new(),
            freed: Condvar::new(),
        })
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Acquire)
    }

    /// Returns the hard limit.
    pub(crate) fn max(&self) -> u64 {
        self.max
    }

    /// Counts bytes that already exist, as at startup.
    pub(crate) fn add(&self, bytes: u64) {
        self.used.fetch_add(bytes, Ordering::AcqRel);
    }

    /// Releases bytes that were freed.
    pub(crate) fn sub(&self, bytes: u64) {
        let before = self.used.fetch_sub(bytes, Ordering::AcqRel);
        assert!(before >= bytes, "{bytes} bytes given back of {before} used");
        self.freed.notify_all();
    }

    pub(crate) fn set_tight(&self, tight: bool) {
        self.tight.store(tight, Ordering::Release);
    }

    /// Reserves `bytes` below the hard limit, or fails. Wakes the collector above the soft limit.
    pub(crate) fn try_reserve(&self, bytes: u64) -> Result<(), Error> {
        let before = self.take(bytes);
        if before.is_none_or(|before| before + bytes > self.soft) {
            self.kick();
        }
        before.map(drop).ok_or(Error::Full)
    }

    /// Reserves `bytes` and returns the previous usage, or `None` if they do not fit.
    fn take(&self, bytes: u64) -> Option<u64> {
        if self.tight.load(Ordering::Acquire) {
            return None;
        }
        let fits = |used: u64| used.checked_add(bytes).filter(|after| *after <= self.max);
        self.used.fetch_update(Ordering::AcqRel, Ordering::Acquire, fits).ok()
    }

    /// Reserves `bytes` below the soft limit, or fails. This never causes eviction.
    fn try_spare(&self, bytes: u64) -> Result<(), Error> {
        if self.tight.load(Ordering::Acquire) {
            return Err(Error::Full);
        }
        let fits = |used: u64| used.checked_add(bytes).filter(|after| *after <= self.soft);
        let taken = self.used.fetch_update(Ordering::AcqRel, Ordering::Acquire, fits);
        taken.map(drop).map_err(|_| Error::Full)
    }

    /// Like [`Usage::try_reserve`], but waits up to `timeout` for the collector to free space.
    pub(crate) fn reserve(&self, bytes: u64, timeout: Duration) -> Result<(), Error> {
        let tried = self.try_reserve(bytes);
        if tried.is_ok() || bytes > self.max {
            return tried;
        }
        let deadline = MonoTime::now() + timeout;
        let mut demand = self.demand.lock();
        demand.sizes.push(bytes);
        loop {
            demand.now = true;
            self.wake.notify_one();
            let left = deadline.since(MonoTime::now());
            // Space may have been freed before the lock was taken, so check again after a short wait.
            self.freed.wait_for(&mut demand, left.min(Duration::from_millis(20)));
            // Reserve under the lock, or the collector would free space for the same request again.
            let taken = self.take(bytes);
            if taken.is_some() || left.is_zero() {
                let at = demand.sizes.iter().position(|size| *size == bytes);
                demand.sizes.swap_remove(at.expect("it was put there"));
                return taken.map(drop).ok_or(Error::Full);
            }
        }
    }

    /// Returns the bytes to free so that at most `target` are used and the largest waiting upload fits. Ignores uploads that
    /// would not fit even if all `evictable` bytes were freed.
    pub(crate) fn over(&self, target: u64, evictable: u64) -> u64 {
        let waiting = self.demand.lock();
        let used = self.used();
        let available_max = self.max.saturating_sub(used.saturating_sub(evictable));
        let largest = waiting.sizes.iter().filter(|size| **size <= available_max).max();
        used.saturating_sub(target.min(self.max - largest.unwrap_or(&0)))
    }

    /// Wakes the collector.
    pub(crate) fn kick(&self) {
        let mut demand = self.demand.lock();
        if !demand.now {
            demand.now = true;
            self.wake.notify_one();
        }
    }

    /// Blocks the collector until it is woken or `longest` has passed.
    pub(crate) fn wait(&self, longest: Duration) {
        let mut demand = self.demand.lock();
        if !demand.now {
            self.wake.wait_for(&mut demand, longest);
        }
        demand.now = false;
    }
}

/// Space that is reserved for data that has not been written yet. The unused part is released on drop.
pub(crate) struct Reservation {
    usage: Arc<Usage>,
    bytes: u64,
}

impl Reservation {
    pub(crate) fn none(usage: &Arc<Usage>) -> Reservation {
        Reservation {
            usage: usage.clone(),
            bytes: 0,
        }
    }

    /// Reserves `bytes` below the soft limit.
    pub(crate) fn spare(usage: &Arc<Usage>, bytes: u64) -> Result<Reservation, Error> {
        usage.try_spare(bytes)?;
        Ok(Reservation {
            usage: usage.clone(),
            bytes,
        })
    }

    /// Grows the reservation to `bytes`. Fails if there is no space within `timeout`.
    pub(crate) fn grow(&mut self, bytes: u64, timeout: Duration) -> Result<(), Error> {
        if bytes > self.bytes {
            if timeout.is_zero() {
                self.usage.try_reserve(bytes - self.bytes)?
            } else {
                self.usage.reserve(bytes - self.bytes, timeout)?
            }
            self.bytes = bytes;
        }
        Ok(())
    }

    /// Transfers `bytes` of the reservation to written data. They stay counted after the drop.
    pub(crate) fn commit(&mut self, bytes: u64) {
        assert!(
            bytes <= self.bytes,
            "{bytes} bytes written into a reservation of {}",
            self.bytes
        );
        self.bytes -= bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.usage.sub(self.bytes);
        }
    }
}
