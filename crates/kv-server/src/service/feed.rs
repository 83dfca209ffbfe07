//! TiKV's `ChangeData` service, and Ferrite's service for feeds, breaks in history and fences. See [`storage::feed`].

use std::sync::Arc;
use std::task::Poll;

use base::{StoreId, Ts, runtime};
use engine::kv::{self, Range};
use futures::{FutureExt, StreamExt, stream};
use net::tenants::Caller;
use net::{limits, listen};
use proto::cdcpb::change_data_server::{ChangeData, ChangeDataServer};
use proto::cdcpb::{ChangeDataEvent, ChangeDataRequest, Follower};
use proto::errorpb;
use proto::ferrite_feed::feeds_server::{self, FeedsServer};
use proto::ferrite_feed::{
    GetRawFeedRequest, ListBreaksRequest, ListBreaksResponse, ListRequest, ListResponse, RawFeedResponse, SetRawFeedRequest,
    UpdateBreaksRequest, UpdateBreaksResponse,
};
use proto::ferrite_raft::break_update::Action;
use proto::ferrite_raft::{BreakUpdate, Cause, JournaledRange};
use proto::ferrite_tenant::Access;
use proto::kvrpcpb::Context;
use storage::ApiVersion;
use storage::call::{Call, OpKind};
use storage::error::{WireError, of_region};
use storage::feed::{Feeds, Session};
use tokio_util::sync::CancellationToken;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming, async_trait};

use super::envelope::Envelope;
use super::{Arrival, Identity, error_response};

/// A request has two keys and a name.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The ID is stored in each region, and shown in errors.
const JOB_ID_BYTES_MAX: usize = 32;
const FEATURES_HEADER: &str = "features";
const MULTIPLEXING: &str = "stream-multiplexing";

#[derive(Clone)]
pub struct FeedService {
    feeds: Arc<Feeds>,
    identity: Identity,
}

type Requests = Request<Streaming<ChangeDataRequest>>;
type Events = Result<Response<BoxStream<ChangeDataEvent>>, Status>;

impl FeedService {
    pub fn new(feeds: Arc<Feeds>, identity: Identity) -> FeedService {
        FeedService { feeds, identity }
    }

    pub fn change_data_server(&self) -> ChangeDataServer {
        ChangeDataServer::new(self.clone())
            .max_decoding_message_size(REQUEST_BYTES_MAX)
            .max_encoding_message_size(usize::MAX)
    }

    pub fn admin_server(&self) -> FeedsServer {
        FeedsServer::new(self.clone()).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    fn serve(&self, requests: Requests, is_multiplexed: bool) -> Events {
        let client = requests.extensions().get().and_then(listen::ConnectionState::peer);
        let client = client.map_or_else(String::new, |address| address.to_string());
        let session = self.feeds.open(client, is_multiplexed);
        let mut session = session.ok_or_else(|| Status::resource_exhausted("the store has too many change feed streams"))?;
        let (outbox, ended) = (session.outbox().clone(), CancellationToken::new());
        let (caller, api) = (Caller::of(&requests), self.feeds.api());
        let is_admin = !requests.metadata().contains_key(listen::NOT_ADMIN.as_str());
        session.restrict(move |registration| {
            // A continuous backup covers keyspaces in any state, as a full backup does.
            if is_admin && registration.follower == Follower::Backup {
                return Ok(());
            }
            if registration.is_for_all_keyspaces && caller.has_all_keys(Access::Read) {
                return Ok(());
            }
            let Range { start, end } = &registration.range;
            caller.check_feed(start, end, !registration.is_raw || api == ApiVersion::V2)
        });
        let reader = read_requests(session, requests.into_inner());
        runtime::spawn(ended.clone().run_until_cancelled_owned(reader).map(drop));
        // The response owns the guard, so the session ends when the consumer goes away.
        let mut guard = Some(ended.drop_guard());
        Ok(Response::new(Box::pin(stream::poll_fn(move |cx| {
            if guard.is_none() {
                return Poll::Ready(None);
            }
            let next = std::task::ready!(outbox.poll_next(cx));
            if next.is_err() {
                guard = None;
            }
            Poll::Ready(Some(next.map_err(Status::unavailable)))
        }))))
    }

    fn call<T>(&self, request: &Request<T>, context: Option<&Context>) -> Result<Call, Status> {
        let mut envelope = Envelope::of(context);
        let (cluster, store) = (envelope.ctx.cluster, StoreId(envelope.store));
        if (cluster.is_some() && cluster != self.identity.cluster) || (store.is_some() && store != self.identity.store) {
            return Err(Status::unavailable(format!("this is not store {store} of cluster {cluster}")));
        }
        envelope.ctx.replica_read = false;
        Ok(envelope.into_call(Arrival::read(limits::grpc_timeout(request.metadata())), base::runtime::wall()))
    }
}

/// Runs until cancelled. A consumer that has sent its last request still receives events.
async fn read_requests(mut session: Session, mut requests: Streaming<ChangeDataRequest>) {
    while let Some(request) = requests.next().await {
        match request {
            Ok(request) => session.on_request(request).await,
            Err(status) => {
                return session
                    .outbox()
                    .close(&format!("failed to read a request: {}", status.message()));
            }
        }
    }
    std::future::pending().await
}

#[async_trait]
impl ChangeData for FeedService {
    async fn event_feed(&self, requests: Requests) -> Events {
        self.serve(requests, false)
    }

    async fn event_feed_v2(&self, requests: Requests) -> Events {
        let mut is_multiplexed = false;
        for header in requests.metadata().get_all(FEATURES_HEADER) {
            let features = String::from_utf8_lossy(header.as_bytes());
            for feature in features.split(',').map(str::trim).filter(|feature| !feature.is_empty()) {
                if feature != MULTIPLEXING {
                    return Err(Status::unimplemented(format!("unknown feature {feature:?}")));
                }
                is_multiplexed = true;
            }
        }
        self.serve(requests, is_multiplexed)
    }
}

#[async_trait]
impl feeds_server::Feeds for FeedService {
    async fn list(&self, _request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let feeds = self.feeds.clone();
        let listed = runtime::unblock(move || feeds.list()).await;
        let feeds = listed.ok_or_else(|| Status::unavailable("the store is shutting down"))?;
        Ok(Response::new(ListResponse { feeds }))
    }

    async fn set_raw_feed(&self, request: Request<SetRawFeedRequest>) -> Result<Response<RawFeedResponse>, Status> {
        let call = self.call(&request, request.get_ref().context.as_deref())?;
        let SetRawFeedRequest { start, end, enable, .. } = request.into_inner();
        let range = Range { start, end };
        if let Err(error) = feed::check_bounds(&range) {
            return Ok(rejection(error.to_string()));
        }
        Ok(response(self.feeds.set_raw_feed(&call, &range, enable).await))
    }

    async fn get_raw_feed(&self, request: Request<GetRawFeedRequest>) -> Result<Response<RawFeedResponse>, Status> {
        let call = self.call(&request, request.get_ref().context.as_deref())?;
        Ok(response(self.feeds.raw_feed_ranges(&call).await))
    }

    async fn update_breaks(&self, request: Request<UpdateBreaksRequest>) -> Result<Response<UpdateBreaksResponse>, Status> {
        let call = self.call(&request, request.get_ref().context.as_deref())?;
        let update = request.into_inner().update.unwrap_or_default();
        check_update(&update).map_err(Status::invalid_argument)?;
        let outcome = match self.feeds.is_issued(Ts(update.owner), call.deadline).await {
            Ok(true) => self.feeds.update_breaks(&call, update).await,
            // No later job could take the range over.
            Ok(false) => return Err(Status::invalid_argument("the owner must be a timestamp that PD has issued")),
            Err(error) => Err(error),
        };
        let mut response = UpdateBreaksResponse::default();
        match outcome {
            Ok(outcome) => response.set_outcome(outcome),
            Err(error) => response.region_error = region_error(error),
        }
        Ok(Response::new(response))
    }

    async fn list_breaks(&self, request: Request<ListBreaksRequest>) -> Result<Response<ListBreaksResponse>, Status> {
        let call = self.call(&request, request.get_ref().context.as_deref())?;
        let listed = self.feeds.list_breaks(&call).await;
        Ok(Response::new(listed.unwrap_or_else(|error| ListBreaksResponse {
            region_error: region_error(error),
            ..ListBreaksResponse::default()
        })))
    }
}

/// Returns why no store accepts the update.
fn check_update(update: &BreakUpdate) -> Result<(), String> {
    feed::check_bounds(&Range::new(&update.start, &update.end)).map_err(|error| error.to_string())?;
    // The other causes stand for changes that the stores make and record themselves.
    let is_recordable = matches!(
        update.cause(),
        Cause::Restore | Cause::UnsafeRecovery | Cause::PdRecovery | Cause::Promotion
    );
    match update.action() {
        Action::Unknown => Err(format!("unknown action {}", update.action)),
        Action::Record if !is_recordable => Err(format!("cannot record {} as a break", update.cause())),
        _ if update.job.len() > JOB_ID_BYTES_MAX || !update.job.bytes().all(|byte| byte.is_ascii_alphanumeric()) => {
            Err(format!("a job ID has at most {JOB_ID_BYTES_MAX} letters and digits"))
        }
        _ if update.owner == 0 => Err("the owner must be a timestamp that PD has issued".to_owned()),
        _ => Ok(()),
    }
}

/// The calls are idempotent, so an unknown outcome is reported as for a read.
fn region_error(error: kv::Error) -> Option<Box<errorpb::Error>> {
    let mut wire = None;
    error_response::region_only(of_region(error, OpKind::Read), &mut wire);
    wire
}

fn response(result: Result<Vec<JournaledRange>, kv::Error>) -> Response<RawFeedResponse> {
    let mut response = RawFeedResponse::default();
    // The calls are idempotent, so an unknown outcome is reported as for a read.
    match result.map_err(|error| of_region(error, OpKind::Read)) {
        Ok(ranges) => response.ranges = ranges,
        Err(WireError::Region(error)) => response.region_error = Some(error),
        Err(other) => response.error = format!("{other:?}"),
    }
    Response::new(response)
}

fn rejection(error: String) -> Response<RawFeedResponse> {
    Response::new(RawFeedResponse {
        error,
        ..RawFeedResponse::default()
    })
}
