//! [`StoreReplicas`]: connects a store's change feeds to Raft, to the other stores and to the locks' primary keys.

use std::sync::Arc;

use base::{RegionId, Ts};
use client::{Api, ClientOptions, Keyspace, TlsOptions, TxnClient};
use engine::kv;
use feed::Leadership;
use futures::FutureExt;
use futures::future::BoxFuture;
use proto::ferrite_raft::SetJournal;
use proto::ferrite_read::{ProgressRequest, ProgressResponse};
use proto::kvrpcpb::LockInfo;
use raftstore::shell::RaftStore;
use storage::ApiVersion;
use storage::feed::Replicas;
use tokio::sync::OnceCell;
use tracing::debug;

use crate::pd_client::StorePd;
use crate::resolved_ts::StoreResolvedTs;

pub struct StoreReplicas {
    pub raft: RaftStore,
    pub resolved_ts: Arc<StoreResolvedTs>,
    pub resolver: LockResolver,
}

/// Resolves locks as a client of the cluster. It connects when it is first needed.
pub struct LockResolver {
    pd: Arc<StorePd>,
    tls: Option<TlsOptions>,
    api: ApiVersion,
    /// For keys outside of keyspaces, and for those inside. Locks have complete keys, so any keyspace will do.
    clients: [OnceCell<TxnClient>; 2],
}

impl LockResolver {
    pub fn new(pd: Arc<StorePd>, tls: Option<TlsOptions>, api: ApiVersion) -> LockResolver {
        LockResolver {
            pd,
            tls,
            api,
            clients: Default::default(),
        }
    }

    async fn push(&self, lock: LockInfo, ts: Ts) -> Result<bool, client::Error> {
        // TiDB's keys use API V1 even in a V2 cluster.
        let in_keyspace = self.api == ApiVersion::V2 && lock.key.starts_with(b"x");
        let options = ClientOptions {
            api: if in_keyspace { Api::V2(Keyspace::Id(0)) } else { Api::V1 },
            tls: self.tls.clone(),
            ..ClientOptions::default()
        };
        let endpoints = self.pd.endpoints();
        let connect = || TxnClient::connect(&endpoints, options);
        let client = self.clients[usize::from(in_keyspace)].get_or_try_init(connect).await?;
        Ok(!client.resolve_locks_for_read(vec![lock], ts).await?.is_empty())
    }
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

    fn set_journal(&self, ctx: &kv::Context, change: SetJournal, reply: kv::Reply<()>) {
        self.raft.set_journal(ctx.clone(), change, reply);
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
