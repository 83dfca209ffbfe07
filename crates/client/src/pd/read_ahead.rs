//! [`ReadAhead`]: routes for jobs and commands that walk over many regions and send their own requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{KeyRange, MonoTime, StoreId, runtime};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use proto::pdpb;

use super::{Pd, is_led};
use crate::Error;

/// Nothing is kept for longer, because the callers do not report region errors.
const LIFETIME: Duration = Duration::from_secs(2);
const PAGE_REGIONS: usize = 256;
const PAGES_MAX: usize = 64;

/// Any waiter drives the request, so one that is not polled delays no other. A failure leaves the page empty.
type Page = Shared<BoxFuture<'static, Arc<[pdpb::Region]>>>;

/// Loads a region together with those that follow it, and keeps them briefly. Concurrent callers share the pages.
pub struct ReadAhead {
    pd: Pd,
    /// By their first boundary, with the time of their request.
    pages: Mutex<BTreeMap<Bytes, (MonoTime, Page)>>,
    addresses: Mutex<BTreeMap<StoreId, (MonoTime, String)>>,
}

impl ReadAhead {
    /// Starts without routes.
    pub fn new(pd: &Pd) -> ReadAhead {
        ReadAhead {
            pd: pd.clone(),
            pages: Mutex::default(),
            addresses: Mutex::default(),
        }
    }

    /// Like [`Pd::region`], but the result may be two seconds old. For a retry, ask PD or call [`ReadAhead::forget`].
    pub async fn region(&self, boundary: &Bytes) -> Result<pdpb::Region, Error> {
        let has_key = |found: &&pdpb::Region| {
            let region = found.region.as_ref();
            region.is_some_and(|region| KeyRange::new(&region.start_key, &region.end_key).contains(boundary))
        };
        let mut tried = None;
        // While this caller waits for one page, another may request a closer one.
        for may_share in [true, true, false] {
            let (start, page) = self.page(boundary, |start| may_share && tried.as_ref() != Some(start));
            match page.await.iter().find(has_key) {
                Some(found) if is_led(found) => return Ok(found.clone()),
                None if start != *boundary => tried = Some(start),
                Some(_) | None => break,
            }
        }
        self.pd.region(boundary.clone()).await
    }

    /// Returns the address of a store, which may be as old as a region.
    pub async fn address(&self, id: StoreId) -> Result<String, Error> {
        let (known, now) = (self.addresses.lock().get(&id).cloned(), runtime::now());
        if let Some((_, address)) = known.filter(|(at, _)| now.since(*at) < LIFETIME) {
            return Ok(address);
        }
        let address = self.pd.store(id).await?.0.address;
        self.addresses.lock().insert(id, (now, address.clone()));
        Ok(address)
    }

    /// Makes later calls ask PD again.
    pub fn forget(&self) {
        self.pages.lock().clear();
        self.addresses.lock().clear();
    }

    /// Returns the closest page at or before `boundary` if it `may_help`, and otherwise a new one that starts there.
    fn page(&self, boundary: &Bytes, may_help: impl Fn(&Bytes) -> bool) -> (Bytes, Page) {
        let (mut pages, now) = (self.pages.lock(), runtime::now());
        pages.retain(|_, (at, _)| now.since(*at) < LIFETIME);
        let closest = pages.range::<Bytes, _>(..=boundary).next_back();
        if let Some((start, (_, page))) = closest.filter(|(start, _)| may_help(start)) {
            return (start.clone(), page.clone());
        }
        if pages.len() >= PAGES_MAX {
            pages.pop_first();
        }
        let (pd, start) = (self.pd.clone(), boundary.clone());
        let load = async move {
            let found = runtime::timeout(LIFETIME, pd.scan_regions(start, Bytes::new(), PAGE_REGIONS)).await;
            Arc::from(found.ok().and_then(Result::ok).unwrap_or_default())
        };
        let page = load.boxed().shared();
        pages.insert(boundary.clone(), (now, page.clone()));
        (boundary.clone(), page)
    }
}
