//! [`StoreReplicas`]: connects a store's change feeds to Raft, to the other stores and to the locks' primary keys.

use std::sync::Arc;

use base::{RegionId, Ts};
use engine::kv;
use feed::Leadership;
use futures::FutureExt;
use futures::future::BoxFuture;
use proto::ferrite_read::{ProgressRequest, ProgressResponse};
use proto::kvrpcpb::LockInfo;
use raftstore::shell::RaftStore;
use storage::feed::Replicas;
use tracing::debug;

use crate::store_client::lock_resolver::LockResolver;
use crate::tasks::resolved_ts::StoreResolvedTs;

pub struct StoreReplicas {
    pub raft: RaftStore,
    pub resolved_ts: Arc<StoreResolvedTs>,
    pub resolver: Arc<LockResolver>,
}

impl Replicas for StoreReplicas {
    fn leadership(&self, region: RegionId) -> Option<Leadership> {
        self.raft
            .led_in_term(region)
            .map(|(region, term)| Leadership { region, term })
    }

    fn is_hibernating(&self, region: RegionId) -> bool {
        self.raft.is_hibernating(region)
    }

    fn progress(&self, mut request: ProgressRequest) -> BoxFuture<'_, ProgressResponse> {
        request.cluster_id = self.raft.cluster_id().0;
        self.resolved_ts.ask(request).map(|(_, response)| response).boxed()
    }

    fn change_feed_state(&self, ctx: &kv::Context, change: kv::feed_state::Change, reply: kv::Reply<()>) {
        self.raft.change_feed_state(ctx.clone(), change, reply);
    }

    fn push_lock(&self, lock: LockInfo, ts: Ts) -> BoxFuture<'_, bool> {
        let start_ts = lock.lock_version;
        let failed = move |error: client::Error| {
            debug!(start_ts, error = %base::log::chain(&error), "failed to push a transaction that holds a feed back");
            false
        };
        self.resolver
            .push(lock, ts)
            .map(move |pushed| pushed.unwrap_or_else(failed))
            .boxed()
    }
}
