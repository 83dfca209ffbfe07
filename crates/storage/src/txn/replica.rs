//! Reads of transactions away from the leader.
//!
//! A replica read asks the leader for a read index. The leader notes the read's timestamp, so that no async commit takes place below it,
//! and waits for locks in memory, as for a read of its own; what it has applied then, the replica waits for and reads. So it sees what a
//! read at the leader would, for one round trip between stores.
//!
//! A stale read is of a time that is over: the leader said once that nothing commits at or below a timestamp any more, and which index
//! of its log holds all that did. Until that timestamp a replica serves by itself, and asks again for what is beyond. Nobody keeps
//! regions up to date that nobody reads so: they rest. The leader serves what is beyond as a read of its own, for which it needs no
//! placement driver; so clients whom another replica refuses have where to go.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId, Ts};
use engine::kv::{self, SnapshotRef};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use proto::ferrite_read::{SafeTsRequest, SafeTsResponse};
use proto::kvrpcpb::{self as wire, KeyRange, ReadIndexRequest, ReadIndexResponse};
use proto::metapb;
use tonic::Status;
use txn::Error as TxnError;
use txn::mvcc::{Isolation, ReadOptions};
use txn::safe::SafeTime;

use super::read::{off_network, region};
use super::{Error, Result, Txn};
use crate::call::{self, Call, within};
use crate::planted::{self, Bug};
use crate::runtime;

/// After a leader was asked how far time is over, it is not asked again for so long; and for longer if it did not say.
const ASK_EVERY: Duration = Duration::from_millis(100);
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// How long it has for its answer, for which it asks the placement driver. It could have served the readers who wait meanwhile.
const ANSWER_WAIT: Duration = Duration::from_millis(500);
/// Regions whose safe timestamps are kept; beyond, all are learnt anew.
const REGIONS_MAX: usize = 65_536;

/// Asks the stores that lead regions.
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

/// For a store without others: nobody answers.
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

/// What a leader said of a region.
#[derive(Clone, Copy, Debug, Default)]
struct Known {
    time: SafeTime,
    /// Of this version of the region the leader is not asked until then.
    quiet: (u64, MonoTime),
}

#[derive(Default)]
struct Entry {
    known: Mutex<Known>,
    /// Held while the leader is asked.
    asking: tokio::sync::Mutex<()>,
}

impl Entry {
    fn known(&self) -> Known {
        *self.known.lock()
    }

    /// What the leader said, if it did, when it was asked about a version of the region. What was promised stays true: a transaction that
    /// began early and prewrites late takes back nothing of it.
    fn learn(&self, version: u64, asked: MonoTime, said: Option<SafeTime>) -> SafeTime {
        let mut known = self.known.lock();
        let quiet_until = match said {
            Some(_) => asked + ASK_EVERY,
            None => runtime::now() + ASK_AGAIN,
        };
        known.quiet = (version, quiet_until);
        if let Some(time) = said
            && (time.version != known.time.version || time.safe_ts > known.time.safe_ts)
        {
            known.time = time;
        }
        known.time
    }
}

/// How far time is over in regions that are read so.
#[derive(Default)]
pub struct SafeTimes(Mutex<BTreeMap<RegionId, Arc<Entry>>>);

impl SafeTimes {
    fn entry(&self, region: RegionId) -> Arc<Entry> {
        let mut regions = self.0.lock();
        if regions.len() >= REGIONS_MAX && !regions.contains_key(&region) {
            regions.clear();
        }
        regions.entry(region).or_default().clone()
    }
}

impl Txn {
    /// A view for a read by `options` of keys in `ranges` (encoded), which were checked for locks in memory, wherever the call wants it served.
    /// A stale read that becomes one of the leader's heeds locks from then on.
    pub(super) async fn read_view(
        &self,
        call: &Call,
        options: &mut ReadOptions,
        ranges: impl Fn() -> Vec<KeyRange>,
    ) -> Result<SnapshotRef> {
        let view = if call.stale {
            self.stale_view(call, options, &ranges).await?
        } else {
            self.current_view(call, options, &ranges).await?
        };
        self.concurrency.check_ranges_collected(ranges, options.ts)?;
        Ok(view)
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
                let index = self.ask_read_index(call, &leader, options, ranges()).await?;
                runtime::reach("replica_read");
                let index = if planted::on(Bug::FollowerReadBeforeApply) { 0 } else { index };
                call::snapshot_at(&*self.kv, call, index).await.map_err(region)
            }
            Err(kv::Error::NotLeader {
                region: id,
                leader: None,
            }) if call.ctx.replica_read => Err(region(kv::Error::ReadIndexNotReady { region: id })),
            outcome => outcome.map_err(region),
        }
    }

    /// A view as the leader has it, if this store leads.
    async fn leader_view(&self, call: &Call) -> std::result::Result<SnapshotRef, kv::Error> {
        if !call.ctx.replica_read {
            return call::snapshot(&*self.kv, call, runtime::now()).await;
        }
        let mut call = call.clone();
        call.ctx.replica_read = false;
        call::snapshot(&*self.kv, &call, runtime::now()).await
    }

    /// The same for a read of `ranges` that was noted, once no lock in memory hides anything from it.
    async fn leader_view_of(
        &self,
        call: &Call,
        options: &ReadOptions,
        ranges: Vec<KeyRange>,
    ) -> Result<std::result::Result<SnapshotRef, kv::Error>> {
        for range in ranges {
            self.await_memory(call, &range.start_key, &range.end_key, options).await?;
        }
        Ok(self.leader_view(call).await)
    }

    async fn ask_read_index(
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
        let asked = self
            .leaders
            .read_index(StoreId(leader.store_id), request, call.deadline)
            .await;
        let answer = asked.map_err(|status| self.unreachable(call, &status))?;
        // What is in the leader's way is in the reader's: it comes again, here or there.
        if answer.region_error.is_some() || answer.locked.is_some() {
            return Err(region(kv::Error::ReadIndexNotReady { region: call.ctx.region }));
        }
        Ok(answer.read_index)
    }

    fn unreachable(&self, call: &Call, status: &Status) -> Error {
        tracing::debug!(
            region_id = call.ctx.region.0,
            reason = status.message(),
            "ask the leader of a region"
        );
        region(kv::Error::ReadIndexNotReady { region: call.ctx.region })
    }

    /// Answers a replica that is about to read at `options.ts`: up to which index it must have applied the region's log.
    pub async fn read_index(&self, call: &Call, options: &ReadOptions, mut ranges: Vec<KeyRange>) -> Result<u64> {
        if ranges.is_empty() {
            ranges.push(KeyRange::default());
        }
        self.note_read(options.ts).await?;
        let view = self.leader_view_of(call, options, ranges.clone()).await?.map_err(region)?;
        // Spares the replica the wait for a read that it would refuse. Who names no time asks for the index alone.
        if options.ts.is_some() {
            self.concurrency.check_ranges_collected(|| ranges, options.ts)?;
        }
        let applied = crate::offload::point(call.deadline, move || view.applied()).await;
        Ok(applied.map_err(region)?.map_err(TxnError::from)?)
    }

    /// A view that holds all that committed at or before the read's timestamp, if that time is known to be over or this store leads.
    async fn stale_view(
        &self,
        call: &Call,
        options: &mut ReadOptions,
        ranges: impl FnOnce() -> Vec<KeyRange>,
    ) -> Result<SnapshotRef> {
        let entry = self.safe_times.entry(call.ctx.region);
        let (version, ts) = (call.ctx.epoch.version, options.ts);
        let mut time = entry.known().time;
        if time.covers(version, ts) {
            runtime::reach("stale_read_of_a_known_time");
        } else {
            let heeding_locks = ReadOptions {
                isolation: Isolation::Snapshot,
                ..options.clone()
            };
            match self.leader_view_of(call, &heeding_locks, ranges()).await? {
                Err(kv::Error::NotLeader { leader, .. }) => time = self.ask_safe_time(call, ts, &entry, leader).await?,
                outcome => {
                    let view = outcome.map_err(region)?;
                    *options = heeding_locks;
                    return Ok(view);
                }
            }
        }
        if !time.covers(version, ts) {
            runtime::reach("stale_read_held_back");
            return Err(region(kv::Error::DataIsNotReady {
                region: call.ctx.region,
                peer: call.ctx.peer,
                safe_ts: time.safe_ts,
            }));
        }
        let mut call = call.clone();
        call.ctx.replica_read = true;
        let index = if planted::on(Bug::StaleReadBeforeApply) {
            0
        } else {
            time.index
        };
        call::snapshot_at(&*self.kv, &call, index).await.map_err(region)
    }

    /// How far time is over: by the leader, unless it was asked lately or `ts` turns out to be known by then.
    async fn ask_safe_time(&self, call: &Call, ts: Ts, entry: &Entry, leader: Option<metapb::Peer>) -> Result<SafeTime> {
        // Whoever comes while the leader is asked waits for its answer too.
        let late = || region(kv::Error::Deadline);
        let _asking = within(call, entry.asking.lock()).await.ok_or_else(late)?;
        let (version, now) = (call.ctx.epoch.version, runtime::now());
        let Known { time, quiet, .. } = entry.known();
        let is_quiet = quiet.0 == version && now < quiet.1;
        let Some(leader) = leader.filter(|_| !is_quiet && !time.covers(version, ts)) else {
            return Ok(time);
        };
        let request = SafeTsRequest {
            cluster_id: call.ctx.cluster.0,
            region_id: call.ctx.region.0,
            epoch: Some(call.ctx.epoch),
        };
        let deadline = call.deadline.min(now + ANSWER_WAIT);
        let asked = self.leaders.safe_ts(StoreId(leader.store_id), request, deadline).await;
        let answer = asked.map_err(|status| self.unreachable(call, &status)).ok();
        let said = answer.filter(|answer| answer.region_error.is_none()).map(|answer| SafeTime {
            version,
            safe_ts: Ts(answer.safe_ts),
            index: answer.index,
        });
        Ok(entry.learn(version, now, said))
    }

    /// What this store promises of a region that it leads.
    pub async fn safe_time(&self, call: &Call) -> Result<SafeTime> {
        let busy = || {
            region(kv::Error::Busy {
                reason: "failed to get a timestamp from PD",
            })
        };
        // Its range, which is that of the later view too, as both have the epoch that the call names.
        let range = self.leader_view(call).await.map_err(region)?.region().clone();
        let now = (self.timestamps)(call.deadline).await.ok_or_else(busy)?;
        self.concurrency.raise_max_ts_by_tso(now);
        let at_now = ReadOptions::snapshot(now);
        if self.await_memory(call, &range.start_key, &range.end_key, &at_now).await? {
            runtime::reach("promise_met_lock_in_memory");
        }
        let view = self.leader_view(call).await.map_err(region)?;
        let floors = self.commit_floors.clone();
        off_network(move || Ok(SafeTime::of(&*view, now, &floors)?)).await
    }

    /// Makes this store's future async commits and 1PCs commit above `ts`, and waits for those in flight that do not.
    pub async fn fence_async_commits(&self, call: &Call, ts: Ts) -> Result<()> {
        self.note_read(ts).await?;
        self.await_memory(call, b"", b"", &ReadOptions::snapshot(ts)).await.map(drop)
    }
}
