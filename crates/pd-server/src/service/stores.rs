//! Reports stores to clients after the cluster has moved to new addresses, when some stores have not registered theirs yet.
//!
//! TiKV's clients resolve every store of a region before they use it, and reject an empty address. While the cluster starts,
//! their lookups therefore fail with a retryable error. A store that stays down must not block the regions that work without it,
//! so it then gets [`UNKNOWN_ADDRESS`]. Ferrite's clients and stores get that at once, and wait only if they need the store.

use std::time::Duration;

use base::{MonoTime, StoreId, runtime};
use pd::stores::UNKNOWN_ADDRESS;
use pd::{ClusterRequest, Handle, Liveness, Reply, StoreView};
use proto::metapb::{Store, StoreState};
use proto::pdpb::RequestHeader;
use tonic::Status;

use super::ask;

/// How long a lookup waits for a store. It is below the PD timeouts of TiKV's clients.
const WAIT_MAX: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(100);

/// Waits until the store `id`, or all stores, can be reported to the caller.
pub(super) async fn wait_for_addresses(handle: &Handle, header: Option<&RequestHeader>, id: Option<u64>) -> Result<(), Status> {
    if header.is_some_and(|header| header.caller_component == proto::CLIENT_COMPONENT) {
        return Ok(());
    }
    if let Some(id) = id
        && !matches!(ask(handle, ClusterRequest::Store(StoreId(id))).await, Ok(Reply::Store(view)) if lacks_address(&view))
    {
        return Ok(());
    }
    let deadline = MonoTime::now() + WAIT_MAX;
    // The caller's own request reports any error.
    while let Ok(Reply::Stores(views)) = ask(handle, ClusterRequest::AllStores).await
        && let Some(store) = awaited_store(&views, id)
    {
        if MonoTime::now() >= deadline {
            let reason = format!("store {store} has not started since the cluster was upgraded or moved to new addresses");
            return Err(Status::unavailable(reason));
        }
        runtime::sleep(PAUSE).await;
    }
    Ok(())
}

/// Fills in the address of a store that has none.
pub(super) fn to_wire(mut store: Store) -> Store {
    if store.address.is_empty() && store.state() != StoreState::Tombstone {
        UNKNOWN_ADDRESS.clone_into(&mut store.address);
    }
    store
}

/// Returns a store that is worth waiting for: PD does not consider it down yet, or no region could serve requests anyway.
fn awaited_store(views: &[StoreView], id: Option<u64>) -> Option<u64> {
    let is_serving = views
        .iter()
        .any(|view| !view.store.address.is_empty() && view.load.leaders > 0);
    let mut asked = views.iter().filter(|view| id.is_none_or(|id| id == view.store.id));
    let awaited = asked.find(|view| lacks_address(view) && (view.liveness == Liveness::Up || !is_serving));
    awaited.map(|view| view.store.id)
}

fn lacks_address(view: &StoreView) -> bool {
    view.store.address.is_empty() && view.store.state() != StoreState::Tombstone
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(id: u64, address: &str, liveness: Liveness, leaders: u64) -> StoreView {
        let mut view = StoreView {
            store: Store {
                id,
                address: address.to_owned(),
                ..Store::default()
            },
            stats: None,
            liveness,
            load: Default::default(),
        };
        view.load.leaders = leaders;
        view
    }

    #[test]
    fn clients_wait_for_a_store_unless_the_cluster_serves_without_it() {
        for (liveness, leaders, awaited) in [
            (Liveness::Up, 0, Some(2)),
            (Liveness::Up, 1, Some(2)),
            (Liveness::Disconnected, 0, Some(2)),
            (Liveness::Disconnected, 1, None),
        ] {
            let views = [view(1, "db-1:20160", Liveness::Up, leaders), view(2, "", liveness, 0)];
            assert_eq!([None, Some(2)].map(|id| awaited_store(&views, id)), [awaited; 2]);
            assert_eq!(awaited_store(&views, Some(1)), None);
        }
    }
}
