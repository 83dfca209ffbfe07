//! Routing for watches, whose registrations outlive a call.

use std::sync::Arc;

use base::StoreId;
use proto::errorpb;

use super::Router;
use super::attempt::describe;
use crate::Error;
use crate::cache::Region;
use crate::call::Call;
use crate::keys::KeyRange;
use crate::store::{Store, is_removed};

impl Router {
    /// Returns the first region of a wire range and its leader's store. Returns `None` if that store cannot be contacted.
    pub async fn locate(&self, call: &mut Call, range: &KeyRange) -> Result<Option<(Arc<Region>, Arc<Store>)>, Error> {
        // A watch locates each of its regions again when their routes go stale, so the lookup continues beyond `range`.
        let boundaries = KeyRange::from(self.form.boundary(&range.start)..);
        let region = self.first_region(call, &boundaries).await?;
        match self.stores.get(call, region.store()).await {
            Ok(Some(store)) => return Ok(Some((region, store))),
            Ok(None) => self.cache.lock().try_next_peer(&region),
            Err(error) if is_removed(&error) => self.cache.lock().forget(&region),
            Err(error) => return Err(error),
        }
        Ok(None)
    }

    /// Updates the cache after a store ended a registration, and returns the error.
    pub fn on_feed_error(&self, region: &Region, error: &errorpb::Error) -> Error {
        self.cache.lock().on_error(region, error);
        Error::Region {
            region: region.meta.id,
            message: describe(error),
        }
    }

    /// Returns true if PD reports a leader on another store. An isolated store may not notice that it was replaced.
    pub async fn has_leader_moved(&self, region: &Region) -> bool {
        let reply = self.pd.region_within(&mut self.begin(), region.start().clone(), false).await;
        let current = reply.ok().filter(|reply| reply.leader.is_some());
        let current = current.and_then(|reply| self.learn(reply).ok());
        current.is_some_and(|current| current.store() != region.store())
    }

    /// Updates the caches after the stream to a store broke.
    pub fn on_feed_broken(&self, id: StoreId, store: &Arc<Store>, regions: impl Iterator<Item = Arc<Region>>) {
        self.stores.mark_stale(id, store);
        let mut cache = self.cache.lock();
        regions.for_each(|region| cache.try_next_peer(&region));
    }
}
