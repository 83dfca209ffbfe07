//! Makes a store's writes wait on a full disk, and gives the urgent ones the space of its ballast file.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base::{ByteSize, MonoTime};
use parking_lot::{Condvar, Mutex};
use raftstore::shell::Ballast;
use raftstore::space::{Need, Space};
use tokio::sync::Notify;
use tracing::warn;

/// The ballast takes a quarter of `server.disk-reserve`, but no more than this.
const BALLAST_MAX: ByteSize = ByteSize::mib(16);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

pub struct SpaceGuard {
    state: Mutex<State>,
    closed: Condvar,
    /// Makes the watcher check the disk immediately.
    pub(super) failed: Notify,
}

struct State {
    ballast: Ballast,
    is_closed: bool,
    next_log: MonoTime,
}

impl SpaceGuard {
    /// Opens the ballast file of the store in `dir`.
    pub fn open(dir: &Path, reserve: ByteSize) -> io::Result<Arc<SpaceGuard>> {
        let state = State {
            ballast: Ballast::open(dir, (reserve.0 / 4).min(BALLAST_MAX.0))?,
            is_closed: false,
            next_log: MonoTime::default(),
        };
        Ok(Arc::new(SpaceGuard {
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

    /// Restores the ballast if the disk has space for it, and returns the bytes that it still lacks.
    pub(super) fn refill(&self) -> u64 {
        let mut state = self.state.lock();
        state.ballast.refill();
        state.ballast.missing_bytes()
    }

    fn wait(&self, need: Need) -> bool {
        self.failed.notify_one();
        let mut state = self.state.lock();
        if need == Need::Urgent && state.ballast.release() {
            return true;
        }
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
