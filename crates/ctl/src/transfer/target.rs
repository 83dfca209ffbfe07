//! Writes chunks to a cluster in concurrent batches.

use anyhow::Context;
use bytes::Bytes;
use client::{Hint, TxnOptions};
use futures::{StreamExt, TryStreamExt, stream};

use super::{Client, Cluster, Record};
use crate::output::size;
use crate::text::excerpt;

const BATCH_BYTES_MAX: usize = 256 << 10;
const BATCH_RECORDS_MAX: usize = 1024;
const BATCHES_IN_FLIGHT: usize = 16;
/// How often a transaction with an unknown outcome is repeated. That is safe because it reads nothing.
const UNDETERMINED_RETRIES: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Put,
    Delete,
}

/// Writes all records, but not atomically. If a key repeats, its last record wins.
pub(super) async fn write(cluster: &Cluster, records: &[Record]) -> anyhow::Result<()> {
    apply(cluster, Operation::Put, records).await
}

/// Deletes all keys, but not atomically.
pub(super) async fn delete(cluster: &Cluster, keys: Vec<Bytes>) -> anyhow::Result<()> {
    let record = |key| Record {
        key,
        value: Bytes::new(),
        ttl: None,
    };
    apply(cluster, Operation::Delete, &Vec::from_iter(keys.into_iter().map(record))).await
}

async fn apply(cluster: &Cluster, operation: Operation, records: &[Record]) -> anyhow::Result<()> {
    let writes = stream::iter(batches(records)).map(|batch| async move {
        write_batch(&cluster.client, operation, &batch).await.with_context(|| {
            let bytes = batch.iter().map(|record| record.size() as u64).sum();
            format!(
                "write a batch of {} that starts at key {}",
                size(bytes),
                excerpt(&batch[0].key)
            )
        })
    });
    let written = writes.buffer_unordered(BATCHES_IN_FLIGHT).try_collect().await;
    if let Client::Txn(client) = &cluster.client {
        // Secondary keys are committed in the background. Exiting before that would leave their locks behind.
        client.settled().await;
    }
    written
}

/// Splits records into batches with disjoint key ranges, which touch few regions and can be written in any order.
fn batches(records: &[Record]) -> Vec<Vec<&Record>> {
    let mut sorted: Vec<&Record> = records.iter().rev().collect();
    sorted.sort_by_key(|record| &record.key);
    sorted.dedup_by_key(|record| &record.key);
    let (mut batches, mut bytes) = (Vec::<Vec<&Record>>::new(), 0);
    for record in sorted {
        bytes += record.size();
        match batches.last_mut() {
            Some(batch) if batch.len() < BATCH_RECORDS_MAX && bytes <= BATCH_BYTES_MAX => batch.push(record),
            _ => {
                batches.push(vec![record]);
                bytes = record.size();
            }
        }
    }
    batches
}

async fn write_batch(client: &Client, operation: Operation, batch: &[&Record]) -> Result<(), client::Error> {
    let entries = batch
        .iter()
        .map(|record| (record.key.clone(), record.value.clone(), record.ttl));
    let is_put = operation == Operation::Put;
    let client = match client {
        Client::Raw(client) if is_put => return client.batch_put_with_ttls(entries).await,
        Client::Raw(client) => return client.batch_delete(entries.map(|(key, ..)| key)).await,
        Client::Txn(client) => client,
    };
    let mut retries = 0;
    loop {
        let changes = entries
            .clone()
            .map(|(key, value, _)| (key, is_put.then_some(value)))
            .collect();
        match client.write(changes, TxnOptions::default()).await {
            Err(error) if error.hint() == Hint::Undetermined && retries < UNDETERMINED_RETRIES => retries += 1,
            outcome => return outcome.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_keep_the_last_value_and_isolate_large_ones() {
        let records = [("d", 1), ("a", 1), ("c", BATCH_BYTES_MAX), ("a", 2), ("b", 1)].map(|(key, length)| Record {
            key: key.into(),
            value: vec![0; length].into(),
            ttl: None,
        });
        let [d, _, c, a, b] = &records;
        assert!(batches(&records) == [vec![a, b], vec![c], vec![d]]);
    }
}
