//! The store's resolved timestamp: no transaction can still commit at or below it in any region that has a replica here.
//!
//! It is computed only while a client asks for it, in rounds that leave hibernated regions alone:
//!
//! 1. The store gets a timestamp from PD and sends it to every store with which it shares a region.
//! 2. Each store records it as a read, waits for the async commits in flight below it, and then reports which of these regions it
//!    leads and how far it has applied them.
//! 3. A region is idle if one replica leads and all have applied the same index. No newer leader can have acknowledged a
//!    prewrite, because it would have applied more, and later prewrites commit above the timestamp. The local locks therefore
//!    decide.
//!    While a store is down, it is enough that one replica leads and a majority of the voters hibernate at that index. No later
//!    entry can have committed, and a later leader commits above a timestamp that it gets from PD after its first entry.
//! 4. Any other region is awake anyway, and its leader computes the resolved timestamp as for a stale read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::ensure;
use base::{MonoTime, RegionId, StoreId, Ts, WallTime};
use engine::kv::{self, RegionSnapshot, RegionView};
use engine::{Cf, Snapshot, keys};
use futures::future::join_all;
use futures::{StreamExt, stream};
use prost::Message;
use proto::ferrite_raft::RegionState;
use proto::ferrite_raft::region_state::State;
use proto::ferrite_read::{ProgressRequest, ReplicaProgress, SafeTsRequest};
use proto::metapb::{PeerRole, Region};
use raftstore::shell::RaftStore;
use storage::call::Call;
use storage::txn::Txn;
use storage::txn::replica::Leaders;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tracing::debug;
use txn::resolved_ts::{MinCommitTsCache, ResolvedTs};

use crate::leaders::LeaderStores;
use crate::pd_client::PdLink;

/// The pause after a round. It grows with the number of regions, which limits the share of CPU time.
const PAUSE: Duration = Duration::from_millis(500);
const PAUSE_PER_REGION: Duration = Duration::from_micros(500);
/// How long a client waits for a round before it gets the previous result.
const CLIENT_WAIT: Duration = Duration::from_millis(500);
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
const LEADER_REQUESTS_MAX: usize = 16;

/// What the stores reported, by region id and store id.
type Reports = BTreeMap<(u64, u64), ReplicaProgress>;

/// Computes a store's resolved timestamp.
pub struct StoreResolvedTs {
    raft: RaftStore,
    txn: Arc<Txn>,
    link: Arc<dyn PdLink>,
    stores: Arc<LeaderStores>,
    resolved: AtomicU64,
    /// Held during a round.
    rounds: Arc<Mutex<Rounds>>,
}

#[derive(Default)]
struct Rounds {
    next: MonoTime,
    /// By region id and version. A region that fails in one round keeps its result from the previous one.
    regions: BTreeMap<(u64, u64), Ts>,
}

#[derive(Debug, PartialEq)]
enum Activity {
    Idle,
    Active { leader: StoreId },
    NoLeader,
}

impl StoreResolvedTs {
    pub fn new(raft: RaftStore, txn: Arc<Txn>, link: Arc<dyn PdLink>, stores: Arc<LeaderStores>) -> Arc<StoreResolvedTs> {
        Arc::new(StoreResolvedTs {
            raft,
            txn,
            link,
            stores,
            resolved: AtomicU64::new(0),
            rounds: Arc::default(),
        })
    }

    /// Starts a round if one is due. The result never decreases, and is zero until every region has been resolved once.
    pub async fn get(self: &Arc<Self>) -> Ts {
        if let Ok(mut rounds) = self.rounds.clone().try_lock_owned()
            && MonoTime::now() >= rounds.next
        {
            let this = self.clone();
            let round = tokio::spawn(async move {
                if let Err(error) = this.run_round(&mut rounds).await {
                    debug!(error = format!("{error:#}"), "failed to advance the resolved timestamp");
                }
                rounds.next = MonoTime::now() + PAUSE + PAUSE_PER_REGION * rounds.regions.len() as u32;
            });
            let _still_running = tokio::time::timeout(CLIENT_WAIT, round).await;
        }
        Ts(self.resolved.load(Relaxed))
    }

    /// Serves step 2.
    pub async fn progress(&self, request: ProgressRequest) -> anyhow::Result<Vec<ReplicaProgress>> {
        let ProgressRequest {
            cluster_id,
            store_id,
            ts,
            regions,
            ..
        } = request;
        let own = (self.raft.cluster_id().0, self.raft.store_id().0);
        ensure!(
            (cluster_id, store_id) == own,
            "this is not store {store_id} of cluster {cluster_id}"
        );
        self.txn.fence_async_commits(&call(kv::Context::default()), Ts(ts)).await?;
        let raft = self.raft.clone();
        let read = move || {
            // Read leadership first, so that the snapshot includes the first entry of the leader's term.
            let led: BTreeSet<u64> = raft.led_regions().iter().map(|region| region.id).collect();
            // Likewise, the snapshot must include all that a peer had applied while it hibernated.
            let hibernating: BTreeSet<u64> = regions
                .iter()
                .copied()
                .filter(|id| raft.is_hibernating(RegionId(*id)))
                .collect();
            let snapshot = raft.engine().snapshot();
            let progress = |id| {
                let region = Arc::new(Region { id, ..Region::default() });
                Some(ReplicaProgress {
                    region_id: id,
                    applied: RegionView::new(snapshot.clone(), region, 0).applied().ok()?,
                    is_leader: led.contains(&id),
                    is_hibernating: hibernating.contains(&id),
                })
            };
            regions.into_iter().filter_map(progress).collect()
        };
        Ok(spawn_blocking(read).await?)
    }

    async fn run_round(&self, rounds: &mut Rounds) -> anyhow::Result<()> {
        let now = self.link.timestamp(MonoTime::now() + STEP_TIMEOUT).await?;
        let snapshot = self.raft.engine().snapshot();
        let cache = self.txn.min_commit_ts_cache().clone();
        let replicas = spawn_blocking(move || local_replicas(&snapshot, now, &cache)).await??;
        let reports = &self.collect_reports(&replicas, now).await;
        let resolve = |(region, local): (Arc<Region>, ResolvedTs)| async move {
            let resolved = match activity(&region, local.index, reports) {
                Activity::Idle => Some(local.safe_ts),
                Activity::Active { leader } => self.resolve_on_leader(&region, leader).await,
                Activity::NoLeader => None,
            };
            ((region.id, local.version), resolved)
        };
        let results: Vec<_> = stream::iter(replicas)
            .map(resolve)
            .buffer_unordered(LEADER_REQUESTS_MAX)
            .collect()
            .await;
        let previous = std::mem::take(&mut rounds.regions);
        for (region, resolved) in results {
            rounds
                .regions
                .insert(region, resolved.max(previous.get(&region).copied()).unwrap_or_default());
        }
        self.resolved
            .fetch_max(rounds.regions.values().min().unwrap_or(&now).0, Relaxed);
        Ok(())
    }

    /// Collects the progress of all replicas, omitting the stores that do not respond.
    async fn collect_reports(&self, replicas: &[(Arc<Region>, ResolvedTs)], now: Ts) -> Reports {
        let mut by_store: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for (region, _) in replicas {
            for peer in &region.peers {
                by_store.entry(peer.store_id).or_default().push(region.id);
            }
        }
        let query_store = |(store_id, regions): (u64, Vec<u64>)| async move {
            let request = ProgressRequest {
                cluster_id: self.raft.cluster_id().0,
                store_id,
                ts: now.0,
                regions,
                woken_since: None,
            };
            let replicas = if store_id == self.raft.store_id().0 {
                self.progress(request).await.ok()
            } else {
                self.stores.progress(request, MonoTime::now() + STEP_TIMEOUT).await.ok()
            };
            let entry = move |replica: ReplicaProgress| ((replica.region_id, store_id), replica);
            replicas.unwrap_or_default().into_iter().map(entry)
        };
        join_all(by_store.into_iter().map(query_store))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    async fn resolve_on_leader(&self, region: &Region, leader: StoreId) -> Option<Ts> {
        let call = call(kv::Context {
            region: RegionId(region.id),
            epoch: region.region_epoch.unwrap_or_default(),
            ..kv::Context::default()
        });
        if leader == self.raft.store_id() {
            return Some(self.txn.resolve_ts(&call).await.ok()?.safe_ts);
        }
        let request = SafeTsRequest {
            cluster_id: self.raft.cluster_id().0,
            region_id: region.id,
            epoch: region.region_epoch,
        };
        let response = self.stores.safe_ts(leader, request, call.deadline).await.ok()?;
        response.region_error.is_none().then_some(Ts(response.safe_ts))
    }
}

fn call(ctx: kv::Context) -> Call {
    let now = MonoTime::now();
    Call {
        ctx,
        version: 0,
        stale: false,
        now,
        wall: WallTime::now(),
        deadline: now + STEP_TIMEOUT,
    }
}

/// Returns each region with the resolved timestamp that applies if it is idle. Using one snapshot ensures that no part of a split
/// is missed.
fn local_replicas(
    snapshot: &Arc<dyn Snapshot>,
    now: Ts,
    cache: &MinCommitTsCache,
) -> anyhow::Result<Vec<(Arc<Region>, ResolvedTs)>> {
    let (start, end) = keys::REGION_LOCAL;
    let mut cursor = snapshot.cursor(Cf::Local, start, end)?;
    let mut replicas = Vec::new();
    while let Some((key, value)) = cursor.next()? {
        if keys::parse_region_local(&key).is_none_or(|(region, _)| key != keys::region_state(region)) {
            continue;
        }
        let state = RegionState::decode(value)?;
        if state.state() != State::Tombstone
            && let Some(region) = state.region.filter(|region| !region.peers.is_empty()).map(Arc::new)
        {
            let view = RegionView::new(snapshot.clone(), region.clone(), 0);
            replicas.push((region, ResolvedTs::of(&view, now, cache)?));
        }
    }
    Ok(replicas)
}

fn activity(region: &Region, applied: u64, reports: &Reports) -> Activity {
    let stores = || region.peers.iter().map(|peer| peer.store_id);
    let report = |store| reports.get(&(region.id, store));
    // A deposed leader has applied less than its successor.
    let claim = |store| {
        report(store)
            .filter(|report| report.is_leader)
            .map(|report| (report.applied, StoreId(store)))
    };
    let voters = || region.peers.iter().filter(|peer| peer.role() == PeerRole::Voter);
    let hibernates = |store| report(store).is_some_and(|report| report.is_hibernating && report.applied == applied);
    let has_hibernated_quorum = !raftstore::region::is_joint(region)
        && 2 * voters().filter(|voter| hibernates(voter.store_id)).count() > voters().count();
    match stores().filter_map(claim).max() {
        None => Activity::NoLeader,
        Some((index, _)) if index == applied && has_hibernated_quorum => Activity::Idle,
        Some(_) if stores().all(|store| report(store).is_some_and(|report| report.applied == applied)) => Activity::Idle,
        Some((_, leader)) => Activity::Active { leader },
    }
}

#[cfg(test)]
mod tests {
    use proto::metapb::Peer;

    use super::*;

    #[test]
    fn a_region_is_idle_only_if_one_replica_leads_and_all_agree_or_a_majority_hibernates() {
        let peers = (1..=3)
            .map(|store_id| Peer {
                store_id,
                ..Peer::default()
            })
            .collect();
        let region = Region {
            id: 9,
            peers,
            ..Region::default()
        };
        let with_hibernated = |hibernated: u64, replicas: &[(u64, bool)]| {
            let report = |(store, &(applied, is_leader))| {
                (
                    (9, store),
                    ReplicaProgress {
                        region_id: 9,
                        applied,
                        is_leader,
                        is_hibernating: store <= hibernated,
                    },
                )
            };
            activity(&region, 5, &(1..).zip(replicas).map(report).collect())
        };
        let of = |replicas: &[(u64, bool)]| with_hibernated(0, replicas);
        let active = Activity::Active { leader: StoreId(2) };
        assert_eq!(of(&[(5, false), (5, true), (5, false)]), Activity::Idle);
        assert_eq!(of(&[(5, false), (5, false), (5, false)]), Activity::NoLeader);
        assert_eq!(of(&[(5, false), (5, true)]), active);
        assert_eq!(of(&[(5, false), (6, true), (5, true)]), active);
        assert_eq!(of(&[(6, false), (6, true), (6, false)]), active);
        assert_eq!(with_hibernated(2, &[(5, false), (5, true)]), Activity::Idle);
        assert_eq!(with_hibernated(1, &[(5, false), (5, true)]), active);
        assert_eq!(with_hibernated(2, &[(6, false), (6, true)]), active);
        assert_eq!(with_hibernated(2, &[(5, false), (5, false)]), Activity::NoLeader);
    }
}
