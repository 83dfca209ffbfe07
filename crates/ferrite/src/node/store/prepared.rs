//! Reads what a store's directory says about the store, without changing the directory.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use base::{ClusterId, ClusterLevel, RegionId, StoreId};
use engine::{Cf, Snapshot, keys};
use kv_server::disk::migrate::{self, Staged};
use prost::Message;
use proto::ferrite_raft::StoreIdent;

use super::disk::check_api_version;
use crate::config::Config;
use crate::encryption::Encryption;
use crate::node::{advertised_address, blocking};

/// A store that has not started yet. This binary can read its directory with the configured keys and API version.
pub struct PreparedStore {
    pub(super) dir: PathBuf,
    pub(super) port: TcpListener,
    /// The `host:port` that clients and other stores will connect to.
    pub(super) address: String,
    /// `None` for a new store.
    pub(super) identity: Option<StoredIdentity>,
    pub(super) staged: Option<Staged>,
}

#[derive(Clone, Copy)]
pub(super) struct StoredIdentity {
    pub cluster: ClusterId,
    pub store: StoreId,
    /// The highest ID of a region in the engine that PD has allocated, or else the store's own ID.
    pub id_max: u64,
}

impl PreparedStore {
    /// Inspects `dir`, which need not exist. The store will serve on `port`.
    pub async fn new(
        config: &Config,
        dir: &Path,
        port: TcpListener,
        encryption: &Arc<Encryption>,
    ) -> anyhow::Result<PreparedStore> {
        check_api_version(dir, config.server.api_version)?;
        Ok(PreparedStore {
            dir: dir.to_owned(),
            address: advertised_address(&config.server.advertise_addr, port.local_addr()?),
            port,
            identity: read_identity(dir, encryption).await?,
            staged: None,
        })
    }

    pub(in crate::node) fn address(&self) -> &str {
        &self.address
    }

    pub(in crate::node) fn cluster(&self) -> Option<ClusterId> {
        self.identity.map(|identity| identity.cluster)
    }

    /// Upgrades a copy of the data, if it needs that. The copy replaces the original when the store starts.
    pub(in crate::node) async fn stage_upgrade(&mut self, config: &Config) -> anyhow::Result<()> {
        let (dir, config) = (self.dir.clone(), config.engine.clone());
        self.staged = blocking(move || migrate::stage(&dir, &config)).await?;
        Ok(())
    }
}

/// Returns the cluster of the store in `dir`, if there is a store that has joined one.
pub async fn stored_cluster(dir: &Path, encryption: &Arc<Encryption>) -> anyhow::Result<Option<ClusterId>> {
    Ok(read_identity(dir, encryption).await?.map(|identity| identity.cluster))
}

/// Returns the highest of the IDs of `store` and `regions` that PD has allocated.
pub(super) fn id_max(store: StoreId, regions: impl IntoIterator<Item = RegionId>) -> u64 {
    let ids = regions.into_iter().map(|region| region.0);
    ids.filter(|id| *id < pd::recovery::OFFLINE_IDS).fold(store.0, u64::max)
}

async fn read_identity(dir: &Path, encryption: &Arc<Encryption>) -> anyhow::Result<Option<StoredIdentity>> {
    let (store_dir, encryption) = (dir.to_owned(), encryption.clone());
    let read = blocking(move || {
        let engine_dir = migrate::engine_dir(&store_dir);
        let keyring = encryption.peek(&store_dir, engine::is_encrypted(&engine_dir))?;
        let files = engine::disk::Disk::with_keyring(&store_dir, keyring);
        engine::peek(&files, &engine_dir, Cf::Local)?.map_or(Ok(None), |local| identity_in(&*local))
    });
    read.await.with_context(|| format!("read the store in {}", dir.display()))
}

fn identity_in(local: &dyn Snapshot) -> anyhow::Result<Option<StoredIdentity>> {
    let Some(bytes) = local.get(Cf::Local, keys::STORE_IDENT)? else {
        return Ok(None);
    };
    let ident = StoreIdent::decode(bytes).context("decode the store's identity")?;
    let (found, wanted) = (ident.format, u32::from(ClusterLevel::NEWEST));
    if found > wanted {
        return Err(raftstore::Error::Format { found, wanted }.into());
    }
    let mut cursor = local.cursor(Cf::Local, keys::REGION_LOCAL.0, keys::REGION_LOCAL.1)?;
    let mut regions = Vec::new();
    while let Some((key, _)) = cursor.next()? {
        regions.extend(keys::parse_region_local(&key).map(|(region, _)| region));
    }
    let store = StoreId(ident.store_id);
    Ok(Some(StoredIdentity {
        cluster: ClusterId(ident.cluster_id),
        store,
        id_max: id_max(store, regions),
    }))
}
