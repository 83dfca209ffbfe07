//! Calls to other stores, for follower reads and ingestion, over one connection per store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, StoreId};
use engine::kv;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use proto::errorpb;
use proto::ferrite_raft::ingestion_client::IngestionClient;
use proto::ferrite_raft::{Ingest, PinRequest};
use proto::ferrite_read::replica_reads_client::ReplicaReadsClient;
use proto::ferrite_read::{ProgressRequest, ProgressResponse, SafeTsRequest, SafeTsResponse};
use proto::kvrpcpb::{ReadIndexRequest, ReadIndexResponse};
use proto::tikvpb::tikv_client::TikvClient;
use raftstore::shell::RaftStore;
use storage::import::Replication;
use storage::txn::replica::Leaders;
use tls::Dialer;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::pd_client::{PdLink, peers};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A client for the other stores, which caches one channel per store.
pub struct LeaderStores {
    raft: RaftStore,
    link: Arc<dyn PdLink>,
    dialer: Dialer,
    channels: Mutex<BTreeMap<StoreId, Channel>>,
}

impl LeaderStores {
    pub fn new(raft: RaftStore, link: Arc<dyn PdLink>, dialer: Dialer) -> LeaderStores {
        LeaderStores {
            raft,
            link,
            dialer,
            channels: Mutex::default(),
        }
    }

    /// Requests the progress of a store's replicas, for [`crate::tasks::resolved_ts`].
    pub async fn progress(&self, request: ProgressRequest, deadline: MonoTime) -> Result<ProgressResponse, Status> {
        let store = StoreId(request.store_id);
        let request = with_timeout(request, deadline);
        let call = async |channel| ReplicaReadsClient::new(channel).progress(request).await;
        self.call(store, deadline, call, |_| None).await
    }

    async fn channel(&self, store: StoreId, deadline: MonoTime) -> Result<Channel, Status> {
        if let Some(channel) = self.channels.lock().get(&store) {
            return Ok(channel.clone());
        }
        let unavailable = |error: &dyn std::error::Error| Status::unavailable(base::log::chain(error).to_string());
        let address = peers::address(&*self.link, store, deadline)
            .await
            .map_err(Status::unavailable)?;
        let endpoint = self.dialer.endpoint(&address).map_err(|error| unavailable(&error))?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(CONNECT_TIMEOUT)
            .keep_alive_timeout(CONNECT_TIMEOUT);
        let channel = self.dialer.connect(endpoint).await.map_err(|error| unavailable(&error))?;
        self.channels.lock().insert(store, channel.clone());
        Ok(channel)
    }

    /// Sends a request to a store. If the connection fails, or another store now has the address, the next request resolves the
    /// address again. `error` extracts the region error from a response.
    async fn call<T, F>(
        &self,
        store: StoreId,
        deadline: MonoTime,
        call: impl FnOnce(Channel) -> F,
        error: impl Fn(&T) -> Option<&errorpb::Error>,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let call_future = async { call(self.channel(store, deadline).await?).await };
        let response = tokio::time::timeout(deadline.since(MonoTime::now()), call_future).await;
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("the store did not respond in time")));
        let response = response.map(tonic::Response::into_inner);
        // A timeout keeps the connection, because other requests share it.
        let is_stale_channel = match &response {
            Ok(response) => {
                error(response).is_some_and(|error| error.store_not_match.is_some() || error.region_not_found.is_some())
            }
            Err(status) => matches!(status.code(), Code::Unavailable | Code::Unknown),
        };
        if is_stale_channel {
            self.channels.lock().remove(&store);
            self.link.forget_store(store);
        }
        response
    }
}

fn with_timeout<T>(message: T, deadline: MonoTime) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(deadline.since(MonoTime::now()));
    request
}

impl Replication for LeaderStores {
    fn pin(&self, mut request: PinRequest, deadline: MonoTime) -> BoxFuture<'_, Result<(), Status>> {
        request.cluster_id = self.raft.cluster_id().0;
        let (store, request) = (StoreId(request.store_id), with_timeout(request, deadline));
        let call = async |channel| IngestionClient::new(channel).pin(request).await;
        self.call(store, deadline, call, |_| None)
            .map(|result| result.map(drop))
            .boxed()
    }

    fn propose(&self, ctx: &kv::Context, ingest: Ingest, reply: kv::Reply<()>) {
        self.raft.ingest(ctx.clone(), ingest, reply);
    }
}

impl Leaders for LeaderStores {
    fn read_index(
        &self,
        store: StoreId,
        request: ReadIndexRequest,
        deadline: MonoTime,
    ) -> BoxFuture<'_, Result<ReadIndexResponse, Status>> {
        let request = with_timeout(request, deadline);
        let call = async |channel| TikvClient::new(channel).read_index(request).await;
        self.call(store, deadline, call, |response| response.region_error.as_deref())
            .boxed()
    }

    fn safe_ts(
        &self,
        store: StoreId,
        request: SafeTsRequest,
        deadline: MonoTime,
    ) -> BoxFuture<'_, Result<SafeTsResponse, Status>> {
        let request = with_timeout(request, deadline);
        let call = async |channel| ReplicaReadsClient::new(channel).safe_ts(request).await;
        self.call(store, deadline, call, |response| response.region_error.as_deref())
            .boxed()
    }
}
