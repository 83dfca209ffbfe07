//! Registers an admitted store with PD, and loads what the store must know before it serves.

use anyhow::Context;
use base::{StoreId, WallTime};
use kv_server::adapters::feed;
use kv_server::disk::pd_copy;
use kv_server::pd_client::{PdLink, deadline};
use kv_server::tasks::marks::Marks;
use proto::API_LABEL;
use proto::metapb::{Store, StoreLabel};
use tls::Dialer;
use txn::gc::SafePoint;

use super::admission::ClusterView;
use super::disk::{Disk, record_api_version};
use super::prepared::{PreparedStore, id_max};
use super::rollback;
use crate::config::Config;
use crate::node::blocking;

/// The context of an error that rejects a registration.
pub const ACTION: &str = "register the store with the placement driver";

pub struct Registration {
    pub id: StoreId,
    /// Whether change feeds must wait until no store of an old release is left.
    pub is_upgrading: bool,
    pub safe_point: SafePoint,
    pub marks: Marks,
    /// The stores that PD listed before this one registered.
    pub stores: Vec<Store>,
}

impl Registration {
    /// Gives a new store its ID, bootstraps a new cluster, and registers the store.
    pub async fn new(
        config: &Config,
        store: &PreparedStore,
        view: &ClusterView,
        disk: &Disk,
        link: &dyn PdLink,
        dialer: &Dialer,
    ) -> anyhow::Result<Registration> {
        let id = match store.identity {
            Some(identity) => identity.store,
            None => disk.create_identity(link).await?,
        };
        // After a crash, the Raft log can have regions that the engine lacks.
        view.check_pd_is_current(id_max(id, disk.log.regions()))?;
        let marks = rollback::check(id, store, &view.stores, disk, link, dialer).await?;
        let meta = Store {
            ferrite_log_mark: Some(marks.latest()),
            ..meta(config, id, &store.address)
        };
        record_api_version(&disk.dir, config.server.api_version)?;
        disk.maybe_bootstrap(config, link, &meta).await?;
        let is_upgrading = feed::upgrade::check(link, disk.engine.clone()).await?;
        link.put_store(meta, deadline()).await.context(ACTION)?;

        // Load the safe point before serving reads or receiving data, because a previous run may have garbage-collected up to it.
        let safe_point = SafePoint::default();
        safe_point.raise_each(&link.gc_safe_point(deadline()).await.context("get the GC safe point")?);
        // PD's is lower after a recovery.
        let engine = disk.engine.clone();
        safe_point.raise_each(&blocking(move || pd_copy::read_safe_points(&*engine)).await?);
        Ok(Registration {
            id,
            is_upgrading,
            safe_point,
            marks,
            stores: view.stores.clone(),
        })
    }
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
