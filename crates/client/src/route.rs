//! Routes requests to regions and stores. A region error updates the cache and causes a retry.

mod attempt;
mod feed;
mod lookup;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use base::{RegionId, Ts, WallTime, runtime};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use proto::{kvrpcpb, pdpb};
use tls::Dialer;

use self::lookup::REGIONS_AHEAD;
use crate::cache::{Region, RegionCache};
use crate::call::{Call, Seeds};
use crate::keys::{KeyForm, KeyRange, Mode, Pair};
use crate::pd::{Pd, no_leader_yet};
use crate::request::{Effect, Request};
use crate::retry::Cause;
use crate::store::{PD_REFRESH_TIMEOUT, Stores};
use crate::{Api, ClientOptions, Error, Keyspace};

/// The number of regions in one response from PD.
const REGIONS_AT_ONCE: usize = 1024;

/// The routing state shared by all clones of a client.
pub(crate) struct Router {
    pub pd: Pd,
    pub form: KeyForm,
    pub options: Arc<ClientOptions>,
    pub jitter: Seeds,
    /// Sent with every request. Zero is none.
    pub fence_token: AtomicU64,
    /// Marks every request as a read of a recovery point.
    pub reads_recovery_points: AtomicBool,
    pub is_background: AtomicBool,
    stores: Stores,
    cache: Mutex<RegionCache>,
    /// Held while asking PD for a region's new leader, so that waiting requests share the result.
    looking: tokio::sync::Mutex<()>,
    /// The regions whose requests wait for `looking`. Its next holder asks for all of them.
    overdue: Mutex<BTreeMap<RegionId, Arc<Region>>>,
}

impl Router {
    pub async fn connect(endpoints: &[impl AsRef<str>], options: ClientOptions, mode: Mode) -> Result<Router, Error> {
        let dialer = Dialer::new(options.tls.as_ref()).map_err(Error::Certificates)?;
        Router::connect_with(dialer, endpoints, options, mode).await
    }

    pub async fn connect_with(
        dialer: Dialer,
        endpoints: &[impl AsRef<str>],
        options: ClientOptions,
        mode: Mode,
    ) -> Result<Router, Error> {
        let pd = Pd::connect_with(dialer, endpoints, options.deadline).await?;
        let form = match &options.api {
            Api::V1 => KeyForm::V1(mode),
            Api::V2(Keyspace::Id(id)) => KeyForm::keyspace(mode, *id)?,
            Api::V2(Keyspace::Name(name)) => KeyForm::keyspace(mode, pd.keyspace_id(name).await?)?,
        };
        let options = Arc::new(options);
        let stores = Stores::new(pd.clone(), options.clone());
        Ok(Router {
            jitter: Seeds::new(runtime::now().0, pd.counters()),
            pd,
            form,
            options,
            fence_token: AtomicU64::new(0),
            reads_recovery_points: AtomicBool::new(false),
            is_background: AtomicBool::new(false),
            stores,
            cache: Mutex::default(),
            looking: Default::default(),
            overdue: Mutex::default(),
        })
    }

    /// Returns the recovery point of a range of user keys, and its time unless the keys are a primary.
    pub async fn recovery_point(&self, call: &mut Call, raw: bool, range: KeyRange) -> Result<(Ts, Option<WallTime>), Error> {
        let boundaries = self.form.boundaries(&self.form.wire_range(range));
        self.pd.recovery_point(call, raw, boundaries).await
    }

    /// Starts a call with the default deadline.
    pub fn begin(&self) -> Call {
        Call::begin(self.options.deadline, &self.jitter)
    }

    /// Returns the region that contains `boundary`, a key encoded as a region boundary.
    pub async fn region(&self, call: &mut Call, boundary: &Bytes) -> Result<Arc<Region>, Error> {
        let known = self.cache.lock().find(boundary);
        self.jitter.counters.on_region(known.is_some());
        if let Some(region) = known {
            let region = self.refresh_if_in_doubt(call, region).await;
            if region.contains(boundary) {
                return Ok(region);
            }
        }
        let reply = Box::pin(self.pd.region_within(call, boundary.clone(), false)).await;
        self.learn(reply.map_err(|error| call.failed(error))?)
    }

    /// Returns the ID of the region that contains a wire key, if its cached leader is a Ferrite store.
    pub fn region_on_ferrite(&self, key: &Bytes) -> Option<u64> {
        let boundary = self.form.boundary(key);
        let region = self.cache.lock().find(&boundary)?;
        self.stores.is_ferrite(region.store()).then_some(region.meta.id)
    }

    /// Reloads a region from PD if all its replicas have failed. Keeps the cached entry if PD does not respond in time.
    async fn refresh_if_in_doubt(&self, call: &mut Call, known: Arc<Region>) -> Arc<Region> {
        if !known.is_in_doubt() {
            return known;
        }
        let timeout = PD_REFRESH_TIMEOUT.min(call.left() / 2);
        let reply = runtime::timeout(timeout, Box::pin(self.pd.region_within(call, known.start().clone(), false))).await;
        match reply.map(|reply| reply.and_then(|reply| self.learn(reply))) {
            Ok(Ok(region)) => region,
            Ok(Err(_)) | Err(_) => {
                let mut cache = self.cache.lock();
                cache.believe(&known);
                cache.find(known.start()).unwrap_or(known)
            }
        }
    }

    /// Returns the region that contains the last keys before the boundary `end`. An empty `end` is unbounded.
    pub async fn region_before(&self, call: &mut Call, end: &Bytes) -> Result<Arc<Region>, Error> {
        let known = self.cache.lock().find_before(end);
        if let Some(region) = known {
            let region = self.refresh_if_in_doubt(call, region).await;
            if region.reaches(end) {
                return Ok(region);
            }
        }
        if end.is_empty() {
            return self.last_region(call).await;
        }
        loop {
            let holds_end = self.region(call, end).await?;
            if holds_end.start() < end {
                return Ok(holds_end);
            }
            let reply = Box::pin(self.pd.region_now(call, end, true)).await?;
            let before = reply.map(|reply| self.learn(reply)).transpose()?;
            match before.filter(|before| before.reaches(end)) {
                Some(before) => return Ok(before),
                // The regions in between may have been merged into the cached one.
                None => self.cache.lock().forget(&holds_end),
            }
            call.pause(Cause::Stale, 0, no_leader_yet()).await?;
        }
    }

    /// Returns the last region. PD has no request for it, so this starts at a high key and follows the end keys.
    async fn last_region(&self, call: &mut Call) -> Result<Arc<Region>, Error> {
        let mut boundary = Bytes::from_static(&[0xff; 32]);
        loop {
            let region = self.region(call, &boundary).await?;
            if region.end().is_empty() {
                return Ok(region);
            }
            boundary = region.end().clone();
        }
    }

    /// Loads the regions of a range in pages, caches those that have a leader, and returns their number.
    pub async fn warm_up(&self, call: &mut Call, range: KeyRange, regions_max: usize) -> Result<usize, Error> {
        let KeyRange { mut start, end } = self.form.boundaries(&self.form.wire_range(range));
        let mut learned = 0;
        while learned < regions_max {
            let page = REGIONS_AT_ONCE.min(regions_max - learned);
            let reply = self.pd.scan_page(call, &start, &end, page).await?;
            let (full, reply) = (reply.ferrite_has_more || reply.regions.len() >= page, reply.regions);
            let last = reply
                .last()
                .and_then(|reply| reply.region.as_ref())
                .map(|region| region.end_key.clone());
            for region in reply.into_iter().filter(|reply| reply.leader.is_some()) {
                self.learn(region)?;
                learned += 1;
            }
            match last {
                Some(last) if full && !last.is_empty() => start = last,
                _ => break,
            }
        }
        Ok(learned)
    }

    /// Converts a region from PD, and caches it unless the cache has a newer one.
    fn learn(&self, reply: pdpb::Region) -> Result<Arc<Region>, Error> {
        let region = reply.region.and_then(|meta| Region::new(meta, reply.leader));
        let protocol = || Error::Protocol {
            address: self.pd.leader_url(),
            what: "a region has no peers".into(),
        };
        let region = Arc::new(region.ok_or_else(protocol)?);
        self.cache.lock().insert(region.clone());
        Ok(region)
    }

    /// Decodes a region boundary to a wire key.
    pub fn wire_of_boundary(&self, boundary: &Bytes) -> Result<Bytes, Error> {
        let protocol = || Error::Protocol {
            address: self.pd.leader_url(),
            what: "a region boundary is not memcomparable-encoded: check that the cluster runs API V2".into(),
        };
        self.form.wire_of_boundary(boundary).ok_or_else(protocol)
    }

    /// Converts the pairs of a response to user keys.
    pub fn user_pairs(&self, pairs: impl IntoIterator<Item = kvrpcpb::KvPair>) -> Result<Vec<Pair>, Error> {
        let user = |pair: kvrpcpb::KvPair| match (pair.error, self.form.user(&pair.key)) {
            (None, Some(key)) => Ok((key, pair.value)),
            (Some(error), _) => Err(Error::from_store(&format!("a pair could not be read: {}", error.abort))),
            (None, None) => Err(Error::Protocol {
                address: self.pd.leader_url(),
                what: "a key belongs to another keyspace".into(),
            }),
        };
        pairs.into_iter().map(user).collect()
    }

    /// Executes a request for one wire key.
    pub async fn single<R: Request>(&self, call: &mut Call, key: &Bytes, request: R) -> Result<R::Response, Error> {
        let boundary = self.form.boundary(key);
        loop {
            let region = self.region(call, &boundary).await?;
            if let Some(response) = self.one_try(call, &region, request.clone()).await? {
                return Ok(response);
            }
        }
    }

    /// Splits `items` by region and size, and executes the requests concurrently. Returns each response with its items, in any
    /// order.
    pub async fn many<I, R>(
        &self,
        call: &mut Call,
        items: Vec<I>,
        key: impl Fn(&I) -> (&Bytes, usize),
        make: impl Fn(&[I]) -> R,
    ) -> Result<Vec<(Vec<I>, R::Response)>, Error>
    where
        R: Request,
    {
        let mut unsent = self.parts(call, items, &key).await?;
        // Fast path: all items are in one region.
        while unsent.len() == 1
            && let Some((region, items)) = unsent.pop_front()
        {
            let request = make(&items);
            match self.one_try(call, &region, request).await? {
                Some(response) => return Ok(vec![(items, response)]),
                None => unsent = self.parts(call, items, &key).await?,
            }
        }
        Box::pin(self.execute_concurrently(call, unsent, key, make)).await
    }

    async fn execute_concurrently<I, R>(
        &self,
        call: &mut Call,
        parts: VecDeque<Part<I>>,
        key: impl Fn(&I) -> (&Bytes, usize),
        make: impl Fn(&[I]) -> R,
    ) -> Result<Vec<(Vec<I>, R::Response)>, Error>
    where
        R: Request,
    {
        // A part that is retried keeps the state of its last attempt.
        let mut unsent: VecDeque<(Part<I>, Option<Call>)> = parts.into_iter().map(|part| (part, None)).collect();
        let mut responses = Vec::new();
        let mut tries = FuturesUnordered::new();
        let mut in_flight: Vec<Arc<Region>> = Vec::new();
        let mut is_write = false;
        loop {
            while tries.len() < PARTS_AT_ONCE
                && let Some(((region, items), tried)) = unsent.pop_front()
            {
                // The route may have been reloaded while the part waited.
                let covers = |new: &Arc<Region>| new.reaches(region.end());
                let region = self.usable(region.start()).filter(covers).unwrap_or(region);
                in_flight.push(region.clone());
                let mut part = tried.unwrap_or_else(|| call.part(&self.jitter));
                part.inherit(call);
                let request = make(&items);
                is_write = request.effect() == Effect::Write;
                tries.push(Box::pin(async move {
                    let response = self.one_try(&mut part, &region, request).await;
                    (response, part, region, items)
                }));
            }
            let Some((response, mut part, region, items)) = tries.next().await else {
                return Ok(responses);
            };
            let at = in_flight.iter().position(|other| Arc::ptr_eq(other, &region));
            in_flight.swap_remove(at.expect("each attempt has an entry"));
            let parts = match response {
                Ok(Some(response)) => {
                    call.share_progress(&part);
                    if !unsent.is_empty() {
                        call.on_progress();
                    }
                    responses.push((items, response));
                    continue;
                }
                // The region has changed, so its items may now span several regions.
                Ok(None) => {
                    call.inherit(&part);
                    if items
                        .iter()
                        .any(|item| self.usable(&self.form.boundary(key(item).0)).is_none())
                    {
                        let mut unfinished = [&in_flight[..], &[region]].concat();
                        unfinished.extend(unsent.iter().take(REGIONS_AHEAD).map(|((region, _), _)| region.clone()));
                        self.refresh(&part, unfinished).await;
                    }
                    self.parts(&mut part, items, &key).await
                }
                Err(error) => Err(error),
            };
            match parts {
                Ok(parts) => unsent.extend(parts.into_iter().map(|again| (again, Some(part.part(&self.jitter))))),
                // Other parts may have been applied.
                Err(error) if is_write && !(responses.is_empty() && tries.is_empty()) => {
                    call.on_undetermined();
                    return Err(call.failed(error));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Splits items by the region of their keys, and further where a part would be too long for one request.
    async fn parts<I>(
        &self,
        call: &mut Call,
        items: Vec<I>,
        key: &impl Fn(&I) -> (&Bytes, usize),
    ) -> Result<VecDeque<Part<I>>, Error> {
        let mut items: Vec<(Bytes, I)> = items
            .into_iter()
            .map(|item| (self.form.boundary(key(&item).0), item))
            .collect();
        items.sort_by(|a, b| a.0.cmp(&b.0));
        let mut parts: VecDeque<Part<I>> = VecDeque::new();
        let mut bytes = 0;
        let (mut items, mut is_loaded) = (items.into_iter(), false);
        while let Some((boundary, item)) = items.next() {
            let size = key(&item).1;
            let fits = parts.back().is_some_and(|(region, part)| {
                region.contains(&boundary) && part.len() < PART_ITEMS_MAX && bytes + size <= PART_BYTES_MAX
            });
            if !fits {
                if !is_loaded && items.len() > 0 && self.usable(&boundary).is_none() {
                    let mut rest = vec![boundary.clone()];
                    rest.extend(items.as_slice().iter().map(|(boundary, _)| boundary.clone()));
                    self.load(call, rest).await?;
                    is_loaded = true;
                }
                parts.push_back((self.region(call, &boundary).await?, Vec::new()));
                bytes = 0;
            }
            bytes += size;
            parts.back_mut().expect("one was just put there").1.push(item);
        }
        Ok(parts)
    }
}

/// Items of one region.
type Part<I> = (Arc<Region>, Vec<I>);

/// The limits of one request. They are well below gRPC's default of 4 MiB, and keep the stores' queues moving.
pub(crate) const PART_BYTES_MAX: usize = 1 << 20;
pub(crate) const PART_ITEMS_MAX: usize = 1024;
/// The maximum number of concurrent requests of one call.
pub(crate) const PARTS_AT_ONCE: usize = 32;
