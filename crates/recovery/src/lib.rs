//! The coordinators of a backup and of a restore. Both can be interrupted at any point, and resume when they are run again.

pub mod access;
pub mod agent;
mod cluster;
mod create;
pub mod crew;
mod export;
pub mod failures;
mod flashback;
mod follow;
pub mod follower;
mod forget;
pub mod gc_hold;
pub mod injected_bugs;
mod kind;
mod layout;
pub mod lease;
mod metadata;
pub mod owner;
pub mod point_in_time;
mod pools;
mod restore;
mod rules;
pub mod scheduled;
pub mod schedules;
mod site;
pub mod standby;
pub mod tenants;
pub mod text;
pub mod transfer;
pub mod unsafe_recovery;

pub use backup::Selection;
use backup::remote::history;
pub use backup::remote::{Connections, breaks};
pub use cluster::Cluster;
pub use create::{CreateOptions, create};
pub use flashback::{FlashbackOutcome, FlashbackPlan, cancel_flashback, flashback, plan_flashback};
pub use follow::{Feeds, FollowOptions, Follower, Notice, Stopped};
pub use forget::{LostJobs, forget};
pub use kind::Kind;
pub use metadata::raise_tso;
pub use restore::{Destination, Plan, RestoreOptions, plan_restore, restore};
pub use site::Site;

use backup::summary::Summary;

/// The result of a job.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub summary: Summary,
    /// If the job resumed an interrupted run, the number of files that it did not have to repeat.
    pub resumed_files: Option<u64>,
    /// For a restore, the number of live pairs that the backup has for the selected keys.
    pub selected_pairs: Option<u64>,
    /// For a restore, the number of pairs that were found to match the backup.
    pub verified_pairs: Option<u64>,
    pub warnings: Vec<String>,
}
