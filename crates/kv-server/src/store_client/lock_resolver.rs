//! [`LockResolver`]: lets a store reach the primary keys of its locks.

use std::sync::Arc;

use base::Ts;
use client::{AbortKind, Api, ClientOptions, Error, Keyspace, TlsOptions, TxnClient};
use proto::kvrpcpb::LockInfo;
use storage::ApiVersion;
use tokio::sync::OnceCell;

use crate::pd_client::StorePd;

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

    /// Handles `lock` as a read at `ts` would. Returns true if its transaction can now commit only above `ts`.
    pub(crate) async fn push(&self, lock: LockInfo, ts: Ts) -> Result<bool, Error> {
        let client = self.client_for(&lock).await?;
        Ok(!client.resolve_locks_for_read(vec![lock], ts).await?.is_empty())
    }

    /// See [`TxnClient::txn_outcome`]. A transaction whose locks contradict each other has no outcome.
    pub(crate) async fn outcome(&self, lock: &LockInfo, may_abort: bool) -> Result<Option<Ts>, Error> {
        match self.client_for(lock).await?.txn_outcome(lock, may_abort).await {
            Err(error @ (Error::Aborted { .. } | Error::Refused { .. }))
                if error.abort_kind() != Some(AbortKind::StoreFailure) =>
            {
                Ok(None)
            }
            outcome => outcome,
        }
    }

    async fn client_for(&self, lock: &LockInfo) -> Result<&TxnClient, Error> {
        // TiDB's keys use API V1 even in a V2 cluster.
        let in_keyspace = self.api == ApiVersion::V2 && lock.key.starts_with(b"x");
        let options = ClientOptions {
            api: if in_keyspace { Api::V2(Keyspace::Id(0)) } else { Api::V1 },
            tls: self.tls.clone(),
            ..ClientOptions::default()
        };
        let endpoints = self.pd.endpoints();
        let connect = || TxnClient::connect(&endpoints, options);
        self.clients[usize::from(in_keyspace)].get_or_try_init(connect).await
    }
}
