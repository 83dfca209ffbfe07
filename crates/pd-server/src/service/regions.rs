//! Looks regions up for one caller. A tenant gets them through its [`RegionMask`].

use std::sync::Arc;

use bytes::Bytes;
use net::tenants::{Caller, KeySet, Owner, RegionMask};
use pd::{ClusterRequest, Error, Handle, KeyRange, Lookup, RegionInfo, Reply};

use super::ask;
use super::rpc::mismatch;

pub(super) type Info = Arc<RegionInfo>;

/// The regions that a caller sees. They cover all keys.
#[derive(Clone)]
pub(super) struct Regions {
    handle: Handle,
    caller: Caller,
}

impl Regions {
    pub fn new(handle: &Handle, caller: Caller) -> Regions {
        let handle = handle.clone();
        Regions { handle, caller }
    }

    pub async fn find(&self, lookups: Vec<Lookup>) -> Result<Vec<Option<Info>>, Error> {
        let Some(tenant) = self.caller.tenant() else {
            return self.find_real(lookups).await;
        };
        let mut found = Vec::with_capacity(lookups.len());
        for lookup in lookups {
            found.push(self.find_masked(tenant.rights.regions(), lookup).await?);
        }
        Ok(found)
    }

    pub async fn scan(&self, ranges: Vec<KeyRange>, limit: Option<usize>, no_gaps: bool) -> Result<Vec<Info>, Error> {
        let Some(tenant) = self.caller.tenant() else {
            return self.scan_real(ranges, limit, no_gaps).await;
        };
        let mask = tenant.rights.regions();
        // Merging first bounds the work for overlapping ranges.
        let requested: KeySet = ranges.into_iter().collect();
        let real = requested
            .ranges()
            .iter()
            .flat_map(|range| mask.real_ranges(&range.start, &range.end));
        let real = real.collect::<KeySet>().ranges().to_vec();
        let found = if real.is_empty() {
            Vec::new()
        } else {
            self.scan_real(real, limit, no_gaps).await?
        };
        let mut found: Vec<Info> = found.iter().filter_map(|info| masked(mask, info)).collect();
        let is_complete = limit == Some(found.len()) || found.last().is_some_and(|last| last.region.end_key.is_empty());
        let last_owner = requested.ranges().last().and_then(|last| mask.last_owner(&last.end));
        if let Some(owner) = last_owner.filter(|_| !is_complete) {
            found.extend(self.find_owner(mask, owner).await?);
        }
        Ok(found)
    }

    async fn find_masked(&self, mask: &RegionMask, lookup: Lookup) -> Result<Option<Info>, Error> {
        match lookup {
            Lookup::Key(key) => self.find_owner(mask, mask.owner(&key)).await,
            Lookup::Previous(key) => match self.find_owner(mask, mask.owner(&key)).await? {
                Some(next) if !next.region.start_key.is_empty() => {
                    self.find_owner(mask, Owner::Below(next.region.start_key.clone())).await
                }
                _ => Ok(None),
            },
            Lookup::Id(_) => Ok(self.find_one(lookup).await?.and_then(|info| masked(mask, &info))),
        }
    }

    async fn find_owner(&self, mask: &RegionMask, owner: Owner) -> Result<Option<Info>, Error> {
        let found = match owner {
            Owner::Containing(key) => self.find_one(Lookup::Key(key)).await?,
            Owner::Below(key) => self.find_below(key).await?,
        };
        Ok(found.and_then(|info| masked(mask, &info)))
    }

    async fn find_below(&self, key: Bytes) -> Result<Option<Info>, Error> {
        let found = self
            .find_real(vec![Lookup::Key(key.clone()), Lookup::Previous(key.clone())])
            .await?;
        Ok(found.into_iter().flatten().find(|info| info.region.start_key < key))
    }

    async fn find_one(&self, lookup: Lookup) -> Result<Option<Info>, Error> {
        Ok(self.find_real(vec![lookup]).await?.pop().flatten())
    }

    async fn find_real(&self, lookups: Vec<Lookup>) -> Result<Vec<Option<Info>>, Error> {
        match ask(&self.handle, ClusterRequest::Regions(lookups)).await? {
            Reply::Regions(found) => Ok(found),
            other => mismatch(other),
        }
    }

    async fn scan_real(&self, ranges: Vec<KeyRange>, limit: Option<usize>, no_gaps: bool) -> Result<Vec<Info>, Error> {
        match ask(&self.handle, ClusterRequest::Scan { ranges, limit, no_gaps }).await? {
            Reply::Scanned(found) => Ok(found),
            other => mismatch(other),
        }
    }
}

fn masked(mask: &RegionMask, real: &Info) -> Option<Info> {
    let mut info = RegionInfo::clone(real);
    mask.apply(&mut info.region).then(|| Arc::new(info))
}
