//! Finds the other stores that this one may talk to.
//!
//! A store of a release below the floor can still be running, if it was paused or cut off while the others were upgraded. It would
//! misread this release's messages. Its record in PD shows its release, until it registers again with a new binary.

use base::level::TooOld;
use base::{ClusterLevel, MonoTime, StoreId};
use proto::metapb::Store;

use super::PdLink;

/// Fails if `store` has registered with a release below the floor.
pub fn check_floor(store: &Store) -> Result<(), TooOld> {
    let level = ClusterLevel::from(pd::upgrade::store_level(store));
    level.check_floor(format_args!("store {} at {}", store.id, store.address))
}

/// Returns the address of a store, which may be cached, or why this store must not contact it. A rejection is never cached.
pub async fn address(link: &dyn PdLink, id: StoreId, deadline: MonoTime) -> Result<String, String> {
    let found = link.store(id, deadline).await;
    let found = found.map_err(|error| base::log::chain(&error).to_string())?;
    if let Err(error) = check_floor(&found) {
        link.forget_store(id);
        return Err(error.to_string());
    }
    Ok(found.address)
}
