//! Disk space accounting. Bytes are counted from before they are written until they are freed.
//!
//! Two pairs of limits apply: the configured ones, and those that follow from the free disk space. Of each pair, the soft limit
//! starts eviction and the hard limit makes uploads wait.

use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use parking_lot::{Condvar, Mutex};

use crate::Error;

/// How often a waiting upload retries if no freed space wakes it.
const RETRY: Duration = Duration::from_millis(20);
/// The cost of a file's inode and directory entry.
const FILE_COST: u64 = 512;
/// The allocation unit of the file system.
const BLOCK: u64 = 4096;

/// Returns the disk space that a file of `len` bytes takes.
pub(crate) fn file_cost(len: u64) -> u64 {
    len.next_multiple_of(BLOCK) + FILE_COST
}

/// The counters of a [`Usage`] at one moment, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    /// Everything that is on disk or reserved.
    pub(crate) used: u64,
    /// The part of `used` that is not on disk yet.
    pub(crate) unwritten: u64,
    /// The part of `used` that belongs to uploads of unknown length. They may turn out to be too large, so they do not count
    /// against the soft limits.
    pub(crate) provisional: u64,
    /// The sums of all bytes that reached the disk and that left it.
    pub(crate) written_total: u64,
    pub(crate) deleted_total: u64,
}

#[derive(Default)]
struct Ledger {
    counts: Counts,
    /// The lower of the configured limit and the disk's limit, for each kind.
    hard: u64,
    soft: u64,
    /// The bytes that each waiting upload needs.
    waiting: Vec<u64>,
    /// The collector must run now.
    is_kicked: bool,
    /// A write has found the disk full since the collector's last round.
    has_failed_write: bool,
}

impl Ledger {
    /// Returns the bytes that must be freed before `bytes` fit below `limit`.
    fn shortfall(&self, bytes: u64, limit: u64) -> u64 {
        self.counts.used.saturating_add(bytes).saturating_sub(limit)
    }

    /// Reserves `bytes` if they fit below `limit`.
    fn take(&mut self, bytes: u64, limit: u64, is_provisional: bool) -> bool {
        let fits = self.shortfall(bytes, limit) == 0;
        if fits {
            self.counts.used += bytes;
            self.counts.unwritten += bytes;
            self.counts.provisional += if is_provisional { bytes } else { 0 };
        }
        fits
    }

    fn is_above_soft(&self) -> bool {
        self.counts.used - self.counts.provisional > self.soft
    }

    fn largest_waiting(&self, evictable: u64) -> u64 {
        let available_max = self.hard.saturating_sub(self.counts.used.saturating_sub(evictable));
        let sizes = self.waiting.iter().copied();
        sizes.filter(|size| *size <= available_max).max().unwrap_or(0)
    }
}

/// The used bytes and their limits. No other lock is taken while its lock is held.
pub(crate) struct Usage {
    max: u64,
    soft: u64,
    ledger: Mutex<Ledger>,
    wake: Condvar,
    freed: Condvar,
}

impl Usage {
    pub(crate) fn new(max: u64, soft: u64) -> Arc<Usage> {
        Arc::new(Usage {
            max,
            soft,
            ledger: Mutex::new(Ledger {
                hard: max,
                soft,
                ..Ledger::default()
            }),
            wake: Condvar::new(),
            freed: Condvar::new(),
        })
    }

    pub(crate) fn counts(&self) -> Counts {
        self.ledger.lock().counts
    }

    pub(crate) fn used(&self) -> u64 {
        self.counts().used
    }

    /// Returns the hard limit in effect: the configured one, or less if the disk cannot hold that much.
    pub(crate) fn capacity(&self) -> u64 {
        self.ledger.lock().hard
    }

    /// Sets the limits that follow from the free disk space.
    pub(crate) fn set_disk_limits(&self, hard: u64, soft: u64) {
        let mut ledger = self.ledger.lock();
        (ledger.hard, ledger.soft) = (hard.min(self.max), soft.min(self.soft));
    }

    /// Counts bytes that are on disk without a reservation, as at startup.
    pub(crate) fn add(&self, bytes: u64) {
        let counts = &mut self.ledger.lock().counts;
        counts.used += bytes;
        counts.written_total += bytes;
    }

    /// Releases bytes that were deleted.
    pub(crate) fn sub(&self, bytes: u64) {
        let counts = &mut self.ledger.lock().counts;
        assert!(counts.used >= bytes, "{bytes} bytes released of {} used", counts.used);
        counts.used -= bytes;
        counts.deleted_total += bytes;
        self.freed.notify_all();
    }

    /// Reserves `bytes` below the hard limit, and waits up to `timeout` for the collector to free them. The wait is extended
    /// while eviction makes progress, because it would otherwise have been in vain.
    fn reserve(&self, bytes: u64, is_provisional: bool, timeout: Duration) -> Result<(), Error> {
        let mut ledger = self.ledger.lock();
        let hard = ledger.hard;
        let mut is_taken = ledger.take(bytes, hard, is_provisional);
        if !is_taken && !timeout.is_zero() {
            let mut deadline = MonoTime::now() + timeout;
            let mut shortfall = ledger.shortfall(bytes, hard);
            let progress_min = shortfall.div_ceil(8);
            ledger.waiting.push(bytes);
            while !is_taken {
                let now = MonoTime::now();
                if now >= deadline {
                    let before = std::mem::replace(&mut shortfall, ledger.shortfall(bytes, ledger.hard));
                    if before.saturating_sub(shortfall) < progress_min {
                        break;
                    }
                    deadline = now + timeout;
                }
                self.kick_locked(&mut ledger);
                self.freed.wait_for(&mut ledger, deadline.since(now).min(RETRY));
                let hard = ledger.hard;
                is_taken = ledger.take(bytes, hard, is_provisional);
            }
            let at = ledger.waiting.iter().position(|size| *size == bytes);
            ledger.waiting.swap_remove(at.expect("only this call removes it"));
        }
        if ledger.is_above_soft() {
            self.kick_locked(&mut ledger);
        }
        if is_taken { Ok(()) } else { Err(Error::Full) }
    }

    /// Returns the size of the largest waiting upload that would fit if all `evictable` bytes were freed, or zero.
    pub(crate) fn largest_waiting(&self, evictable: u64) -> u64 {
        self.ledger.lock().largest_waiting(evictable)
    }

    /// Returns the bytes to free so that at most `target` are used, and the largest waiting upload fits below the configured hard
    /// limit.
    pub(crate) fn over(&self, target: u64, evictable: u64) -> u64 {
        let ledger = self.ledger.lock();
        let above_target = (ledger.counts.used - ledger.counts.provisional).saturating_sub(target);
        above_target.max(ledger.shortfall(ledger.largest_waiting(evictable), self.max))
    }

    /// Reports a write that found the disk full, and waits briefly, at most for `timeout`, for the collector to free space.
    pub(crate) fn report_failed_write(&self, timeout: Duration) {
        let mut ledger = self.ledger.lock();
        ledger.has_failed_write = true;
        self.kick_locked(&mut ledger);
        self.freed.wait_for(&mut ledger, timeout.min(RETRY));
    }

    /// Returns true if a failed write was reported since the last call.
    pub(crate) fn take_failed_write(&self) -> bool {
        std::mem::take(&mut self.ledger.lock().has_failed_write)
    }

    /// Wakes the collector.
    pub(crate) fn kick(&self) {
        self.kick_locked(&mut self.ledger.lock());
    }

    fn kick_locked(&self, ledger: &mut Ledger) {
        if !std::mem::replace(&mut ledger.is_kicked, true) {
            self.wake.notify_one();
        }
    }

    /// Blocks the collector until it is woken or `longest` has passed.
    pub(crate) fn wait(&self, longest: Duration) {
        let mut ledger = self.ledger.lock();
        if !ledger.is_kicked {
            self.wake.wait_for(&mut ledger, longest);
        }
        ledger.is_kicked = false;
    }
}

/// Space for data that is being written. Whatever is not committed is released on drop.
pub(crate) struct Reservation {
    usage: Arc<Usage>,
    bytes: u64,
    /// The part of `bytes` that is on disk.
    written: u64,
    is_provisional: bool,
}

impl Reservation {
    pub(crate) fn none(usage: &Arc<Usage>) -> Reservation {
        Reservation {
            usage: usage.clone(),
            bytes: 0,
            written: 0,
            is_provisional: false,
        }
    }

    /// Creates an empty reservation for data of unknown length. See [`Counts::provisional`].
    pub(crate) fn provisional(usage: &Arc<Usage>) -> Reservation {
        let mut reservation = Reservation::none(usage);
        reservation.is_provisional = true;
        reservation
    }

    /// Reserves `bytes` below the soft limit, for a file that is written at once. This never causes eviction.
    pub(crate) fn spare(usage: &Arc<Usage>, bytes: u64) -> Result<Reservation, Error> {
        {
            let mut ledger = usage.ledger.lock();
            let soft = ledger.soft;
            if !ledger.take(bytes, soft, false) {
                return Err(Error::Full);
            }
        }
        let mut reservation = Reservation::none(usage);
        reservation.bytes = bytes;
        reservation.set_written(bytes);
        Ok(reservation)
    }

    pub(crate) fn is_provisional(&self) -> bool {
        self.is_provisional
    }

    /// Grows the reservation to `bytes`. Fails if there is no space within `timeout`.
    pub(crate) fn grow(&mut self, bytes: u64, timeout: Duration) -> Result<(), Error> {
        if bytes > self.bytes {
            self.usage.reserve(bytes - self.bytes, self.is_provisional, timeout)?;
            self.bytes = bytes;
        }
        Ok(())
    }

    /// Records that at least `bytes` of the reservation are on disk, so that the free disk space already reflects them.
    pub(crate) fn set_written(&mut self, bytes: u64) {
        let more = bytes.min(self.bytes).saturating_sub(self.written);
        self.written += more;
        let counts = &mut self.usage.ledger.lock().counts;
        counts.unwritten -= more;
        counts.written_total += more;
    }

    /// Transfers `bytes` of the reservation to stored data. They stay counted after the drop.
    pub(crate) fn commit(&mut self, bytes: u64) {
        assert!(
            bytes <= self.bytes,
            "{bytes} bytes written into a reservation of {}",
            self.bytes
        );
        self.set_written(bytes);
        self.bytes -= bytes;
        self.written -= bytes;
        if self.is_provisional {
            let mut ledger = self.usage.ledger.lock();
            ledger.counts.provisional -= bytes;
            if ledger.is_above_soft() {
                self.usage.kick_locked(&mut ledger);
            }
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes == 0 {
            return;
        }
        let counts = &mut self.usage.ledger.lock().counts;
        counts.used -= self.bytes;
        counts.unwritten -= self.bytes - self.written;
        counts.provisional -= if self.is_provisional { self.bytes } else { 0 };
        counts.deleted_total += self.written;
        self.usage.freed.notify_all();
    }
}
