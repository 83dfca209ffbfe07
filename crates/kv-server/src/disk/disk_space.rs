//! Watches a store's free disk space, so that it rejects new writes while those in flight still fit.

mod guard;

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::ByteSize;
use engine::disk::Disk;
use prometheus::IntGauge;
use raftstore::shell::RaftStore;
use raftstore::space::DiskSpace;
use tracing::{error, info, warn};

pub use self::guard::SpaceGuard;
use crate::disk::data_dir::free_bytes;

/// The bounds of the time between two checks.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The fastest expected growth of a store per second, including its logs and compactions.
const GROWTH_MAX: ByteSize = ByteSize::gib(2);
/// With less free space, not counting what the ballast has released, a disk is completely full.
const FREE_MIN: ByteSize = ByteSize::mib(2);

static FREE: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_server_disk_free_bytes",
        "Bytes of disk space available to the store.",
    )
});

static FULL: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_server_disk_full",
        "1 while the store rejects new data because its free space fell below server.disk-reserve.",
    )
});

/// A store's disk space.
#[derive(Default)]
pub struct Usage {
    pub used: ByteSize,
    pub free: ByteSize,
}

/// Measures the store in `dir`. A nonzero `capacity` limits the sum of used and free space.
pub fn usage(raft: &RaftStore, dir: &Path, capacity: ByteSize) -> std::io::Result<Usage> {
    let used = ByteSize(used_bytes(raft));
    let mut free = free_bytes(dir)?;
    if capacity.0 > 0 {
        free = free.min(ByteSize(capacity.0.saturating_sub(used.0)));
    }
    Ok(Usage { used, free })
}

/// The inputs of one check.
struct Measured {
    free: ByteSize,
    /// The part of `free` that ingestions and Raft snapshots have reserved.
    reserved: ByteSize,
    /// The bytes that the ballast has released.
    released: ByteSize,
}

impl Measured {
    fn available(&self) -> ByteSize {
        ByteSize(self.free.0.saturating_sub(self.reserved.0 + self.released.0))
    }

    fn classify(&self, reserve: ByteSize, before: DiskSpace) -> DiskSpace {
        let free = ByteSize(self.free.0.saturating_sub(self.released.0));
        if is_full(free, FREE_MIN, before == DiskSpace::Full) {
            DiskSpace::Full
        } else if is_full(self.available(), reserve, before != DiskSpace::Enough) {
            DiskSpace::AlmostFull
        } else {
            DiskSpace::Enough
        }
    }
}

/// Keeps a store informed of the state of its disk.
pub struct Watcher {
    pub raft: RaftStore,
    pub disk: Disk,
    pub guard: Arc<SpaceGuard>,
    /// `server.disk-reserve`.
    pub reserve: ByteSize,
    /// `server.capacity`.
    pub capacity: ByteSize,
}

impl Watcher {
    /// Runs until aborted.
    pub async fn run(self) {
        let (watcher, mut space) = (Arc::new(self), DiskSpace::Enough);
        loop {
            // A hung disk must not block one of tokio's workers.
            let measuring = watcher.clone();
            let measured = tokio::task::spawn_blocking(move || measuring.measure()).await;
            let pause = match measured.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
                Ok(measured) => {
                    space = watcher.update(&measured, space);
                    match space {
                        DiskSpace::Enough => interval(measured.available(), watcher.reserve),
                        DiskSpace::AlmostFull | DiskSpace::Full => INTERVAL_MAX,
                    }
                }
                Err(error) => {
                    warn!(%error, "failed to read the free disk space");
                    INTERVAL_MAX
                }
            };
            let _elapsed = tokio::time::timeout(pause, watcher.guard.failed.notified()).await;
        }
    }

    fn measure(&self) -> std::io::Result<Measured> {
        let released = ByteSize(self.guard.refill());
        let (free, unreserved) = (self.disk.free_bytes()?, self.disk.unreserved_bytes()?);
        let mut reserved = free.saturating_sub(unreserved);
        let mut usable = free;
        if self.capacity.0 > 0 {
            // Space beyond the capacity counts as reserved. The store can still use it for deletes.
            usable = free.min(self.capacity.0.saturating_sub(used_bytes(&self.raft)));
            reserved += free - usable;
        }
        FREE.set(i64::try_from(usable).unwrap_or(i64::MAX));
        Ok(Measured {
            free: ByteSize(free),
            reserved: ByteSize(reserved),
            released,
        })
    }

    fn update(&self, measured: &Measured, before: DiskSpace) -> DiskSpace {
        let (space, free) = (measured.classify(self.reserve, before), measured.available());
        FULL.set((space != DiskSpace::Enough).into());
        if space != before {
            self.raft.set_disk_space(space);
            match space {
                DiskSpace::Enough => info!(%free, "disk has free space again: accepting all writes"),
                DiskSpace::AlmostFull => {
                    warn!(%free, disk_reserve = %self.reserve, "disk is almost full: rejecting writes that add data");
                }
                DiskSpace::Full => error!("disk is full: rejecting all writes; free up space outside the data directory"),
            }
        }
        space
    }
}

fn used_bytes(raft: &RaftStore) -> u64 {
    raft.engine().disk_bytes() + raft.raft_log().disk_bytes()
}

/// The time until the next check, in which writers cannot use more than a quarter of the reserve.
fn interval(free: ByteSize, reserve: ByteSize) -> Duration {
    let headroom = free.0.saturating_sub(reserve.0 - reserve.0 / 4);
    Duration::from_secs_f64(headroom as f64 / GROWTH_MAX.0 as f64).clamp(INTERVAL_MIN, INTERVAL_MAX)
}

/// Applies hysteresis: a disk that was full needs a quarter more than the reserve, so that the state does not flap.
fn is_full(free: ByteSize, reserve: ByteSize, was_full: bool) -> bool {
    let required = if was_full {
        reserve.0.saturating_add(reserve.0 / 4)
    } else {
        reserve.0
    };
    free.0 < required
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fast_writer_is_stopped_with_most_of_the_reserve_left() {
        for (mut free, reserve) in [(170, 64), (1000, 256), (100_000, 256)].map(|(a, b)| (ByteSize::mib(a), ByteSize::mib(b))) {
            while !is_full(free, reserve, false) {
                let written = interval(free, reserve).as_secs_f64() * GROWTH_MAX.0 as f64;
                free.0 = free.0.saturating_sub(written as u64);
            }
            assert!(free.0 > reserve.0 / 2, "{free} of {reserve}");
        }
        assert_eq!(interval(ByteSize::gib(10), ByteSize::mib(256)), INTERVAL_MAX);
    }

    #[test]
    fn released_ballast_and_reserved_space_do_not_count_as_free() {
        let check = |free, reserved, released, before| {
            let [free, reserved, released] = [free, reserved, released].map(ByteSize::mib);
            let measured = Measured {
                free,
                reserved,
                released,
            };
            measured.classify(ByteSize::mib(32), before)
        };
        assert_eq!(check(33, 0, 0, DiskSpace::Enough), DiskSpace::Enough);
        assert_eq!(check(33, 2, 0, DiskSpace::Enough), DiskSpace::AlmostFull);
        assert_eq!(check(5, 9, 0, DiskSpace::Enough), DiskSpace::AlmostFull);
        assert_eq!(check(5, 0, 4, DiskSpace::Enough), DiskSpace::Full);
        assert_eq!(check(33, 0, 0, DiskSpace::Full), DiskSpace::AlmostFull);
    }

    #[test]
    fn a_disk_that_was_full_needs_more_free_space_than_the_reserve() {
        let reserve = ByteSize(100);
        let states = [101, 100, 99, 100, 124, 125, 100].iter().scan(false, |was, &free| {
            *was = is_full(ByteSize(free), reserve, *was);
            Some(*was)
        });
        assert_eq!(states.collect::<Vec<_>>(), [false, false, true, true, true, false, false]);
    }
}
