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
use engine::kv::region_range;
use proto::ferrite_raft::Cause;
use proto::ferrite_rescue::rescue_server::{Rescue, RescueServer};
use proto::ferrite_rescue::{
    DigestAnswer, DigestRequest, FamilyDigest, GoOnAnswer, GoOnRequest, Ledger, LedgerRequest, ReportAnswer, ReportRequest,
    ResolveForkRequest, ScanReplicaAnswer, ScanReplicaRequest,
};
use proto::metapb::StoreState;
use raftstore::data::digest;
use raftstore::offline::wire::to_wire;
use raftstore::offline::{self, Facts};
use raftstore::region::quarantine::Quarantine;
use raftstore::shell::RaftStore;
use raftstore::unsafe_recovery::{RecoveryStep, lost_voters};
use storage::ApiVersion;
use storage::feed::Feeds;
use tokio::sync::oneshot;
use tonic::{Request, Response, Status, async_trait};
use tracing::warn;

use crate::pd_client::{self, PdLink};
use crate::tasks::marks::Marks;

/// The maximum number of regions in a response. Each takes about 300 bytes.
const PAGE: usize = 1000;
/// The timeout for a request to PD or to a region.
const TIMEOUT: Duration = Duration::from_secs(10);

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

    async fn facts(&self) -> Result<Vec<Facts>, Status> {
        let raft = self.raft.clone();
        let read = move || offline::read(raft.store_id(), &**raft.engine(), &**raft.raft_log());
        let facts = tokio::task::spawn_blocking(read).await;
        let facts = facts.map_err(|_| Status::unavailable("the store is shutting down"))?;
        facts.map_err(|error| Status::internal(base::log::chain(&error).to_string()))
    }

    /// Checks the two safety conditions. Returns the replica's state, or the reason why the step must not be executed.
    async fn check(&self, request: &GoOnRequest) -> Result<Facts, String> {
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
        let facts = self.facts().await.map_err(|status| status.message().to_owned())?;
        let id = RegionId(request.region_id);
        let facts = facts.iter().find(|facts| facts.id() == id && facts.state.holds_range());
        let facts = facts.ok_or_else(|| "this store has no data for the region".to_owned())?;
        let quarantines = request
            .quarantines
            .iter()
            .map(|(store, id)| (StoreId(*store), Quarantine(*id)));
        match lost_voters(&facts.known, &lost, &quarantines.collect()) {
            None if !facts.lineage.is_stopped => Err("the region still has a majority of its voters".to_owned()),
            _ => Ok(facts.clone()),
        }
    }

    /// The lost writes can have any earlier timestamp.
    async fn record_break(&self, facts: &Facts) -> Result<(), String> {
        // The rest of the log may change the range.
        if facts.applied.index != facts.log.last.index {
            return Err("its log is not applied yet: try again".to_owned());
        }
        let now = self.link.timestamp(MonoTime::now() + TIMEOUT).await;
        let now = now.map_err(|error| base::log::chain(&error).to_string())?;
        let range = region_range(&facts.region);
        let recorded = self.feeds.record_store_break(Cause::UnsafeRecovery, &range, Ts(0)..now).await;
        recorded.map_err(|error| base::log::chain(&error).to_string())
    }

    async fn execute(&self, request: &GoOnRequest) -> Result<(), String> {
        let facts = self.check(request).await?;
        if request.above.is_some() {
            self.record_break(&facts).await?;
        }
        let step = match request.above {
            None => RecoveryStep::ApplyLog,
            Some(above) => RecoveryStep::OnlyVoter {
                above,
                rolls_back: request.rolls_back,
            },
        };
        warn!(region_id = request.region_id, ?step, lost_stores = ?request.lost_stores, "region recovered without its lost voters");
        self.order(RegionId(request.region_id), step).await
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
        let facts = self.facts().await?;
        let selected = facts
            .iter()
            .filter(|facts| facts.state.holds_range() && facts.region.id > request.after_region);
        Ok(Response::new(ReportAnswer {
            store_id: self.raft.store_id().0,
            regions: selected.take(PAGE).map(to_wire).collect(),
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

    async fn go_on(&self, request: Request<GoOnRequest>) -> Result<Response<GoOnAnswer>, Status> {
        let request = request.into_inner();
        self.check_cluster(request.cluster_id)?;
        let refused = self.execute(&request).await.err().unwrap_or_default();
        Ok(Response::new(GoOnAnswer { refused }))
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
