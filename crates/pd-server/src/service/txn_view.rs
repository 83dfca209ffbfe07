//! Shows TiKV's transactional clients region boundaries that they can decode.
//!
//! On API V1, raw and transactional keys share regions. A split among raw keys may need a boundary that is not a memcomparable
//! key: none exists between `user:00001` and `user:00002`. TiKV's transactional clients fail on such a boundary. PD therefore
//! gives them a *view*, in which each boundary is rounded up to the next memcomparable key, and regions that become empty are
//! left out. Every transactional key is in the same region in the view as in reality.
//!
//! ```text
//! real   [.. user:00100)  [user:00100 .. user:00200)  [user:00200 ..)
//! view   [.. "user:000")  left out                    ["user:000" ..)      "..." is memcomparable
//! ```
//!
//! A raw client must not scan by the view, or it would skip the second region. Requests do not state the kind of client, so PD
//! infers it: a transactional client looks up only memcomparable keys. A raw client can do so too, when it continues a scan at
//! such a boundary. Two things protect it:
//!
//! - PD remembers that a connection has looked up a raw key ([`Client`]).
//! - The voters of an altered region have the role [`proto::TXN_VIEW_ROLE`], which clients copy into their requests. A store
//!   rejects a raw range operation with that role, and returns the real region.
//!
//! Ferrite's clients and stores handle every boundary, and always get the real regions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::codec;
use bytes::Bytes;
use net::listen::ConnectionState;
use pd::{Error, KeyRange, Lookup, RegionInfo};
use proto::metapb::PeerRole;
use proto::pdpb::RequestHeader;
use tonic::Request as Call;

use super::regions::{Info, Regions};

/// What the calls on one connection have revealed about its client.
#[derive(Default)]
pub(super) struct Client {
    has_raw_keys: AtomicBool,
    /// Raw clients never request timestamps. A connection that serves both kinds is judged by each request's key.
    has_timestamps: AtomicBool,
}

impl Client {
    pub fn of<T>(call: &Call<T>) -> Arc<Client> {
        let connection = call.extensions().get::<ConnectionState>();
        connection.map(ConnectionState::get).unwrap_or_default()
    }

    pub fn on_timestamp_request(&self) {
        self.has_timestamps.store(true, Ordering::Relaxed);
    }

    /// Returns true if a request for `key` gets the view.
    fn needs_view_of_key(&self, key: &[u8]) -> bool {
        if !codec::is_encoded(key) {
            self.has_raw_keys.store(true, Ordering::Relaxed);
            return false;
        }
        self.has_timestamps.load(Ordering::Relaxed) || !self.has_raw_keys.load(Ordering::Relaxed)
    }

    fn needs_view(&self, lookup: &Lookup) -> bool {
        match lookup {
            Lookup::Key(key) | Lookup::Previous(key) => self.needs_view_of_key(key),
            Lookup::Id(_) => self.has_timestamps.load(Ordering::Relaxed) && !self.has_raw_keys.load(Ordering::Relaxed),
        }
    }

    /// Looks regions up, in the form that this caller needs.
    pub async fn find(
        &self,
        regions: &Regions,
        header: Option<&RequestHeader>,
        lookups: Vec<Lookup>,
    ) -> Result<Vec<Option<Info>>, Error> {
        let mut found = regions.find(lookups.clone()).await?;
        if is_from_ferrite(header) {
            return Ok(found);
        }
        for (lookup, found) in lookups.iter().zip(&mut found) {
            let needs_view = self.needs_view(lookup);
            let Some(real) = found.as_ref().filter(|_| needs_view) else {
                continue;
            };
            *found = match (view(real), lookup) {
                (Some(view), _) => Some(view),
                (None, Lookup::Previous(_)) => last_view_before(regions, rounded(&real.region.end_key)).await?,
                (None, Lookup::Key(_) | Lookup::Id(_)) => continue,
            };
        }
        Ok(found)
    }

    /// Lists the regions of `ranges`, in the form that this caller needs.
    pub async fn scan(
        &self,
        regions: &Regions,
        header: Option<&RequestHeader>,
        ranges: Vec<KeyRange>,
        limit: Option<usize>,
        no_gaps: bool,
    ) -> Result<Vec<Info>, Error> {
        // Tools list all regions from the empty key, so it reveals nothing here.
        let keys = || {
            let bounds = ranges.iter().flat_map(|range| [&range.start, &range.end]);
            bounds.filter(|key| !key.is_empty())
        };
        let needs_view = !is_from_ferrite(header) && keys().count() > 0 && keys().all(|key| self.needs_view_of_key(key));
        if needs_view {
            scan_views(regions, ranges, limit.unwrap_or(usize::MAX), no_gaps).await
        } else {
            regions.scan(ranges, limit, no_gaps).await
        }
    }
}

fn is_from_ferrite(header: Option<&RequestHeader>) -> bool {
    header.is_some_and(|header| header.caller_component == proto::CLIENT_COMPONENT)
}

fn rounded(boundary: &Bytes) -> Bytes {
    codec::round_up_boundary(boundary).map_or_else(|| boundary.clone(), Bytes::from)
}

/// Returns the view of a region, or `None` if the region can hold no transactional key.
fn view(real: &Info) -> Option<Info> {
    let (start, end) = (rounded(&real.region.start_key), rounded(&real.region.end_key));
    if start == real.region.start_key && end == real.region.end_key {
        return Some(real.clone());
    }
    // Clients would decode an end of `MIN_ENCODED` as the empty key, which means no end.
    if !end.is_empty() && (start == end || *end == codec::MIN_ENCODED) {
        return None;
    }
    let mut view = RegionInfo::clone(real);
    (view.region.start_key, view.region.end_key) = (start, end);
    let peers = view.region.peers.iter_mut().chain([&mut view.leader]);
    for peer in peers.filter(|peer| peer.id != 0 && peer.role() != PeerRole::Learner) {
        peer.role = proto::TXN_VIEW_ROLE;
    }
    Some(Arc::new(view))
}

/// Fills the page although regions are left out, because clients take a short page for the last one.
async fn scan_views(regions: &Regions, mut ranges: Vec<KeyRange>, limit: usize, no_gaps: bool) -> Result<Vec<Info>, Error> {
    let mut views = Vec::new();
    while views.len() < limit && !ranges.is_empty() {
        let missing = limit - views.len();
        let page = regions.scan(ranges.clone(), Some(missing), no_gaps).await?;
        // Rounding can move a region's start to the end of a range, and thereby out of it.
        let is_requested = |view: &Info| {
            let next = ranges.partition_point(|range| !range.end.is_empty() && range.end <= view.region.start_key);
            let end = &view.region.end_key;
            ranges.get(next).is_some_and(|range| end.is_empty() || range.start < *end)
        };
        views.extend(page.iter().filter_map(view).filter(is_requested));
        // The next page starts behind the whole run of raw regions, however long it is.
        let next = page.last().map(|last| rounded(&last.region.end_key)).unwrap_or_default();
        if page.len() < missing || next.is_empty() {
            break;
        }
        ranges.retain(|range| range.end.is_empty() || range.end > next);
        if let Some(first) = ranges.first_mut().filter(|first| first.start < next) {
            first.start = next;
        }
    }
    Ok(views)
}

/// Returns the view that ends at `end`. It starts from a key slightly below, to avoid a walk over all raw regions in between.
async fn last_view_before(regions: &Regions, end: Bytes) -> Result<Option<Info>, Error> {
    let Some(below) = key_slightly_below(codec::first_key_from(&end)) else {
        return Ok(None);
    };
    let mut key = Bytes::from(codec::encode_bytes(&below));
    loop {
        let real = regions.find(vec![Lookup::Key(key)]).await?.pop().flatten();
        match real.as_ref().and_then(view) {
            Some(view) if !view.region.end_key.is_empty() && view.region.end_key < end => key = view.region.end_key.clone(),
            last => return Ok(last),
        }
    }
}

/// Most byte strings have no immediate predecessor. Returns `None` for the empty key.
fn key_slightly_below(mut key: Vec<u8>) -> Option<Vec<u8>> {
    if let Some(lower) = key.pop()?.checked_sub(1) {
        key.push(lower);
        key.extend([0xff; 8]);
    }
    Some(key)
}

#[cfg(test)]
mod tests {
    use proto::metapb::Region;
    use test_pd::{TestPd, region, store};

    use super::*;

    /// Regions 1 to 9. Transactional keys fit into 2, 3, 6, 7 and 9.
    const BOUNDARIES: [&[u8]; 10] = [
        b"",
        b"\0\0",
        b"m\0\0\0\0\0\0\0\xf8",
        b"session:00100",
        b"session:00200",
        b"session:00300",
        b"session:\xff\0\0\0\0\0\0\0\0\xf7\0",
        b"user:00100",
        b"user:00101",
        b"",
    ];

    async fn start() -> TestPd {
        let pd = TestPd::start().await;
        let regions = (1..)
            .zip(BOUNDARIES.windows(2))
            .map(|(id, pair)| region(id, pair[0], pair[1], 1));
        let (store, regions) = (store(1), regions.collect());
        let bootstrap = pd::Request::Bootstrap { store, regions };
        crate::service::ask(pd.pd.handle(), bootstrap)
            .await
            .expect("the regions cover all keys");
        pd
    }

    fn regions(pd: &TestPd) -> Regions {
        Regions::new(pd.pd.handle(), Default::default())
    }

    fn encoded(key: &[u8]) -> Bytes {
        codec::encode_bytes(key).into()
    }

    async fn look_up(pd: &TestPd, caller: &Client, lookup: Lookup) -> Option<Region> {
        let mut found = caller.find(&regions(pd), None, vec![lookup]).await.expect("PD leads");
        found.pop().flatten().map(|info| info.region.clone())
    }

    async fn list(pd: &TestPd, start: Bytes, end: Bytes, limit: Option<usize>) -> Vec<Region> {
        let (caller, ranges) = (Client::default(), vec![KeyRange { start, end }]);
        let found = caller.scan(&regions(pd), None, ranges, limit, true).await.expect("no gaps");
        found.iter().map(|info| info.region.clone()).collect()
    }

    #[tokio::test]
    async fn every_way_of_walking_finds_the_same_decodable_regions() {
        let (pd, caller) = (start().await, Client::default());
        let all = list(&pd, encoded(b""), Bytes::new(), None).await;
        assert_eq!(all.iter().map(|region| region.id).collect::<Vec<_>>(), [2, 3, 6, 7, 9]);
        for (at, view) in all.iter().enumerate() {
            assert!(codec::is_encoded(&view.start_key), "{view:?}");
            assert_eq!(
                view.end_key,
                all.get(at + 1).map(|next| next.start_key.clone()).unwrap_or_default()
            );
            assert_eq!(view.peers[0].role, proto::TXN_VIEW_ROLE);
            let key = view.start_key.clone();
            assert_eq!(look_up(&pd, &caller, Lookup::Key(key.clone())).await.as_ref(), Some(view));
            assert_eq!(
                look_up(&pd, &caller, Lookup::Previous(key.clone())).await.as_ref(),
                all[..at].last()
            );
            assert_eq!(list(&pd, key.clone(), view.end_key.clone(), None).await, all[at..=at]);
            for limit in 1..=all.len() {
                let page = list(&pd, key.clone(), Bytes::new(), Some(limit)).await;
                assert_eq!(page, all[at..all.len().min(at + limit)], "{limit} from {at}");
            }
        }
    }

    #[tokio::test]
    async fn raw_clients_and_ferrite_get_the_real_regions() {
        let pd = start().await;
        assert_eq!(list(&pd, Bytes::new(), Bytes::new(), None).await.len(), 9);
        assert_eq!(list(&pd, "a".into(), Bytes::new(), None).await.len(), 8);
        let (boundary, real) = (Lookup::Key(encoded(b"m")), region(3, BOUNDARIES[2], BOUNDARIES[3], 1));

        let raw = Client::default();
        look_up(&pd, &raw, Lookup::Key("a".into())).await;
        assert_eq!(look_up(&pd, &raw, boundary.clone()).await.as_ref(), Some(&real));
        raw.on_timestamp_request();
        assert_ne!(look_up(&pd, &raw, boundary.clone()).await.as_ref(), Some(&real));

        let header = RequestHeader {
            caller_component: proto::CLIENT_COMPONENT.to_owned(),
            ..RequestHeader::default()
        };
        let found = raw.find(&regions(&pd), Some(&header), vec![boundary]).await;
        assert_eq!(found.expect("PD leads")[0].as_ref().map(|info| &info.region), Some(&real));
    }
}
