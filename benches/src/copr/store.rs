//! One server with default settings that holds the table.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base::{MonoTime, Ts, codec};
use bytes::Bytes;
use client::TxnClient;
use copr::tipb::{DagRequest, SelectResponse};
use engine::kv::{RegionView, SnapshotRef};
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use proto::coprocessor::{KeyRange, Request};
use proto::debugpb::debug_client::DebugClient;
use proto::debugpb::{CompactRequest, Db};
use proto::kvrpcpb::Context;
use proto::tikvpb::tikv_client::TikvClient;
use tonic::transport::Channel;

use super::orders;
use crate::cluster::start_single;
use crate::process::wait_for;

const TIMEOUT: Duration = Duration::from_secs(60);
const ROWS_PER_TRANSACTION: u64 = 128;
const LOADERS: usize = 16;

pub struct Store {
    pub server: test_cluster::Cluster,
    client: TxnClient,
    channel: Channel,
    rows: u64,
    /// Sees all rows.
    ts: Ts,
}

impl Store {
    /// Writes the rows with transactions, and then compacts them.
    pub async fn load(binary: &Path, dir: &Path, rows: u64) -> Result<Store> {
        let (mut server, pd) = start_single(binary, dir)?;
        let connect = async || {
            server.check_alive()?;
            Ok(TxnClient::connect(&[&pd], Default::default()).await?)
        };
        let client = wait_for("the server to start", TIMEOUT, connect)
            .await?
            .with_deadline(TIMEOUT);
        let write = |first: u64| {
            let ids = first..rows.min(first + ROWS_PER_TRANSACTION);
            let changes = ids.map(|id| (orders::key(id).into(), Some(orders::row(id).into())));
            client.write(changes.collect(), Default::default())
        };
        let writes = stream::iter((0..rows).step_by(ROWS_PER_TRANSACTION as usize)).map(write);
        writes.buffer_unordered(LOADERS).map_ok(drop).try_collect::<()>().await?;
        client.settled().await;
        let channel = Channel::from_shared(format!("http://{}", server.nodes[0].addr))?
            .connect()
            .await?;
        let compact = CompactRequest {
            db: Db::Kv.into(),
            ..Default::default()
        };
        DebugClient::new(channel.clone()).compact(compact).await?;
        let ts = client.timestamp().await?;
        Ok(Store {
            server,
            client,
            channel,
            rows,
            ts,
        })
    }

    /// Runs a plan over the first `rows` rows, one region after another.
    pub async fn query(&self, plan: &DagRequest, rows: u64) -> Result<()> {
        let (mut start, end, mut read) = (Bytes::from(orders::key(0)), Bytes::from(orders::key(rows)), 0);
        while start < end {
            // The region may have split.
            let (next, count) = wait_for("a query", TIMEOUT, async || self.query_region(plan, &start, &end).await).await?;
            (start, read) = (next, read + count);
        }
        ensure!(read == rows, "the query read {read} of {rows} rows");
        Ok(())
    }

    /// Returns the key at which it ended, and the number of rows that it read.
    async fn query_region(&self, plan: &DagRequest, start: &Bytes, end: &Bytes) -> Result<(Bytes, u64)> {
        let found = self.client.pd().region(self.client.border(start.clone())).await?;
        let region = found.region.context("PD knows no region")?;
        let end = if region.end_key.is_empty() {
            end.clone()
        } else {
            end.clone().min(codec::decode_bytes(&region.end_key)?.0.into())
        };
        let context = Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: found.leader,
            ..Default::default()
        };
        let request = Request {
            context: Some(context.into()),
            tp: copr::Kind::Dag as i64,
            data: plan.encode_to_vec().into(),
            start_ts: self.ts.0,
            ranges: vec![KeyRange {
                start: start.clone(),
                end: end.clone(),
            }],
            ..Default::default()
        };
        let response = TikvClient::new(self.channel.clone()).coprocessor(request).await?.into_inner();
        let scan = response
            .exec_details_v2
            .as_ref()
            .and_then(|details| details.scan_detail_v2.as_ref());
        let read = scan
            .with_context(|| format!("the request failed: {response:?}"))?
            .processed_versions;
        let error = SelectResponse::decode(response.data)?.error;
        ensure!(error.is_none(), "the query failed: {error:?}");
        Ok((end, read))
    }

    /// The 99th percentile of one caller's reads of scattered rows.
    pub async fn point_read_p99(&self, time: Duration) -> Result<Duration> {
        let (snapshot, end, mut latencies) = (self.client.snapshot(self.ts), MonoTime::now() + time, Vec::new());
        while MonoTime::now() < end {
            let started = MonoTime::now();
            let id = started.0.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32) % self.rows;
            snapshot.get(orders::key(id)).await?.context("a row is missing")?;
            latencies.push(MonoTime::now().since(started));
        }
        latencies.sort();
        Ok(latencies[latencies.len() * 99 / 100])
    }

    /// Stops the server, and passes its data to `read`.
    pub fn read_offline<T>(mut self, read: impl FnOnce(SnapshotRef) -> Result<T>) -> Result<T> {
        let node = &mut self.server.nodes[0];
        node.kill();
        let engine = engine::open(&node.data_dir().join("store/engine"), &Default::default())?;
        read(Arc::new(RegionView::new(engine.snapshot(), Arc::default(), 0)))
    }
}
