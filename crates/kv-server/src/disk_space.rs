//! Watches how much room the disk has left, so that a store stops to take data before it cannot write its log: that would end it.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use base::ByteSize;
use prometheus::IntGauge;
use raftstore::shell::RaftStore;
use tracing::{info, warn};

use crate::data_dir::free_bytes;

/// How often the disk is asked.
const EVERY: Duration = Duration::from_secs(1);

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
    let mut ticks = tokio::time::interval(EVERY);
    let mut was_full = false;
    loop {
        ticks.tick().await;
        let free = match usage(&raft, &dir, capacity) {
            Ok(Usage { free, .. }) => free,
            Err(error) => {
                warn!(dir = %dir.display(), %error, "failed to read the free disk space");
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
    }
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
    fn a_disk_that_was_full_needs_more_room_than_the_reserve() {
        let reserve = ByteSize(100);
        let verdicts = [101, 100, 99, 100, 124, 125, 100].iter().scan(false, |was, &free| {
            *was = is_full(ByteSize(free), reserve, *was);
            Some(*was)
        });
        assert_eq!(verdicts.collect::<Vec<_>>(), [false, false, true, true, true, false, false]);
    }
}
