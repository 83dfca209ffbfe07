//! Makes a store's writes wait on a full disk, and gives the urgent ones the space of its ballast file.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base::{ByteSize, MonoTime};
use engine::disk::{Ballast, Disk};
use parking_lot::{Condvar, Mutex};
use raftstore::space::{Need, Space};
use tokio::sync::Notify;
use tracing::warn;

/// The ballast of an empty store takes a quarter of `server.disk-reserve`, but no more than this.
const EMPTY_BALLAST_MAX: ByteSize = ByteSize::mib(16);
/// The ballast grows by one byte in this many of the engine's.
const DATA_PART: u64 = 8;
/// Even with a small reserve, the ballast can hold a flush and this much.
const BEYOND_FLUSH: ByteSize = ByteSize::mib(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

pub struct SpaceGuard {
    disk: Disk,
    reserve: ByteSize,
    memtable: ByteSize,
    state: Mutex<State>,
    closed: Condvar,
    /// Makes the watcher check the disk immediately.
    pub(super) failed: Notify,
}

struct State {
    is_closed: bool,
    next_log: MonoTime,
}

impl SpaceGuard {
    /// Gives `disk` the ballast file of the store in `dir`. `memtable` is `engine.memtable-size`.
    pub fn open(disk: &Disk, dir: &Path, reserve: ByteSize, memtable: ByteSize) -> io::Result<Arc<SpaceGuard>> {
        let [least, most] = [0, u64::MAX].map(|engine_bytes| ballast_bytes(reserve, memtable, engine_bytes));
        *disk.ballast() = Some(Ballast::open_within(dir, least..=most)?);
        let state = State {
            is_closed: false,
            next_log: MonoTime::default(),
        };
        Ok(Arc::new(SpaceGuard {
            disk: disk.clone(),
            reserve,
            memtable,
            state: Mutex::new(state),
            closed: Condvar::new(),
            failed: Notify::new(),
        }))
    }

    pub fn space(self: &Arc<Self>) -> Space {
        let guard = self.clone();
        Space::new(move |need| guard.wait(need))
    }

    /// Ends all waiting, so that the store can stop. The writes that wait fail.
    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.closed.notify_all();
    }

    /// Restores the ballast as far as the disk has space. Enlarges it for an engine of this size, unless the reserve is near.
    pub(super) fn maintain_ballast(&self, engine_bytes: u64) {
        if let Some(ballast) = &mut *self.disk.ballast() {
            ballast.refill();
            let keep_free = self.reserve.0.saturating_add(self.reserve.0 / 2);
            ballast.grow(ballast_bytes(self.reserve, self.memtable, engine_bytes), keep_free);
        }
    }

    fn wait(&self, need: Need) -> bool {
        self.failed.notify_one();
        if need == Need::Urgent && self.disk.ballast().as_mut().is_some_and(Ballast::release) {
            return true;
        }
        let mut state = self.state.lock();
        let now = MonoTime::now();
        if now >= state.next_log {
            state.next_log = now + LOG_INTERVAL;
            warn!("a write is waiting for disk space or for a file descriptor");
        }
        self.closed
            .wait_while_for(&mut state, |state| !state.is_closed, RETRY_INTERVAL);
        !state.is_closed
    }
}

/// Returns the space for elections, a flush and the compactions of an engine of this size. It changes in whole MiB.
fn ballast_bytes(reserve: ByteSize, memtable: ByteSize, engine_bytes: u64) -> u64 {
    if reserve.0 == 0 {
        return 0;
    }
    let for_engine = ByteSize::mib((engine_bytes.min(memtable.0) + engine_bytes / DATA_PART) >> 20);
    let bytes = (reserve.0 / 4).min(EMPTY_BALLAST_MAX.0) + for_engine.0;
    bytes.min((reserve.0 / 2).max(memtable.0 + BEYOND_FLUSH.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ballast_grows_with_the_data() {
        let mib = |reserve| [0, 96, 9999].map(|data| ballast_bytes(ByteSize::mib(reserve), ByteSize::mib(16), data << 20) >> 20);
        assert_eq!([256, 16, 0].map(mib), [[16, 44, 128], [4, 24, 24], [0, 0, 0]]);
    }
}
