//! The coordinators of a backup and of a restore. Both can be interrupted at any point, and resume when they are run again.

mod barrier;
mod cluster;
mod create;
mod layout;
mod metadata;
mod restore;
mod selection;

pub use cluster::Cluster;
pub use create::{CreateOptions, create};
pub use restore::{RestoreOptions, restore};
pub use selection::Selection;

use crate::catalog::Summary;

/// The result of a job.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub summary: Summary,
    /// If the job resumed an interrupted run, the number of files that it did not have to repeat.
    pub resumed_files: Option<u64>,
}
