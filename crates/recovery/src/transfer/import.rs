//! [`Import`]: writes chunks as sorted files where that is safe, and otherwise in [transactions](target).
//!
//! A store commits a file as the same transactions, so readers and feeds cannot tell the two ways apart. A file is therefore only
//! an attempt. Whatever its failure, even with an unknown outcome, transactions write its records. The store rejects a file that
//! arrives after them.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use backup::random_id;
use base::level::gates;
use base::{Ts, runtime};
use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use proto::import_sstpb::import_sst_client::ImportSstClient;
use proto::import_sstpb::write_request::Chunk;
use proto::import_sstpb::{MultiIngestRequest, Pair, SstMeta, WriteBatch, WriteRequest};
use proto::kvrpcpb::{ApiVersion, Context};
use proto::pdpb;
use tls::Channel;
use tonic::{Response, Status};
use tracing::debug;

use super::{Client, Dataset, Record, Result, target};

/// A file costs each replica several syncs, so fewer bytes are cheaper in transactions.
const FILE_BYTES_MIN: usize = 256 << 10;
const FILES_IN_FLIGHT: usize = 4;
/// About what a pair adds to a file.
const PAIR_BYTES: usize = 16;
/// For staging a file, and again for committing it. Transactions cope better with a store or a link that is slower.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);

/// Writes the chunks of one import, one after the other.
pub struct Import<'a> {
    cluster: &'a Dataset,
    /// The stores that have failed or refused a call. Their regions get no further file.
    avoided: RefCell<BTreeSet<u64>>,
}

/// Records of one region, in key order.
struct File<'a> {
    region: pdpb::Region,
    records: &'a [&'a Record],
}

impl<'a> Import<'a> {
    /// The size of a chunk. Writes to a region wait while it loads a file, which is at most this large.
    pub const CHUNK_BYTES: usize = 16 << 20;
    pub const CHUNK_RECORDS: usize = 128 << 10;

    pub fn new(cluster: &'a Dataset) -> Import<'a> {
        let avoided = RefCell::default();
        Import { cluster, avoided }
    }

    /// Writes all records, but not atomically. If a key repeats, its last record wins.
    pub async fn write(&self, records: &[Record]) -> Result<()> {
        let cluster = self.cluster;
        if !(cluster.is_txn() && cluster.pd().has(gates::IMPORTS)) {
            return target::write(cluster, records).await;
        }
        // A TTL counts from the commit, whose time a file does not have.
        let is_permanent = |record: &&Record| record.ttl.is_none() && !record.expires_at.is_some();
        let (permanent, mut rest): (Vec<_>, Vec<_>) = target::last_of_each_key(records).into_iter().partition(is_permanent);
        let files = self.divide(&permanent, &mut rest).await?;
        let attempts = stream::iter(files).map(async |file| (self.try_commit(&file).await, file.records));
        let mut attempts = attempts.buffer_unordered(FILES_IN_FLIGHT);
        while let Some((committed, records)) = attempts.next().await {
            if committed.is_none() {
                rest.extend(records);
            }
        }
        target::write(cluster, &Vec::from_iter(rest.into_iter().cloned())).await
    }

    /// Returns the files for sorted records, and adds the other records to `rest`. It looks up only the regions that may get a file.
    async fn divide<'r>(&self, mut records: &'r [&'r Record], rest: &mut Vec<&'r Record>) -> Result<Vec<File<'r>>> {
        let (mut files, boundary) = (Vec::new(), |record: &Record| self.cluster.boundary(record.key.clone()));
        while let Some(probe) = position_of_byte(records, FILE_BYTES_MIN) {
            let region = self.cluster.pd().region(boundary(records[probe])).await?;
            let bounds = region.region.clone().unwrap_or_default();
            let start = records[..probe].partition_point(|record| boundary(record) < bounds.start_key);
            let is_inside = |record: &&Record| bounds.end_key.is_empty() || boundary(record) < bounds.end_key;
            let end = probe + 1 + records[probe + 1..].partition_point(is_inside);
            let inside = &records[start..end];
            if position_of_byte(inside, FILE_BYTES_MIN).is_some() {
                rest.extend(&records[..start]);
                files.push(File { region, records: inside });
            } else {
                rest.extend(&records[..end]);
            }
            records = &records[end..];
        }
        rest.extend(records);
        Ok(files)
    }

    /// Returns `None` unless the file is committed. A replica without it would need a Raft snapshot, so all must stage it.
    async fn try_commit(&self, file: &File<'_>) -> Option<()> {
        let (region, leader) = (file.region.region.as_ref()?, file.region.leader?);
        let is_avoided = region.peers.iter().any(|peer| self.avoided.borrow().contains(&peer.store_id));
        if is_avoided || !file.region.down_peers.is_empty() {
            return None;
        }
        let meta = SstMeta {
            uuid: Bytes::from(random_id()),
            region_id: region.id,
            region_epoch: region.region_epoch,
            ferrite_is_import: true,
            ..SstMeta::default()
        };
        let batches = Vec::from_iter(target::split_sorted(file.records));
        let first_ts = self.cluster.pd().timestamps(batches.len() as u32).await.ok()?;
        let stage = async |store| {
            let messages = stream::iter(self.messages(&meta, &batches, first_ts));
            let write = async |channel| ImportSstClient::new(channel).write(messages).await;
            let refusal = self.call(store, write).await?.error;
            refusal.map_or(Some(()), |error| self.avoid(store, &error.message))
        };
        let staged = join_all(region.peers.iter().map(|peer| stage(peer.store_id))).await;
        staged.into_iter().collect::<Option<()>>()?;
        let api_version = self.cluster.keyspace_id.map_or(ApiVersion::V1, |_| ApiVersion::V2);
        let context = Context {
            cluster_id: self.cluster.connections.id(),
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader),
            api_version: api_version.into(),
            keyspace_id: self.cluster.keyspace_id.unwrap_or_default(),
            ..Context::default()
        };
        let mut request = tonic::Request::new(MultiIngestRequest {
            context: Some(Box::new(context)),
            ssts: vec![meta],
        });
        request.set_timeout(STEP_TIMEOUT);
        let ingest = async |channel| ImportSstClient::new(channel).multi_ingest(request).await;
        let Some(error) = self.call(leader.store_id, ingest).await?.error else {
            return Some(());
        };
        debug!(region_id = region.id, reason = error.message, "a file was not imported");
        None
    }

    fn messages(&self, meta: &SstMeta, batches: &[&[&Record]], first_ts: Ts) -> Vec<WriteRequest> {
        let Client::Txn(client) = &self.cluster.client else {
            unreachable!("raw keys get no files");
        };
        let pair = |record: &&Record| Pair {
            key: client.wire_key(record.key.clone()),
            value: record.value.clone(),
            ..Pair::default()
        };
        let batches = batches.iter().zip(first_ts.0..).map(|(records, commit_ts)| {
            let pairs = records.iter().map(pair).collect();
            Chunk::Batch(WriteBatch { commit_ts, pairs })
        });
        let chunks = std::iter::once(Chunk::Meta(meta.clone())).chain(batches);
        let message = |chunk| WriteRequest {
            chunk: Some(chunk),
            ..WriteRequest::default()
        };
        chunks.map(message).collect()
    }

    async fn call<T>(&self, store: u64, call: impl AsyncFnOnce(Channel) -> Result<Response<T>, Status>) -> Option<T> {
        match runtime::timeout(STEP_TIMEOUT, self.cluster.connections.call_store(store, call)).await {
            Ok(Ok(response)) => Some(response),
            Ok(Err(error)) => self.avoid(store, &error.to_string()),
            Err(_) => self.avoid(store, "it did not respond in time"),
        }
    }

    fn avoid<T>(&self, store: u64, reason: &str) -> Option<T> {
        debug!(store_id = store, reason, "the store gets no further files");
        self.avoided.borrow_mut().insert(store);
        None
    }
}

/// Returns the position of the record with which `records` reach `bytes`.
fn position_of_byte(records: &[&Record], bytes: usize) -> Option<usize> {
    let mut total = 0;
    records.iter().position(|record| {
        total += record.size() + PAIR_BYTES;
        total >= bytes
    })
}
