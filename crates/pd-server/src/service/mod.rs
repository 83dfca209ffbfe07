//! PD's gRPC services over a [`pd::Handle`]: `pdpb.PD`, keyspaces, the meta storage, resource groups, the clock and health.
//!
//! A `pdpb` response starts with a header that names the cluster. Errors that clients must distinguish are in that header, under
//! an OK status. A follower serves `GetMembers` and watches, and otherwise returns UNAVAILABLE with the text "not leader". A
//! request for another cluster is rejected, except for the two with which clients start. Other RPCs return UNIMPLEMENTED.

use std::sync::Arc;

use axum::Router;
use base::ClusterId;
use pd::{Handle, HeartbeatRequest, Reply, Request};
use proto::ferrite_clock::clock_server::ClockServer;
use proto::ferrite_pd::failover_server::FailoverServer;
use proto::keyspacepb::keyspace_server::KeyspaceServer;
use proto::meta_storagepb::meta_storage_server::MetaStorageServer;
use proto::pdpb::pd_server::PdServer;
use proto::pdpb::{self, RequestHeader, ResponseHeader};
use proto::resource_manager::resource_manager_server::ResourceManagerServer;
use tokio::sync::{broadcast, oneshot, watch};
use tonic::{Response, Status};

mod clock;
mod convert;
pub(crate) mod error;
mod failover;
pub mod forward;
pub(crate) mod gc;
pub(crate) mod global_config;
mod heartbeats;
pub(crate) mod keyspace;
mod lookups;
mod meta_storage;
pub(crate) mod operators;
mod pushes;
mod regions;
pub(crate) mod resource_groups;
mod rpc;
mod stores;
pub mod tso;
mod txn_view;

#[cfg(test)]
pub(crate) mod tests;

pub use clock::clock_map;
pub use gc::gc_states;

/// The largest request. Heartbeats and lookup batches are far smaller.
const REQUEST_BYTES_MAX: usize = 16 << 20;

/// The most heartbeat requests queued for one stream. If there are more, the stream requests heartbeats from all regions.
const HEARTBEAT_REQUESTS_MAX: usize = 4096;

/// Returns PD's gRPC services for clients, as routes for the listener.
pub fn routes(handle: Handle) -> Router {
    let (_, health) = tonic_health::server::health_reporter();
    services(handle).add_service(health).into_axum_router()
}

/// Returns the services of [`routes`] except `grpc.health.v1`, in a form to which more can be added.
pub fn services(handle: Handle) -> tonic::service::Routes {
    let reports_wanted = Arc::new(broadcast::Sender::new(HEARTBEAT_REQUESTS_MAX));
    let listener = Arc::downgrade(&reports_wanted);
    handle.on_heartbeat_requests(Box::new(move |wanted| {
        listener.upgrade().is_some_and(|streams| {
            // There may be no open stream.
            drop(streams.send(wanted));
            true
        })
    }));
    let role_changed = Arc::new(watch::Sender::new(()));
    let listener = Arc::downgrade(&role_changed);
    handle.on_status(Box::new(move || {
        listener.upgrade().is_some_and(|changed| {
            changed.send_replace(());
            true
        })
    }));
    let meta_storage = MetaStorageServer::new(meta_storage::MetaStorageService(handle.clone()));
    let resource_groups = ResourceManagerServer::new(resource_groups::ResourceGroups::new(handle.clone()));
    let service = PdService {
        pushes: pushes::Pushes::listen(&handle),
        handle,
        reports_wanted,
        role_changed,
    };
    let pd = PdServer::new(service.clone()).max_decoding_message_size(REQUEST_BYTES_MAX);
    tonic::service::Routes::new(pd)
        .add_service(ClockServer::new(service.clone()))
        .add_service(FailoverServer::new(service.clone()))
        .add_service(KeyspaceServer::new(service))
        .add_service(meta_storage)
        .add_service(resource_groups)
}

/// Submits a request and waits for the reply.
pub async fn ask(handle: &Handle, request: impl Into<Request>) -> Result<Reply, pd::Error> {
    let (sender, receiver) = oneshot::channel();
    // The caller may have been cancelled before the reply arrives.
    let _waiting = handle.submit_cancellable(request, Box::new(move |outcome| drop(sender.send(outcome))));
    receiver.await.unwrap_or(Err(pd::Error::Stopped))
}

/// Implements `pdpb.PD`, the keyspace service and the clock service.
#[derive(Clone)]
struct PdService {
    handle: Handle,
    /// Broadcasts heartbeat requests to all region heartbeat streams.
    reports_wanted: Arc<broadcast::Sender<HeartbeatRequest>>,
    pushes: pushes::Pushes,
    /// Changes whenever the leader may have changed.
    role_changed: Arc<watch::Sender<()>>,
}

/// A PD response, which has a header.
trait Answer: Default {
    fn set_header(&mut self, header: ResponseHeader);
}

impl PdService {
    /// Checks the cluster id, submits the request, and builds the response with `fill`, which need not set the header.
    async fn answer<A: Answer>(
        &self,
        header: Option<RequestHeader>,
        request: impl Into<Request>,
        fill: impl FnOnce(Reply) -> A,
    ) -> Result<Response<A>, Status> {
        self.check_cluster(header)?;
        self.answer_unchecked(request, fill).await
    }

    /// Like [`PdService::answer`], but does not check the cluster id.
    async fn answer_unchecked<A: Answer>(
        &self,
        request: impl Into<Request>,
        fill: impl FnOnce(Reply) -> A,
    ) -> Result<Response<A>, Status> {
        self.respond(ask(&self.handle, request).await.map(fill))
    }

    /// Sets the response header, which carries the error if there is one.
    fn respond<A: Answer>(&self, outcome: Result<A, pd::Error>) -> Result<Response<A>, Status> {
        let (mut answer, error) = match outcome {
            Ok(answer) => (answer, None),
            Err(error) => (A::default(), Some(error::to_wire(error)?)),
        };
        answer.set_header(self.header(error));
        Ok(Response::new(answer))
    }

    fn header(&self, error: Option<pdpb::Error>) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.handle.cluster().0,
            error,
        }
    }

    fn check_is_leader(&self) -> Result<(), Status> {
        check_is_leader(&self.handle)
    }

    /// Completes when this member is not the leader.
    async fn leadership_lost(&self) {
        let mut changes = self.role_changed.subscribe();
        while self.check_is_leader().is_ok() && changes.changed().await.is_ok() {}
    }

    fn check_cluster(&self, header: Option<RequestHeader>) -> Result<(), Status> {
        check_cluster(&self.handle, header)
    }
}

/// Returns the error that clients expect from a follower, unless this member considers itself the leader.
pub(crate) fn check_is_leader(handle: &Handle) -> Result<(), Status> {
    if handle.status().leads() {
        Ok(())
    } else {
        Err(error::to_status(pd::Error::NotLeader))
    }
}

/// Checks that this member is the leader, and that the request is for this cluster.
fn check_cluster(handle: &Handle, header: Option<RequestHeader>) -> Result<(), Status> {
    check_is_leader(handle)?;
    check_cluster_id(handle, header.map_or(0, |header| header.cluster_id))
}

pub(crate) fn check_cluster_id(handle: &Handle, cluster_id: u64) -> Result<(), Status> {
    let (found, expected) = (ClusterId(cluster_id), handle.cluster());
    if found == expected {
        Ok(())
    } else {
        Err(Status::failed_precondition(format!(
            "mismatch cluster id, need {expected} but got {found}"
        )))
    }
}
