//! [`StoreFlashbackHost`]: connects a flashback to Raft, to PD and to the other stores.

use std::sync::Arc;

use base::{MonoTime, Ts};
use bytes::Bytes;
use client::{Api, ClientOptions, GcPolicy, KeyRange, Keyspace, TlsOptions, TxnClient};
use engine::Engine;
use engine::kv::{self, Reply};
use futures::FutureExt;
use futures::future::BoxFuture;
use proto::kvrpcpb::ApiVersion as WireVersion;
use proto::metapb::Region;
use storage::call::{Call, with_deadline};
use storage::txn::flashback::FlashbackHost;
use storage::txn::{Error, Result};
use tracing::warn;

use crate::pd_client::StorePd;
use crate::tasks::split::Splits;

pub struct StoreFlashbackHost {
    pub engine: Arc<dyn Engine>,
    /// Proposes [`FlashbackHost::set_state`] to Raft.
    pub set_state: Box<dyn Fn(kv::Context, Ts, Reply<()>) + Send + Sync>,
    pub pd: Arc<StorePd>,
    pub splits: Arc<dyn Splits>,
    /// For the client that resolves locks.
    pub tls: Option<TlsOptions>,
}

/// Selects every lock of one region.
struct AllLocks<'a>(&'a Region);

impl GcPolicy for AllLocks<'_> {
    fn safe_point(&self, _key: &[u8]) -> Ts {
        Ts::MAX
    }

    fn may_skip(&self, _start_ts: Ts, _error: &client::Error) -> bool {
        false
    }

    fn ranges(&self) -> Vec<KeyRange> {
        vec![KeyRange {
            start: self.0.start_key.clone(),
            end: self.0.end_key.clone(),
        }]
    }
}

impl StoreFlashbackHost {
    /// Flashbacks are rare, so the store keeps no client between calls.
    async fn resolve_as_client(&self, call: &Call, region: &Region) -> std::result::Result<usize, client::Error> {
        // Any keyspace will do, because lock scans use complete keys.
        let is_v2 = call.version == WireVersion::V2 as i32;
        let options = ClientOptions {
            api: if is_v2 { Api::V2(Keyspace::Id(0)) } else { Api::V1 },
            tls: self.tls.clone(),
            ..ClientOptions::default()
        };
        let endpoints = self.pd.endpoints();
        let client = TxnClient::connect(&Vec::from_iter(endpoints.iter().map(String::as_str)), options).await?;
        client.pd().allow_store_relays();
        let now = client.pd().timestamp().await?;
        client.resolve_locks_for_gc(now, &AllLocks(region)).await
    }
}

impl FlashbackHost for StoreFlashbackHost {
    fn split(&self, ctx: kv::Context, keys: Vec<Bytes>, deadline: MonoTime) -> BoxFuture<'_, Result<Vec<Region>>> {
        let split = self.splits.split(ctx, keys, deadline);
        split.map(|parts| parts.map_err(region_error)).boxed()
    }

    fn set_state(&self, ctx: kv::Context, start_ts: Ts, reply: Reply<()>) {
        (self.set_state)(ctx, start_ts, reply);
    }

    fn resolve_locks<'a>(&'a self, call: &'a Call, region: &'a Region) -> BoxFuture<'a, Result<()>> {
        let resolve = async move {
            let resolved = with_deadline(call, self.resolve_as_client(call, region)).await;
            let Err(error) = resolved.ok_or(region_error(kv::Error::Deadline))? else {
                return Ok(());
            };
            let reason = base::log::chain(&error).to_string();
            warn!(
                region_id = region.id,
                error = reason,
                "failed to resolve locks for a flashback"
            );
            Err(match error.hint() {
                client::Hint::Configuration | client::Hint::Refused => Error::Flashback(format!(
                    "its locks cannot be resolved ({reason}); see `ferrite ctl debug locks`"
                )),
                _ => busy("failed to resolve the region's locks"),
            })
        };
        resolve.boxed()
    }
}

fn region_error(source: kv::Error) -> Error {
    txn::Error::Region { proposed: false, source }.into()
}

fn busy(reason: &'static str) -> Error {
    region_error(kv::Error::Busy { reason })
}
