//! The store's resolved timestamp: no transaction can still commit at or below it in any region that has a replica here.
//!
//! It is computed only while a client asks for it, in passes that wake no hibernated region:
//!
//! 1. The store gets a timestamp from PD and sends it to every store with which it shares a region.
//! 2. Each store records it as a read, waits for the async commits in flight below it, and then reports which of these regions it
//!    leads and how far it has applied them.
//! 3. A region is idle if one replica leads and all have applied the same index. No newer leader can have acknowledged a
//!    prewrite, because it would have applied more, and later prewrites commit above the timestamp. The local locks therefore
//!    decide.
//!    While a store is down, it is enough that one replica leads and a majority of the voters hibernate at that index. No later
//!    entry can have committed, and a later leader commits above a timestamp that it gets from PD after its first entry.
//! 4. Any other region is awake anyway, and its leader computes the resolved timestamp as for a stale read. One request covers
//!    many regions, with the timestamp of step 1, because client-go asks every store every 2 s.
//!
//! The stores also report which regions have woken, so that later passes can skip the others (`tracker`). GC uses the same
//! knowledge to skip their lock scans.

mod tracker;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use base::{MonoTime, RegionId, StoreId, Ts, WallTime};
use bytes::Bytes;
use engine::kv::{self, RegionSnapshot, RegionView};
use engine::{Cf, Snapshot, keys};
use futures::future::join_all;
use futures::{StreamExt, stream};
use prost::Message;
use proto::ferrite_raft::RegionState;
use proto::ferrite_raft::region_state::State;
use proto::ferrite_read::{
    LockFreeRangesRequest, LockFreeRangesResponse, ProgressRequest, ProgressResponse, ReplicaProgress, SafeTsRequest,
    WokenRegions,
};
use proto::metapb::Region;
use raftstore::shell::RaftStore;
use storage::call::Call;
use storage::txn::{Timestamps, Txn};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tracing::debug;
use txn::resolved_ts::{MinCommitTsCache, ResolvedTs};

use self::tracker::{Local, Pass, Tracker};
use crate::store_client::leaders::LeaderStores;

/// The pause after a round is a multiple of its duration, which limits its share of CPU time.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_millis(600);
/// How long a client waits for a round before it gets the previous result.
const CLIENT_WAIT: Duration = Duration::from_millis(500);
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// The regions in one request of step 4, and the concurrent requests.
const RESOLVE_REGIONS_MAX: usize = 256;
/// PD holds the lock-free ranges of all stores at once. GC scans those that do not fit.
const LOCK_FREE_BYTES_MAX: usize = 8 << 20;
const RESOLVE_REQUESTS_MAX: usize = 8;

/// Computes a store's resolved timestamp.
pub struct StoreResolvedTs {
    raft: RaftStore,
    txn: Arc<Txn>,
    timestamps: Timestamps,
    stores: Arc<LeaderStores>,
    resolved: AtomicU64,
    /// Held during a round.
    rounds: Arc<Mutex<Rounds>>,
}

#[derive(Default)]
struct Rounds {
    next: MonoTime,
    tracker: Tracker,
}

impl StoreResolvedTs {
    pub fn new(raft: RaftStore, txn: Arc<Txn>, timestamps: Timestamps, stores: Arc<LeaderStores>) -> Arc<StoreResolvedTs> {
        Arc::new(StoreResolvedTs {
            raft,
            txn,
            timestamps,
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
                let started = MonoTime::now();
                if let Err(error) = this.run_round(&mut rounds.tracker).await {
                    debug!(error = format!("{error:#}"), "failed to advance the resolved timestamp");
                }
                let now = MonoTime::now();
                rounds.next = now + (now.since(started) * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
            });
            let _still_running = tokio::time::timeout(CLIENT_WAIT, round).await;
        }
        Ts(self.resolved.load(Relaxed))
    }

    /// Serves steps 2 and 4.
    pub async fn progress(&self, request: ProgressRequest) -> anyhow::Result<ProgressResponse> {
        let ProgressRequest {
            cluster_id,
            store_id,
            ts,
            regions,
            woken_since,
            resolve,
        } = request;
        self.check_identity(cluster_id, store_id)?;
        ensure!(
            resolve.len() <= RESOLVE_REGIONS_MAX,
            "cannot resolve {} regions in one request; the limit is {RESOLVE_REGIONS_MAX}",
            resolve.len()
        );
        self.txn.fence_async_commits(&call(kv::Context::default()), Ts(ts)).await?;
        let calls: Vec<Call> = resolve.iter().map(region_call).collect();
        let resolved = self.txn.resolve_fenced(&calls, Ts(ts)).await?;
        let raft = self.raft.clone();
        let read = move || {
            // Read the wake log first, so that the next response lists any peer that wakes after it is reported as hibernating.
            let (cursor, woken) = raft.woken_since(woken_since);
            // Read leadership before the snapshot, which then includes the first entry of the leader's term.
            let led: BTreeSet<u64> = regions
                .iter()
                .copied()
                .filter(|id| raft.led(RegionId(*id)).is_some())
                .collect();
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
            ProgressResponse {
                replicas: regions.into_iter().filter_map(progress).collect(),
                cursor: Some(cursor),
                woken: woken.map(|regions| WokenRegions { regions }),
                resolved: resolved.into_iter().map(|ts| ts.0).collect(),
            }
        };
        Ok(spawn_blocking(read).await?)
    }

    /// Returns the ranges of the hibernated regions that have no locks.
    pub async fn lock_free_ranges(&self, request: LockFreeRangesRequest) -> anyhow::Result<LockFreeRangesResponse> {
        self.check_identity(request.cluster_id, request.store_id)?;
        let tracker = &mut self.rounds.lock().await.tracker;
        let pass = self.check_regions(tracker).await?;
        ensure!(
            request.max_ts <= pass.now.0,
            "timestamp {} is ahead of the placement driver",
            request.max_ts
        );
        let (mut ranges, mut bytes) = (tracker.asleep_ranges(), 0);
        ranges.retain(|range| {
            bytes += range.start.len() + range.end.len();
            bytes <= LOCK_FREE_BYTES_MAX
        });
        Ok(LockFreeRangesResponse { ranges })
    }

    fn check_identity(&self, cluster_id: u64, store_id: u64) -> anyhow::Result<()> {
        ensure!(
            (cluster_id, store_id) == (self.raft.cluster_id().0, self.raft.store_id().0),
            "this is not store {store_id} of cluster {cluster_id}"
        );
        Ok(())
    }

    async fn run_round(&self, tracker: &mut Tracker) -> anyhow::Result<()> {
        let Pass { now, mut active, .. } = self.check_regions(tracker).await?;
        active.sort_by_key(|(_, leader)| *leader);
        let mut requests = Vec::new();
        for of_leader in active.chunk_by(|a, b| a.1 == b.1) {
            for batch in of_leader.chunks(RESOLVE_REGIONS_MAX) {
                let regions = batch.iter().map(|(region, _)| SafeTsRequest {
                    cluster_id: self.raft.cluster_id().0,
                    region_id: region.id,
                    epoch: region.region_epoch,
                });
                requests.push(self.resolve_on_leader(batch[0].1, regions.collect(), now));
            }
        }
        let mut results = stream::iter(requests).buffer_unordered(RESOLVE_REQUESTS_MAX);
        while let Some(batch) = results.next().await {
            batch
                .into_iter()
                .for_each(|(region, resolved)| tracker.on_resolved(region, resolved));
        }
        self.resolved.fetch_max(tracker.resolved().0, Relaxed);
        Ok(())
    }

    /// Runs a pass, and another for the regions that it has missed. Any that the second misses are resolved up to the first.
    async fn check_regions(&self, tracker: &mut Tracker) -> anyhow::Result<Pass> {
        let first = self.run_pass(tracker).await?;
        if first.has_missed_regions {
            self.run_pass(tracker).await
        } else {
            Ok(first)
        }
    }

    /// Runs steps 1 to 3. If it fails or is cancelled, the tracker is still valid, but may have to start over.
    async fn run_pass(&self, tracker: &mut Tracker) -> anyhow::Result<Pass> {
        let now = (self.timestamps)(MonoTime::now() + STEP_TIMEOUT).await;
        let (own, now) = (self.raft.store_id().0, now.context("get a timestamp")?);
        let (raft, cache, mut moved) = (
            self.raft.clone(),
            self.txn.min_commit_ts_cache().clone(),
            std::mem::take(tracker),
        );
        let read = move || {
            let (cursor, woken) = raft.woken_since(moved.cursor(own));
            moved.on_local_wakes(own, cursor, woken.as_deref());
            let snapshot = raft.engine().snapshot();
            let regions = moved.regions_to_check(|id| local_region(&*snapshot, id), || local_regions(&*snapshot))?;
            let locals = regions.into_iter().map(|region| read_local(&snapshot, region, now, &cache));
            anyhow::Ok((locals.collect::<anyhow::Result<Vec<_>>>()?, moved))
        };
        let locals;
        (locals, *tracker) = spawn_blocking(read).await??;
        let request = |(store_id, regions)| ProgressRequest {
            cluster_id: self.raft.cluster_id().0,
            store_id,
            ts: now.0,
            regions,
            woken_since: tracker.cursor(store_id),
            resolve: Vec::new(),
        };
        let requests: Vec<_> = tracker.requests(&locals).into_iter().map(request).collect();
        let responses = join_all(requests.into_iter().map(|request| self.ask(request))).await;
        Ok(tracker.on_responses(own, now, locals, responses))
    }

    /// Returns a store's ID and its response, which is empty if the store fails.
    pub(crate) async fn ask(&self, request: ProgressRequest) -> (u64, ProgressResponse) {
        let store = StoreId(request.store_id);
        let response = if store == self.raft.store_id() {
            self.progress(request).await.ok()
        } else if self.raft.is_unreachable(store) {
            None
        } else {
            self.stores.progress(request, MonoTime::now() + STEP_TIMEOUT).await.ok()
        };
        (store.0, response.unwrap_or_default())
    }

    /// Runs step 4. Returns each region's ID and resolved timestamp, which is zero if it has failed.
    async fn resolve_on_leader(&self, leader: StoreId, regions: Vec<SafeTsRequest>, now: Ts) -> Vec<(u64, Ts)> {
        let request = ProgressRequest {
            cluster_id: self.raft.cluster_id().0,
            store_id: leader.0,
            ts: now.0,
            resolve: regions.clone(),
            ..ProgressRequest::default()
        };
        let (_, response) = self.ask(request).await;
        let ids = regions.into_iter().map(|region| region.region_id);
        ids.zip(response.resolved.into_iter().map(Ts)).collect()
    }
}

/// Its deadline comes before the caller's, so that a region without a quorum does not fail the others in its request.
fn region_call(request: &SafeTsRequest) -> Call {
    let mut call = call(kv::Context {
        region: RegionId(request.region_id),
        epoch: request.epoch.unwrap_or_default(),
        ..kv::Context::default()
    });
    call.deadline = call.now + STEP_TIMEOUT / 2;
    call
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

/// Returns the region in a stored state, unless its replica has no data.
fn decode_region(state: Bytes) -> anyhow::Result<Option<Region>> {
    // Decoding from a slice copies the keys. The tracker keeps them, and they must not pin a block of the engine.
    let state = RegionState::decode(&state[..])?;
    let is_live = state.state() != State::Tombstone;
    Ok(state.region.filter(|region| is_live && !region.peers.is_empty()))
}

fn local_region(snapshot: &dyn Snapshot, id: u64) -> anyhow::Result<Option<Region>> {
    let state = snapshot.get(Cf::Local, &keys::region_state(RegionId(id)))?;
    state.map_or(Ok(None), decode_region)
}

fn local_regions(snapshot: &dyn Snapshot) -> anyhow::Result<Vec<Region>> {
    let (start, end) = keys::REGION_LOCAL;
    let mut cursor = snapshot.cursor(Cf::Local, start, end)?;
    let mut regions = Vec::new();
    while let Some((key, state)) = cursor.next()? {
        if keys::parse_region_local(&key).is_some_and(|(region, _)| key == keys::region_state(region)) {
            regions.extend(decode_region(state)?);
        }
    }
    Ok(regions)
}

fn read_local(snapshot: &Arc<dyn Snapshot>, region: Region, now: Ts, cache: &MinCommitTsCache) -> anyhow::Result<Local> {
    let region = Arc::new(region);
    let view = RegionView::new(snapshot.clone(), region.clone(), 0);
    Ok(Local {
        resolved: ResolvedTs::of(&view, now, cache)?,
        // The closed state is the lock of a flashback.
        has_locks: region.is_in_flashback || view.cursor(Cf::Lock, b"", b"")?.next()?.is_some(),
        region,
    })
}
