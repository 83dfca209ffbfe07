//! Builds a store's side of backups, restores and imports.

use std::net::SocketAddr;
use std::sync::Arc;

use backup::store::BackupService;
use kv_server::disk::disk_space;
use kv_server::service::ImportService;
use storage::feed::Feeds;
use storage::import::{self, Importer};

use super::Base;
use super::replication::Replication;
use super::requests::Requests;

pub struct Backups {
    pub service: BackupService,
    pub imports: ImportService,
}

impl Backups {
    /// `bound` is the address that the store listens on.
    pub(super) fn new(
        base: &Base<'_>,
        replication: &Replication,
        requests: &Requests,
        feeds: &Arc<Feeds>,
        bound: SocketAddr,
    ) -> Backups {
        let (config, identity, raft) = (base.config, base.identity(), &replication.raft);
        let importer = Arc::new(Importer::new(import::Parts {
            store: identity.store,
            api: config.server.api_version,
            kv: requests.kv.clone(),
            engine: base.disk.engine.clone(),
            staging: base.disk.staging.clone(),
            replication: requests.leaders.clone(),
            raw: requests.raw.clone(),
            txn: requests.txn.clone(),
        }));
        let (leader, tenants) = (raft.clone(), base.security.tenants.clone());
        let (measured, disk, capacity) = (raft.clone(), base.disk.files.clone(), config.server.capacity);
        let service = BackupService::new(backup::store::Parts {
            config: config.backup.clone(),
            // Another advertised address implies a proxy in front of the listener.
            is_loopback: bound.ip().is_loopback()
                && net::addr::listen_addr(&base.address).is_ok_and(|addr| addr.ip().is_loopback()),
            cluster: identity.cluster,
            api: config.server.api_version,
            kv: Arc::new(raft.clone()),
            txn: requests.txn.clone(),
            importer: importer.clone(),
            feeds: feeds.clone(),
            led_regions: Box::new(move || leader.led_regions()),
            free_space: Box::new(move || Ok(disk_space::usage(&measured, &disk, capacity)?.free)),
            disk_reserve: config.server.disk_reserve,
            entry_max: config.raft.entry_max,
            download_cache: config.memory_budgets().downloads,
            scratch_dir: config.server.data_dir.join("store"),
            dialer: base.security.dialer.clone(),
            requires_encryption: Box::new(move || tenants.rules().policy().requires_encryption()),
            store_address: kv_server::adapters::backups::store_address(base.pd.link.clone()),
        });
        Backups {
            imports: ImportService::new(importer, service.clone(), identity, base.security.tenants.clone()),
            service,
        }
    }
}
