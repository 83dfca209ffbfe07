//! The requests that only TiKV's clients send, and the locks of a client that has died.

use anyhow::{Context as _, Result, bail, ensure};
use base::StoreId;
use bytes::Bytes;
use client::{KeyRange, TxnClient};
use proto::kvrpcpb::{self, Context};
use proto::tikvpb::BatchCommandsRequest;
use proto::tikvpb::batch_commands_request::Request;
use proto::tikvpb::batch_commands_request::request::Cmd;
use proto::tikvpb::batch_commands_response::response::Cmd as Reply;
use proto::tikvpb::tikv_client::TikvClient;
use tonic::transport::Channel;

use super::TIMEOUT;
use crate::process::wait_for;

/// Sends a command to a [`Leader`]. Fails if the response has a region error, or an error in the named field.
macro_rules! call {
    ($leader:ident, $kind:ident($request:expr) $(, $error:ident)?) => {
        match $leader.send(Cmd::$kind($request)).await? {
            Reply::$kind(reply) if reply.region_error.is_none() $(&& reply.$error.as_slice().is_empty())? => {}
            other => bail!("unexpected response: {other:?}"),
        }
    };
}

/// A connection to the leader of one region.
pub struct Leader {
    context: Context,
    channel: Channel,
}

impl Leader {
    pub async fn of(client: &TxnClient, key: impl Into<Bytes>) -> Result<Leader> {
        let found = client.pd().region(client.border(key)).await?;
        let (region, peer) = found.region.zip(found.leader).context("PD knows no leader")?;
        let (store, _) = client.pd().store(StoreId(peer.store_id)).await?;
        let context = Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(peer),
            ..Context::default()
        };
        let channel = Channel::from_shared(format!("http://{}", store.address))?.connect().await?;
        Ok(Leader { context, channel })
    }

    pub fn context(&self) -> Option<Box<Context>> {
        Some(Box::new(self.context.clone()))
    }

    /// Uses `BatchCommands`, as TiDB does.
    pub async fn send(&self, command: Cmd) -> Result<Reply> {
        let batch = BatchCommandsRequest {
            requests: vec![Request { cmd: Some(command) }],
            request_ids: vec![1],
        };
        let mut replies = TikvClient::new(self.channel.clone())
            .batch_commands(tokio_stream::once(batch))
            .await?
            .into_inner();
        while let Some(mut batch) = replies.message().await? {
            if let Some(reply) = batch.responses.pop() {
                return reply.cmd.context("the response is empty");
            }
        }
        bail!("the stream ended without a response")
    }
}

pub async fn run(client: &TxnClient, rounds: u64) -> Result<()> {
    for _ in 0..rounds {
        // The leader may move.
        wait_for("a round of requests", TIMEOUT, async || {
            let leader = Leader::of(client, "wire/").await?;
            let range = kvrpcpb::KeyRange {
                start_key: "m/1/".into(),
                end_key: "m/2/".into(),
            };
            let request = kvrpcpb::RawBatchScanRequest {
                context: leader.context(),
                ranges: vec![range],
                each_limit: 10,
                ..Default::default()
            };
            call!(leader, RawBatchScan(request));
            pipeline(client, &leader).await?;
            abandon(client, &leader).await
        })
        .await?;
    }
    Ok(())
}

/// Starts one of TiDB's pipelined transactions, and rolls it back.
async fn pipeline(client: &TxnClient, leader: &Leader) -> Result<()> {
    let (ts, keys, puts) = begin(client).await?;
    let request = kvrpcpb::FlushRequest {
        context: leader.context(),
        mutations: puts,
        primary_key: keys[0].clone(),
        start_ts: ts,
        min_commit_ts: ts + 1,
        generation: 1,
        lock_ttl: 3000,
        ..Default::default()
    };
    call!(leader, Flush(request), errors);
    let request = kvrpcpb::BufferBatchGetRequest {
        context: leader.context(),
        keys: keys.clone(),
        version: ts,
    };
    call!(leader, BufferBatchGet(request), error);
    let request = kvrpcpb::TxnHeartBeatRequest {
        context: leader.context(),
        primary_lock: keys[0].clone(),
        start_version: ts,
        advise_lock_ttl: 6000,
        ..Default::default()
    };
    call!(leader, TxnHeartBeat(request), error);
    let request = kvrpcpb::BatchRollbackRequest {
        context: leader.context(),
        keys,
        start_version: ts,
        ..Default::default()
    };
    call!(leader, BatchRollback(request), error);
    Ok(())
}

/// Leaves the locks of an async commit, for a reader and for GC to resolve.
async fn abandon(client: &TxnClient, leader: &Leader) -> Result<()> {
    let (ts, keys, puts) = begin(client).await?;
    let request = kvrpcpb::PrewriteRequest {
        context: leader.context(),
        mutations: puts,
        primary_lock: keys[0].clone(),
        secondaries: keys[1..].to_vec(),
        use_async_commit: true,
        start_version: ts,
        lock_ttl: 1,
        ..Default::default()
    };
    call!(leader, Prewrite(request), errors);
    let now = client.timestamp().await?;
    ensure!(
        client.snapshot(now).get(keys[1].clone()).await?.is_some(),
        "a complete prewrite was rolled back"
    );
    client.resolve_locks(KeyRange::prefix("wire/"), now).await?;
    Ok(())
}

/// Returns a start timestamp, new keys, and puts of them.
async fn begin(client: &TxnClient) -> Result<(u64, Vec<Bytes>, Vec<kvrpcpb::Mutation>)> {
    let ts = client.timestamp().await?.0;
    let keys: Vec<Bytes> = (0..16).map(|index| format!("wire/{ts}/{index:02}").into()).collect();
    let put = |key: &Bytes| kvrpcpb::Mutation {
        key: key.clone(),
        value: key.clone(),
        ..Default::default()
    };
    let puts = keys.iter().map(put).collect();
    Ok((ts, keys, puts))
}
