//! Registers an admitted store with PD, and loads what the store must know before it serves.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use base::{StoreId, WallTime};
use kv_server::disk::{migrate, pd_copy};
use kv_server::pd_client::{PdLink, deadline, peers};
use kv_server::tasks::marks::Marks;
use net::security::Security;
use proto::API_LABEL;
use proto::metapb::{Store, StoreLabel};
use tracing::warn;
use txn::gc::SafePoint;

use super::admission::ClusterView;
use super::copy::Waiter;
use super::disk::{Disk, record_api_version};
use super::prepared::{PreparedStore, id_max};
use super::rollback;
use crate::config::Config;
use crate::node::blocking;

/// The context of an error that rejects a registration.
pub const ACTION: &str = "register the store with the placement driver";

pub struct Registration {
    pub id: StoreId,
    pub safe_point: SafePoint,
    pub marks: Marks,
    /// The stores that PD listed before this one registered.
    pub stores: Vec<Store>,
    /// What this store has registered.
    meta: Store,
}

impl Registration {
    /// Gives a new store its ID, bootstraps a new cluster, and registers the store.
    pub async fn new(
        config: &Config,
        store: &PreparedStore,
        view: &ClusterView,
        disk: &Disk,
        link: &dyn PdLink,
        security: &Security,
    ) -> anyhow::Result<Registration> {
        let id = match store.identity {
            Some(identity) => identity.store,
            None => disk.create_identity(link).await?,
        };
        // After a crash, the Raft log can have regions that the engine lacks.
        view.check_pd_is_current(id_max(id, disk.log.regions()))?;
        let waiter = Waiter {
            config,
            security,
            store,
            id,
            link,
        };
        let marks = rollback::check(&waiter, &view.stores, disk).await?;
        let meta = Store {
            ferrite_log_mark: Some(marks.latest()),
            ..meta(config, id, &store.address)
        };
        record_api_version(&disk.dir, config.server.api_version)?;
        disk.maybe_bootstrap(config, link, &meta).await?;

        // Load the safe point before serving reads or receiving data, because a previous run may have garbage-collected up to it.
        let of_pd = link.gc_safe_point(deadline()).await.context("get the GC safe point")?;
        let safe_point = SafePoint::default();
        safe_point.raise_each(&of_pd);
        let now = link.timestamp(deadline()).await.context("get a timestamp")?;
        let (engine, record) = (
            disk.engine.clone(),
            view.stores.iter().find(|other| other.id == id.0).cloned(),
        );
        let saved = blocking(move || {
            migrate::record_lost_history(&*engine, record.as_ref(), &of_pd, now)?;
            pd_copy::read_safe_points(&*engine)
        });
        // PD's is lower after a recovery.
        safe_point.raise_each(&saved.await?);

        link.put_store(meta.clone(), deadline()).await.context(ACTION)?;
        Ok(Registration {
            id,
            safe_point,
            marks,
            stores: view.stores.clone(),
            meta,
        })
    }

    /// Returns a task that registers the store again whenever PD has other addresses or too old a release for it. For
    /// example, the registration of an earlier run may arrive late, or PD may be recovered from a member that has missed the
    /// latest one.
    pub fn reconcile(&self, link: Arc<dyn PdLink>, interval: Duration) -> impl Future<Output = ()> + use<> {
        let (id, meta) = (self.id, self.meta.clone());
        async move {
            loop {
                tokio::time::sleep(interval).await;
                link.forget_store(id);
                let Ok(record) = link.store(id, deadline()).await else {
                    continue;
                };
                if is_outdated(&record, &meta) {
                    match link.put_store(meta.clone(), deadline()).await {
                        Ok(()) => warn!(
                            old = record.address,
                            new = meta.address,
                            "corrected this store's record in PD"
                        ),
                        Err(error) => warn!(%error, "failed to correct this store's record in PD"),
                    }
                }
            }
        }
    }
}

/// The `record` of a later run is not outdated: a copy has replaced this store, which then stops.
fn is_outdated(record: &Store, own: &Store) -> bool {
    let run = |store: &Store| (store.ferrite_log_mark.map(|mark| mark.run), store.start_timestamp);
    let differs = record.address != own.address || record.status_address != own.status_address;
    // The other stores would cut this one off.
    let is_old = peers::check_floor(record).is_err();
    (differs || is_old) && run(record) <= run(own) && !pd::state::is_tombstone(record)
}

/// Returns the description that PD keeps of this store.
pub fn meta(config: &Config, id: StoreId, address: &str) -> Store {
    Store {
        id: id.0,
        address: address.to_owned(),
        peer_address: address.to_owned(),
        status_address: config.server.advertised_status_addr().to_owned(),
        version: config.server.tikv_version.clone(),
        git_hash: crate::COMMIT.to_owned(),
        start_timestamp: WallTime::now().seconds() as i64,
        labels: labels(config),
        deploy_path: std::env::current_exe().map_or_else(|_| String::new(), |path| path.display().to_string()),
        ..Store::default()
    }
}

/// Returns the configured `key=value` labels, plus Ferrite's internal labels.
fn labels(config: &Config) -> Vec<StoreLabel> {
    let label = |(key, value): (&str, &str)| StoreLabel {
        key: key.to_owned(),
        value: value.to_owned(),
    };
    let given = config.server.labels.iter().filter_map(|text| text.split_once('='));
    let own = [
        (API_LABEL, config.server.api_version.name()),
        (pd::upgrade::VERSION_LABEL, crate::VERSION),
    ];
    let labels = given.chain(own).map(label);
    labels
        .chain([
            pd::lease_label(config.raft.lease.0, config.raft.lease_max()),
            pd::upgrade::store_level_label(),
        ])
        .collect()
}
