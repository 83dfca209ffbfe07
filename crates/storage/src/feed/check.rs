//! Confirms that regions had no newer leader at a fresh timestamp, and pushes the transactions that hold feeds back.
//!
//! The order of the steps matters. [`feed`] has the argument.

use std::sync::Arc;
use std::time::Duration;

use base::{RegionId, Ts, runtime};
use engine::kv;
use feed::{Check, Event, InFlight, Limits, Pass, Passed, Target};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use proto::kvrpcpb::LockInfo;
use txn::mvcc::ReadOptions;

use super::Feeds;
use crate::call;
use crate::injected_bugs::{self, Bug};

const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// After this, a check reports what it has, and the next round goes on.
const WRITE_WAIT_MAX: Duration = Duration::from_millis(20);
/// The results that share an event, and so the regions that can share a message.
const RESULTS_MAX: usize = 4096;
const PUSHES_MAX: usize = 256;
/// The minimum time between two attempts on one lock.
const PUSH_PAUSE: Duration = Duration::from_millis(200);

impl Feeds {
    /// Posts one result for each target. A region without a quorum does not delay the others.
    pub(super) async fn check(self: Arc<Self>, targets: Vec<Target>) {
        let (mut known, mut awake) = (Vec::new(), Vec::new());
        for target in targets {
            match self.check_locally(&target) {
                Some(check) => known.push((target, check)),
                None => awake.push(target),
            }
        }
        self.inbox.post((!known.is_empty()).then_some(Event::Checked(known)));
        if awake.is_empty() {
            return;
        }
        match self.in_flight().await {
            Some(in_flight) => self.check_awake(awake, &in_flight).await,
            None => {
                let results = awake.into_iter().map(|target| (target, Check::Inconclusive));
                self.inbox.post([Event::Checked(results.collect())]);
            }
        }
    }

    /// Asks the stores about the hibernated regions, and posts their responses.
    pub(super) async fn run_pass(self: Arc<Self>, pass: Pass) {
        let Some(in_flight) = self.in_flight().await else {
            return self.inbox.post([Event::Passed(None)]);
        };
        let (replicas, requests) = (&self.parts.replicas, pass.requests.into_iter());
        let responses = join_all(requests.map(async |request| (request.store_id, replicas.progress(request).await))).await;
        if pass.candidates.is_empty() {
            runtime::reach("feed_resolved_hibernated_region");
        }
        self.inbox.post([Event::Passed(Some(Passed {
            in_flight,
            responses: responses.into_iter().collect(),
            leaders: pass.candidates.iter().map(|region| replicas.leadership(*region)).collect(),
        }))]);
    }

    /// Takes a timestamp from the TSO, and then notes the writes in flight.
    async fn in_flight(&self) -> Option<InFlight> {
        let now = self.stamper.timestamp(runtime::now() + CHECK_TIMEOUT).await?;
        Some(self.in_flight_after(now))
    }

    fn in_flight_after(&self, now: Ts) -> InFlight {
        InFlight {
            now,
            commits: self.parts.txn.concurrency().locks_in_flight(),
            stamps: self.stamper.in_flight(),
        }
    }

    /// Returns a region's limits. It first waits briefly for the writes that keep them below what a consumer awaits, which often
    /// include the write that it has just been sent.
    async fn limits_of(&self, target: &Target, in_flight: &InFlight) -> Limits {
        let (region, awaited) = (&target.leadership.region, target.awaited.min(in_flight.now));
        let limits = in_flight.limits_of(region);
        if limits.txn >= awaited {
            return limits;
        }
        runtime::reach("feed_awaited_writes");
        let (until, options) = (runtime::now() + WRITE_WAIT_MAX, ReadOptions::snapshot(awaited));
        let commits = (self.parts.txn).wait_for_commits(&region.start_key, &region.end_key, &options, until);
        let _perhaps_in_time = commits.await;
        self.stamper.wait_for_writes(target.region(), awaited, until).await;
        if injected_bugs::on(Bug::AwaitedCheckSkipsWrites) {
            return Limits {
                txn: limits.now,
                ..limits
            };
        }
        self.in_flight_after(in_flight.now).limits_of(region)
    }

    /// Returns the result of a check that needs no read.
    fn check_locally(&self, target: &Target) -> Option<Check> {
        let current = self.parts.replicas.leadership(target.region());
        let Some(current) = current.filter(|current| current.key() == target.leadership.key()) else {
            return Some(Check::Lost(not_leader(target)));
        };
        let is_candidate = !target.needs_read && self.parts.replicas.is_hibernating(target.region());
        is_candidate.then_some(Check::Hibernating(current.region))
    }

    async fn check_awake(&self, targets: Vec<Target>, in_flight: &InFlight) {
        let checks: FuturesUnordered<_> = targets
            .into_iter()
            .map(|target| self.check_by_read(target, in_flight))
            .collect();
        let mut results = checks.ready_chunks(RESULTS_MAX);
        while let Some(results) = results.next().await {
            self.inbox.post([Event::Checked(results)]);
        }
    }

    /// Confirms a leader by its lease or by a read index.
    async fn check_by_read(&self, target: Target, in_flight: &InFlight) -> (Target, Check) {
        let (region, limits) = (&target.leadership.region, self.limits_of(&target, in_flight).await);
        let ctx = kv::Context {
            region: RegionId(region.id),
            epoch: region.region_epoch.unwrap_or_default(),
            allows_hibernation: true,
            ..kv::Context::default()
        };
        let call = call::internal_call(ctx, runtime::now() + CHECK_TIMEOUT);
        let check = match call::snapshot(&*self.parts.kv, &call, call.now).await {
            Ok(snapshot) if snapshot.term() == target.leadership.term => Check::Confirmed(limits),
            Ok(_) => Check::Lost(not_leader(&target)),
            Err(error @ (kv::Error::NotLeader { .. } | kv::Error::RegionNotFound { .. } | kv::Error::EpochNotMatch { .. })) => {
                Check::Lost(error)
            }
            Err(_) => Check::Inconclusive,
        };
        (target, check)
    }

    /// Starts pushing a lock, unless that is in progress. The hub reports it again for as long as it is stalled.
    pub(super) fn maybe_push(self: &Arc<Self>, lock: LockInfo) {
        let (mut pushing, id) = (self.pushing.lock(), (lock.lock_version, lock.key.clone()));
        if pushing.len() >= PUSHES_MAX || !pushing.insert(id.clone()) {
            return;
        }
        let (feeds, primary) = (self.clone(), lock.primary_lock.clone());
        runtime::spawn(async move {
            if let Some(now) = feeds.stamper.timestamp(runtime::now() + CHECK_TIMEOUT).await
                && feeds.parts.replicas.push_lock(lock, now).await
            {
                let cache = feeds.parts.txn.min_commit_ts_cache();
                cache.raise_with_primary(Ts(id.0), primary, Ts(now.0 + 1));
            }
            runtime::sleep(PUSH_PAUSE).await;
            feeds.pushing.lock().remove(&id);
        });
    }
}

fn not_leader(target: &Target) -> kv::Error {
    let region = target.region();
    kv::Error::NotLeader { region, leader: None }
}
