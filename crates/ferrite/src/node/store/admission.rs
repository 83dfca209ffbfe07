//! Decides whether a cluster admits a store, before the store changes its directory.
//!
//! Every reason to reject a store belongs in [`check`]. PD applies its own rules again when the store registers, which matters
//! only if the cluster has changed in between.

use std::sync::Arc;

use anyhow::Context;
use base::{ClusterId, ClusterLevel, StoreId};
use bytes::Bytes;
use kv_server::pd_client::{self, PdLink, deadline};
use kv_server::tasks::tenants::check_can_enforce;
use net::security::Security;
use pd::state::{check_conflicts, is_tombstone};
use proto::API_LABEL;
use proto::ferrite_tenant::{Enforcement, Policy};
use proto::metapb::Store;

use super::prepared::PreparedStore;
use super::{duplicate, registration};
use crate::config::{ApiVersion, Config};
use crate::failure::Failure;
use crate::node::newcomer;
use crate::node::pd::floor;

/// What PD knows about a cluster, as far as it concerns the admission of one store.
#[derive(Default)]
pub struct ClusterView {
    cluster: ClusterId,
    level: ClusterLevel,
    is_under_tikv_pd: bool,
    /// The lowest ID that PD may still allocate. It is not requested for a new store.
    id_next: Option<u64>,
    /// Whether the store was permanently removed.
    is_removed: bool,
    /// The stores that were not removed. One that has not confirmed its address has none.
    pub(super) stores: Vec<Store>,
    /// A store that holds data of the cluster, and so has its API version.
    api_witness: Option<Store>,
    policy: Arc<Policy>,
}

impl ClusterView {
    /// Asks the PD leader.
    pub async fn ask(link: &dyn PdLink, store: &PreparedStore) -> anyhow::Result<ClusterView> {
        let mut view = ClusterView::of_id(link.cluster());
        view.is_under_tikv_pd = link.is_tikv();
        view.level = link.cluster_level(deadline()).await.context("get the cluster level")?;
        if view.level < ClusterLevel::OLDEST {
            // Such a PD may not know the other requests, and they would allocate an ID.
            return Ok(view);
        }
        let id = store.identity.map(|identity| identity.store);
        if id.is_some() {
            view.id_next = Some(link.alloc_ids(1, deadline()).await.context("allocate an id")?);
        }
        let is_bootstrapped = link.is_bootstrapped(deadline()).await;
        if !is_bootstrapped.context("check whether the cluster is bootstrapped")? {
            return Ok(view);
        }
        view.policy = newcomer::ask_policy(link, id.map_or(0, |id| id.0)).await?.into();
        view.stores = link.stores(deadline()).await.context("list the stores")?;
        if let Some(id) = id.filter(|id| view.store(*id).is_none()) {
            view.is_removed = is_removed(link, id).await.context("look up the store")?;
        }
        // If the first region has no leader, there is no store to compare with.
        if let Ok(Some(leader)) = link.leader_of(Bytes::new(), deadline()).await {
            view.api_witness = view.store(leader).cloned();
        }
        Ok(view)
    }

    /// The view of a cluster of which only the ID is known.
    pub fn of_id(cluster: ClusterId) -> ClusterView {
        ClusterView {
            cluster,
            ..ClusterView::default()
        }
    }

    /// Takes the view from the state of a PD member that has not started. The state must be current.
    pub fn of_state(state: &pd::State, store: &PreparedStore) -> ClusterView {
        let listed = |store: &Store| {
            let mut store = store.clone();
            if state.unconfirmed_stores.contains(&StoreId(store.id)) {
                store.address.clear();
            }
            store
        };
        let own = store.identity.and_then(|identity| state.stores.get(&identity.store));
        let first_peer = state.first_regions.first().and_then(|region| region.peers.first());
        ClusterView {
            cluster: state.cluster,
            // The member raises a lower level before it serves.
            level: state.level.max(ClusterLevel::OLDEST),
            id_next: Some(state.id_next),
            is_removed: own.is_some_and(is_tombstone),
            stores: state
                .stores
                .values()
                .filter(|store| !is_tombstone(store))
                .map(listed)
                .collect(),
            is_under_tikv_pd: false,
            api_witness: first_peer.and_then(|peer| state.stores.get(&StoreId(peer.store_id))).cloned(),
            policy: state.tenants.clone(),
        }
    }

    /// Fails if PD would allocate an ID up to `used` again, as it does after all its members were rolled back.
    pub(super) fn check_pd_is_current(&self, used: u64) -> Result<(), Failure> {
        match self.id_next {
            Some(next) if next <= used => Err(Failure::PdRolledBack { next, used }),
            _ => Ok(()),
        }
    }

    fn store(&self, id: StoreId) -> Option<&Store> {
        self.stores.iter().find(|store| store.id == id.0)
    }

    /// Rejects a store whose API version differs from the cluster's. It would misinterpret keys and values, and delete some of
    /// them as expired.
    fn check_api_version(&self, own: StoreId, expected: ApiVersion) -> Result<(), Failure> {
        let witness = self.api_witness.iter().filter(|other| other.id != own.0);
        match witness.flat_map(|other| &other.labels).find(|label| label.key == API_LABEL) {
            Some(label) if label.value != expected.name() => Err(Failure::ClusterApiVersion {
                found: label.value.clone(),
                expected: expected.name(),
            }),
            _ => Ok(()),
        }
    }

    /// Fails as PD would when `meta` registers.
    fn check_registration(&self, meta: &Store) -> Result<(), pd_client::Error> {
        if self.is_removed {
            return Err(pd_client::Error::StoreTombstone);
        }
        if self.level > ClusterLevel::NEWEST {
            let reason = format!("this release does not support cluster level {}", self.level);
            return Err(pd_client::Error::Rejected { reason });
        }
        // TiKV's PD frees the address of a destroyed store before that becomes a tombstone.
        let others = self.stores.iter().filter(|other| !other.physically_destroyed);
        check_conflicts(meta, others, |_| true).map_err(|error| pd_client::Error::Rejected {
            reason: error.to_string(),
        })
    }

    fn check_grants(&self, security: &Security) -> anyhow::Result<()> {
        if self.policy.enforcement() == Enforcement::Off || security.tenants.obstacle().is_none() {
            return Ok(());
        }
        if security.tenants.is_closed_by(&self.policy) {
            security.tenants.assume_enforced();
        }
        check_can_enforce(&security.tenants)
    }
}

/// Fails unless the cluster of `view` admits `store`.
pub async fn check(config: &Config, security: &Security, store: &PreparedStore, view: &ClusterView) -> anyhow::Result<()> {
    if let Some(found) = store.cluster().filter(|found| *found != view.cluster) {
        let (dir, expected) = (store.dir.clone(), view.cluster);
        return Err(Failure::WrongCluster { dir, found, expected }.into());
    }
    view.level.check_floor("the cluster").map_err(Failure::TooOld)?;
    if let Some(identity) = store.identity {
        view.check_pd_is_current(identity.id_max)?;
        if let Some(registered) = view.store(identity.store) {
            duplicate::check(store, view.cluster, registered, &security.dialer).await?;
        }
    }
    let id = store.identity.map_or(StoreId(0), |identity| identity.store);
    if view.is_under_tikv_pd {
        // Ferrite's PD has looked for such stores before it raised the level.
        let is_old = |other: &&Store| other.id != id.0 && pd::upgrade::is_older_than(other, ClusterLevel::OLDEST);
        let client = dashboard::Client::new(security.dialer.clone());
        let checked = floor::check_stores(&client, view.stores.iter().filter(is_old)).await;
        checked.map_err(Failure::TooOld)?;
    }
    view.check_api_version(id, config.server.api_version)?;
    let meta = registration::meta(config, id, &store.address);
    view.check_registration(&meta).context(registration::ACTION)?;
    if store.identity.is_none() {
        newcomer::check_key(config, &view.policy)?;
    }
    view.check_grants(security)
}

async fn is_removed(link: &dyn PdLink, id: StoreId) -> Result<bool, pd_client::Error> {
    let found = link.store(id, deadline()).await;
    link.forget_store(id);
    match found {
        Ok(store) => Ok(is_tombstone(&store)),
        Err(pd_client::Error::StoreTombstone) => Ok(true),
        Err(error @ pd_client::Error::Unreachable { .. }) => Err(error),
        // The store has never registered.
        Err(_) => Ok(false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_above_the_newest_level_rejects_the_store() {
        let check = |level: ClusterLevel| {
            let view = ClusterView {
                level,
                ..ClusterView::default()
            };
            view.check_registration(&Store::default())
        };
        assert!(check(ClusterLevel::NEWEST).is_ok());
        let next = ClusterLevel::from(u32::from(ClusterLevel::NEWEST) + 1);
        assert!(matches!(check(next), Err(pd_client::Error::Rejected { .. })));
    }
}
