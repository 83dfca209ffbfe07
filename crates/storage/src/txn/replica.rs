//! Transactional reads on followers: replica reads and stale reads.
//!
//! A *replica read* asks the leader for a read index. As for its own reads, the leader raises `max_ts` to the read's timestamp,
//! so that later async commits go above it, and waits for in-memory locks. It then returns its applied index. The follower waits
//! until it has applied that index, and reads. So it sees what a read on the leader would see, at the cost of one round trip
//! between stores.
//!
//! A *stale read* uses the region's resolved timestamp. The leader guarantees that nothing more commits at or below it, and names
//! the log index that covers all earlier commits. A follower serves reads up to that timestamp locally, and asks the leader again
//! for later ones. Resolved timestamps advance only on demand, so regions without stale reads can hibernate.
//!
//! The leader serves a stale read above the resolved timestamp as an ordinary read, which does not need PD. So a client that a
//! follower rejects can always fall back to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId, Ts, runtime};
use engine::kv::{self, RegionSnapshot, SnapshotRef};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use proto::ferrite_read::{SafeTsRequest, SafeTsResponse};
use proto::kvrpcpb::{self as wire, KeyRange, ReadIndexRequest, ReadIndexResponse};
use proto::metapb;
use tonic::Status;
use txn::Error as TxnError;
use txn::mvcc::{Isolation, ReadOptions};
use txn::resolved_ts::ResolvedTs;

use super::read::{region, run_blocking_read};
use super::{Error, Result, Txn};
use crate::call::{self, Call, with_deadline};
use crate::injected_bugs::{self, Bug};

/// The minimum intervals between two requests for a region's resolved timestamp: after a success, and after a failure.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// The timeout of that request, for which the leader must contact PD. It is short because the leader could serve the waiting
/// reads itself.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of regions with a cached resolved timestamp. When it is exceeded, the cache is cleared.
const REGIONS_MAX: usize = 65_536;

/// Sends requests to the stores that lead regions.
pub trait Leaders: Send + Sync + 'static {
    fn read_index(
        &self,
        store: StoreId,
        request: ReadIndexRequest,
        deadline: MonoTime,
    ) -> BoxFuture<'_, std::result::Result<ReadIndexResponse, Status>>;

    fn safe_ts(
        &self,
        store: StoreId,
        request: SafeTsRequest,
        deadline: MonoTime,
    ) -> BoxFuture<'_, std::result::Result<SafeTsResponse, Status>>;
}

/// An implementation for a store without a cluster. Every request fails.
pub struct NoLeaders;

impl Leaders for NoLeaders {
    fn read_index(
        &self,
        _store: StoreId,
        _request: ReadIndexRequest,
        _deadline: MonoTime,
    ) -> BoxFuture<'_, std::result::Result<ReadIndexResponse, Status>> {
        Box::pin(std::future::ready(Err(Status::unavailable("there is no other store"))))
    }

    fn safe_ts(
        &self,
        _store: StoreId,
        _request: SafeTsRequest,
        _deadline: MonoTime,
    ) -> BoxFuture<'_, std::result::Result<SafeTsResponse, Status>> {
        Box::pin(std::future::ready(Err(Status::unavailable("there is no other store"))))
    }
}

/// The cached resolved timestamp of a region.
#[derive(Clone, Copy, Debug, Default)]
struct Cached {
    resolved: ResolvedTs,
    /// A range version, and the time until which the leader is not asked about it again.
    throttle: (u64, MonoTime),
}

#[derive(Default)]
struct Entry {
    cached: Mutex<Cached>,
    /// Held during a request to the leader.
    request_lock: tokio::sync::Mutex<()>,
}

impl Entry {
    fn cached(&self) -> Cached {
        *self.cached.lock()
    }

    /// Records the leader's response, if any, for a version of the region. Returns the cached resolved timestamp.
    ///
    /// Within a version, the timestamp never decreases. An old transaction that prewrites late lowers the leader's next result,
    /// but does not invalidate an earlier one.
    fn update(&self, version: u64, requested_at: MonoTime, reported: Option<ResolvedTs>) -> ResolvedTs {
        let mut cached = self.cached.lock();
        let next_request = match reported {
            Some(_) => requested_at + REFRESH_INTERVAL,
            None => runtime::now() + RETRY_BACKOFF,
        };
        cached.throttle = (version, next_request);
        if let Some(resolved) = reported
            && (resolved.version != cached.resolved.version || resolved.safe_ts > cached.resolved.safe_ts)
        {
            cached.resolved = resolved;
        }
        cached.resolved
    }
}

/// The cached resolved timestamps of the regions that receive stale reads.
#[derive(Default)]
pub struct ResolvedTsCache(Mutex<BTreeMap<RegionId, Arc<Entry>>>);

impl ResolvedTsCache {
    fn entry(&self, region: RegionId) -> Arc<Entry> {
        let mut regions = self.0.lock();
        if regions.len() >= REGIONS_MAX && !regions.contains_key(&region) {
            regions.clear();
        }
        regions.entry(region).or_default().clone()
    }
}

impl Txn {
    /// Returns a snapshot for a leader, replica or stale read of the encoded `ranges`. The caller must have checked them for
    /// in-memory locks. `options` gets its cutoff, and is changed to respect locks if a stale read falls back to a leader read.
    pub(super) async fn read_view(
        &self,
        call: &Call,
        options: &mut ReadOptions,
        ranges: impl Fn() -> Vec<KeyRange>,
    ) -> Result<SnapshotRef> {
        options.cutoff = self.cutoff(
            options.ts,
            if options.ts == Ts::MAX {
                base::runtime::now()
            } else {
                call.now
            },
        );
        // A read above a range deletion must see it, because its transaction's commit looks only for later breaks.
        if self.shell.is_deleting_range() && options.ts != Ts::MAX {
            Box::pin(self.wait_for_breaks(call, options.ts)).await?;
        }
        let mark = self.mark_read();
        // The rare paths are boxed, so that they do not enlarge every request.
        let view = if call.stale {
            Box::pin(self.stale_view(call, options, &ranges)).await?
        } else {
            self.current_view(call, options, &ranges).await?
        };
        self.check_view(&*view, options.ts, &ranges)?;
        for ts in [options.ts, options.history_ts.unwrap_or(Ts::MAX)] {
            if self.may_prevent_read(ts) {
                Box::pin(self.check_history(call, view.clone(), ranges(), ts)).await?;
            }
        }
        self.check_open(&call.ctx, mark, options.ts, &ranges)?;
        Ok(view)
    }

    /// Fails if a flashback or GC prevents a read of `ranges` at `ts`. The caller must also check for breaks and claims.
    pub(super) fn check_view(&self, view: &dyn RegionSnapshot, ts: Ts, ranges: impl FnOnce() -> Vec<KeyRange>) -> Result<()> {
        txn::flashback::check_read(view.region(), ts)?;
        Ok(self.concurrency.check_ranges_safe_point(ranges, ts)?)
    }

    async fn current_view(
        &self,
        call: &Call,
        options: &ReadOptions,
        ranges: impl FnOnce() -> Vec<KeyRange>,
    ) -> Result<SnapshotRef> {
        match self.leader_view(call).await {
            Err(kv::Error::NotLeader {
                leader: Some(leader), ..
            }) if call.ctx.replica_read => {
                let index = Box::pin(self.request_read_index(call, &leader, options, ranges())).await?;
                runtime::reach("replica_read");
                let index = if injected_bugs::on(Bug::FollowerReadBeforeApply) {
                    0
                } else {
                    index
                };
                Box::pin(call::snapshot_at(&*self.kv, call, index)).await.map_err(region)
            }
            Err(kv::Error::NotLeader {
                region: id,
                leader: None,
            }) if call.ctx.replica_read => Err(region(kv::Error::ReadIndexNotReady { region: id })),
            outcome => outcome.map_err(region),
        }
    }

    /// Returns a leader snapshot. Fails if this store does not lead the region.
    async fn leader_view(&self, call: &Call) -> std::result::Result<SnapshotRef, kv::Error> {
        if !call.ctx.replica_read {
            return call::snapshot(&*self.kv, call, runtime::now()).await;
        }
        let mut call = call.clone();
        call.ctx.replica_read = false;
        call::snapshot(&*self.kv, &call, runtime::now()).await
    }

    /// Like `leader_view`, but first waits for the in-memory locks that block a read of `ranges`. The read must have raised
    /// `max_ts`.
    async fn leader_view_of(
        &self,
        call: &Call,
        options: &ReadOptions,
        ranges: Vec<KeyRange>,
    ) -> Result<std::result::Result<SnapshotRef, kv::Error>> {
        for range in ranges {
            self.wait_for_memory_locks(call, &range.start_key, &range.end_key, options)
                .await?;
        }
        Ok(self.leader_view(call).await)
    }

    async fn request_read_index(
        &self,
        call: &Call,
        leader: &metapb::Peer,
        options: &ReadOptions,
        ranges: Vec<KeyRange>,
    ) -> Result<u64> {
        let timestamps = |list: &BTreeSet<Ts>| list.iter().map(|ts| ts.0).collect();
        let request = ReadIndexRequest {
            context: Some(Box::new(wire::Context {
                region_id: call.ctx.region.0,
                region_epoch: Some(call.ctx.epoch),
                peer: Some(*leader),
                cluster_id: call.ctx.cluster.0,
                api_version: call.version,
                resolved_locks: timestamps(&options.bypass_locks),
                committed_locks: timestamps(&options.access_locks),
                ..wire::Context::default()
            })),
            start_ts: options.ts.0,
            ranges,
        };
        let result = self
            .leaders
            .read_index(StoreId(leader.store_id), request, call.deadline)
            .await;
        let response = result.map_err(|status| self.unreachable(call, &status))?;
        // Whatever blocks the leader also blocks this read. The client retries, here or on the leader.
        if response.region_error.is_some() || response.locked.is_some() {
            return Err(region(kv::Error::ReadIndexNotReady { region: call.ctx.region }));
        }
        Ok(response.read_index)
    }

    fn unreachable(&self, call: &Call, status: &Status) -> Error {
        tracing::debug!(
            region_id = call.ctx.region.0,
            reason = status.message(),
            "request to the region's leader failed"
        );
        region(kv::Error::ReadIndexNotReady { region: call.ctx.region })
    }

    /// Returns the log index that a follower must have applied before it reads at `options.ts`.
    pub async fn read_index(&self, call: &Call, options: &ReadOptions, mut ranges: Vec<KeyRange>) -> Result<u64> {
        if ranges.is_empty() {
            ranges.push(KeyRange::default());
        }
        self.record_read(options.ts).await?;
        let view = self.leader_view_of(call, options, ranges.clone()).await?.map_err(region)?;
        // Fail early, so that the follower does not wait for a read that it would reject. A zero timestamp asks only for the
        // index.
        if options.ts.is_some() {
            self.concurrency.check_ranges_safe_point(|| ranges, options.ts)?;
        }
        let applied = crate::offload::state(call.deadline, move || view.applied()).await;
        Ok(applied.map_err(region)?.map_err(TxnError::from)?)
    }

    /// Returns a snapshot with all commits at or before the read's timestamp. Requires that the timestamp is resolved or that
    /// this store is the leader.
    async fn stale_view(
        &self,
        call: &Call,
        options: &mut ReadOptions,
        ranges: impl FnOnce() -> Vec<KeyRange>,
    ) -> Result<SnapshotRef> {
        let entry = self.resolved_ts_cache.entry(call.ctx.region);
        let (version, ts) = (call.ctx.epoch.version, options.ts);
        let mut resolved = entry.cached().resolved;
        if resolved.covers(version, ts) {
            runtime::reach("stale_read_of_a_known_time");
        } else {
            let with_lock_checks = ReadOptions {
                isolation: Isolation::Snapshot,
                ..options.clone()
            };
            match self.leader_view_of(call, &with_lock_checks, ranges()).await? {
                Err(kv::Error::NotLeader { leader, .. }) => resolved = self.request_resolved_ts(call, ts, &entry, leader).await?,
                outcome => {
                    let view = outcome.map_err(region)?;
                    *options = with_lock_checks;
                    return Ok(view);
                }
            }
        }
        if !resolved.covers(version, ts) {
            runtime::reach("stale_read_held_back");
            return Err(region(kv::Error::DataIsNotReady {
                region: call.ctx.region,
                peer: call.ctx.peer,
                safe_ts: resolved.safe_ts,
            }));
        }
        let mut call = call.clone();
        call.ctx.replica_read = true;
        let index = if injected_bugs::on(Bug::StaleReadBeforeApply) {
            0
        } else {
            resolved.index
        };
        call::snapshot_at(&*self.kv, &call, index).await.map_err(region)
    }

    /// Returns the resolved timestamp. Asks the leader, unless it was asked recently or the cache covers `ts` by now.
    async fn request_resolved_ts(&self, call: &Call, ts: Ts, entry: &Entry, leader: Option<metapb::Peer>) -> Result<ResolvedTs> {
        // Concurrent reads share one request to the leader.
        let late = || region(kv::Error::Deadline);
        let _request_guard = with_deadline(call, entry.request_lock.lock()).await.ok_or_else(late)?;
        let (version, now) = (call.ctx.epoch.version, runtime::now());
        let Cached { resolved, throttle, .. } = entry.cached();
        let is_throttled = throttle.0 == version && now < throttle.1;
        let Some(leader) = leader.filter(|_| !is_throttled && !resolved.covers(version, ts)) else {
            return Ok(resolved);
        };
        let request = SafeTsRequest {
            cluster_id: call.ctx.cluster.0,
            region_id: call.ctx.region.0,
            epoch: Some(call.ctx.epoch),
        };
        let deadline = call.deadline.min(now + REQUEST_TIMEOUT);
        let result = self.leaders.safe_ts(StoreId(leader.store_id), request, deadline).await;
        let response = result.map_err(|status| self.unreachable(call, &status)).ok();
        let reported = response
            .filter(|response| response.region_error.is_none())
            .map(|response| ResolvedTs {
                version,
                safe_ts: Ts(response.safe_ts),
                index: response.index,
            });
        Ok(entry.update(version, now, reported))
    }

    /// Computes the resolved timestamp of a region that this store leads.
    pub async fn resolve_ts(&self, call: &Call) -> Result<ResolvedTs> {
        let busy = || {
            region(kv::Error::Busy {
                reason: "failed to get a timestamp from PD",
            })
        };
        // The later snapshot has the same range, because both must match the epoch of the call.
        let range = self.leader_view(call).await.map_err(region)?.region().clone();
        let now = (self.timestamps)(call.deadline).await.ok_or_else(busy)?;
        self.concurrency.raise_max_ts_by_tso(now);
        let at_now = ReadOptions::snapshot(now);
        if self
            .wait_for_memory_locks(call, &range.start_key, &range.end_key, &at_now)
            .await?
        {
            runtime::reach("promise_met_lock_in_memory");
        }
        let view = self.leader_view(call).await.map_err(region)?;
        let cache = self.min_commit_ts_cache.clone();
        run_blocking_read(move || Ok(ResolvedTs::of(&*view, now, &cache)?)).await
    }

    /// Like [`Txn::resolve_ts`] for many regions, after [`Txn::fence_async_commits`] at the issued timestamp `now`. A region that
    /// fails, for example because this store no longer leads it, gets zero.
    pub async fn resolve_fenced(&self, calls: &[Call], now: Ts) -> Result<Vec<Ts>> {
        if calls.is_empty() {
            return Ok(Vec::new());
        }
        let views = join_all(calls.iter().map(|call| self.leader_view(call))).await;
        let cache = self.min_commit_ts_cache.clone();
        let resolve = move |view: Option<SnapshotRef>| Some(ResolvedTs::of(&*view?, now, &cache).ok()?.safe_ts);
        run_blocking_read(move || Ok(views.into_iter().map(|view| resolve(view.ok()).unwrap_or_default()).collect())).await
    }

    /// Makes this store's future async commits and 1PCs commit above `ts`, and waits for those in flight that do not.
    pub async fn fence_async_commits(&self, call: &Call, ts: Ts) -> Result<()> {
        self.record_read(ts).await?;
        self.wait_for_memory_locks(call, b"", b"", &ReadOptions::snapshot(ts))
            .await
            .map(drop)
    }
}
