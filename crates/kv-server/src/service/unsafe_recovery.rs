//! The store's side of unsafe recovery and of replica consistency checks. It reports the state of its replicas, lets a replica
//! continue after the other voters are permanently lost, and computes digests.
//!
//! The operator's command makes the plan ([`raftstore::unsafe_recovery::plan`]), because only it has the reports of all stores.
//! The store checks two conditions before it executes a step:
//!
//! - PD has removed the stores that are listed as lost, so they can never return.
//! - The region has no majority without them and without the quarantined peers that the command lists, or it has forked.
//!
//! Before a replica becomes the only voter, the store records a break in the history of its range. Every other replica is then
//! created from this store's Raft snapshots, which pass the break on.

mod scan;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId, Ts};
use engine::kv::{Range, region_range};
use futures::future::join_all;
use prost::Message;
use proto::ferrite_raft::Cause;
use proto::ferrite_rescue::rescue_server::{Rescue, RescueServer};
use proto::ferrite_rescue::{
    DigestAnswer, DigestRequest, FamilyDigest, GoOnAllAnswer, GoOnAllRequest, GoOnAnswer, GoOnStep, Ledger, LedgerRequest,
    RegionFacts, ReportAnswer, ReportRequest, ResolveForkRequest, ScanReplicaAnswer, ScanReplicaRequest,
};
use proto::metapb::StoreState;
use raftstore::data::digest;
use raftstore::offline;
use raftstore::offline::wire::to_wire;
use raftstore::region::quarantine::Quarantine;
use raftstore::shell::RaftStore;
use raftstore::unsafe_recovery::{Quarantines, RecoveryStep, STEPS_MAX, lost_voters};
use storage::ApiVersion;
use storage::feed::Feeds;
use tokio::sync::oneshot;
use tonic::{Request, Response, Status, async_trait};
use tracing::warn;

use crate::pd_client::{self, PdLink};
use crate::tasks::marks::Marks;

/// The maximum number of regions in a response. It also has a limit in bytes.
const PAGE: usize = 1000;
/// The timeout for a request to PD or to a region.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The range whose history a step breaks, if any, or the reason why the step must not be executed.
type Checked = Result<Option<Range>, String>;

/// The unsafe recovery service of one store.
pub struct UnsafeRecoveryService {
    raft: RaftStore,
    link: Arc<dyn PdLink>,
    feeds: Arc<Feeds>,
    marks: Marks,
    api: ApiVersion,
}

impl UnsafeRecoveryService {
    pub fn new(
        raft: RaftStore,
        link: Arc<dyn PdLink>,
        feeds: Arc<Feeds>,
        marks: Marks,
        api: ApiVersion,
    ) -> UnsafeRecoveryService {
        UnsafeRecoveryService {
            raft,
            link,
            feeds,
            marks,
            api,
        }
    }

    /// Returns the gRPC server.
    pub fn into_server(self) -> RescueServer {
        RescueServer::new(self)
    }

    fn check_cluster(&self, cluster: u64) -> Result<(), Status> {
        if cluster == self.raft.cluster_id().0 {
            Ok(())
        } else {
            Err(Status::failed_precondition("the store belongs to another cluster"))
        }
    }

    /// Returns the reason for each step's failure, which is empty if it has succeeded.
    async fn execute(&self, request: GoOnAllRequest) -> Result<Vec<String>, Status> {
        self.check_cluster(request.cluster_id)?;
        let count = request.steps.len();
        if count > STEPS_MAX {
            return Err(Status::invalid_argument(format!(
                "{count} steps exceed the limit of {STEPS_MAX}"
            )));
        }
        let checked = match self.prepare(&request).await {
            Ok(checked) => checked,
            Err(reason) => return Ok(vec![reason; count]),
        };
        let steps = request.steps.iter().zip(checked);
        let outcomes = join_all(steps.map(|(step, checked)| self.go_on_if(checked, *step, &request.lost_stores)));
        Ok(outcomes
            .await
            .into_iter()
            .map(|outcome| outcome.err().unwrap_or_default())
            .collect())
    }

    /// Checks the two safety conditions, and records the breaks. Returns the result of each step's check.
    async fn prepare(&self, request: &GoOnAllRequest) -> Result<Vec<Checked>, String> {
        let lost: BTreeSet<StoreId> = request.lost_stores.iter().copied().map(StoreId).collect();
        for &store in &lost {
            self.link.forget_store(store);
            match self.link.store(store, MonoTime::now() + TIMEOUT).await {
                Ok(known) if known.state() == StoreState::Tombstone => {}
                Err(pd_client::Error::StoreTombstone) => {}
                Ok(_) => return Err(format!("the placement driver has not removed store {store}")),
                Err(error) => return Err(base::log::chain(&error).to_string()),
            }
        }
        let quarantines = Quarantines::from_iter(
            request
                .quarantines
                .iter()
                .map(|(store, id)| (StoreId(*store), Quarantine(*id))),
        );
        let (raft, steps) = (self.raft.clone(), request.steps.clone());
        let check = move || Vec::from_iter(steps.iter().map(|step| check_step(&raft, step, &lost, &quarantines)));
        let checked = tokio::task::spawn_blocking(check)
            .await
            .map_err(|_| "the store is shutting down")?;
        let broken = Vec::from_iter(checked.iter().flatten().flatten().cloned());
        self.record_breaks(broken).await?;
        Ok(checked)
    }

    /// The lost writes can have any earlier timestamp.
    async fn record_breaks(&self, mut ranges: Vec<Range>) -> Result<(), String> {
        if ranges.is_empty() {
            return Ok(());
        }
        ranges.dedup_by(|next, kept| {
            let continues = !kept.end.is_empty() && kept.end == next.start;
            if continues {
                kept.end = next.end.clone();
            }
            continues
        });
        let now = self.link.timestamp(MonoTime::now() + TIMEOUT).await;
        let now = now.map_err(|error| base::log::chain(&error).to_string())?;
        let recorded = self
            .feeds
            .record_store_break(Cause::UnsafeRecovery, &ranges, Ts(0)..now)
            .await;
        recorded.map_err(|error| base::log::chain(&error).to_string())
    }

    async fn go_on_if(&self, checked: Checked, step: GoOnStep, lost_stores: &[u64]) -> Result<(), String> {
        checked?;
        let GoOnStep {
            region_id,
            above,
            rolls_back,
        } = step;
        let step = above.map_or(RecoveryStep::ApplyLog, |above| RecoveryStep::OnlyVoter { above, rolls_back });
        warn!(region_id, ?step, ?lost_stores, "region recovered without its lost voters");
        self.order(RegionId(region_id), step).await
    }

    async fn order(&self, region: RegionId, step: RecoveryStep) -> Result<(), String> {
        let (sender, receiver) = oneshot::channel();
        self.raft
            .unsafe_recovery(region, step, Box::new(move |done| drop(sender.send(done))));
        match tokio::time::timeout(TIMEOUT, receiver).await {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(Ok(Err(refused))) => Err(refused.to_string()),
            Ok(Err(_)) | Err(_) => Err("the request timed out: check the region's state".to_owned()),
        }
    }
}

#[async_trait]
impl Rescue for UnsafeRecoveryService {
    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportAnswer>, Status> {
        let request = request.into_inner();
        self.check_cluster(request.cluster_id)?;
        let (raft, first) = (self.raft.clone(), RegionId(request.after_region.saturating_add(1)));
        let page = tokio::task::spawn_blocking(move || report_page(&raft, first)).await;
        let page = page.map_err(|_| Status::unavailable("the store is shutting down"))?;
        Ok(Response::new(ReportAnswer {
            store_id: self.raft.store_id().0,
            regions: page.map_err(|error| Status::internal(base::log::chain(&error).to_string()))?,
            quarantine: self.raft.quarantine().0,
        }))
    }

    async fn read_ledger(&self, request: Request<LedgerRequest>) -> Result<Response<Ledger>, Status> {
        let request = request.into_inner();
        self.check_cluster(request.cluster_id)?;
        if request.store_id != self.raft.store_id().0 {
            return Err(Status::not_found(format!(
                "store {} is not at this address",
                request.store_id
            )));
        }
        Ok(Response::new(self.marks.ledger().0))
    }

    async fn go_on_all(&self, request: Request<GoOnAllRequest>) -> Result<Response<GoOnAllAnswer>, Status> {
        let refused = self.execute(request.into_inner()).await?;
        Ok(Response::new(GoOnAllAnswer { refused }))
    }

    async fn resolve_fork(&self, request: Request<ResolveForkRequest>) -> Result<Response<GoOnAnswer>, Status> {
        let request = request.into_inner();
        self.check_cluster(request.cluster_id)?;
        let step = if request.discards {
            RecoveryStep::Discard
        } else {
            RecoveryStep::Stop
        };
        warn!(region_id = request.region_id, ?step, "resolving a fork");
        let refused = self.order(RegionId(request.region_id), step).await.err().unwrap_or_default();
        Ok(Response::new(GoOnAnswer { refused }))
    }

    async fn scan_replica(&self, request: Request<ScanReplicaRequest>) -> Result<Response<ScanReplicaAnswer>, Status> {
        let (request, raft, api) = (request.into_inner(), self.raft.clone(), self.api);
        self.check_cluster(request.cluster_id)?;
        let page = tokio::task::spawn_blocking(move || scan::page(&raft, api, &request)).await;
        let page = page.map_err(|_| Status::unavailable("the store is shutting down"))?;
        page.map(Response::new)
            .map_err(|error| Status::failed_precondition(format!("{error:#}")))
    }

    async fn digest(&self, request: Request<DigestRequest>) -> Result<Response<DigestAnswer>, Status> {
        let request = request.into_inner();
        self.check_cluster(request.cluster_id)?;
        if request.number == 0 {
            return Err(Status::invalid_argument("the digest number must not be zero"));
        }
        let region = RegionId(request.region_id);
        let selected = digest::Request {
            // An entry without a number changes nothing.
            number: if request.is_probe { 0 } else { request.number },
            safe_point: Ts(request.safe_point),
        };
        if request.begins
            && let Err(refused) = self.begin_digest(region, selected).await
        {
            return Ok(Response::new(DigestAnswer {
                refused,
                ..DigestAnswer::default()
            }));
        }
        let family = |family: &digest::FamilyDigest| FamilyDigest {
            cf: family.cf as u32,
            keys: family.keys,
            bytes: family.bytes,
            crc: family.crc,
        };
        let mut answer = DigestAnswer::default();
        match self.raft.digest(region, request.number) {
            Some(Ok(digest)) => (answer.index, answer.families) = (digest.index, digest.families.iter().map(family).collect()),
            Some(Err(digest::Corrupt)) => answer.is_corrupt = true,
            None => answer.is_forked = self.raft.is_forked(region),
        }
        Ok(Response::new(answer))
    }
}

impl UnsafeRecoveryService {
    /// Proposes the digest entry, and waits until this store has applied it.
    async fn begin_digest(&self, region: RegionId, selected: digest::Request) -> Result<(), String> {
        let (sender, receiver) = oneshot::channel();
        self.raft
            .begin_digest(region, selected, Box::new(move |done| drop(sender.send(done))));
        match tokio::time::timeout(TIMEOUT, receiver).await {
            Ok(Ok(done)) => done.map_err(|refused| refused.to_string()),
            Ok(Err(_)) | Err(_) => Err("the request timed out".to_owned()),
        }
    }
}

/// Reads only the replicas of this page.
fn report_page(raft: &RaftStore, first: RegionId) -> Result<Vec<RegionFacts>, raftstore::Error> {
    let all = offline::read_from(raft.store_id(), &**raft.engine(), &**raft.raft_log(), first)?;
    let held = all.filter_map(|read| {
        read.map(|facts| facts.state.holds_range().then(|| to_wire(&facts)))
            .transpose()
    });
    let page = proto::page::take(&mut held.take(PAGE), |read| read.as_ref().map_or(0, Message::encoded_len));
    page.into_iter().collect()
}

fn check_step(raft: &RaftStore, step: &GoOnStep, lost: &BTreeSet<StoreId>, quarantines: &Quarantines) -> Checked {
    let facts = offline::read_one(
        raft.store_id(),
        &**raft.engine(),
        &**raft.raft_log(),
        RegionId(step.region_id),
    );
    let facts = facts.map_err(|error| base::log::chain(&error).to_string())?;
    let facts = facts
        .filter(|facts| facts.state.holds_range())
        .ok_or("this store has no data for the region")?;
    if lost_voters(&facts.known, lost, quarantines).is_none() && !facts.lineage.is_stopped {
        return Err("the region still has a majority of its voters".to_owned());
    }
    // The rest of the log may change the range.
    if step.above.is_some() && facts.applied.index != facts.log.last.index {
        return Err("its log is not applied yet: try again".to_owned());
    }
    Ok(step.above.map(|_| region_range(&facts.region)))
}
