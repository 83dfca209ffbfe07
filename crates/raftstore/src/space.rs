//! Full disks: how much space a store has, and how a write that must not be lost waits for more.
//!
//! New requests are rejected before they are proposed ([`crate::store::liveness`]). A write that Raft has already accepted cannot
//! be rejected, so it is repeated until it succeeds. The same applies while the process is out of file descriptors.

use std::fmt;
use std::io;
use std::sync::Arc;

/// The state of a store's disk, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    #[default]
    Enough,
    /// Less than the reserve is free. The store accepts only writes that add no data.
    AlmostFull,
    /// Only the space that compactions need is left. The store accepts range deletions and GC, which may use its ballast.
    Full,
}

/// Whether a Raft snapshot may take the free space that `server.disk-reserve` sets aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reserve {
    Keep,
    Use,
    /// It frees space, so it may use the ballast too.
    UseBallast,
}

/// The kind of write that waits for space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// A small write on which elections or reads depend. It may use the space that the store has set aside.
    Urgent,
    /// A write that would use up that space without finishing.
    Bulk,
}

/// Waits for disk space. The default does not wait, so the error reaches the caller.
#[derive(Clone)]
pub struct Space(Arc<dyn Fn(Need) -> bool + Send + Sync>);

impl Space {
    /// `wait` is called after each failed attempt. It may block, and returns whether to try again.
    pub fn new(wait: impl Fn(Need) -> bool + Send + Sync + 'static) -> Space {
        Space(Arc::new(wait))
    }

    /// Repeats an engine call until it succeeds or fails permanently.
    pub fn retry<T>(&self, need: Need, attempt: impl FnMut() -> engine::Result<T>) -> engine::Result<T> {
        self.retry_if(need, engine::Error::is_transient, attempt)
    }

    pub(crate) fn retry_io<T>(&self, need: Need, attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        self.retry_if(need, engine::disk::is_transient, attempt)
    }

    pub(crate) fn retry_if<T, E>(
        &self,
        need: Need,
        is_transient: impl Fn(&E) -> bool,
        mut attempt: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        loop {
            match attempt() {
                Err(error) if is_transient(&error) && (self.0)(need) => {}
                result => return result,
            }
        }
    }
}

impl Default for Space {
    fn default() -> Space {
        Space::new(|_| false)
    }
}

impl fmt::Debug for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Space").finish_non_exhaustive()
    }
}
