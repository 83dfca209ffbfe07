//! The agent, which runs the tasks of the backup schedules. [`pd::backups`] decides what is due, and who runs it.
//!
//! An agent keeps no state. Its [`Supervisor`] claims tasks with each heartbeat, and has a [`Launcher`] start a [`Worker`] for each
//! run. `ferrite agent` gives each worker a process of its own, and the recovery model gives it a simulated task.

mod config;
mod places;
mod supervisor;
mod task;
mod worker;

use std::fmt;

use backup::Location;
use base::TimeSpan;
use base::log::chain;
use proto::ferrite_agent::Outcome;

pub use self::config::{Config, ConfigError};
pub use self::places::{Places, destination_place, source_place};
pub use self::supervisor::{Launcher, Process, Supervisor};
pub use self::worker::Worker;
use crate::scheduled::ArchiveError;
use crate::{failures, schedules, transfer};

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a schedule cannot use a destination without a key.
pub const UNENCRYPTED: backup::Error = backup::Error::Unencrypted(
    "give the destination an encryption-key-file in the agents' configuration, or give the schedule --allow-unencrypted",
);

/// Why a run has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("PD no longer has this run")]
    RunLost,
    #[error("upgrade the agent, which does not know task {0}")]
    UnknownTask(i32),
    #[error("{noun} {name} is no longer configured; restart the agent")]
    UnknownPlace { noun: &'static str, name: String },
    #[error("destination {name} has changed from {old} to {new}; change it back, or restart the agent")]
    PlaceChanged { name: String, old: String, new: String },
    #[error("it has made no progress for {0}; check its storage")]
    Stalled(TimeSpan),
    #[error("its follower has ended by itself; see the agent's log")]
    FollowerEnded,
    #[error(
        "this cluster has keys of its own, and following the source deletes {deleted} of them and overwrites {overwritten}; to \
         keep them, remove the schedule; to give them up, repeat `ferrite ctl standby start` with --yes"
    )]
    WouldOverwrite { deleted: u64, overwritten: u64 },
    #[error("cannot start its process")]
    Launch(#[source] std::io::Error),
    #[error("its process has ended with {0}; see the agent's log")]
    Exited(String),
    #[error("its agent has crashed or was killed")]
    Orphaned,
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Schedules(#[from] schedules::Error),
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Backup(#[from] backup::Error),
    #[error(transparent)]
    Standby(transfer::Error),
}

/// What a worker adds to the agent's log.
pub enum Notice {
    Log(crate::Notice),
    LogSuspended,
    Standby(transfer::Notice),
    /// About a backup that has succeeded.
    Warning(String),
    BackedUp {
        pairs: u64,
        location: String,
    },
    Deleted(Box<Location>),
    NotSurveyed(backup::Error),
    Failed(Error),
    Ended(Outcome),
}

impl Error {
    fn report(&self, run_id: u64) -> proto::ferrite_agent::Report {
        proto::ferrite_agent::Report::failed(run_id, failures::describe(self))
    }
}

impl From<transfer::Error> for Error {
    fn from(error: transfer::Error) -> Error {
        match *error.root() {
            // Its own text names a key, and advises another command.
            transfer::Error::WouldOverwrite {
                deleted, overwritten, ..
            } => Error::WouldOverwrite { deleted, overwritten },
            _ => Error::Standby(error),
        }
    }
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Notice::Log(notice) => write!(f, "{notice}"),
            Notice::LogSuspended => write!(f, "the log is suspended while its keys are a standby"),
            Notice::Standby(notice) => write!(f, "{notice}"),
            Notice::Warning(text) => write!(f, "warning: {text}"),
            Notice::BackedUp { pairs, location } => write!(f, "wrote and verified {pairs} pairs in {location}"),
            Notice::Deleted(location) => write!(f, "deleted {location}"),
            Notice::NotSurveyed(error) => write!(f, "warning: cannot list the backups: {error}"),
            Notice::Failed(error) => write!(f, "warning: {}", chain(error)),
            Notice::Ended(outcome) => write!(f, "the run has {}", outcome.name()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_that_would_overwrite_keys_names_the_command_that_may() {
        let error = Error::from(transfer::Error::WouldOverwrite {
            key: "secret".into(),
            deleted: 2,
            overwritten: 3,
        });
        let text = failures::describe(&error);
        for part in ["deletes 2", "overwrites 3", "`ferrite ctl standby start` with --yes"] {
            assert!(text.contains(part), "{text}");
        }
        assert!(text == error.to_string() && !text.contains("secret"), "{text}");
    }
}
