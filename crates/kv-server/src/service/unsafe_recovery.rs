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

use base::{MonoTime, PeerId, RegionId, StoreId, Ts};
use engine::kv::region_range;
use proto::ferrite_raft::{ApplyState, Cause, RaftState, RegionState, region_state};
use proto::ferrite_rescue::rescue_server::{Rescue, RescueServer};
use proto::ferrite_rescue::{
    DigestAnswer, DigestRequest, FamilyDigest, GoOnAnswer, GoOnRequest, Ledger, LedgerRequest, RegionFacts, ReportAnswer,
    ReportRequest, ResolveForkRequest, ScanReplicaAnswer, ScanReplicaRequest,
};
use proto::metapb::StoreState;
use raftstore::data::digest;
use raftstore::log::LogPosition;
use raftstore::offline::{self, Facts, LogFacts, State};
use raftstore::region::merge::Merging;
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

fn to_wire(facts: &Facts) -> RegionFacts {
    let (merging, log) = (facts.merging.clone().unwrap_or_default(), &facts.log);
    let state = match facts.merging {
        Some(_) => region_state::State::Merging,
        None => region_state::State::Normal,
    };
    RegionFacts {
        state: Some(RegionState {
            state: state as i32,
            region: Some(facts.region.clone()),
            peer_id: facts.peer.0,
            since: Some(facts.since),
            target: facts.merging.is_some().then_some(merging.target),
            merge_index: merging.at.index,
            merge_term: merging.at.term,
            ..RegionState::default()
        }),
        applied: Some(ApplyState {
            applied_index: facts.applied.index,
            applied_term: facts.applied.term,
            ..ApplyState::default()
        }),
        log: Some(RaftState {
            term: log.term,
            vote: log.vote,
            commit: log.commit,
            truncated_index: log.truncated.index,
            truncated_term: log.truncated.term,
        }),
        last_index: log.last.index,
        last_term: log.last.term,
        known: Some(facts.known.clone()),
        later_terms: facts.later_terms.iter().map(|run| (run.term, run.index)).collect(),
        lineage: Some(facts.lineage.clone()),
        idle_entries: facts.idle_entries,
    }
}

/// Decodes a store's report of a region.
pub fn from_wire(store: StoreId, wire: RegionFacts) -> Facts {
    let (state, applied, log) = (
        wire.state.unwrap_or_default(),
        wire.applied.unwrap_or_default(),
        wire.log.unwrap_or_default(),
    );
    let position = |index, term| LogPosition { index, term };
    let merging = state.target.clone().map(|target| Merging {
        target,
        at: position(state.merge_index, state.merge_term),
    });
    let truncated = position(log.truncated_index, log.truncated_term);
    let applied = position(applied.applied_index, applied.applied_term);
    let mut later_terms = Vec::from_iter(wire.later_terms.iter().map(|(&term, &index)| position(index, term)));
    later_terms.sort_by_key(|run| run.index);
    Facts {
        store,
        peer: PeerId(state.peer_id),
        state: match &merging {
            _ if applied.index < truncated.index => State::Applying,
            Some(_) => State::Merging,
            None => State::Normal,
        },
        since: state.since.unwrap_or_default(),
        region: state.region.unwrap_or_default(),
        known: wire.known.unwrap_or_default(),
        merging,
        merged_into: RegionId(0),
        applied,
        log: LogFacts {
            term: log.term,
            vote: log.vote,
            commit: log.commit,
            truncated,
            last: position(wire.last_index, wire.last_term),
        },
        later_terms,
        lineage: wire.lineage.unwrap_or_default(),
        idle_entries: wire.idle_entries,
    }
}

#[cfg(test)]
mod tests {
    use proto::metapb::Region;

    use super::*;

    #[test]
    fn facts_round_trip_through_the_wire_format() {
        let position = |index| LogPosition { index, term: 6 };
        let mut facts = Facts {
            store: StoreId(3),
            region: Region {
                id: 7,
                start_key: "a".into(),
                ..Region::default()
            },
            known: Region::default(),
            peer: PeerId(70),
            state: State::Normal,
            merging: None,
            merged_into: RegionId(0),
            since: Default::default(),
            applied: position(8),
            log: LogFacts {
                term: 9,
                vote: 2,
                commit: 8,
                truncated: position(5),
                last: LogPosition { index: 12, term: 9 },
            },
            later_terms: vec![LogPosition { index: 9, term: 7 }, LogPosition { index: 11, term: 9 }],
            lineage: proto::ferrite_raft::Lineage {
                contradicted_in: 9,
                ..Default::default()
            },
            idle_entries: 2,
        };
        assert_eq!(from_wire(StoreId(3), to_wire(&facts)), facts);
        facts.state = State::Merging;
        facts.merging = Some(Merging {
            target: Region::default(),
            at: position(8),
        });
        assert_eq!(from_wire(StoreId(3), to_wire(&facts)), facts);
        (facts.state, facts.log.truncated.index) = (State::Applying, 10);
        assert_eq!(from_wire(StoreId(3), to_wire(&facts)), facts);
    }
}
