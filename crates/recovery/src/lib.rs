//! The jobs that protect and recover a cluster's data: backups, logs, restores, flashbacks, standbys, migrations, unsafe recovery,
//! and the agent that runs them on a schedule.
//!
//! A job takes options, reports notices, and returns a typed outcome, as [`Follower`] does. `ferrite ctl` only parses and prints.
//! Every job can be interrupted at any point, and its repetition finishes it. The jobs share these parts:
//!
//! - a [`lease`] on their keys, whose record in PD also holds their progress;
//! - a [`gc_hold`] on the history that they read;
//! - the check of a directory's [`owner`];
//! - one [retry loop](backup::retry).
//!
//! The crate reaches clusters through [`tls::Channel`], storage through `ObjectStore`, and time through [`base::runtime`], so
//! `recovery-sim` runs it unchanged in one thread. The modules form layers, which `tests.rs` lists and enforces.

pub mod access;
pub mod agent;
mod cluster;
mod create;
mod crew;
mod export;
pub mod failures;
mod flashback;
mod follow;
pub mod follower;
mod forget;
pub mod gc_hold;
mod holdup;
pub mod injected_bugs;
mod kind;
mod layout;
pub mod lease;
mod metadata;
pub mod migrate;
pub mod owner;
pub mod point_in_time;
pub mod rehearsal;
mod restore;
mod rules;
pub mod scheduled;
pub mod schedules;
mod site;
pub mod standby;
pub mod tenants;
#[cfg(test)]
mod tests;
pub mod text;
pub mod transfer;
pub mod unsafe_recovery;

pub use backup::Selection;
use backup::remote::history;
pub use backup::remote::{Connections, breaks};
pub use cluster::Cluster;
pub use create::{CreateOptions, create};
pub use flashback::{FlashbackOutcome, FlashbackPlan, cancel_flashback, flashback, give_up_flashback, plan_flashback};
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
