//! The subset of etcd's v3 API that the cluster's clients use. It is served on PD's address, from the store in [`pd::etcd`].
//!
//! As in etcd, every member serves it. `service::forward` passes key and lease requests to the leader. Watches and requests about
//! the member itself are served locally. All other RPCs return UNIMPLEMENTED.

use futures::StreamExt;
use net::tenants::Caller;
use pd::Handle;
use pd::etcd::{EtcdRequest, EtcdResponse};
use proto::etcdserverpb::auth_server::{Auth, AuthServer};
use proto::etcdserverpb::cluster_server::{Cluster, ClusterServer};
use proto::etcdserverpb::kv_server::{Kv, KvServer};
use proto::etcdserverpb::lease_server::{Lease, LeaseServer};
use proto::etcdserverpb::maintenance_server::{Maintenance, MaintenanceServer};
use proto::etcdserverpb::watch_server::WatchServer;
use proto::etcdserverpb::*;
use proto::ferrite_pd::etcd_command::Kind;
use tonic::codegen::BoxStream;
use tonic::{Request as Call, Response, Status, Streaming};

use crate::access::{self, checked};

mod error;
pub(crate) mod local;
mod watch;

type Outcome<T> = Result<Response<T>, Status>;

/// The etcd version that the API reports.
const VERSION: &str = "3.5.0";

/// Implements etcd's gRPC services.
#[derive(Clone)]
struct Etcd {
    handle: Handle,
}

/// Adds the etcd services to `routes`.
pub fn add(routes: tonic::service::Routes, handle: Handle) -> tonic::service::Routes {
    let service = Etcd { handle };
    routes
        .add_service(KvServer::new(service.clone()))
        .add_service(LeaseServer::new(service.clone()))
        .add_service(WatchServer::new(service.clone()))
        .add_service(ClusterServer::new(service.clone()))
        .add_service(MaintenanceServer::new(service.clone()))
        .add_service(AuthServer::new(service))
}

/// Sends a request to the store, unwraps the expected response type, and completes its header.
macro_rules! answer {
    ($self:ident, $ask:expr, $kind:ident) => {
        match $self.ask($ask).await? {
            EtcdResponse::$kind(mut answer) => {
                answer.header = $self.header(answer.header.map_or(0, |header| header.revision));
                Ok(Response::new(answer))
            }
            other => mismatch(other),
        }
    };
}

/// Panics, because each request has exactly one response type.
fn mismatch(answer: EtcdResponse) -> ! {
    unreachable!("unexpected reply type: {answer:?}")
}

impl Etcd {
    /// Sends a request to the local member.
    async fn ask(&self, ask: EtcdRequest) -> Result<EtcdResponse, Status> {
        local::ask(&self.handle, ask).await.map_err(error::to_status)
    }

    fn header(&self, revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.handle.cluster().0,
            member_id: self.handle.status().me.0,
            revision,
            raft_term: self.handle.term(),
        })
    }
}

#[tonic::async_trait]
impl Kv for Etcd {
    async fn range(&self, call: Call<RangeRequest>) -> Outcome<RangeResponse> {
        answer!(self, EtcdRequest::Range(checked(call)?), Range)
    }

    async fn put(&self, call: Call<PutRequest>) -> Outcome<PutResponse> {
        answer!(self, local::write_of(&Caller::of(&call), Kind::Put(checked(call)?)), Put)
    }

    async fn delete_range(&self, call: Call<DeleteRangeRequest>) -> Outcome<DeleteRangeResponse> {
        answer!(self, EtcdRequest::Write(Kind::DeleteRange(checked(call)?)), DeleteRange)
    }

    async fn txn(&self, call: Call<TxnRequest>) -> Outcome<TxnResponse> {
        answer!(self, local::write_of(&Caller::of(&call), Kind::Txn(checked(call)?)), Txn)
    }

    async fn compact(&self, call: Call<CompactionRequest>) -> Outcome<CompactionResponse> {
        answer!(self, EtcdRequest::Write(Kind::Compact(call.into_inner())), Compact)
    }
}

#[tonic::async_trait]
impl Lease for Etcd {
    async fn lease_grant(&self, call: Call<LeaseGrantRequest>) -> Outcome<LeaseGrantResponse> {
        let (caller, mut lease) = (Caller::of(&call), call.into_inner());
        if lease.id == 0 {
            let random = net::random_id();
            lease.id = caller
                .tenant()
                .map_or(random as i64, |tenant| tenant.rights.lease_id(random as u32));
        }
        access::check(&caller, &lease)?;
        answer!(self, local::write_of(&caller, Kind::Grant(lease)), Grant)
    }

    async fn lease_revoke(&self, call: Call<LeaseRevokeRequest>) -> Outcome<LeaseRevokeResponse> {
        answer!(self, EtcdRequest::Write(Kind::Revoke(checked(call)?)), Revoke)
    }

    async fn lease_keep_alive(&self, call: Call<Streaming<LeaseKeepAliveRequest>>) -> Outcome<BoxStream<LeaseKeepAliveResponse>> {
        let (service, caller) = (self.clone(), Caller::of(&call));
        let answers = call.into_inner().then(move |request| {
            let request = request.and_then(|request| access::check(&caller, &request).map(|()| request));
            let service = service.clone();
            async move {
                let answer: Outcome<LeaseKeepAliveResponse> = answer!(service, EtcdRequest::KeepAlive(request?), KeepAlive);
                answer.map(Response::into_inner)
            }
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn lease_time_to_live(&self, call: Call<LeaseTimeToLiveRequest>) -> Outcome<LeaseTimeToLiveResponse> {
        answer!(self, EtcdRequest::TimeToLive(checked(call)?), TimeToLive)
    }

    async fn lease_leases(&self, call: Call<LeaseLeasesRequest>) -> Outcome<LeaseLeasesResponse> {
        let answer: Outcome<LeaseLeasesResponse> = answer!(self, EtcdRequest::Leases, Leases);
        let mut answer = answer?;
        if let Some(tenant) = Caller::of(&call).tenant() {
            answer.get_mut().leases.retain(|lease| tenant.rights.owns_lease(lease.id));
        }
        Ok(answer)
    }
}

#[tonic::async_trait]
impl Cluster for Etcd {
    async fn member_list(&self, _: Call<MemberListRequest>) -> Outcome<MemberListResponse> {
        let members = usable_members(&self.handle.status()).ok_or_else(error::no_leader)?;
        Ok(Response::new(MemberListResponse {
            header: self.header(0),
            members,
        }))
    }
}

/// Returns `None` while this member starts or joins, and after its removal. Clients replace their endpoints with the addresses of
/// the listed voters, so an empty or outdated list would disconnect them permanently.
fn usable_members(status: &pd::Status) -> Option<Vec<Member>> {
    status.member(status.me)?;
    let to_wire = |member: &proto::ferrite_pd::Member| Member {
        id: member.id,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.is_learner,
    };
    let members: Vec<Member> = status.members.iter().map(to_wire).collect();
    let is_endpoint = |member: &Member| !member.is_learner && !member.name.is_empty() && !member.client_ur_ls.is_empty();
    members.iter().any(is_endpoint).then_some(members)
}

#[tonic::async_trait]
impl Maintenance for Etcd {
    /// Reports no alarms: a full store accepts deletes, and then writes again. `etcdctl endpoint health` calls this.
    async fn alarm(&self, call: Call<AlarmRequest>) -> Outcome<AlarmResponse> {
        match call.get_ref().action() {
            alarm_request::AlarmAction::Activate => Err(Status::unimplemented("alarms cannot be set")),
            _ => Ok(Response::new(AlarmResponse {
                header: self.header(0),
                alarms: Vec::new(),
            })),
        }
    }

    async fn status(&self, _: Call<StatusRequest>) -> Outcome<StatusResponse> {
        let answer: Outcome<StatusResponse> = answer!(self, EtcdRequest::Status, Status);
        let mut answer = answer?;
        let status = answer.get_mut();
        let members = self.handle.status();
        status.version = VERSION.to_owned();
        status.raft_term = self.handle.term();
        status.leader = members.leader.map_or(0, |leader| leader.0);
        status.is_learner = members.member(members.me).is_some_and(|me| me.is_learner);
        if members.leader.is_none() {
            status.errors.push(error::no_leader().message().to_owned());
        }
        Ok(answer)
    }
}

#[tonic::async_trait]
impl Auth for Etcd {
    /// Clients that have a password match this text, and continue without authentication.
    async fn authenticate(&self, _: Call<AuthenticateRequest>) -> Outcome<AuthenticateResponse> {
        Err(Status::failed_precondition("etcdserver: authentication is not enabled"))
    }
}

#[cfg(test)]
mod tests {
    use pd::MemberId;
    use tonic::Code;

    use super::*;

    fn record(id: u64, is_learner: bool) -> proto::ferrite_pd::Member {
        proto::ferrite_pd::Member {
            id,
            name: format!("pd-{id}"),
            client_urls: vec![format!("http://127.0.0.{id}:2379")],
            is_learner,
            ..Default::default()
        }
    }

    fn listed_by_member_2(members: Vec<proto::ferrite_pd::Member>) -> Option<Vec<u64>> {
        let status = pd::Status {
            me: MemberId(2),
            members,
            ..pd::Status::default()
        };
        Some(usable_members(&status)?.iter().map(|member| member.id).collect())
    }

    #[tokio::test]
    async fn a_member_that_is_starting_lists_no_members() {
        let handle = Handle::not_started(MemberId(1));
        let listed = Etcd { handle }.member_list(Call::new(MemberListRequest::default())).await;
        assert_eq!(listed.unwrap_err().code(), Code::Unavailable);
    }

    #[test]
    fn the_list_must_have_this_member_and_the_address_of_a_voter() {
        assert_eq!(listed_by_member_2(vec![record(1, false), record(2, true)]), Some(vec![1, 2]));
        assert_eq!(listed_by_member_2(vec![record(1, false)]), None);
        let mut unregistered = record(1, false);
        unregistered.client_urls.clear();
        assert_eq!(listed_by_member_2(vec![unregistered, record(2, true)]), None);
    }
}
