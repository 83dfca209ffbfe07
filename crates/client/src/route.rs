//! The way of a request: region, store, answer; and again, with better knowledge, when a region error says so.

mod attempt;

use std::collections::VecDeque;
use std::sync::Arc;

use base::MonoTime;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use proto::{kvrpcpb, pdpb};
use tls::Dialer;

use crate::cache::{Region, RegionCache};
use crate::call::{Call, Seeds};
use crate::keys::{KeyForm, KeyRange, Mode};
use crate::pd::{Pd, no_leader_yet};
use crate::request::{Effect, Request};
use crate::retry::Cause;
use crate::scan::Pair;
use crate::store::{PD_PATIENCE, Stores};
use crate::{Api, ClientOptions, Error, Keyspace};

/// Regions that are asked for at once when a range is learned.
const REGIONS_AT_ONCE: usize = 1024;

/// What all handles of a client share.
pub(crate) struct Router {
    pub pd: Pd,
    pub form: KeyForm,
    pub options: Arc<ClientOptions>,
    pub jitter: Seeds,
    stores: Stores,
    cache: Mutex<RegionCache>,
    /// Held by who asks whether a region is led elsewhere by now, for all who wait for it.
    looking: tokio::sync::Mutex<()>,
}

impl Router {
    pub async fn connect(endpoints: &[impl AsRef<str>], options: ClientOptions, mode: Mode) -> Result<Router, Error> {
        let dialer = Dialer::new(options.tls.as_ref()).map_err(Error::Certificates)?;
        let pd = Pd::connect_by(dialer, endpoints, options.deadline).await?;
        let form = match &options.api {
            Api::V1 => KeyForm::V1(mode),
            Api::V2(Keyspace::Id(id)) => KeyForm::keyspace(mode, *id)?,
            Api::V2(Keyspace::Name(name)) => KeyForm::keyspace(mode, pd.keyspace_id(name).await?)?,
        };
        let options = Arc::new(options);
        let stores = Stores::new(pd.clone(), options.clone());
        Ok(Router {
            jitter: Seeds::new(MonoTime::now().0, pd.counters()),
            pd,
            form,
            options,
            stores,
            cache: Mutex::default(),
            looking: Default::default(),
        })
    }

    /// A call with the time of the options.
    pub fn begin(&self) -> Call {
        Call::begin(self.options.deadline, &self.jitter)
    }

    /// Region that holds a border key.
    pub async fn region(&self, call: &mut Call, border: &Bytes) -> Result<Arc<Region>, Error> {
        let known = self.cache.lock().find(border);
        self.jitter.counters.on_region(known.is_some());
        if let Some(region) = known {
            let region = self.sure(call, region).await;
            if region.contains(border) {
                return Ok(region);
            }
        }
        let told = Box::pin(self.pd.region_within(call, border.clone(), false)).await;
        self.learn(told.map_err(|error| call.failed(error))?)
    }

    /// The id of the region that holds a key, given in wire form, if it is known to be led by a store of Ferrite.
    pub fn region_on_ferrite(&self, key: &Bytes) -> Option<u64> {
        let border = self.form.border(key);
        let region = self.cache.lock().find(&border)?;
        self.stores.is_ferrite(region.store()).then_some(region.meta.id)
    }

    /// What the placement driver knows of a region that is in doubt; as it was if that does not say so soon.
    async fn sure(&self, call: &mut Call, known: Arc<Region>) -> Arc<Region> {
        if !known.is_in_doubt() {
            return known;
        }
        let patience = PD_PATIENCE.min(call.left() / 2);
        let told = tokio::time::timeout(patience, Box::pin(self.pd.region_within(call, known.start().clone(), false))).await;
        match told.map(|told| told.and_then(|told| self.learn(told))) {
            Ok(Ok(region)) => region,
            Ok(Err(_)) | Err(_) => {
                let mut cache = self.cache.lock();
                cache.believe(&known);
                cache.find(known.start()).unwrap_or(known)
            }
        }
    }

    /// Region that holds the last keys before `end`, a border key or empty for no bound.
    pub async fn region_before(&self, call: &mut Call, end: &Bytes) -> Result<Arc<Region>, Error> {
        let known = self.cache.lock().find_before(end);
        if let Some(region) = known {
            let region = self.sure(call, region).await;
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
            let told = Box::pin(self.pd.region_now(call, end, true)).await?;
            let before = told.map(|told| self.learn(told)).transpose()?;
            match before.filter(|before| before.reaches(end)) {
                Some(before) => return Ok(before),
                // What lies between may have been merged into the region that was known to begin there.
                None => self.cache.lock().forget(&holds_end),
            }
            call.pause(Cause::Stale, 0, no_leader_yet()).await?;
        }
    }

    /// PD has no question for the last region: begins far right and follows the ends.
    async fn last_region(&self, call: &mut Call) -> Result<Arc<Region>, Error> {
        let mut border = Bytes::from_static(&[0xff; 32]);
        loop {
            let region = self.region(call, &border).await?;
            if region.end().is_empty() {
                return Ok(region);
            }
            border = region.end().clone();
        }
    }

    /// Asks for the regions of a range, many at a time, and keeps those that have a leader. Returns how many.
    pub async fn warm_up(&self, call: &mut Call, range: KeyRange, regions_max: usize) -> Result<usize, Error> {
        let range = self.form.wire_range(range);
        let mut start = self.form.border(&range.start);
        let end = match range.end.is_empty() {
            true => range.end,
            false => self.form.border(&range.end),
        };
        let mut learned = 0;
        while learned < regions_max {
            let page = REGIONS_AT_ONCE.min(regions_max - learned);
            let told = self.pd.scan_regions_within(call, &start, &end, page).await?;
            let full = told.len() >= page;
            let last = told
                .last()
                .and_then(|told| told.region.as_ref())
                .map(|region| region.end_key.clone());
            for region in told.into_iter().filter(|told| told.leader.is_some()) {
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

    /// The region as it was told; the cache keeps it unless it knows newer ones.
    fn learn(&self, told: pdpb::Region) -> Result<Arc<Region>, Error> {
        let region = told.region.and_then(|meta| Region::new(meta, told.leader));
        let protocol = || Error::Protocol {
            address: self.pd.leader_url(),
            what: "a region has no peers".into(),
        };
        let region = Arc::new(region.ok_or_else(protocol)?);
        self.cache.lock().insert(region.clone());
        Ok(region)
    }

    /// Wire form of a region's border.
    pub fn wire_of_border(&self, border: &Bytes) -> Result<Bytes, Error> {
        let protocol = || Error::Protocol {
            address: self.pd.leader_url(),
            what: "a region boundary is not memcomparable-encoded: check that the cluster runs API V2".into(),
        };
        self.form.wire_of_border(border).ok_or_else(protocol)
    }

    /// The caller's form of pairs that were read.
    pub fn user_pairs(&self, pairs: impl IntoIterator<Item = kvrpcpb::KvPair>) -> Result<Vec<Pair>, Error> {
        let user = |pair: kvrpcpb::KvPair| match (pair.error, self.form.user(&pair.key)) {
            (None, Some(key)) => Ok((key, pair.value)),
            (Some(error), _) => Err(Error::Refused {
                message: format!("a pair could not be read: {}", error.abort),
            }),
            (None, None) => Err(Error::Protocol {
                address: self.pd.leader_url(),
                what: "a key belongs to another keyspace".into(),
            }),
        };
        pairs.into_iter().map(user).collect()
    }

    /// Serves a request about one key, given in wire form.
    pub async fn single<R: Request>(&self, call: &mut Call, key: &Bytes, request: R) -> Result<R::Answer, Error> {
        let border = self.form.border(key);
        loop {
            let region = self.region(call, &border).await?;
            if let Some(answer) = self.one_try(call, &region, request.clone()).await? {
                return Ok(answer);
            }
        }
    }

    /// Serves a request about many items, in parts by region and size, several at the same time. Answers come
    /// in no order, each with the items it is about.
    pub async fn many<I, R>(
        &self,
        call: &mut Call,
        items: Vec<I>,
        key: impl Fn(&I) -> (&Bytes, usize),
        make: impl Fn(&[I]) -> R,
    ) -> Result<Vec<(Vec<I>, R::Answer)>, Error>
    where
        R: Request,
    {
        let mut unsent = self.parts(call, items, &key).await?;
        // Mostly all lie in one region.
        while unsent.len() == 1
            && let Some((region, items)) = unsent.pop_front()
        {
            let request = make(&items);
            match self.one_try(call, &region, request).await? {
                Some(answer) => return Ok(vec![(items, answer)]),
                None => unsent = self.parts(call, items, &key).await?,
            }
        }
        Box::pin(self.several(call, unsent, key, make)).await
    }

    async fn several<I, R>(
        &self,
        call: &mut Call,
        parts: VecDeque<Part<I>>,
        key: impl Fn(&I) -> (&Bytes, usize),
        make: impl Fn(&[I]) -> R,
    ) -> Result<Vec<(Vec<I>, R::Answer)>, Error>
    where
        R: Request,
    {
        // Each with what became of its last try, if there was one.
        let mut unsent: VecDeque<(Part<I>, Option<Call>)> = parts.into_iter().map(|part| (part, None)).collect();
        let mut answers = Vec::new();
        let mut tries = FuturesUnordered::new();
        let mut is_write = false;
        loop {
            while tries.len() < PARTS_AT_ONCE
                && let Some(((region, items), tried)) = unsent.pop_front()
            {
                let mut part = tried.unwrap_or_else(|| call.part(&self.jitter));
                part.inherit(call);
                let request = make(&items);
                is_write = request.effect() == Effect::Write;
                tries.push(Box::pin(async move {
                    let answer = self.one_try(&mut part, &region, request).await;
                    (answer, part, items)
                }));
            }
            let Some((answer, mut part, items)) = tries.next().await else {
                return Ok(answers);
            };
            let parts = match answer {
                Ok(Some(answer)) => {
                    answers.push((items, answer));
                    continue;
                }
                // The region is not what it was: its items may now lie in several.
                Ok(None) => {
                    call.inherit(&part);
                    self.parts(&mut part, items, &key).await
                }
                Err(error) => Err(error),
            };
            match parts {
                Ok(parts) => unsent.extend(parts.into_iter().map(|again| (again, Some(part.part(&self.jitter))))),
                // Other parts are done, or may be.
                Err(error) if is_write && !(answers.is_empty() && tries.is_empty()) => {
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
        let mut items: Vec<(Bytes, I)> = items.into_iter().map(|item| (self.form.border(key(&item).0), item)).collect();
        items.sort_by(|a, b| a.0.cmp(&b.0));
        let mut parts: VecDeque<Part<I>> = VecDeque::new();
        let mut bytes = 0;
        for (border, item) in items {
            let size = key(&item).1;
            let fits = parts.back().is_some_and(|(region, part)| {
                region.contains(&border) && part.len() < PART_ITEMS_MAX && bytes + size <= PART_BYTES_MAX
            });
            if !fits {
                parts.push_back((self.region(call, &border).await?, Vec::new()));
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

/// Bounds of one request: well below the 4 MiB that gRPC servers take by default, and short for the store's queues.
pub(crate) const PART_BYTES_MAX: usize = 1 << 20;
pub(crate) const PART_ITEMS_MAX: usize = 1024;
/// Requests of one call that are under way at the same time; the rest wait their turn.
pub(crate) const PARTS_AT_ONCE: usize = 32;
