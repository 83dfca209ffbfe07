//! What a new reader gets: the visible sequence number, the memtables and the version.
//!
//! Every request takes a snapshot, so one lock and one reference count would be contended. Each *stripe* therefore has its own
//! copy of the current state, and a thread always uses the same stripe. A change, which is rare, replaces all copies at once.

use std::sync::Arc;

use parking_lot::Mutex;

use super::burst::Bursts;
use super::memtable::Memory;
use super::reclaim::Skips;
use super::rows::Rows;
use super::version::Version;
use super::visible::Visible;
use crate::dead_ranges::DeadRanges;
use crate::stripe;

/// What readers share with the engine. It outlives the engine while a snapshot exists.
pub struct Shared {
    pub rows: Rows,
    pub bursts: Bursts,
    pub skips: Skips,
    pub(crate) dead_ranges: DeadRanges,
    pub _directory_lock: base::FileLock,
}

/// The alignment keeps the reference counts of the stripes in different cache lines.
#[derive(Clone)]
#[repr(align(128))]
pub struct Current {
    pub memory: Arc<Memory>,
    pub version: Arc<Version>,
    pub shared: Arc<Shared>,
}

#[repr(align(128))]
struct Stripe(Mutex<Arc<Current>>);

pub struct Readers {
    pub visible: Visible,
    stripes: Box<[Stripe]>,
}

impl Readers {
    pub fn new(visible: u64, current: Current, stripes: usize) -> Readers {
        Readers {
            visible: Visible::new(visible),
            stripes: (0..stripes).map(|_| Stripe(Mutex::new(Arc::new(current.clone())))).collect(),
        }
    }

    /// Returns the first sequence number that is not visible, and data that contains all earlier batches.
    pub fn snapshot(&self) -> (u64, Arc<Current>) {
        let current = self.stripe().lock();
        (self.visible.end(), current.clone())
    }

    pub fn memory(&self) -> Arc<Memory> {
        self.stripe().lock().memory.clone()
    }

    pub fn version(&self) -> Arc<Version> {
        self.stripe().lock().version.clone()
    }

    pub fn publish_memory(&self, memory: Arc<Memory>) {
        self.publish(|current| current.memory = memory);
    }

    pub fn publish_version(&self, version: Version) {
        self.publish(|current| current.version = Arc::new(version));
    }

    fn publish(&self, change: impl FnOnce(&mut Current)) {
        let mut stripes: Vec<_> = self.stripes.iter().map(|stripe| stripe.0.lock()).collect();
        let mut next = Current::clone(&stripes[0]);
        change(&mut next);
        let replace = stripes
            .iter_mut()
            .map(|stripe| std::mem::replace(&mut **stripe, Arc::new(next.clone())));
        let previous: Vec<_> = replace.collect();
        // Freeing memtables is slow, so release the locks first.
        drop((stripes, previous));
    }

    fn stripe(&self) -> &Mutex<Arc<Current>> {
        &self.stripes[stripe::of_thread(self.stripes.len())].0
    }
}
