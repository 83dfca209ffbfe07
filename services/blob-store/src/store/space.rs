//! Obtains disk space for writes, and reports whether the store can accept them.
//!
//! A write first reserves its bytes within limits that follow from the last measurement of the disk. Another program can fill the
//! disk after that, so a write that fails for lack of space is retried while the collector evicts.

use std::fs;
use std::io::{self, Write as _};
use std::time::Duration;

use base::MonoTime;

use super::{Inner, Store};
use crate::Error;
use crate::disk::{Disk, create_new};
use crate::usage::Reservation;

/// By default, the disk keeps 1/`DISK_FREE_PART` of its size free, up to `DISK_FREE_MAX`.
const DISK_FREE_PART: u64 = 50;
const DISK_FREE_MAX: u64 = 1 << 30;
/// An upload of unknown length waits for eviction only while it takes at most 1/`PROVISIONAL_PART` of the capacity. Eviction
/// keeps that much unused by default, so one such upload evicts nothing before it is complete.
const PROVISIONAL_PART: u64 = 20;
const PROVISIONAL_MIN: u64 = 512 << 10;
/// How often the collector tests that a healthy store can write a file.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The result of the collector's last check.
#[derive(Default)]
pub(super) struct Health {
    /// Why nothing can be stored.
    fault: Option<io::ErrorKind>,
    probe_at: MonoTime,
}

/// Returns the free space below which eviction starts: `free_min`, or more if an upload of unknown length would not fit.
pub(crate) fn free_target(free_min: u64, capacity: u64) -> u64 {
    free_min.max(free_min / 2 + capacity / PROVISIONAL_PART)
}

impl Store {
    /// Fails if the store cannot accept uploads: it is closed or read-only, the disk is full although the collector has evicted
    /// what it may, or writes fail. This does not access the disk, and lags behind it by up to five seconds.
    pub fn check_writable(&self) -> Result<(), Error> {
        let inner = self.inner();
        inner.check_poison()?;
        if inner.stop.is_stopped() {
            return Err(Error::Closed);
        }
        let fault = inner.health.lock().fault;
        match fault {
            None => Ok(()),
            Some(io::ErrorKind::StorageFull) => Err(Error::Full),
            Some(kind) => Err(Error::io("write to the data directory")(kind.into())),
        }
    }
}

impl Inner {
    /// Returns the free space to maintain on `disk`. Uploads may use half of it.
    pub(crate) fn disk_free_min(&self, disk: &Disk) -> u64 {
        let default = (disk.size / DISK_FREE_PART).min(DISK_FREE_MAX);
        self.config.disk_free_min.unwrap_or(default)
    }

    /// Measures the disk and derives the limits for reservations from it. Returns `None` if it cannot be measured.
    pub(crate) fn measure_disk(&self) -> Option<Disk> {
        // The lock keeps an older measurement from replacing a newer one.
        let mut shortage = self.shortage.lock();
        let counts = self.usage.counts();
        let disk = Disk::of(&self.config.dir)?;
        shortage.observe(disk.free, counts.written_total);
        let free_min = self.disk_free_min(&disk);
        let available = (counts.used - counts.unwritten).saturating_add(disk.free);
        let hard = available.saturating_sub(free_min / 2);
        let soft = available.saturating_sub(free_target(free_min, hard.min(self.config.size_max)));
        self.usage.set_disk_limits(hard, soft);
        Some(disk)
    }

    /// Grows `reservation` to `bytes`, and waits up to `timeout` for eviction. Nothing is evicted for an upload that cannot fit.
    pub(crate) fn reserve(&self, reservation: &mut Reservation, bytes: u64, timeout: Duration) -> Result<(), Error> {
        // The capacity is checked for a complete reservation too, because it shrinks when another program fills the disk.
        if bytes <= self.usage.capacity() && reservation.grow(bytes, Duration::ZERO).is_ok() {
            return Ok(());
        }
        if timeout.is_zero() {
            return Err(Error::Full);
        }
        self.measure_disk();
        let capacity = self.usage.capacity();
        let max = (capacity / PROVISIONAL_PART).max(PROVISIONAL_MIN);
        if bytes > capacity {
            Err(Error::Full)
        } else if reservation.is_provisional() && bytes > max {
            reservation.grow(bytes, Duration::ZERO).map_err(|_| Error::Undeclared { max })
        } else {
            reservation.grow(bytes, timeout)
        }
    }

    /// Runs `write`, and repeats it for up to `timeout` while it finds the disk full. The caller must not hold the state lock.
    pub(crate) fn with_space<T>(&self, timeout: Duration, mut write: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
        let mut deadline = None;
        loop {
            let result = write();
            if !result.as_ref().is_err_and(Error::is_full) {
                return result;
            }
            let now = MonoTime::now();
            let left = deadline.get_or_insert(now + timeout).since(now);
            self.usage.report_failed_write(left);
            if left.is_zero() {
                return result;
            }
        }
    }

    /// Checks whether the store can accept uploads. It writes a test file periodically, and whenever there is a reason for doubt.
    pub(crate) fn update_health(&self, has_failed_write: bool) {
        let now = MonoTime::now();
        let (before, probe_at) = {
            let health = self.health.lock();
            (health.fault, health.probe_at)
        };
        let disk = Disk::of(&self.config.dir);
        let fault = if disk.is_some_and(|disk| disk.free < self.disk_free_min(&disk) / 2) {
            Some(io::ErrorKind::StorageFull)
        } else if has_failed_write || before.is_some() || now >= probe_at {
            self.probe().err().map(|error| error.kind())
        } else {
            return;
        };
        let probe_at = now + PROBE_INTERVAL;
        *self.health.lock() = Health { fault, probe_at };
        let dir = self.config.dir.display();
        match fault {
            _ if fault == before => {}
            None => tracing::info!(%dir, "the store accepts uploads again"),
            Some(cause) => tracing::error!(%dir, %cause, "the store cannot accept uploads; free space or repair the disk"),
        }
    }

    fn probe(&self) -> io::Result<()> {
        let path = self.config.dir.join("tmp/probe");
        let written = create_new(&path).and_then(|mut file| file.write_all(&[1; 4096]));
        let _gone = fs::remove_file(path);
        written
    }
}
