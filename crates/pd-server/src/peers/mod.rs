//! Communication between PD members: the service `ferrite_pd.PdPeers` on the client port, and the connections to other members.
//!
//! [`Peers`] is served before its member has entered a group, so that initial members can find each other ([`bootstrap`]).

use std::sync::Arc;

use base::{ClusterId, ClusterLevel, RegionId, StoreId};
use futures::StreamExt;
use net::tenants::Caller;
use parking_lot::Mutex;
use pd::group::VoteFloor;
use pd::log::{Identity, Stored};
use pd::{ClusterRequest, Handle, ManualRequest, MemberId, Reply, Request};
use proto::ferrite_pd::pd_peers_server::{PdPeers, PdPeersServer};
use proto::ferrite_pd::*;
use tonic::{Request as Call, Response, Status, Streaming};

pub mod bootstrap;
pub mod convert;
pub mod relocate;
mod transport;

pub(crate) use transport::endpoint;
pub use transport::{Links, connect};

use crate::access::visible_keyspaces;
use crate::service::{ask, error};

/// The limit on requests and responses. The largest is the list of keyspaces.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The limit on Raft messages, which only members may send. The largest is a snapshot of the state, so this must exceed the sum
/// of the state's limits. That is about 140 MiB, or 340 MiB if all keyspace configurations consist of tiny entries.
const RAFT_BYTES_MAX: usize = 512 << 20;

/// The service of one member.
#[derive(Clone)]
pub struct Peers {
    handle: Handle,
    me: Member,
    identity: Arc<Mutex<Identity>>,
    moving: Option<LogEnd>,
    store_cluster: Option<ClusterId>,
    /// The term and the log on disk at the start.
    stored: VoteFloor,
    is_copy: bool,
}

impl Peers {
    /// Creates the service of the member `me`. `identity` has group 0 until the member enters a group.
    pub fn new(handle: Handle, me: Member, identity: Identity) -> Peers {
        Peers {
            handle,
            me,
            identity: Arc::new(Mutex::new(identity)),
            moving: None,
            store_cluster: None,
            stored: VoteFloor::default(),
            is_copy: false,
        }
    }

    /// Reports that this member waits for the others at a new address. See [`relocate`].
    pub fn moving(mut self, log_end: LogEnd) -> Peers {
        self.moving = Some(log_end);
        self
    }

    /// Reports the cluster of this process's store until the member enters a group. See [`bootstrap`].
    pub fn with_store_cluster(mut self, cluster: Option<ClusterId>) -> Peers {
        self.store_cluster = cluster;
        self
    }

    /// Reports the member's log until it has started, and whether that log is a copy.
    pub fn with_log(mut self, stored: &Stored, is_copy: bool) -> Peers {
        let (term, log_end) = (stored.hard_state.term, pd::recovery::last(stored));
        (self.stored, self.is_copy) = (VoteFloor { term, log_end }, is_copy);
        self
    }

    /// Records that the member has entered a group.
    pub fn enter_group(&self, identity: Identity) {
        *self.identity.lock() = identity;
    }

    /// Returns the service for PD's listener.
    pub fn into_server(self) -> PdPeersServer {
        PdPeersServer::new(self)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_joined_message_size(RAFT_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    async fn done(&self, request: impl Into<Request>) -> Result<Response<Done>, Status> {
        match ask(&self.handle, request).await {
            Ok(_) => Ok(Response::new(Done {})),
            Err(rejected) => Err(error::to_status(rejected)),
        }
    }

    /// Submits a request, and converts its reply with `to_response`.
    async fn respond<A>(&self, request: impl Into<Request>, to_response: impl FnOnce(Reply) -> A) -> Result<Response<A>, Status> {
        match ask(&self.handle, request).await {
            Ok(reply) => Ok(Response::new(to_response(reply))),
            Err(rejected) => Err(error::to_status(rejected)),
        }
    }

    fn check_cluster(&self, cluster_id: u64) -> Result<(), Status> {
        let known = self.handle.cluster();
        if known.0 == cluster_id {
            Ok(())
        } else {
            Err(Status::failed_precondition(format!(
                "this is a member of cluster {known}, not of {cluster_id}"
            )))
        }
    }
}

/// Returns the term and the log of the member that has sent `response`.
pub fn progress_of(response: &HelloAnswer) -> VoteFloor {
    let LogEnd { term, index } = response.log_end.unwrap_or_default();
    VoteFloor {
        term: response.term,
        log_end: raftstore::log::LogPosition { index, term },
    }
}

#[tonic::async_trait]
impl PdPeers for Peers {
    async fn raft(&self, call: Call<Streaming<GroupBatch>>) -> Result<Response<Done>, Status> {
        let mut batches = call.into_inner();
        while let Some(batch) = batches.next().await {
            if !self.handle.deliver(batch?) {
                return Err(Status::failed_precondition("this member belongs to another PD group"));
            }
        }
        Ok(Response::new(Done {}))
    }

    async fn hello(&self, _: Call<HelloRequest>) -> Result<Response<HelloAnswer>, Status> {
        let Identity { group, founders, .. } = self.identity.lock().clone();
        let VoteFloor { term, log_end } = self.stored.max(self.handle.progress());
        Ok(Response::new(HelloAnswer {
            term,
            log_end: Some(LogEnd {
                term: log_end.term,
                index: log_end.index,
            }),
            has_leader: self.handle.status().leader.is_some(),
            is_copy: self.is_copy,
            me: Some(self.me.clone()),
            group,
            founders,
            cluster_id: self.store_cluster.filter(|_| group == 0).unwrap_or(self.handle.cluster()).0,
            moving: self.moving,
            supported_level: ClusterLevel::NEWEST.into(),
        }))
    }

    async fn enlist(&self, call: Call<EnlistRequest>) -> Result<Response<Done>, Status> {
        let EnlistRequest {
            group,
            member,
            supported_level,
        } = call.into_inner();
        if group != self.identity.lock().group {
            return Err(Status::failed_precondition("this member belongs to another PD group"));
        }
        self.done(Request::RegisterMember(member.unwrap_or_default(), supported_level.into()))
            .await
    }

    async fn remove_member(&self, call: Call<RemoveMemberRequest>) -> Result<Response<Done>, Status> {
        let RemoveMemberRequest { cluster_id, member_id } = call.into_inner();
        self.check_cluster(cluster_id)?;
        self.done(Request::RemoveMember(MemberId(member_id))).await
    }

    async fn transfer_leader(&self, call: Call<TransferLeaderRequest>) -> Result<Response<Done>, Status> {
        let TransferLeaderRequest { cluster_id, member_id } = call.into_inner();
        self.check_cluster(cluster_id)?;
        self.done(Request::TransferLeader(MemberId(member_id))).await
    }

    async fn change_schedule(&self, call: Call<ScheduleRequest>) -> Result<Response<Done>, Status> {
        let ScheduleRequest { cluster_id, change } = call.into_inner();
        self.check_cluster(cluster_id)?;
        self.done(ClusterRequest::Schedule(change.unwrap_or_default())).await
    }

    async fn get_operators(&self, call: Call<OperatorsRequest>) -> Result<Response<OperatorsAnswer>, Status> {
        self.check_cluster(call.into_inner().cluster_id)?;
        self.respond(ClusterRequest::Operators, convert::operators).await
    }

    async fn add_operator(&self, call: Call<AddOperatorRequest>) -> Result<Response<Done>, Status> {
        let request = call.into_inner();
        self.check_cluster(request.cluster_id)?;
        let region = RegionId(request.region_id);
        let command = match request
            .kind
            .ok_or_else(|| Status::invalid_argument("this version does not support that request"))?
        {
            add_operator_request::Kind::TransferLeader(store) => {
                ClusterRequest::ManualRequest(region, ManualRequest::Leader(StoreId(store)))
            }
            add_operator_request::Kind::MovePeer(MovePeer { from_store, to_store }) => {
                ClusterRequest::ManualRequest(region, ManualRequest::Move(StoreId(from_store), StoreId(to_store)))
            }
            add_operator_request::Kind::Scatter(group) => {
                let regions = vec![region];
                return self.respond(ClusterRequest::Scatter { regions, group }, |_| Done {}).await;
            }
        };
        self.done(command).await
    }

    async fn remove_operator(&self, call: Call<RemoveOperatorRequest>) -> Result<Response<Done>, Status> {
        let RemoveOperatorRequest { cluster_id, region_id } = call.into_inner();
        self.check_cluster(cluster_id)?;
        self.done(ClusterRequest::CancelOperator(RegionId(region_id))).await
    }

    async fn get_scheduling(&self, call: Call<SchedulingRequest>) -> Result<Response<SchedulingAnswer>, Status> {
        self.check_cluster(call.into_inner().cluster_id)?;
        self.respond(ClusterRequest::Scheduling, convert::scheduling).await
    }

    async fn check_rules(&self, call: Call<CheckRulesRequest>) -> Result<Response<CheckRulesAnswer>, Status> {
        let request = call.into_inner();
        self.check_cluster(request.cluster_id)?;
        let check = ClusterRequest::CheckRules {
            start: request.start_key,
            limit: request.limit as usize,
        };
        self.respond(check, convert::rules_checked).await
    }

    async fn get_hot(&self, call: Call<HotRequest>) -> Result<Response<HotAnswer>, Status> {
        let HotRequest { cluster_id, limit } = call.into_inner();
        self.check_cluster(cluster_id)?;
        self.respond(ClusterRequest::Hot { limit: limit as usize }, convert::hot)
            .await
    }

    async fn list_members(&self, call: Call<MembersRequest>) -> Result<Response<MembersAnswer>, Status> {
        self.check_cluster(call.into_inner().cluster_id)?;
        self.respond(Request::Members, convert::members).await
    }

    async fn make_keyspace(&self, call: Call<MakeKeyspaceRequest>) -> Result<Response<KeyspacesAnswer>, Status> {
        let (_, extensions, MakeKeyspaceRequest { cluster_id, name, id }) = call.into_parts();
        self.check_cluster(cluster_id)?;
        let command = CreateKeyspace {
            name,
            id,
            ..CreateKeyspace::default()
        };
        let created = crate::tenants::create_keyspace(&self.handle, extensions.get(), command).await;
        Ok(Response::new(convert::keyspaces(created.map_err(error::to_status)?)))
    }

    async fn list_keyspaces(&self, call: Call<KeyspacesRequest>) -> Result<Response<KeyspacesAnswer>, Status> {
        self.check_cluster(call.get_ref().cluster_id)?;
        let caller = Caller::of(&call);
        let visible = |reply| KeyspacesAnswer {
            keyspaces: visible_keyspaces(&caller, convert::keyspaces(reply).keyspaces),
        };
        self.respond(Request::Keyspaces { start: 0 }, visible).await
    }
}
