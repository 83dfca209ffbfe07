//! Errors that prevent a process from starting or make it exit early. Each message says what to do.

use std::path::PathBuf;

use base::ClusterId;

use crate::config::LoadError;

/// A fatal error, which ends the process with exit code 2.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    Load(#[from] LoadError),
    /// Invalid configuration values, one message each.
    #[error("{}", .errors.join("\n"))]
    Config { errors: Vec<String> },
    #[error("log level")]
    LogLevel(String),
    #[error(transparent)]
    DataDir(#[from] kv_server::disk::data_dir::Error),
    #[error("data directory {} belongs to cluster {found}, but PD belongs to cluster {expected}; correct --join, or join with another --data-dir. If the old PD is lost, run `ferrite ctl offline found-pd`", .dir.display())]
    WrongCluster {
        dir: PathBuf,
        found: ClusterId,
        expected: ClusterId,
    },
    #[error("data directory {} holds data of API version {found}, not {expected}; start with --api-version {found}", .dir.display())]
    ApiVersion {
        dir: PathBuf,
        found: String,
        expected: &'static str,
    },
    #[error("the cluster holds data of API version {found}, not {expected}; start with --api-version {found}")]
    ClusterApiVersion { found: String, expected: &'static str },
    #[error("{} is a copy of a node that is still running at {address}, or is the original of that node; keep the running one, which may have newer data, and use an empty --data-dir here. To run a copied cluster, give it only new addresses in --initial-cluster and --join", .dir.display())]
    OriginalRunning { dir: PathBuf, address: String },
    #[error("{} is an outdated copy of the store at {address}; start that store, or use an empty --data-dir. If its disk is lost and the copy is needed, start the copy once with --advertise-addr {address}", .dir.display())]
    OutdatedCopy { dir: PathBuf, address: String },
    #[error("a copy of this store has started in the same cluster and replaced it; keep only one of the two")]
    ReplacedByCopy,
    #[error(
        "this store has lost Raft entries that it had synced, so its disk was probably rolled back; start it again, and its replicas are rebuilt"
    )]
    StoreRolledBack,
    #[error("{} holds data of TiKV or its PD, which Ferrite cannot open; use an empty --data-dir, and copy the data with `ferrite ctl data migrate`", .dir.display())]
    UpstreamData { dir: PathBuf },
    #[error("{dir} holds a store of cluster {cluster} but no PD data, and a new cluster could not use that store; if a PD member survives, pass its address to --join, and if all are lost, run `ferrite ctl offline found-pd {dir}`", dir = .data_dir.display())]
    PdLost { data_dir: PathBuf, cluster: ClusterId },
    #[error("{} has no data, but this node has run cluster {cluster}; mount its volume, or to create a new, empty cluster, delete {}", .data_dir.display(), .file.display())]
    DataMissing {
        data_dir: PathBuf,
        cluster: ClusterId,
        file: PathBuf,
    },
    #[error(
        "PD's data is older than this store's: PD issues id {next}, but the store already uses {used}; stop PD, and skip ahead with `ferrite ctl offline unsafe-recover-pd`"
    )]
    PdRolledBack { next: u64, used: u64 },
    #[error("{} holds regions, but PD reports that the cluster has none, so PD's data is outdated or lost; start a PD member with current data, or run `ferrite ctl offline found-pd`", .dir.display())]
    PdNotBootstrapped { dir: PathBuf },
    #[error(transparent)]
    TooOld(#[from] base::level::TooOld),
    #[error("open the placement driver's data in {}", .dir.display())]
    PdData { dir: PathBuf, source: pd::log::Error },
}
