//! Bulk loads: sorted pairs that are written once, as the engine's own files, and become visible later.
//!
//! A Raft snapshot must be durable before the store decides whether to use it, and a start must be able to install it again. So a
//! *load* has three steps. [`BulkWriter::finish`] makes it durable, [`BulkLoader::install`] makes it visible any number of
//! times, and [`BulkLoader::release`] ends it. Until then it survives restarts, range deletions and compactions, and counts towards
//! the engine's size and keys.

use crate::{Cf, Result};

/// Identifies a load. It is random, so that no other engine knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadId(pub u64);

/// The bulk loads of an engine.
pub trait BulkLoader {
    /// Starts a load. This does no I/O.
    fn begin(&self) -> Box<dyn BulkWriter>;

    /// Makes the pairs of a load visible and durable, after all earlier batches. Each of its runs replaces everything from its
    /// first key to its last. Nothing else may write to those ranges meanwhile.
    fn install(&self, id: LoadId) -> Result<()>;

    /// Ends a load, without I/O. The files that are not installed are deleted in the background. A restart can undo this.
    fn release(&self, id: LoadId);

    /// Returns the loads that are finished and not released.
    fn loads(&self) -> Vec<LoadId>;
}

/// Writes the sorted runs of one load. Dropping it deletes its files, and it must be dropped after an error.
pub trait BulkWriter: Send {
    /// The size of pairs below which a batch is cheaper than a run.
    fn run_bytes_min(&self) -> u64;

    /// Starts another run, which must not overlap the earlier ones.
    fn start_run(&mut self, cf: Cf) -> Result<()>;

    /// Adds pairs to the current run, with `prefix` before each key. Panics unless the run's keys ascend strictly.
    fn add(&mut self, prefix: &[u8], pairs: &[(&[u8], &[u8])]) -> Result<()>;

    /// The size of the files so far.
    fn stored_bytes(&self) -> u64;

    /// Makes the load durable. Without any pair, it does no I/O and returns `None`.
    fn finish(self: Box<Self>) -> Result<Option<LoadId>>;
}
