//! The errors of transfers and standbys. Some quote the start of a key, so they are not stored in PD as they are.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use backup::Coverage;
use base::log::chain;
use bytes::Bytes;
use client::{ErrorCode, WatchError};
use pd::role::Primary;
use tonic::Code;

use crate::breaks::Cause;
use crate::lease::Describe;
use crate::schedules;
use crate::text::excerpt;
use base::size::rounded as size;

/// Stands in for an error in a job's record.
const SEE_OUTPUT: &str = "see the command's output";

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The keys have no valid state now. The text names no key.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unready(pub String);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error(transparent)]
    Feed(#[from] WatchError),
    #[error(transparent)]
    Job(#[from] backup::Error),
    #[error(transparent)]
    Schedule(#[from] schedules::Error),
    #[error(transparent)]
    Unready(#[from] Unready),
    /// Names the step that has failed, or the consequence. [`Error::root`] skips it.
    #[error("{context}")]
    Step { context: &'static str, source: Box<Error> },
    #[error("write a batch of {} that starts at key {}", size(*.bytes), excerpt(.key))]
    Batch { bytes: u64, key: Bytes, source: Box<Error> },
    #[error("cannot connect to the source; check --from-profile, or --from, --from-keyspace and --from-ca-path")]
    UnreachableSource(#[source] backup::Error),
    #[error("cannot write the export")]
    Output(#[source] io::Error),
    /// A follower must copy all differences, for this reason.
    #[error("{0}")]
    Recopy(String),
    /// A follower divides its keys again.
    #[error("a helper has started or stopped")]
    HelpersChanged,
    /// The text names no key.
    #[error("a helper has failed: {0}")]
    Helper(String),
    #[error("this agent's source is cluster {found}, but the standby follows cluster {expected}; check its [[sources]]")]
    OtherSource { found: u64, expected: u64 },

    // Any transfer.
    #[error(
        "not every store reports `storage.enable-ttl` at /config on its status port: pass `--ttl keep` only if it is true, \
         and `--ttl drop` otherwise"
    )]
    UnknownTtlSupport,
    #[error("{reason}: start over with a new snapshot")]
    SnapshotCollected { reason: String },
    #[error("a restore of the target range is unfinished; repeat it, or give it up with `ferrite ctl job remove`")]
    OpenRestore,
    #[error("the target has not confirmed a write within the job's lease")]
    WriteTimeout,
    #[error("cannot {action} {path}")]
    CheckpointFile {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{path} is not a valid checkpoint ({error}): pass another --checkpoint, or delete the file to start over")]
    InvalidCheckpoint { path: PathBuf, error: serde_json::Error },
    #[error(
        "{path} belongs to a migration with other clusters or options: pass another --checkpoint, or delete the file to start \
         over"
    )]
    ForeignCheckpoint { path: PathBuf },
    #[error("the target range already contains key {key}: pass --yes to overwrite existing keys")]
    NotEmpty { key: String },
    #[error("the source uses API V2: name its keyspace with --from-keyspace, because --keyspace names only the target's")]
    NoSourceKeyspace,
    #[error("the source supports TTLs, but the target does not: create it with --api-version v1ttl or v2, or pass `--ttl drop`")]
    NoRawTtl,
    #[error("key {key} has a TTL, which TiKV cannot store on a transactional key: select other keys, or a Ferrite target")]
    NoTxnTtl { key: String },
    #[error("the source has no data in this range: check --txn, --raw, --from-keyspace and the key range, or pass --allow-empty")]
    EmptySource,
    #[error("the source has raw keys in the column families `lock` or `write`, which only a backup copies")]
    OtherRawFamilies,
    #[error("only API V2 has keyspaces; omit --keyspace")]
    NoKeyspaces,
    #[error(
        "the source and the target are the same: --from-profile or --from names the source, and --profile or --pd-addr the target"
    )]
    SameCluster,

    // Standbys.
    #[error("--all covers every keyspace; omit --keyspace")]
    AllWithKeyspace,
    #[error("a standby of a whole cluster requires a target with the source's --api-version {api}")]
    OtherApi { api: &'static str },
    #[error(
        "the source has TiDB's keys outside of any keyspace, which a whole standby omits; run a standby for each keyspace \
         instead"
    )]
    KeysOutsideKeyspaces,
    #[error("the standby's write fence is incomplete; run this command once with the admin role in the target")]
    IncompleteFence,
    #[error(
        "without the admin role in the {cluster}, the standby gets no grants or revoked certificates, and may lose other \
         clients' writes; use an admin's profile, or pass --allow-unprotected"
    )]
    NoAdminRole { cluster: &'static str },
    #[error("TiKV cannot reject other clients, whose writes the standby may lose; to accept that, pass --allow-unprotected")]
    TikvTarget,
    #[error(
        "the source encrypts its data, but {node} is not known to have a master key; see docs/operate/encrypt.md, or pass --allow-unencrypted"
    )]
    PlainTarget { node: String },
    #[error(
        "{}; close this cluster first (docs/operate/secure.md), or pass --skip-grants",
        crate::tenants::exposure(reason)
    )]
    OpenTarget { reason: String },
    #[error("the feed has ended")]
    FeedEnded,
    #[error(
        "the target range already contains key {key}, and following the source deletes {deleted} keys that only the target \
         has, and overwrites {overwritten} that differ: export what you need, and pass --yes to overwrite or delete existing \
         keys"
    )]
    WouldOverwrite { key: String, deleted: u64, overwritten: u64 },
    #[error("no standby of this source has a complete copy of exactly these keys; see `ferrite ctl job`")]
    NothingToCompare,
    #[error("another command has taken the standby over, so it was not compared; see `ferrite ctl job`")]
    TakenOverBeforeComparison,
    #[error("stopped before the data was compared; run `standby compare` before you promote")]
    StoppedBeforeComparison,
    #[error("the source no longer has the changes")]
    ChangesCollected,
    #[error("TiKV's raw data cannot be followed; stop its writers, and use `ferrite ctl data migrate`")]
    RawTikvSource,
    #[error("stopped before the grants were copied; repeat the command to resume")]
    StoppedBeforeGrants,
    #[error(
        "the source is itself a standby of this cluster, directly or through others; check that the source and the \
         target are not swapped"
    )]
    Cycle,
    #[error(
        "these keys were promoted, and no longer follow a source; to make them a standby again, run `ferrite ctl job remove \
         {id} --yes` first"
    )]
    Promoted { id: String },
    #[error("stopped before the standby was created; nothing was changed")]
    StoppedBeforeStart,

    // Promotions.
    #[error("the source, {primary}, still responds, so a promotion can leave two primaries")]
    SourceWorks { primary: Primary },
    #[error("a follower has taken the keys over; see `ferrite ctl job`")]
    TakenOver,
    #[error("cannot count the keys to undo; check `ferrite ctl status`, or raise --timeout")]
    CountTimeout,
    #[error(
        "a range deletion, an ingestion or a recovery in this cluster has destroyed the standby's recovery point; to use the \
         keys as they are, run `ferrite ctl job remove`"
    )]
    CannotUndo,
    #[error("clients keep writing to the standby; stop them, and repeat the command")]
    StillWritten,
    #[error(
        "the standby of {keys} is still following its source: stop `ferrite ctl standby follow` first, or, if an agent is still \
         stopping it, repeat the command in a minute"
    )]
    StillFollowing { keys: Coverage },
    #[error(
        "this cluster has a standby whose job was lost, so its recovery point is unknown; see `ferrite ctl standby promote --as-is`, \
         or copy the source again with `ferrite ctl standby follow --yes`"
    )]
    JobLost,
    #[error("there is no standby job {id}; each run of its command has a new id, see `ferrite ctl job`")]
    NoSuchJob { id: String },
    #[error("nothing was promoted: this cluster is one standby of all keyspaces; omit --keyspace")]
    PartOfWhole,
    #[error("nothing was promoted: standby job {id} is in another keyspace than --keyspace")]
    OtherKeyspace { id: String },
    #[error(
        "schedule {name} keeps the whole cluster a standby; promote all of it, or first run `ferrite ctl backup schedule \
         remove {name} --yes`"
    )]
    Scheduled { name: String },
    #[error(
        "the standby of {keys} has no complete copy of its source; let the standby catch up, or use the keys as they \
         are with `ferrite ctl job remove`"
    )]
    NoPoint { keys: Coverage },
    #[error(
        "{cause} in this cluster has destroyed the recovery point of the standby of {keys}; let the standby catch up, \
         or use the keys as they are with `ferrite ctl job remove`"
    )]
    PointDestroyed { cause: Cause, keys: Coverage },

    #[error(
        "TiKV's feed omits some changes, and the standby of {keys} was not compared at its recovery point; start and stop its \
         follower, or pass --allow-uncompared"
    )]
    NotCompared { keys: Coverage },

    // Switchovers.
    #[error(
        "the source also has {flag} keys in the range of standby {id}, which would stay behind; follow them with --{flag}, or \
         name the jobs to switch over"
    )]
    OtherKindStays { id: String, flag: &'static str },
    #[error(
        "the switchover is unfinished unless another command has finished it, and the source may reject writes; repeat the \
         command, or see docs/operate/switch-over.md"
    )]
    SwitchoverUnfinished { source: Box<Error> },
    #[error("another command has ended the standby; see `ferrite ctl job`")]
    StandbyEnded,
    #[error("the source's job was removed, so it accepts writes again")]
    SourceReopened,
    #[error("the standby of {keys} has not caught up within {wait:?}; check `ferrite ctl standby status`")]
    NotCaughtUp { keys: Coverage, wait: Duration },
    #[error("{kind} job {id} holds some of the keys in the source; finish or remove it there")]
    SourceBusy { kind: pd::jobs::Kind, id: String },
}

/// Wraps an error in [`Error::Step`].
pub(crate) trait Context<T> {
    fn context(self, context: &'static str) -> Result<T>;
}

impl<T, E: Into<Error>> Context<T> for Result<T, E> {
    fn context(self, context: &'static str) -> Result<T> {
        self.map_err(|error| Error::Step {
            context,
            source: Box::new(error.into()),
        })
    }
}

impl Error {
    /// Explains a failure to connect to the source. One that is too old has been reached.
    pub fn unreachable_source(error: impl Into<backup::Error>) -> Error {
        match error.into() {
            backup::Error::Client(error) if error.code() == ErrorCode::LevelTooLow => Error::Step {
                context: "cannot use the source",
                source: Box::new(error.into()),
            },
            error => Error::UnreachableSource(error),
        }
    }

    /// Returns the error without the layers that only say where it occurred.
    pub fn root(&self) -> &Error {
        match self {
            Error::Step { source, .. } | Error::Batch { source, .. } | Error::SwitchoverUnfinished { source } => source.root(),
            root => root,
        }
    }

    /// Returns true if a break in history has made the snapshot of a read unreadable.
    pub(crate) fn is_snapshot_broken(&self) -> bool {
        matches!(self.root(), Error::Client(error) if error.last_code() == Some(ErrorCode::BrokenHistory))
    }

    /// Returns true if a standby's feed cannot continue from its position.
    pub(crate) fn needs_copy(&self) -> bool {
        match self.root() {
            Error::Feed(error) => matches!(error, WatchError::CheckpointTooOld { .. } | WatchError::FeedDisabled),
            other => matches!(other, Error::Recopy(_) | Error::ChangesCollected),
        }
    }

    /// Returns true if the caller's role does not allow a job's call.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(self.root(), Error::Job(backup::Error::Rpc { code, .. }) if *code == Code::PermissionDenied)
    }

    /// Describes the error for the record of a job that retries.
    pub(crate) fn without_keys(&self) -> String {
        match self.root() {
            root @ (Error::Client(_)
            | Error::Feed(_)
            | Error::Job(_)
            | Error::Unready(_)
            | Error::Helper(_)
            | Error::OpenTarget { .. }
            | Error::Recopy(_)) => chain(root).to_string(),
            _ => SEE_OUTPUT.to_owned(),
        }
    }
}

impl Describe for Error {
    fn describe(&self) -> String {
        SEE_OUTPUT.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_of_a_retrying_follower_has_the_cause_but_no_key() {
        let message = "disk is full".to_owned();
        let error = Error::Batch {
            bytes: 1,
            key: "secret".into(),
            source: Box::new(client::Error::from_store(&message).into()),
        };
        assert_eq!(error.without_keys(), "store rejected the request: disk is full");
        assert_eq!(Error::NotEmpty { key: "secret".into() }.without_keys(), SEE_OUTPUT);
    }
}
