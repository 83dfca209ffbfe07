//! Opens a store's directory, and records the store's identity and API version before it has any data.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use base::{ClusterId, StoreId};
use engine::Engine;
use engine::staging::DirStaging;
use kv_server::disk::data_dir::{self};
use kv_server::disk::disk_space::SpaceGuard;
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
    pub snapshots: Arc<FileSnapshots>,
    pub staging: Arc<DirStaging>,
    pub encrypted: Part,
}

impl Disk {
    pub async fn open(config: &Config, dir: &Path, encryption: &Arc<Encryption>) -> anyhow::Result<Disk> {
        let (dir, config, encryption) = (dir.to_owned(), config.clone(), encryption.clone());
        blocking(move || {
            std::fs::create_dir_all(&dir).map_err(|source| {
                Failure::DataDir(data_dir::Error::Dir {
                    act: "create directory",
                    path: dir.clone(),
                    source,
                })
            })?;
            upgrade(&config, &dir)?;
            let (keyring, reserve) = (encryption.open_store(&dir)?, config.server.disk_reserve);
            let files = engine::disk::Disk::with_keyring(&dir, keyring.clone());
            let guard = SpaceGuard::open(&dir, reserve).context("open the ballast file")?;
            let engine = engine::open_on(&files, &dir.join("engine"), &config.engine)?;
            kv_server::disk::migrate::run(&*engine, &dir)?;
            let log = EngineLog::open_waiting(
                &dir.join("raft-log"),
                &config.raft_log,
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
                log,
                snapshots,
                staging,
            })
        })
        .await
    }

    /// Returns the store ID that was saved at the first start. A new store gets an ID from PD, and saves it before any other
    /// data.
    pub async fn identify(&self, link: &dyn PdLink) -> anyhow::Result<StoreId> {
        let cluster = link.cluster();
        if let Some(ident) = store::read_ident(&*self.engine)? {
            let found = ClusterId(ident.cluster_id);
            if found != cluster {
                return Err(Failure::WrongCluster {
                    dir: self.dir.clone(),
                    found,
                    expected: cluster,
                }
                .into());
            }
            self.check_pd_is_current(link, ident.store_id).await?;
            return Ok(StoreId(ident.store_id));
        }
        let id = StoreId(link.alloc_ids(1, deadline()).await.context("allocate a store id")?);
        let engine = self.engine.clone();
        blocking(move || Ok(store::write_ident(&*engine, cluster, id)?)).await?;
        info!(store_id = id.0, cluster_id = cluster.0, "new store");
        Ok(id)
    }

    /// Fails if PD would allocate an ID that this store already uses, as it does after all its members were rolled back.
    async fn check_pd_is_current(&self, link: &dyn PdLink, store_id: u64) -> anyhow::Result<()> {
        let regions = self.log.regions().into_iter().map(|region| region.0);
        let used = regions.filter(|id| *id < pd::recovery::OFFLINE_IDS).fold(store_id, u64::max);
        let next = link.alloc_ids(1, deadline()).await.context("allocate an id")?;
        if next <= used {
            return Err(Failure::PdRolledBack { next, used }.into());
        }
        Ok(())
    }
}

/// Returns the cluster that the data in `engine` belongs to, if the store has joined one.
pub fn cluster_of(engine: &dyn Engine) -> anyhow::Result<Option<ClusterId>> {
    Ok(store::read_ident(engine)?.map(|ident| ClusterId(ident.cluster_id)))
}

/// Like [`cluster_of`], for a store in `dir` that is not running or may not exist.
pub fn stored_cluster(config: &Config, dir: &Path, encryption: &Encryption) -> anyhow::Result<Option<ClusterId>> {
    kv_server::disk::migrate::upgrade(dir, &config.engine)?;
    if !dir.join("engine").exists() {
        return Ok(None);
    }
    let files = engine::disk::Disk::with_keyring(dir, encryption.open_store(dir)?);
    cluster_of(&*engine::open_on(&files, &dir.join("engine"), &config.engine)?)
}

/// Upgrades the store in `dir` if an earlier release wrote it. A failure leaves the directory as it was.
pub fn upgrade(config: &Config, dir: &Path) -> anyhow::Result<()> {
    check_api_version(dir, config.server.api_version)?;
    kv_server::disk::migrate::upgrade(dir, &config.engine)
}

pub fn sync_dir(dir: &Path) -> std::io::Result<()> {
    std::fs::File::open(dir)?.sync_all()
}

/// Fails if the data has another API version, because it would be misread.
fn check_api_version(dir: &Path, expected: ApiVersion) -> Result<(), Failure> {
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
    let temporary = path.with_extension("tmp");
    let write = || {
        std::fs::write(&temporary, format!("{}\n", version.name()))?;
        std::fs::File::open(&temporary)?.sync_all()?;
        std::fs::rename(&temporary, &path)?;
        sync_dir(dir)
    };
    write().map_err(|source| {
        Failure::DataDir(data_dir::Error::Dir {
            act: "write",
            path: path.clone(),
            source,
        })
    })
}
