//! The way of a request: region, store, answer; and again, with better knowledge, when a region error says so.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, StoreId};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use proto::{errorpb, kvrpcpb, metapb, pdpb};
use tls::Dialer;
use tonic::Status;
use tracing::Instrument as _;

use crate::cache::{Region, RegionCache, Step};
use crate::call::{Call, Seeds};
use crate::error::{is_refusal, was_not_sent};
use crate::keys::{KeyForm, KeyRange, Mode};
use crate::metrics::RequestOutcome;
use crate::pd::{Pd, no_leader_yet};
use crate::request::{Answer, Effect, Request};
use crate::retry::Cause;
use crate::scan::Pair;
use crate::store::{PD_PATIENCE, Store, Stores, is_removed};
use crate::{Api, ClientOptions, Error, Keyspace};

/// Who waits for an answer for so long looks whether the region has another leader by now. Less than an election takes.
const LOOK_AFTER: Duration = Duration::from_millis(700);
/// And looks again after as long as this.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// For one such look.
const LOOK_MAX: Duration = Duration::from_secs(2);
/// How a store's answer to a compare-and-swap begins that may or may not have been done. It has no other way to say so: clients repeat a
/// request after an error of the region.
const UNDETERMINED: &str = "result is undetermined";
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
            what: "a region without peers".into(),
        };
        let region = Arc::new(region.ok_or_else(protocol)?);
        self.cache.lock().insert(region.clone());
        Ok(region)
    }

    /// Wire form of a region's border.
    pub fn wire_of_border(&self, border: &Bytes) -> Result<Bytes, Error> {
        let protocol = || Error::Protocol {
            address: self.pd.leader_url(),
            what: "a region's border is not encoded: the cluster does not run API V2, or holds raw keys beside transactions"
                .into(),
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
                what: "a key of another keyspace".into(),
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

    /// One try on a region. `None` after a failure that is worth another try, once it is time for that.
    pub async fn one_try<R: Request>(
        &self,
        call: &mut Call,
        region: &Arc<Region>,
        mut request: R,
    ) -> Result<Option<R::Answer>, Error> {
        let mut wished = request.context_mut().take().unwrap_or_default();
        let (peer, is_away) = who_serves(call, region, &mut wished);
        let id = StoreId(peer.store_id);
        let store = match self.stores.get(call, id).await {
            Ok(store) => store,
            Err(error) if is_removed(&error) => {
                self.cache.lock().forget(region);
                call.pause(Cause::Stale, 0, error).await?;
                return Ok(None);
            }
            Err(error) => return Err(call.failed(error)),
        };
        if call.for_ferrite && !store.is_ferrite {
            // It may be another by the next call.
            self.stores.doubt(id, &store);
            return Err(Error::Refused {
                message: "only stores of Ferrite can remove a key by compare-and-swap".into(),
            });
        }
        // What has no time left is not sent: whether its answer still came would be chance.
        if call.left().is_zero() {
            return Err(call.over(None));
        }
        let (effect, is_stale) = (request.effect(), wished.stale_read);
        self.complete(&mut wished, call, region, peer);
        *request.context_mut() = Some(wished);
        let span = tracing::debug_span!(
            "request",
            command = R::COMMAND.name(),
            region_id = region.meta.id,
            store_id = id.0
        );
        if is_away {
            self.jitter.counters.on_read_away(is_stale);
        }
        let counted = self.jitter.counters.begin(R::COMMAND);
        // A copy that hangs must leave time for the leader.
        let patience = if is_away { call.left() / 2 } else { call.left() };
        let at_first = if is_away { patience } else { patience.min(LOOK_AFTER) };
        let began = MonoTime::now();
        let mut sent = pin!(store.send(request, call.take_broken()).instrument(span));
        let mut answer = tokio::time::timeout(at_first, &mut sent).await;
        if answer.is_err() && at_first < patience {
            let waiting = tokio::time::timeout(patience - at_first, self.wait_while_led(region, sent));
            answer = Box::pin(waiting).await;
        }
        if let Ok(Ok(_)) = answer {
            store.on_answer();
        }
        let answer = answer.map(|answer| answer.map(|mut answer| (answer.take_region_error(), answer)));
        counted.end(match &answer {
            Ok(Ok((Some(_), _))) => RequestOutcome::Region,
            Ok(Ok((None, answer))) if !answer.error().is_empty() => RequestOutcome::Refused,
            Ok(Ok((None, _))) => RequestOutcome::Ok,
            Ok(Err(status)) if is_refusal(status) => RequestOutcome::Refused,
            Ok(Err(_)) => RequestOutcome::Failed,
            Err(_) => RequestOutcome::Deadline,
        });
        match answer {
            Ok(Ok((Some(error), _))) => {
                // Stores change addresses, and the placement driver knows the new ones.
                if error.store_not_match.is_some() {
                    self.stores.doubt(id, &store);
                }
                Box::pin(self.on_region_error(call, region, &store, effect, &error))
                    .await
                    .map(|()| None)
            }
            Ok(Ok((None, answer))) if answer.error().is_empty() => Ok(Some(answer)),
            Ok(Ok((None, answer))) => {
                if effect == Effect::WriteOnce && answer.error().starts_with(UNDETERMINED) {
                    call.on_undetermined();
                }
                let message = answer.error().to_owned();
                Err(call.failed(Error::Refused { message }))
            }
            Ok(Err(status)) if is_away && !is_refusal(&status) => Box::pin(self.on_silent_copy(call, &store, Some(id), status))
                .await
                .map(|()| None),
            Err(_elapsed) if is_away => {
                let status = Status::deadline_exceeded("no answer in time");
                let doubted = store.is_silent(began).then_some(id);
                Box::pin(self.on_silent_copy(call, &store, doubted, status))
                    .await
                    .map(|()| None)
            }
            Ok(Err(status)) => Box::pin(self.on_rpc_error(call, region, &store, effect, status))
                .await
                .map(|()| None),
            Err(_elapsed) => {
                if store.is_silent(began) {
                    self.stores.doubt(id, &store);
                    // Who had more time has looked who leads.
                    if patience <= LOOK_AFTER {
                        self.cache.lock().try_next_peer(region);
                    }
                }
                if effect != Effect::Read {
                    call.on_undetermined();
                }
                Err(call.over(Some(Error::rpc(
                    &store.address,
                    Status::deadline_exceeded("no answer in time"),
                ))))
            }
        }
    }

    /// Waits on for an answer, but no longer than the region is led from the store that was asked. One that hangs or is cut off tells nobody;
    /// its regions have other leaders soon, of which the placement driver knows.
    async fn wait_while_led<A>(&self, asked: &Arc<Region>, answer: impl Future<Output = Result<A, Status>>) -> Result<A, Status> {
        let moved = async {
            let mut seen = self.look_again(asked).await;
            while seen.store() == asked.store() {
                tokio::time::sleep(LOOK_EVERY).await;
                seen = self.look_again(&seen).await;
            }
        };
        tokio::select! {
            answer = answer => answer,
            () = moved => Err(Status::unavailable("another store leads the region by now")),
        }
    }

    /// The region as the placement driver tells it now, or as another caller came to know it since it was `seen`.
    async fn look_again(&self, seen: &Arc<Region>) -> Arc<Region> {
        let _looking = self.looking.lock().await;
        let known = self.cache.lock().find(seen.start());
        if let Some(known) = known.filter(|known| !Arc::ptr_eq(known, seen)) {
            return known;
        }
        let mut call = Call::begin(LOOK_MAX, &self.jitter);
        let told = self.pd.region_within(&mut call, seen.start().clone(), false).await;
        let told = told.and_then(|told| self.learn(told));
        // Who cannot be told otherwise waits on.
        self.cache
            .lock()
            .find(seen.start())
            .or(told.ok())
            .unwrap_or_else(|| seen.clone())
    }

    /// A copy that was asked in the leader's place does not answer: what is known of the leader stays.
    async fn on_silent_copy(
        &self,
        call: &mut Call,
        store: &Arc<Store>,
        doubted: Option<StoreId>,
        status: Status,
    ) -> Result<(), Error> {
        if let Some(id) = doubted {
            self.stores.doubt(id, store);
        }
        call.on_broken();
        call.again(Error::rpc(&store.address, status)).await
    }

    /// Adds what a try says of itself to what its caller wished.
    fn complete(&self, context: &mut kvrpcpb::Context, call: &mut Call, region: &Region, peer: metapb::Peer) {
        context.region_id = region.meta.id;
        context.region_epoch = region.meta.region_epoch;
        context.peer = Some(peer);
        context.api_version = self.form.api_version().into();
        context.keyspace_id = self.form.keyspace_id();
        context.cluster_id = self.pd.cluster_id();
        context.max_execution_duration_ms = call.left().as_millis().max(1) as u64;
        context.is_retry_request = call.on_send();
    }

    async fn on_region_error(
        &self,
        call: &mut Call,
        region: &Region,
        store: &Store,
        effect: Effect,
        error: &errorpb::Error,
    ) -> Result<(), Error> {
        let mut step = self.cache.lock().on_error(region, error);
        let last = Error::Region {
            region: region.meta.id,
            message: describe(error),
        };
        // What was proposed under the old leader may still come through under the new; TiKV also says so of what came through in a raft snapshot.
        // Ferrite says it of writes that never will, and of those that met a full queue.
        if error.stale_command.is_some() && (effect == Effect::Commit || !store.is_ferrite) {
            step = Step::Undetermined;
        }
        match step {
            Step::Again => call.again(last).await,
            Step::Pause { cause, millis_min } => call.pause(cause, millis_min, last).await,
            Step::Undetermined => self.after_undetermined(call, effect, Cause::Stale, last).await,
            Step::Refuse => {
                let message = describe(error);
                Err(call.failed(Error::Refused { message }))
            }
        }
    }

    async fn on_rpc_error(
        &self,
        call: &mut Call,
        region: &Region,
        store: &Arc<Store>,
        effect: Effect,
        status: Status,
    ) -> Result<(), Error> {
        call.on_broken();
        let not_sent = was_not_sent(&status);
        let refused = is_refusal(&status);
        let last = Error::rpc(&store.address, status);
        if refused {
            return Err(call.failed(last));
        }
        self.cache.lock().try_next_peer(region);
        self.stores.doubt(region.store(), store);
        match not_sent || effect == Effect::Read {
            true => call.pause(Cause::Unreachable, 0, last).await,
            false => self.after_undetermined(call, effect, Cause::Unreachable, last).await,
        }
    }

    /// A write may have been done: goes on only where doing it twice is harmless and wanted.
    async fn after_undetermined(&self, call: &mut Call, effect: Effect, cause: Cause, last: Error) -> Result<(), Error> {
        let repeat = match effect {
            Effect::Read => return call.pause(cause, 0, last).await,
            Effect::Commit => true,
            Effect::Write => self.options.retry_undetermined,
            Effect::WriteOnce => false,
        };
        call.on_undetermined();
        match repeat {
            true => call.pause(cause, 0, last).await,
            false => Err(call.over(Some(last))),
        }
    }
}

/// Which peer is asked, and whether it stands in for the leader: any copy for the first try of a read that wants so, the leader for all
/// others, which then is a read as usual.
fn who_serves(call: &mut Call, region: &Region, wished: &mut kvrpcpb::Context) -> (metapb::Peer, bool) {
    if !(wished.replica_read || wished.stale_read) {
        return (region.peer, false);
    }
    let peers = &region.meta.peers;
    if !call.was_sent()
        && let Some(peer) = peers.get(call.draw(peers.len()))
    {
        return (*peer, true);
    }
    (wished.replica_read, wished.stale_read) = (false, false);
    (region.peer, false)
}

/// Items of one region.
type Part<I> = (Arc<Region>, Vec<I>);

/// Bounds of one request: well below the 4 MiB that gRPC servers take by default, and short for the store's queues.
pub(crate) const PART_BYTES_MAX: usize = 1 << 20;
pub(crate) const PART_ITEMS_MAX: usize = 1024;
/// Requests of one call that are under way at the same time; the rest wait their turn.
pub(crate) const PARTS_AT_ONCE: usize = 32;

/// A region error in words. Stores need not fill the text, so the kind is told.
fn describe(error: &errorpb::Error) -> String {
    let kinds = [
        (error.not_leader.is_some(), "not led by the store asked"),
        (error.region_not_found.is_some(), "not on the store asked"),
        (error.key_not_in_region.is_some(), "does not hold the key"),
        (error.epoch_not_match.is_some(), "has changed its range or its members"),
        (error.server_is_busy.is_some(), "the store is busy"),
        (
            error.stale_command.is_some(),
            "lost its leader while the request was under way",
        ),
        (error.store_not_match.is_some(), "another store answers at the address"),
        (
            error.raft_entry_too_large.is_some(),
            "the write is too large for one raft entry",
        ),
        (error.disk_full.is_some(), "the store's disk is full"),
        (
            error.undetermined_result.is_some(),
            "the store does not know whether the write was done",
        ),
    ];
    let kind = kinds.iter().find(|(is, _)| *is).map(|(_, words)| *words);
    match (kind, error.message.is_empty()) {
        (Some(kind), true) => kind.to_owned(),
        (Some(kind), false) => format!("{kind} ({})", error.message),
        (None, false) => error.message.clone(),
        (None, true) => "cannot serve the request now".to_owned(),
    }
}
