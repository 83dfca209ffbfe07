//! `region --compare`: checks that the replicas of each region have the same data, while they serve requests.
//!
//! All replicas compute a digest at the same Raft log entry, so concurrent writes do not matter. Garbage up to the GC safe
//! point is excluded, because each replica removes it at a different time.

use std::collections::{BTreeSet, HashMap};
use std::io::Write;
use std::time::Duration;

use anyhow::Context;
use base::{MonoTime, RegionId, Ts};
use client::RawClient;
use net::random_id;
use proto::ferrite_rescue::rescue_client::RescueClient;
use proto::ferrite_rescue::{DigestAnswer, DigestRequest};
use proto::{metapb, pdpb};
use recovery::unsafe_recovery::dial;
use serde_json::json;
use tls::Channel;

use super::inspect::found;
use super::output::Output;

/// The timeout for one region, which may have to elect a leader and then read all its data.
const REGION_TIMEOUT: Duration = Duration::from_secs(60);
/// How many seconds longer than the leader a follower may take in each round.
const FOLLOWER_DELAYS: [u64; 4] = [3, 6, 12, 36];
const PAUSE: Duration = Duration::from_millis(20);
/// How often a region is compared if the safe point advances during each comparison.
const TRIES: usize = 3;
/// The interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Compares the replicas of each region. Returns true if all have responded and are equal.
pub async fn run(client: &RawClient, out: &mut Output<impl Write>, regions: Vec<pdpb::Region>) -> anyhow::Result<bool> {
    let stores = client.pd().stores(true).await?;
    let mut work = Work {
        client,
        stores: stores.into_iter().map(|store| (store.id, store)).collect(),
        links: HashMap::new(),
    };
    let (mut all_equal, mut last_progress, count) = (true, MonoTime::now(), regions.len());
    let mut rows = Vec::with_capacity(count);
    for (done, region) in regions.into_iter().enumerate() {
        if MonoTime::now().since(last_progress) >= PROGRESS_INTERVAL {
            eprintln!("{done} of {count} regions compared");
            last_progress = MonoTime::now();
        }
        let id = region.region.as_ref().map_or(0, |region| region.id);
        let peers = region.region.iter().flat_map(|region| &region.peers);
        let all: Vec<u64> = peers.map(|peer| peer.store_id).collect();
        // An error in one region must not hide differences in the others.
        let verdict = match work.compare(region).await {
            Ok(Some(verdict)) => verdict,
            Ok(None) => {
                eprintln!("region {id} was merged into a neighbour during the comparison");
                continue;
            }
            Err(error) => {
                eprintln!("region {id}: {error:#}");
                Verdict {
                    unchecked: all,
                    ..Verdict::default()
                }
            }
        };
        all_equal &= verdict.differ.is_empty() && verdict.corrupt.is_empty() && verdict.unchecked.is_empty();
        let families = &verdict.reference.families;
        rows.push(vec![
            ("region", id.into()),
            ("index", verdict.reference.index.into()),
            ("keys", families.iter().map(|family| family.keys).sum::<u64>().into()),
            ("bytes", families.iter().map(|family| family.bytes).sum::<u64>().into()),
            ("equal", json!(verdict.equal)),
            ("differ", json!(verdict.differ)),
            ("corrupt", json!(verdict.corrupt)),
            (if out.is_json() { "silent" } else { "unchecked" }, json!(verdict.unchecked)),
        ]);
    }
    out.table(rows)?;
    Ok(all_equal)
}

/// The stores of a region, grouped by how their replica compares with the reference.
#[derive(Default)]
struct Verdict {
    /// The leader's digest, or a follower's if the leader has none.
    reference: DigestAnswer,
    equal: Vec<u64>,
    /// These include the replicas on another side of a fork.
    differ: Vec<u64>,
    corrupt: Vec<u64>,
    /// These stores are down, or their replica is too far behind.
    unchecked: Vec<u64>,
    /// Whether the wait for a follower has ended before the region's timeout.
    has_late_follower: bool,
}

impl Verdict {
    /// The first digest becomes the reference.
    fn add(&mut self, store: u64, answer: Option<DigestAnswer>) {
        let list = match answer {
            None => &mut self.unchecked,
            Some(answer) if answer.is_forked => &mut self.differ,
            Some(answer) if answer.is_corrupt => &mut self.corrupt,
            Some(answer) if self.equal.is_empty() || answer == self.reference => {
                self.reference = answer;
                &mut self.equal
            }
            Some(_) => &mut self.differ,
        };
        list.push(store);
    }
}

struct Work<'a> {
    client: &'a RawClient,
    stores: HashMap<u64, metapb::Store>,
    links: HashMap<u64, RescueClient<Channel>>,
}

impl Work<'_> {
    /// Returns `None` if the region no longer exists.
    async fn compare(&mut self, region: pdpb::Region) -> anyhow::Result<Option<Verdict>> {
        for _ in 1..TRIES {
            let safe_point = self.client.pd().highest_gc_safe_point().await?;
            if !safe_point.is_some() {
                // A rebuilt PD does not know how far GC has advanced on the stores.
                break;
            }
            let verdict = self.compare_at(region.clone(), safe_point).await?;
            let differ = verdict.as_ref().is_some_and(|verdict| !verdict.differ.is_empty());
            if !differ || self.client.pd().highest_gc_safe_point().await? == safe_point {
                return Ok(verdict);
            }
        }
        // Exclude every version that GC could remove at any safe point.
        self.compare_at(region, Ts::MAX).await
    }

    /// Replicas may appear to differ if GC passes `safe_point` on one of them during the comparison.
    async fn compare_at(&mut self, region: pdpb::Region, safe_point: Ts) -> anyhow::Result<Option<Verdict>> {
        // A follower that catches up by a Raft snapshot skips the entry, so waiting does not help, but another round does.
        let mut verdict = None;
        for delay in FOLLOWER_DELAYS {
            verdict = self.round(region.clone(), safe_point, Duration::from_secs(delay)).await?;
            if !verdict.as_ref().is_some_and(|verdict| verdict.has_late_follower) {
                break;
            }
        }
        Ok(verdict)
    }

    /// Proposes one digest entry. Followers get as long again as the leader has taken, plus `delay`.
    async fn round(&mut self, mut region: pdpb::Region, safe_point: Ts, delay: Duration) -> anyhow::Result<Option<Verdict>> {
        let begin = MonoTime::now();
        let until = begin + REGION_TIMEOUT;
        let id = region.region.as_ref().map_or(0, |region| region.id);
        let (request, first) = loop {
            // An earlier request may have been applied without a response. Its digest must not be mistaken for this one.
            let request = DigestRequest {
                cluster_id: self.client.pd().cluster_id(),
                region_id: id,
                number: random_id(),
                begins: true,
                safe_point: safe_point.0,
                is_probe: false,
            };
            let leader = region.leader.map_or(0, |leader| leader.store_id);
            let refused = match self.ask(leader, request).await {
                Ok(answer) if answer.refused.is_empty() => break (request, leader),
                Ok(answer) => answer.refused,
                Err(error) => format!("{error:#}"),
            };
            if let Some(verdict) = self.find_fork(&region, request).await {
                return Ok(Some(verdict));
            }
            anyhow::ensure!(MonoTime::now() < until, "no leader accepted the request: {refused}");
            tokio::time::sleep(10 * PAUSE).await;
            match found(self.client.pd().region_by_id(RegionId(id)).await)? {
                Some(found) => region = found,
                None => return Ok(None),
            }
        };
        let request = DigestRequest {
            begins: false,
            ..request
        };
        let peers = region.region.map(|region| region.peers).unwrap_or_default();
        let followers = peers.iter().map(|peer| peer.store_id).filter(|store| *store != first);
        let mut verdict = Verdict::default();
        verdict.add(first, self.digest(first, request, until).await);
        let late = MonoTime::now() + MonoTime::now().since(begin) + delay;
        for store in followers {
            verdict.add(store, self.digest(store, request, late.min(until)).await);
        }
        verdict.has_late_follower = !verdict.unchecked.is_empty() && late < until && late <= MonoTime::now();
        Ok(Some(verdict))
    }

    /// Returns the verdict on a region without a leader, if it has forked. It may then never elect one.
    async fn find_fork(&mut self, region: &pdpb::Region, request: DigestRequest) -> Option<Verdict> {
        let request = DigestRequest {
            begins: false,
            ..request
        };
        let peers = &region.region.as_ref()?.peers;
        // Only a leader reports the replicas, so PD's list may be incomplete.
        let stores = self
            .stores
            .values()
            .filter(|store| store.state() != metapb::StoreState::Tombstone);
        let mut verdict = Verdict::default();
        for store in BTreeSet::from_iter(stores.map(|store| store.id)) {
            let answer = tokio::time::timeout(super::CONNECT_TIMEOUT, self.ask(store, request)).await;
            let forked = answer.ok().and_then(Result::ok).filter(|answer| answer.is_forked);
            if forked.is_some() || peers.iter().any(|peer| peer.store_id == store) {
                verdict.add(store, forked);
            }
        }
        (!verdict.differ.is_empty()).then_some(verdict)
    }

    /// Waits for a store's digest. Returns `None` if the store does not respond or the deadline passes.
    async fn digest(&mut self, store: u64, request: DigestRequest, until: MonoTime) -> Option<DigestAnswer> {
        loop {
            match self.ask(store, request).await {
                Ok(answer) if answer.index != 0 || answer.is_corrupt || answer.is_forked => return Some(answer),
                Ok(_) if MonoTime::now() < until => tokio::time::sleep(PAUSE).await,
                Ok(_) => return None,
                Err(error) => {
                    eprintln!("store {store}: {error:#}");
                    return None;
                }
            }
        }
    }

    async fn ask(&mut self, store: u64, request: DigestRequest) -> anyhow::Result<DigestAnswer> {
        let link = match self.links.get_mut(&store) {
            Some(link) => link,
            None => {
                let known = self.stores.get(&store).context("PD does not know this store")?;
                let link = dial(self.client.pd(), known)?;
                self.links.entry(store).or_insert(link)
            }
        };
        let answer = tokio::time::timeout(REGION_TIMEOUT, link.digest(request)).await??;
        Ok(answer.into_inner())
    }
}
