//! One client of the benchmark.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use client::{Hint, RawClient, TxnClient, TxnOptions};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};
use rand::Rng;
use rand::rngs::SmallRng;
use tonic::transport::Channel;

use crate::load::Worker;

/// The start of the second region.
pub const SPLIT_KEY: &str = "txn/b";
/// The number of keys per region, which are chosen uniformly.
const KEYS: u64 = 10_000;
/// The number of keys per region under contention.
const HOT_KEYS: u64 = 16;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Work {
    OneKey,
    /// One of a few hot keys.
    OneKeyContended,
    /// Two keys in one region, as in a small database or in etcd.
    TwoKeys,
    /// A key in each of two regions.
    TwoRegions,
    /// A hot key in each of two regions.
    TwoRegionsContended,
}

impl Work {
    pub fn name(self) -> &'static str {
        match self {
            Work::OneKey => "1 key",
            Work::OneKeyContended => "1 key, contended",
            Work::TwoKeys => "2 keys",
            Work::TwoRegions => "2 keys, 2 regions",
            Work::TwoRegionsContended => "2 keys, 2 regions, contended",
        }
    }

    pub fn is_contended(self) -> bool {
        matches!(self, Work::OneKeyContended | Work::TwoRegionsContended)
    }

    fn keys(self, rng: &mut SmallRng) -> Vec<Bytes> {
        let count = if self.is_contended() { HOT_KEYS } else { KEYS };
        let mut key = |region: &str| Bytes::from(format!("txn/{region}{:08}", rng.random_range(0..count)));
        match self {
            Work::OneKey | Work::OneKeyContended => vec![key("a")],
            Work::TwoKeys => vec![key("a"), key("a/")],
            Work::TwoRegions | Work::TwoRegionsContended => vec![key("a"), key("b")],
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Method {
    /// No transaction, as a lower bound.
    RawPut,
    /// A timestamp and then a raw put, as a lower bound for anything that needs a timestamp.
    StampedPut,
    OnePhase,
    Async,
    TwoPhase,
    /// Locks first, and then commits in as few round trips as possible. It suits hot keys.
    Pessimistic,
    Etcd,
}

impl Method {
    pub fn name(self) -> &'static str {
        match self {
            Method::RawPut => "raw put",
            Method::StampedPut => "timestamp, raw put",
            Method::OnePhase => "1PC",
            Method::Async => "async commit",
            Method::TwoPhase => "2PC",
            Method::Pessimistic => "pessimistic",
            Method::Etcd => "etcd Txn",
        }
    }

    pub fn options(self) -> TxnOptions {
        let options = match self {
            Method::OnePhase => TxnOptions::default(),
            Method::Async => TxnOptions {
                one_phase: false,
                ..TxnOptions::default()
            },
            Method::Pessimistic => TxnOptions::pessimistic(),
            _ => TxnOptions::two_phase(),
        };
        TxnOptions {
            // Under contention on a slow machine, a client can lose conflicts for seconds. That is a result, not a failure.
            deadline: Some(Duration::from_secs(60)),
            ..options
        }
    }
}

/// The API through which a client writes.
#[derive(Clone)]
pub enum Target {
    Raw(RawClient),
    Stamped(RawClient),
    Txn(TxnClient, TxnOptions),
    Etcd(KvClient<Channel>),
}

pub struct TxnWorker {
    pub target: Target,
    pub work: Work,
    pub value: Bytes,
}

impl Worker for TxnWorker {
    async fn work(&mut self, rng: &mut SmallRng) -> Result<()> {
        let keys = self.work.keys(rng);
        if let Target::Stamped(client) = &self.target {
            client.pd().timestamp().await?;
        }
        match &mut self.target {
            Target::Raw(client) | Target::Stamped(client) => {
                for key in keys {
                    client.put(key, self.value.clone()).await?;
                }
                Ok(())
            }
            Target::Txn(client, options) => commit(client, options, &keys, &self.value).await,
            Target::Etcd(client) => {
                let put = |key| RequestOp {
                    request: Some(request_op::Request::RequestPut(PutRequest {
                        key,
                        value: self.value.clone(),
                        ..PutRequest::default()
                    })),
                };
                let request = TxnRequest {
                    success: keys.into_iter().map(put).collect(),
                    ..TxnRequest::default()
                };
                let response = client.txn(request).await?.into_inner();
                ensure!(response.succeeded, "a transaction without condition failed");
                Ok(())
            }
        }
    }
}

/// Retries the transaction until it commits.
async fn commit(client: &TxnClient, options: &TxnOptions, keys: &[Bytes], value: &Bytes) -> Result<()> {
    if !options.pessimistic {
        let changes = keys.iter().map(|key| (key.clone(), Some(value.clone()))).collect();
        client.write(changes, options.clone()).await?;
        return Ok(());
    }
    loop {
        let mut txn = client.begin(options.clone());
        // This takes the locks. In a deadlock, one transaction gets an error and restarts.
        let wrote = txn.batch_put(keys.iter().map(|key| (key.clone(), value.clone()))).await;
        let ended = match wrote {
            Ok(()) => txn.commit().await.map(drop),
            Err(error) => txn.rollback().await.and(Err(error)),
        };
        match ended {
            Ok(()) => return Ok(()),
            Err(error) if error.hint() == Hint::RetryTransaction => {}
            Err(error) => return Err(error.into()),
        }
    }
}
