//! [`LockResolver`]: lets a store reach the primary keys of its locks.

use std::sync::Arc;

use base::{KeyRange, Ts};
use client::{Api, ClientOptions, Error, ErrorCode, Keyspace, TlsOptions, TxnClient};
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
    pub async fn push(&self, lock: LockInfo, ts: Ts) -> Result<bool, Error> {
        let client = self.client_for(&lock.key).await?;
        Ok(!client.resolve_locks_for_read(vec![lock], ts).await?.is_empty())
    }

    /// See [`TxnClient::txn_outcome`]. A transaction whose locks contradict each other has no outcome.
    pub(crate) async fn outcome(&self, lock: &LockInfo, may_abort: bool) -> Result<Option<Ts>, Error> {
        match self.client_for(&lock.key).await?.txn_outcome(lock, may_abort).await {
            Err(error @ (Error::Aborted { .. } | Error::Refused { .. }))
                if error.last_code() != Some(ErrorCode::StoreFailure) =>
            {
                Ok(None)
            }
            outcome => outcome,
        }
    }

    /// Finds a selected lock of the transaction `start_ts` in `ranges`, and returns its [outcome](Self::outcome) without aborting
    /// it.
    pub(crate) async fn find_outcome(
        &self,
        ranges: &[KeyRange],
        start_ts: Ts,
        is_selected: &(dyn Fn(&LockInfo) -> bool + Sync),
    ) -> Result<Option<Ts>, Error> {
        for range in transactional_parts(self.api, ranges) {
            let client = self.client_for(&range.start).await?;
            if let Some(lock) = client.find_lock(range, start_ts, is_selected).await? {
                return self.outcome(&lock, false).await;
            }
        }
        Ok(None)
    }

    async fn client_for(&self, key: &[u8]) -> Result<&TxnClient, Error> {
        // TiDB's keys use API V1 even in a V2 cluster.
        let in_keyspace = self.api == ApiVersion::V2 && key.starts_with(b"x");
        let options = ClientOptions {
            api: if in_keyspace { Api::V2(Keyspace::Id(0)) } else { Api::V1 },
            tls: self.tls.clone(),
            ..ClientOptions::default()
        };
        let endpoints = self.pd.endpoints();
        let connect = || TxnClient::connect(&endpoints, options);
        let client = self.clients[usize::from(in_keyspace)].get_or_try_init(connect).await?;
        client.pd().allow_store_relays();
        Ok(client)
    }
}

/// Returns the parts of `ranges` that can have locks. On API V2, a request sees either TiDB's keys or those of keyspaces, so no
/// part has both.
fn transactional_parts(api: ApiVersion, ranges: &[KeyRange]) -> Vec<KeyRange> {
    if api != ApiVersion::V2 {
        return ranges.to_vec();
    }
    let modes = ["m", "t", "x"].map(KeyRange::prefix);
    let parts = modes
        .iter()
        .flat_map(|mode| ranges.iter().filter_map(move |range| range.intersection(mode)));
    parts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_for_all_keys_is_searched_in_each_key_mode() {
        let all = [KeyRange::default()];
        assert_eq!(transactional_parts(ApiVersion::V1, &all), all);
        assert_eq!(
            transactional_parts(ApiVersion::V2, &all),
            ["m", "t", "x"].map(KeyRange::prefix)
        );
        let keyspace = net::tenants::keyspace_ranges(7);
        assert_eq!(transactional_parts(ApiVersion::V2, &keyspace), keyspace[1..]);
    }
}
