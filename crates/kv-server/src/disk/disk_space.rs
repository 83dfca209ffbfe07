//! Watches a store's free disk space, so that it rejects new writes while those in flight still fit.
//!
//! As the disk fills, the store gives up one kind of write after another, and so keeps the space that the next kind needs:
//!
//! | What is left | The store stops |
//! |---|---|
//! | Less than the reserve | Writes that add data |
//! | Less than a quarter of it | Deletes of single keys, which take space until they are compacted |
//! | Less than half of the ballast | GC beyond two writes per second, until flushes and compactions have caught up |
//! | Less than a quarter of the ballast | All GC |
//! | Next to nothing, not even ballast | Range deletions |

mod guard;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::{ByteSize, MonoTime};
use engine::disk::{Disk, FreeSpace};
use prometheus::IntGauge;
use raftstore::shell::RaftStore;
use raftstore::space::DiskSpace;
use tracing::{error, info, warn};

pub use self::guard::SpaceGuard;

/// The bounds of the time between two checks.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The time between two checks while the store is short of space, and only deletes add to it.
const SHORT_INTERVAL: Duration = Duration::from_millis(50);
/// The time between two attempts to shrink the Raft log.
const SHRINK_INTERVAL: Duration = Duration::from_millis(500);
/// The fastest expected growth of a store per second, including its logs and compactions.
const GROWTH_MAX: ByteSize = ByteSize::gib(2);
/// With less space beyond its ballast, a disk is full whatever its reserve.
const FREE_MIN: ByteSize = ByteSize::mib(2);
/// With less room, even the log entry and the metadata of a range deletion may not fit.
const ROOM_BYTES_MIN: u64 = 64 << 10;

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

/// Measures a store. A nonzero `capacity` limits the sum of used and free space.
pub fn usage(raft: &RaftStore, disk: &Disk, capacity: ByteSize) -> std::io::Result<Usage> {
    let measured = Measured::of(raft, disk, capacity)?;
    Ok(Usage {
        used: ByteSize(measured.engine_bytes + measured.log_bytes),
        free: ByteSize(measured.space.usable),
    })
}

/// The inputs of one check.
struct Measured {
    space: FreeSpace,
    engine_bytes: u64,
    log_bytes: u64,
}

impl Measured {
    /// Also reports the remaining capacity to `disk`.
    fn of(raft: &RaftStore, disk: &Disk, capacity: ByteSize) -> std::io::Result<Measured> {
        let (engine_bytes, log_bytes) = (raft.engine().disk_bytes(), raft.raft_log().disk_bytes());
        if capacity.0 > 0 {
            disk.set_capacity_left(capacity.0.saturating_sub(engine_bytes + log_bytes));
        }
        Ok(Measured {
            space: disk.space()?,
            engine_bytes,
            log_bytes,
        })
    }
}

/// What the watcher keeps from one check to the next.
#[derive(Default)]
struct Watched {
    state: DiskSpace,
    /// The size of the Raft log when the store became short of space.
    log_bytes: u64,
    next_shrink: MonoTime,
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
        let (watcher, mut watched) = (Arc::new(self), Watched::default());
        loop {
            // A hung disk must not block one of tokio's workers.
            let measuring = watcher.clone();
            let measured = tokio::task::spawn_blocking(move || measuring.measure()).await;
            let pause = match measured.unwrap_or_else(|error| Err(std::io::Error::other(error))) {
                Ok(measured) => {
                    watcher.update(&measured, &mut watched);
                    watcher.maybe_shrink_log(&measured, &mut watched);
                    match watched.state {
                        DiskSpace::Enough => interval(ByteSize(measured.space.unreserved), watcher.reserve),
                        DiskSpace::AlmostFull | DiskSpace::Full => SHORT_INTERVAL,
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
        let measured = Measured::of(&self.raft, &self.disk, self.capacity)?;
        self.guard.maintain_ballast(measured.engine_bytes);
        Ok(measured)
    }

    fn update(&self, measured: &Measured, watched: &mut Watched) {
        let (space, before) = (measured.space, watched.state);
        watched.state = classify(space, self.reserve, before);
        if before == DiskSpace::Enough {
            watched.log_bytes = measured.log_bytes;
        }
        FREE.set(i64::try_from(space.usable).unwrap_or(i64::MAX));
        FULL.set((watched.state != DiskSpace::Enough).into());
        self.raft.set_ballast_low(space.room < (space.ballast / 2).max(FREE_MIN.0));
        self.raft.set_spare_bytes(space.unreserved.saturating_sub(self.reserve.0));
        self.raft.set_out_of_room(space.room < ROOM_BYTES_MIN);
        if watched.state == before {
            return;
        }
        self.disk.set_short_of_space(watched.state != DiskSpace::Enough);
        self.raft.set_disk_space(watched.state);
        let free = ByteSize(space.unreserved);
        match watched.state {
            DiskSpace::Enough => info!(%free, "disk has free space again: accepting all writes"),
            DiskSpace::AlmostFull => {
                warn!(%free, disk_reserve = %self.reserve, "disk is almost full: rejecting writes that add data");
            }
            DiskSpace::Full => error!(
                %free,
                "disk is full: rejecting all writes but range deletions and GC; see `ferrite ctl status`"
            ),
        }
    }

    /// The log would otherwise keep the space that the entries of deletes have taken. Each round makes room for another entry.
    fn maybe_shrink_log(&self, measured: &Measured, watched: &mut Watched) {
        let is_needed = match watched.state {
            DiskSpace::Enough => false,
            DiskSpace::AlmostFull => measured.log_bytes > watched.log_bytes + self.reserve.0 / 8,
            DiskSpace::Full => true,
        };
        let now = MonoTime::now();
        if is_needed && now >= watched.next_shrink {
            watched.next_shrink = now + SHRINK_INTERVAL;
            self.raft.shrink_log(measured.space.room.min(measured.space.ballast) / 4);
            if measured.space.room > measured.space.ballast / 4 {
                self.raft.grant_ballast_ration();
            }
        }
    }
}

fn classify(space: FreeSpace, reserve: ByteSize, before: DiskSpace) -> DiskSpace {
    // Deletes may use reserved space and exceed the capacity. A store with a small ballast has too little data to need more.
    let for_deletes = ByteSize(space.room.saturating_sub(space.ballast));
    let for_compactions = ByteSize(space.ballast.min(reserve.0 / 4)).max(FREE_MIN);
    if is_full(for_deletes, for_compactions, before == DiskSpace::Full) {
        DiskSpace::Full
    } else if is_full(ByteSize(space.unreserved), reserve, before != DiskSpace::Enough) {
        DiskSpace::AlmostFull
    } else {
        DiskSpace::Enough
    }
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
    fn deletes_stop_at_a_quarter_of_the_reserve_but_not_at_the_capacity() {
        let check = |room: u64, usable: u64, before| {
            let space = FreeSpace {
                room: room << 20,
                ballast: 16 << 20,
                usable: usable << 20,
                unreserved: usable << 20,
            };
            classify(space, ByteSize::mib(32), before)
        };
        assert_eq!(check(49, 33, DiskSpace::Enough), DiskSpace::Enough);
        assert_eq!(check(49, 33, DiskSpace::Full), DiskSpace::AlmostFull);
        assert_eq!(check(999, 0, DiskSpace::Enough), DiskSpace::AlmostFull);
        assert_eq!(check(25, 9, DiskSpace::Enough), DiskSpace::AlmostFull);
        assert_eq!(check(25, 9, DiskSpace::Full), DiskSpace::Full);
        assert_eq!(check(23, 7, DiskSpace::Enough), DiskSpace::Full);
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
