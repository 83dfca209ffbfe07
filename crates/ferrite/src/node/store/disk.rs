//! Opens a store's directory, and records the store's identity and API version before it has any data.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use base::{StoreId, durable};
use engine::Engine;
use engine::staging::DirStaging;
use kv_server::disk::disk_space::SpaceGuard;
use kv_server::disk::migrate::{self, Staged};
use kv_server::disk::{data_dir, private_dir};
use kv_server::pd_client::{PdLink, deadline};
use raftstore::log::{EngineLog, RaftLog};
use raftstore::snapshot::FileSnapshots;
use raftstore::store;
use tracing::info;

use crate::config::{ApiVersion, Config};
use crate::encryption::{Encryption, Part, StoreFiles};
use crate::failure::Failure;
use crate::node::{STORE, blocking, exit_on_fatal_error};

/// The file that records the API version of the stored data.
const API_VERSION: &str = "api-version";

/// The on-disk components of a store.
pub struct Disk {
    pub dir: PathBuf,
    /// The file layer, whose reservations all parts share.
    pub files: engine::disk::Disk,
    pub guard: Arc<SpaceGuard>,
    pub engine: Arc<dyn Engine>,
    pub log: Arc<dyn RaftLog>,
    /// The same as `log`.
    pub log_files: Arc<EngineLog>,
    pub snapshots: Arc<FileSnapshots>,
    pub staging: Arc<DirStaging>,
    pub encrypted: Part,
}

impl Disk {
    /// Creates, upgrades or recovers the store in `dir`. `staged` is an upgrade that has begun.
    pub async fn open(config: &Config, dir: &Path, staged: Option<Staged>, encryption: &Arc<Encryption>) -> anyhow::Result<Disk> {
        let (dir, config, encryption) = (dir.to_owned(), config.clone(), encryption.clone());
        blocking(move || {
            private_dir::enforce(&dir);
            std::fs::create_dir_all(&dir).map_err(|source| {
                Failure::DataDir(data_dir::Error::Dir {
                    act: "create directory",
                    path: dir.clone(),
                    source,
                })
            })?;
            staged.map_or_else(|| migrate::upgrade(&dir, &config.engine), Staged::commit)?;
            let (keyring, reserve) = (encryption.open_store(&dir)?, config.server.disk_reserve);
            let files = engine::disk::Disk::with_keyring(&dir, keyring.clone());
            let memtable = config.engine.sized_for(engine::Resources::get()).memtable_size;
            let guard = SpaceGuard::open(&files, &dir, reserve, memtable).context("open the ballast file")?;
            let engine = engine::open_on(&files, &dir.join("engine"), &config.engine)?;
            migrate::run(&*engine, &dir)?;
            let capacity = Some(config.server.capacity.0).filter(|bytes| *bytes > 0);
            let log = EngineLog::open_waiting(
                &dir.join("raft-log"),
                &config.raft_log.for_disk(capacity.unwrap_or(u64::MAX)),
                Box::new(|error| exit_on_fatal_error(STORE, error)),
                guard.space(),
            )?;
            let log = Arc::new(log.with_keyring(keyring.clone()));
            let snapshots = FileSnapshots::open_on(&files, &dir.join("snapshots"), reserve);
            let snapshots = snapshots.map_err(|source| {
                Failure::DataDir(data_dir::Error::Dir {
                    act: "open raft snapshots in",
                    path: dir.clone(),
                    source,
                })
            })?;
            let staging = DirStaging::open_on(&files, &dir, reserve).context("open the ingestion directory")?;
            let (snapshots, staging) = (Arc::new(snapshots), Arc::new(staging));
            let store = StoreFiles {
                disk: files.clone(),
                keep_free: reserve,
                engine: engine.clone(),
                log: log.clone(),
                snapshots: snapshots.clone(),
                staging: staging.clone(),
            };
            Ok(Disk {
                encrypted: Part {
                    dir: dir.clone(),
                    keyring,
                    store: Some(store),
                },
                dir,
                files,
                guard,
                engine,
                log_files: log.clone(),
                log,
                snapshots,
                staging,
            })
        })
        .await
    }

    /// Gets an ID for a new store from PD, and saves it before any other data.
    pub async fn create_identity(&self, link: &dyn PdLink) -> anyhow::Result<StoreId> {
        let id = StoreId(link.alloc_ids(1, deadline()).await.context("allocate a store id")?);
        let (engine, cluster) = (self.engine.clone(), link.cluster());
        blocking(move || Ok(store::write_ident(&*engine, cluster, id)?)).await?;
        info!(store_id = id.0, cluster_id = cluster.0, "new store");
        Ok(id)
    }
}

/// Fails if the data has another API version, because it would be misread.
pub fn check_api_version(dir: &Path, expected: ApiVersion) -> Result<(), Failure> {
    let path = dir.join(API_VERSION);
    match std::fs::read_to_string(&path) {
        Ok(found) if found.trim() == expected.name() => Ok(()),
        Ok(found) => Err(Failure::ApiVersion {
            dir: dir.to_owned(),
            found: found.trim().to_owned(),
            expected: expected.name(),
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(Failure::DataDir(data_dir::Error::Dir {
            act: "read",
            path,
            source,
        })),
    }
}

/// Records the API version at the first start, before any data is written.
pub fn record_api_version(dir: &Path, version: ApiVersion) -> Result<(), Failure> {
    let path = dir.join(API_VERSION);
    if path.exists() {
        return Ok(());
    }
    let line = format!("{}\n", version.name());
    durable::replace(&path, &path.with_extension("tmp"), line.as_bytes()).map_err(|durable::Error { source, .. }| {
        Failure::DataDir(data_dir::Error::Dir {
            act: "write",
            path: path.clone(),
            source,
        })
    })
}
