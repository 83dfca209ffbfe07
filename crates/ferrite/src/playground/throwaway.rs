//! What `ferrite playground --throwaway` changes: the process skips syncs, stops at once, and ends with its parent.
//!
//! A seccomp filter makes the kernel skip the syncs. The storage code therefore has no switch that a configuration could reach,
//! and the command line allows the filter only with a new temporary directory. The POSIX path keeps the syncs.

use std::time::Duration;

use base::{ByteSize, TimeSpan};
use rustix::process::{Pid, getppid};

use crate::config::Config;

const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The process that started this one.
///
/// It is polled, because `PR_SET_PDEATHSIG` would fire when the starting thread ends, and test runners have short-lived threads.
pub struct Parent(Option<Pid>);

impl Parent {
    pub fn current() -> Parent {
        Parent(getppid())
    }

    /// Completes when the parent has exited, at which point another process adopts this one.
    pub async fn exited(&self) {
        while getppid() == self.0 {
            tokio::time::sleep(PARENT_POLL_INTERVAL).await;
        }
    }
}

pub fn configure(config: &mut Config) {
    config.log.level = "error".into();
    // A test may leave its clients connected.
    config.server.drain = TimeSpan::millis(0);
    // The temporary directory is often small.
    config.server.disk_reserve = ByteSize(0);
}
