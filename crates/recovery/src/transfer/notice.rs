//! [`Notice`]: what the operator of a transfer or a standby should know.

use std::fmt;
use std::time::Duration;

use backup::{Coverage, Progress};

use crate::breaks::Cause;

pub type Notify<'a> = &'a dyn Fn(Notice);

/// It is displayed as one whole line, which starts with `warning:` if it is one.
#[derive(Clone, Debug)]
pub enum Notice {
    // Progress, counted in regions. Each kind of data has at most one scan at a time.
    Scanning {
        is_txn: bool,
        progress: Progress,
    },
    ScanEnded {
        is_txn: bool,
    },

    // Migrations and exports.
    CannotResume {
        path: String,
    },
    MigrationIncomplete {
        path: String,
    },
    ResumingMigration {
        path: String,
    },
    StaleExport {
        time: String,
    },

    // Standbys.
    Overwriting {
        deleted: u64,
        overwritten: u64,
    },
    PointDropped,
    Difference {
        key: String,
        difference: &'static str,
    },
    Retrying {
        error: String,
    },
    TikvSource,
    Recopying {
        reason: String,
    },
    Waiting {
        reason: String,
    },
    GcNotHeld {
        cluster: &'static str,
        error: String,
    },
    Resuming {
        since: String,
    },
    Damaged {
        cause: Cause,
    },
    PointCollected,
    Fenced,
    Unfenced {
        remedy: &'static str,
    },
    SwitchedOver,
    Following,
    Divided {
        is_txn: bool,
        parts: usize,
    },
    GrantsNotEnforced {
        reason: String,
    },

    // Promotions and switchovers.
    NotCounted {
        error: String,
    },
    SourceGcHeld {
        name: String,
    },
    SourceRawFeedEnabled,
    IncompleteKeyspace {
        id: u32,
    },
    FencedKeys {
        keys: Coverage,
        subject: String,
    },
    ScheduleRemoved {
        name: String,
    },
    ScheduleFollows {
        name: String,
        missing_destination: Option<String>,
    },
    AwaitingStandby {
        wait: Duration,
    },
    SourceGcNotReleased {
        error: String,
    },
}

impl Notice {
    /// Returns true for the notices that are too frequent for a log.
    pub fn is_progress(&self) -> bool {
        matches!(self, Notice::Scanning { .. } | Notice::ScanEnded { .. })
    }
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Notice::Scanning { progress, .. } => write!(f, "{}: {} bytes", progress.phase, progress.bytes),
            Notice::ScanEnded { .. } => write!(f, "the scan has ended"),
            Notice::CannotResume { path } => write!(
                f,
                "the migration cannot resume at its snapshot: delete {path}, and pass --yes to start over"
            ),
            Notice::MigrationIncomplete { path } => write!(
                f,
                "the migration is incomplete: run the same command to resume, or delete {path} to start over"
            ),
            Notice::ResumingMigration { path } => write!(f, "resuming from {path}"),
            Notice::StaleExport { time } => write!(f, "the export has the data of {time}"),
            Notice::Overwriting { deleted, overwritten } => write!(
                f,
                "warning: following the source deletes {deleted} keys that only the target has, and overwrites {overwritten} \
                 that differ"
            ),
            Notice::PointDropped => write!(
                f,
                "the standby cannot be promoted; repeat the command, which copies the differences"
            ),
            Notice::Difference { key, difference } => write!(f, "the clusters differ: key {key} {difference}"),
            Notice::Retrying { error } => write!(f, "warning: will retry: {error}"),
            Notice::TikvSource => write!(
                f,
                "warning: TiKV's feed omits range deletions, ingestions, rows that TiDB rewrites for DDL, and some changes of \
                 keys that start with `r`, so this command compares all data when it stops"
            ),
            Notice::Recopying { reason } => write!(f, "warning: {reason}; copying the differences"),
            Notice::Waiting { reason } => write!(f, "waiting for the source: {reason}"),
            Notice::GcNotHeld { cluster, error } => write!(f, "warning: cannot hold back GC in the {cluster}: {error}"),
            Notice::Resuming { since } => write!(f, "resuming at {since}"),
            Notice::Damaged { cause } => write!(
                f,
                "warning: {cause} in the target has destroyed the recovery point; copying the differences"
            ),
            Notice::PointCollected => write!(
                f,
                "warning: GC in the target has passed the recovery point; do not promote before the follower has caught up"
            ),
            Notice::Fenced => write!(f, "the standby now rejects other clients"),
            Notice::Unfenced { remedy } => write!(
                f,
                "warning: the standby accepts the writes of other clients, and may lose them; to reject them, {remedy}"
            ),
            Notice::SwitchedOver => write!(f, "the source is fenced for a switchover, and the standby has all its writes"),
            Notice::Divided { is_txn, parts } => {
                let data = if *is_txn { "transactional" } else { "raw" };
                write!(f, "divided the {data} keys among {parts} processes")
            }
            Notice::Following => write!(f, "following the source; see `ferrite ctl standby status`"),
            Notice::GrantsNotEnforced { reason } => write!(
                f,
                "warning: {}; this stops the standby once its upgrade is finished",
                crate::tenants::exposure(reason)
            ),
            Notice::NotCounted { error } => write!(f, "warning: {error}"),
            Notice::SourceGcHeld { name } => write!(
                f,
                "if the source stays in use, let its GC continue: `ferrite ctl gc remove {name} --yes` there"
            ),
            Notice::SourceRawFeedEnabled => write!(
                f,
                "unless something else watches these raw keys, also run `ferrite ctl feed disable` for them there"
            ),
            Notice::IncompleteKeyspace { id } => write!(
                f,
                "warning: keyspace {id} stays closed, because a restore or a standby was writing it in the source; restore it, or open \
                 it as it is with `ferrite ctl job remove`"
            ),
            Notice::FencedKeys { keys, subject } => write!(
                f,
                "{keys} were switched over to {subject}, and are fenced here; see `ferrite ctl status`"
            ),
            Notice::ScheduleFollows {
                name,
                missing_destination,
            } => match missing_destination {
                None => write!(f, "backup schedule {name} continues in this cluster once it is the primary"),
                Some(place) => write!(
                    f,
                    "warning: backup schedule {name} cannot continue here until an agent has the destination {place}"
                ),
            },
            Notice::ScheduleRemoved { name } => write!(f, "removed schedule {name}"),
            Notice::AwaitingStandby { wait } => write!(
                f,
                "waiting up to {} for the standby to catch up; `ferrite ctl status` shows what holds it up",
                base::TimeSpan(*wait)
            ),
            Notice::SourceGcNotReleased { error } => write!(
                f,
                "warning: the source's GC may wait for the standby for another day: {error}"
            ),
        }
    }
}
