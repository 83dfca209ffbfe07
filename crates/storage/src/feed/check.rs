//! Confirms that regions had no newer leader at a fresh timestamp, and pushes the transactions that hold feeds back.
//!
//! The order of the steps matters. [`feed`] has the argument.

use std::sync::Arc;
use std::time::Duration;

use base::{RegionId, Ts, runtime};
use engine::kv::{self, region_range};
use feed::{Check, Event, Limits, Target, Verdict};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use proto::kvrpcpb::LockInfo;
use proto::metapb::Region;
use txn::Key;

use super::Feeds;
use crate::call;

const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The results that share an event, and so the regions that can share a message.
const RESULTS_MAX: usize = 4096;
const PUSHES_MAX: usize = 256;
/// The minimum time between two attempts on one lock.
const PUSH_PAUSE: Duration = Duration::from_millis(200);

/// A timestamp, and the writes that were in flight after the TSO had issued it.
struct InFlight {
    now: Ts,
    /// The keys and `min_commit_ts` of async commits and 1PCs, in key order.
    commits: Vec<(Key, Ts)>,
    /// For each stamped write, its region and a timestamp below its own. Region zero stands for all.
    stamps: Vec<(RegionId, Ts)>,
}

impl InFlight {
    fn confirmed(&self, region: &Region) -> Check {
        let stamps = self.stamps.iter().filter(|(of, _)| of.0 == region.id || !of.is_some());
        let raw = stamps.map(|(_, below)| *below).fold(self.now, Ts::min);
        let range = region_range(region);
        let first = self.commits.partition_point(|(key, _)| *key.encoded() < range.start);
        let commits = self.commits[first..]
            .iter()
            .take_while(|(key, _)| range.ends_after(key.encoded()));
        let txn = commits.map(|(_, min_commit_ts)| Ts(min_commit_ts.0 - 1)).fold(raw, Ts::min);
        Check::Confirmed(Limits { now: self.now, txn, raw })
    }
}

impl Feeds {
    /// Posts one result for each target. A region without a quorum does not delay the others.
    pub(super) async fn check(self: Arc<Self>, targets: Vec<Target>) {
        let is_led = |target: &Target| {
            let current = self.parts.replicas.leadership(id_of(target));
            current.is_some_and(|current| current.key() == target.leadership.key())
        };
        let (led, lost): (Vec<_>, Vec<_>) = targets.into_iter().partition(is_led);
        self.report(lost, |target| Check::Lost(not_leader(target)));
        let Some(now) = self.stamper.timestamp(runtime::now() + CHECK_TIMEOUT).await else {
            return self.report(led, |_| Check::Inconclusive);
        };
        let in_flight = InFlight {
            now,
            commits: self.parts.txn.concurrency().locks_in_flight(),
            stamps: self.stamper.in_flight(),
        };
        let (hibernated, awake) = (led.into_iter()).partition(|target| self.parts.replicas.is_hibernating(id_of(target)));
        tokio::join!(
            self.check_awake(awake, &in_flight),
            self.check_hibernated(hibernated, &in_flight)
        );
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
        let region = &target.leadership.region;
        let ctx = kv::Context {
            region: RegionId(region.id),
            epoch: region.region_epoch.unwrap_or_default(),
            allows_hibernation: true,
            ..kv::Context::default()
        };
        let call = call::internal_call(ctx, runtime::now() + CHECK_TIMEOUT);
        let check = match call::snapshot(&*self.parts.kv, &call, call.now).await {
            Ok(snapshot) if snapshot.term() == target.leadership.term => in_flight.confirmed(region),
            Ok(_) => Check::Lost(not_leader(&target)),
            Err(error @ (kv::Error::NotLeader { .. } | kv::Error::RegionNotFound { .. } | kv::Error::EpochNotMatch { .. })) => {
                Check::Lost(error)
            }
            Err(_) => Check::Inconclusive,
        };
        (target, check)
    }

    async fn check_hibernated(&self, mut targets: Vec<Target>, in_flight: &InFlight) {
        let mut awake = Vec::new();
        // A region is unknown at most once.
        while !targets.is_empty() {
            let (verdicts, mut unchanged) = (self.run_pass(&targets).await, Vec::new());
            for (target, verdict) in std::mem::take(&mut targets).into_iter().zip(verdicts) {
                match verdict {
                    Verdict::Unchanged => unchanged.push(target),
                    Verdict::Unknown => targets.push(target),
                    Verdict::Awake => awake.push(target),
                }
            }
            if !unchanged.is_empty() {
                runtime::reach("feed_resolved_hibernated_region");
            }
            self.report(unchanged, |target| in_flight.confirmed(&target.leadership.region));
        }
        self.check_awake(awake, in_flight).await;
    }

    async fn run_pass(&self, targets: &[Target]) -> Vec<Verdict> {
        let regions: Vec<_> = targets.iter().map(|target| target.leadership.region.clone()).collect();
        let mut hibernated = self.hibernated.lock().await;
        let requests = hibernated.requests(&regions).into_iter();
        let responses = join_all(requests.map(async |request| (request.store_id, self.parts.replicas.progress(request).await)));
        hibernated.on_responses(&regions, &responses.await)
    }

    fn report(&self, targets: Vec<Target>, check: impl Fn(&Target) -> Check) {
        let results: Vec<_> = targets.into_iter().map(|target| (target.clone(), check(&target))).collect();
        self.inbox.post((!results.is_empty()).then_some(Event::Checked(results)));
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

fn id_of(target: &Target) -> RegionId {
    RegionId(target.leadership.region.id)
}

fn not_leader(target: &Target) -> kv::Error {
    let region = id_of(target);
    kv::Error::NotLeader { region, leader: None }
}
