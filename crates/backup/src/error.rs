//! The errors of backups and restores. None of them contains a credential.

use base::Ts;
use pd::jobs::Kind;
use tonic::Code;

use crate::Coverage;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Identifies [`Error::CredentialsExpired`] in the response of a store, which carries only the message.
const CREDENTIALS_EXPIRED: &str = "the storage credentials have expired";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("invalid backup location: {0}")]
    Location(String),
    #[error("cannot access {path}: {reason}")]
    Storage {
        path: String,
        reason: String,
        /// The service or the file system has rejected the request for lack of a permission.
        is_denied: bool,
    },
    #[error(
        "{}, and cannot be renewed; repeat the command with new ones (cannot access {path}: {reason})",
        CREDENTIALS_EXPIRED
    )]
    CredentialsExpired { path: String, reason: String },
    #[error(
        "{path} is in an archive tier; rehydrate it, and let lifecycle rules archive only backups that you will not restore soon, \
         and never a log"
    )]
    Archived { path: String },
    #[error("cannot delete from {location}: {reason}; check the permissions and retention rules, and repeat the command")]
    NotDeleted { location: String, reason: String },
    #[error("{location} changed while it was pruned: {reason}; repeat the command")]
    Changed { location: String, reason: String },
    #[error("{}", describe_rival(.location, *.rival))]
    NotOwner { location: String, rival: Rival },
    #[error(
        "nothing was pruned, because two copies of the cluster have tried to write to {location}; stop the copy's backups, and \
         run `ferrite ctl backup claim {location}` in the original"
    )]
    Disputed { location: String },
    #[error("nothing was pruned, because {location} has failed its verification; check its storage, and delete that backup")]
    KeptBackupDamaged { location: String, source: Box<Error> },
    #[error(
        "{location} lacks {lacks} that this cluster has written there; mount its storage, or after a deletion run `ferrite ctl \
         backup claim {location}` to start again"
    )]
    NotMounted { location: String, lacks: &'static str },
    #[error("{location} was claimed or replaced while this job wrote to it, so the job must start again")]
    Reclaimed { location: String },
    #[error("{location} is the directory of a schedule, a log or other backups; choose a new location, such as one below it")]
    NotForOneBackup { location: String },
    #[error("permission denied for {path}: {reason}")]
    Confined { path: String, reason: &'static str },
    #[error(
        "{path} is not visible to this store; a local path must be one shared directory, such as an NFS mount, on every store \
         and on the machine that runs the command; otherwise use object storage"
    )]
    NotShared { path: String },
    #[error("{path} would have {bytes} bytes, which is too large to read back; select fewer keys, or use Ferrite's format")]
    TooLarge { path: String, bytes: usize },
    #[error("{path} is missing")]
    Missing { path: String },
    #[error("{path} {defect}")]
    File { path: String, defect: Defect },
    #[error("{location}/MANIFEST is missing: the backup is incomplete; repeat `ferrite ctl backup create` to finish it")]
    Incomplete { location: String },
    #[error("{location} is in TiKV's format, which cannot be the base of an incremental backup")]
    WrittenByBr { location: String },
    #[error("{location} is a backup of TiDB's tables; restore it with TiDB's RESTORE statement")]
    WrittenByTidb { location: String },
    #[error("cannot decode {path}: it is corrupt, or {advice}")]
    Undecodable { path: String, advice: &'static str },
    #[error("the cluster encrypts its data, but this backup would have it in plain text; {0}")]
    Unencrypted(&'static str),
    #[error("invalid encryption key: {0}")]
    Key(&'static str),
    #[error(
        "found both raw and transactional data in {0}, but a backup in TiKV's format holds only one kind; take one backup with \
         --raw and another with --txn"
    )]
    MixedKinds(Coverage),
    #[error("{location} already contains a backup; choose a new location")]
    Exists { location: String },
    #[error("cannot resume the unfinished backup in {location}: {reason}; delete it or choose a new location")]
    CannotResume { location: String, reason: String },
    #[error("cannot use {location} as the base: {reason}")]
    Base { location: String, reason: String },
    #[error("its snapshot cannot be protected from GC ({0})")]
    Collected(String),
    #[error("invalid key selection: {0}")]
    Selection(String),
    #[error("the backup does not fit this cluster: {0}")]
    Incompatible(String),
    #[error("the target range ({0}) is not empty; pass --yes to delete everything in it and restore the backup in its place")]
    NotEmpty(Coverage),
    #[error("found no data in {0}; check --keyspace and the key range, or pass --allow-empty")]
    NoData(Coverage),
    #[error("the backup has no data in {0}; check --keyspace and the key range, or pass --allow empty")]
    NothingToRestore(Coverage),
    #[error(
        "all {0} selected pairs have expired, so no data would be left; pass --skip expiry to restore them without it, or \
         --allow empty"
    )]
    Expired(u64),
    #[error("keyspace `{name}` was removed at {time}; only the backups and times from before that have its keys")]
    Removed { name: String, time: String },
    #[error("cannot restore the grants and quotas: {0}; repeat the command after fixing that, or pass --skip grants")]
    Grants(String),
    #[error(
        "nothing was changed, because a revoked grant could return: cannot look for newer grants next to the backup ({0}); fix \
         that, or pass --allow stale-grants and check `ferrite ctl grants` afterwards"
    )]
    StaleGrants(String),
    #[error("cannot revoke the certificates that the source has revoked: {0}")]
    Revocations(String),
    #[error("the restore cannot finish, so nothing was changed: {0}")]
    Infeasible(String),
    #[error(
        "the restored data differs from the backup in {keys}: found {found} pairs, expected {expected}, with another checksum; \
         stop all writers, and repeat the command with --yes"
    )]
    Mismatch { keys: Coverage, found: u64, expected: u64 },
    #[error("{}", describe_busy(*.kind, .subject))]
    Busy { kind: Kind, subject: String },
    #[error(
        "this command lost its lease on the key range, and another job has run since; see `ferrite ctl job` before you repeat it"
    )]
    LeaseLost,
    #[error("the restore is incomplete; repeat the command to resume it")]
    PartialRestore(#[source] Box<Error>),
    #[error("{0}")]
    Unfinished(String),
    #[error("cannot flash back: {0}")]
    Flashback(String),
    #[error("the flashback is incomplete, and its keys may be unavailable; repeat the command to resume it")]
    PartialFlashback(#[source] Box<Error>),
    #[error(
        "the keys differ from their state at the target time: found {found} pairs, expected {expected}, with another checksum; \
         stop range deletions and ingestions, and repeat the command"
    )]
    FlashbackMismatch { found: u64, expected: u64 },
    #[error("cannot follow the cluster to {location}: {reason}")]
    CannotFollow { location: String, reason: String },
    #[error("the log in {location} is incomplete: {reason}; check that its storage is mounted, and was not rolled back")]
    LogLost { location: String, reason: &'static str },
    #[error("the change feed has made no progress for {0}; check `ferrite ctl status`, and this machine's network")]
    FeedStalled(base::TimeSpan),
    #[error("a helper was lost during a segment of the log; see `ferrite ctl backup schedule`")]
    HelperLost,
    #[error(
        "cannot back up a standby continuously, because its keys may hold parts of transactions; back up its primary, or \
         select other keys"
    )]
    Standby,
    #[error("cannot enable the feed of the raw data: {0}; pass --txn to follow only the transactional data")]
    RawFeed(String),
    #[error("{location} restores no time: {reason}; see `ferrite ctl backup list`")]
    NoPoint { location: String, reason: String },
    #[error("{location} is a directory of backups; pass --to-time with a time or `latest`, or name one of its backups")]
    NoTime { location: String },
    #[error(
        "{location} has backups of several schedules, clusters or key ranges; pass one of these to --from: {}",
        .choices.join("; ")
    )]
    Ambiguous { location: String, choices: Vec<String> },
    #[error(
        "{location} has backups of clusters that were primaries at the same time; pass one of these to --from: {}",
        .choices.join("; ")
    )]
    TwoPrimaries { location: String, choices: Vec<String> },
    #[error("cannot copy to {location}: {reason}")]
    CannotCopy { location: String, reason: String },
    #[error("cannot rehearse: {0}")]
    Rehearsal(String),
    #[error(
        "the backup differs from the cluster's snapshot in {keys}: it has {found} pairs, and the cluster {expected}, with another \
         checksum; take a full backup, and run `ferrite ctl region --compare`"
    )]
    RehearsalMismatch { keys: Coverage, found: u64, expected: u64 },
    #[error("`latest` could leave out later changes, because {reason}; to restore without them, pass --to-time {ts}")]
    NotLatest { reason: String, ts: Ts },
    #[error("{location} restores no time, because it continues no complete backup; see `ferrite ctl backup list`")]
    NoWindow { location: String },
    #[error("{time} is outside the window that can be restored: {windows}")]
    OutsideWindow { time: String, windows: String },
    #[error("the log has a gap for {keys} at this time, because of {cause}; {advice}select other keys, or pass --allow gaps")]
    Gap { keys: Coverage, cause: String, advice: String },
    #[error(
        "the log has a gap for all keys from {times}, because of {cause}, so `latest` would leave out later changes; restore the last \
         time before it with --to-time {time}, or exactly with --to-time {ts}"
    )]
    Hole {
        times: String,
        cause: &'static str,
        time: String,
        ts: Ts,
    },
    /// Another attempt, or another store, may succeed.
    #[error("the sorted changes of the log are unavailable: {0}")]
    Run(String),
    #[error("cannot sort the log in a temporary file; set TMPDIR to a directory with enough free space")]
    TemporaryFile(#[source] std::io::Error),
    #[error("the change feed failed")]
    Feed(#[from] client::WatchError),
    #[error("{0} is not supported")]
    Unsupported(&'static str),
    #[error(
        "TiKV's format cannot store the TTLs of transactional keys; select other keys, or use `ferrite ctl backup create` with \
         its default format"
    )]
    TtlInTikvFormat,
    #[error("{peer}: {}", proto::error_code::ErrorCode::detach(.message).0)]
    Rpc { peer: String, code: Code, message: String },
    #[error("region {region} is unavailable: {reason}")]
    Region { region: u64, reason: String },
    #[error(transparent)]
    Client(#[from] client::Error),
}

fn describe_busy(kind: Kind, subject: &str) -> String {
    let subject = if subject.is_empty() {
        String::new()
    } else {
        format!(" ({subject})")
    };
    let advice = if Kind::FOLLOWERS.contains(&kind) {
        "it does not end by itself, so stop its command first"
    } else if kind == Kind::Backup {
        "wait for it to end or, if it is scheduled, run `ferrite ctl backup schedule pause`"
    } else {
        "wait for it to end"
    };
    format!("a {kind} job{subject} is running on the same keys; {advice}, and see `ferrite ctl job`")
}

fn describe_rival(location: &str, rival: Rival) -> String {
    match rival {
        Rival::Cluster(id) => {
            format!("{location} belongs to cluster {id}; choose a new location, or another name for a schedule")
        }
        Rival::Copy => format!(
            "another copy of this cluster has written to {location}, or this cluster's disks were rolled back; in a copy, choose a \
             new location; in the original, run `ferrite ctl backup claim {location}`"
        ),
        Rival::Original => format!(
            "this cluster has started at new addresses since it last wrote to {location}; in a copy, choose a new location; after \
             a move, run `ferrite ctl backup schedule resume --moved`"
        ),
    }
}

/// Who owns a directory instead of this cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rival {
    /// The cluster with this ID.
    Cluster(u64),
    /// A cluster with the same ID and another history.
    Copy,
    /// The cluster at this one's former addresses, if it still exists.
    Original,
}

/// Why a file cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Defect {
    #[error("is corrupt or truncated: {0}")]
    Corrupt(&'static str),
    #[error("has format version {0}, which requires a newer version of Ferrite")]
    Version(u32),
    #[error("uses {0}, which is not supported")]
    Unsupported(&'static str),
    #[error("is encrypted; pass its key with --encryption-key-file or --encryption-key-command")]
    NeedsKey,
    #[error("is encrypted with another key, whose fingerprint is {0}")]
    WrongKey(crypto::KeyId),
    #[error("is not encrypted, although a key was given")]
    NotEncrypted,
}

impl From<rocksdb_table::Error> for Defect {
    fn from(error: rocksdb_table::Error) -> Defect {
        match error {
            rocksdb_table::Error::Corrupt(reason) => Defect::Corrupt(reason),
            rocksdb_table::Error::Unsupported(feature) => Defect::Unsupported(feature),
        }
    }
}

impl Error {
    /// Returns true if the backup itself is unusable, as opposed to unreachable.
    pub fn is_bad_backup(&self) -> bool {
        if let Error::File { defect, .. } = self {
            return !matches!(defect, Defect::NeedsKey | Defect::WrongKey(_));
        }
        matches!(
            self,
            Error::Missing { .. }
                | Error::Incomplete { .. }
                | Error::Base { .. }
                | Error::WrittenByBr { .. }
                | Error::Undecodable { .. }
        )
    }

    /// Returns true if the backup may be valid, although this process cannot read it now.
    pub fn is_inconclusive(&self) -> bool {
        match self {
            Error::Storage { .. } | Error::CredentialsExpired { .. } => true,
            Error::File { defect, .. } => matches!(defect, Defect::Version(_)),
            _ => false,
        }
    }

    /// Returns true if this process or a store has credentials that have expired. No retry can succeed then.
    pub fn has_expired_credentials(&self) -> bool {
        match self {
            Error::CredentialsExpired { .. } => true,
            Error::Rpc { message, .. } => message.contains(CREDENTIALS_EXPIRED),
            _ => false,
        }
    }

    /// Returns true if the storage has rejected a request for lack of a permission.
    pub fn is_denied(&self) -> bool {
        matches!(self, Error::Storage { is_denied: true, .. })
    }

    /// Returns true if repeating the step may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Error::Region { .. } => true,
            // A broken connection can surface as any of these.
            Error::Rpc { code, .. } => matches!(
                code,
                Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded | Code::Internal
            ),
            Error::Client(error) => !matches!(error.hint(), client::Hint::Configuration | client::Hint::Refused),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_about_a_running_job_fits_its_kind() {
        let text = |kind, subject: &str| {
            let subject = subject.to_owned();
            Error::Busy { kind, subject }.to_string()
        };
        assert!(text(Kind::Promotion, "").starts_with("a promote job is running on the same keys; wait"));
        for kind in Kind::FOLLOWERS {
            let text = text(kind, "x");
            assert!(
                text.contains("job (x) is running") && text.contains("stop its command"),
                "{text}"
            );
        }
    }

    #[test]
    fn expired_credentials_are_permanent_also_on_a_store() {
        let (path, reason) = ("s3://bucket/file".to_owned(), "ExpiredToken".to_owned());
        let local = Error::CredentialsExpired { path, reason };
        let remote = Error::Rpc {
            peer: "store 1".to_owned(),
            code: Code::FailedPrecondition,
            message: local.to_string(),
        };
        for error in [local, remote] {
            assert!(error.has_expired_credentials() && !error.is_transient() && !error.is_bad_backup());
        }
    }
}
