//! Watches how much room the disk has left, so that a store stops to take data before it cannot write its log: that would end it.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use base::ByteSize;
use prometheus::IntGauge;
use raftstore::shell::RaftStore;
use tracing::{info, warn};

use crate::data_dir::free_bytes;

/// The bounds of the time between two checks.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The fastest expected growth of a store per second, including its logs and compactions.
const GROWTH_MAX: ByteSize = ByteSize::gib(2);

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
    let used = ByteSize(raft.engine().disk_bytes() + raft.raft_log().disk_bytes());
    let mut free = free_bytes(dir)?;
    if capacity.0 > 0 {
        free = free.min(ByteSize(capacity.0.saturating_sub(used.0)));
    }
    Ok(Usage { used, free })
}

/// Tells the store whether its disk is almost full, until aborted. A reserve of zero never is.
pub async fn watch(raft: RaftStore, dir: PathBuf, reserve: ByteSize, capacity: ByteSize) {
    let mut was_full = false;
    loop {
        let free = match usage(&raft, &dir, capacity) {
            Ok(Usage { free, .. }) => free,
            Err(error) => {
                warn!(dir = %dir.display(), %error, "failed to read the free disk space");
                tokio::time::sleep(INTERVAL_MAX).await;
                continue;
            }
        };
        FREE.set(i64::try_from(free.0).unwrap_or(i64::MAX));
        let is_full = is_full(free, reserve, was_full);
        FULL.set(is_full.into());
        if is_full != was_full {
            was_full = is_full;
            raft.set_disk_full(is_full);
            match is_full {
                true => {
                    warn!(%free, disk_reserve = %reserve, "disk is almost full: rejecting writes that add data")
                }
                false => info!(%free, "disk has free space again: accepting all writes"),
            }
        }
        tokio::time::sleep(if is_full { INTERVAL_MAX } else { interval(free, reserve) }).await;
    }
}

/// The time until the next check, in which writers cannot use more than a quarter of the reserve.
fn interval(free: ByteSize, reserve: ByteSize) -> Duration {
    let headroom = free.0.saturating_sub(reserve.0 - reserve.0 / 4);
    Duration::from_secs_f64(headroom as f64 / GROWTH_MAX.0 as f64).clamp(INTERVAL_MIN, INTERVAL_MAX)
}

/// A disk that was full must have a quarter more than the reserve, so that it does not change its mind with each file.
fn is_full(free: ByteSize, reserve: ByteSize, was_full: bool) -> bool {
    let wanted = if was_full {
        reserve.0.saturating_add(reserve.0 / 4)
    } else {
        reserve.0
    };
    free.0 < wanted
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
    fn a_disk_that_was_full_needs_more_room_than_the_reserve() {
        let reserve = ByteSize(100);
        let verdicts = [101, 100, 99, 100, 124, 125, 100].iter().scan(false, |was, &free| {
            *was = is_full(ByteSize(free), reserve, *was);
            Some(*was)
        });
        assert_eq!(verdicts.collect::<Vec<_>>(), [false, false, true, true, true, false, false]);
    }
}
