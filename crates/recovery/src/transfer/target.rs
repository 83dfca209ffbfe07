//! Writes chunks to a cluster in concurrent batches.

use std::time::Duration;

use backup::retry::{Limit, Retry};
use base::clock_map::{STEP_CLOCK_MS, STEP_TS_MS};
use base::{Ts, runtime};
use bytes::Bytes;
use client::{Hint, RawClient, RunOptions, Transaction, TxnClient, TxnOptions};
use futures::{StreamExt, TryStreamExt, stream};

use super::{Client, Dataset, Error, Record, Result};
use crate::lease::Lease;

const BATCH_BYTES_MAX: usize = 256 << 10;
const BATCH_RECORDS_MAX: usize = 1024;
const BATCHES_IN_FLIGHT: usize = 16;
/// The mode byte and the keyspace id, which start every key in API V2.
pub(super) const PREFIX_BYTES: usize = 4;
/// Repeats a write with an unknown outcome. That is safe because it reads nothing.
const RETRY: Retry = Retry {
    limit: Limit::Attempts(4),
    pause_min: Duration::from_millis(10),
    pause_max: Duration::from_millis(100),
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Put,
    Delete,
}

/// Writes all records, but not atomically. If a key repeats, its last record wins.
pub async fn write(cluster: &Dataset, records: &[Record]) -> Result<()> {
    apply(cluster, records, async |batch| Ok(put_batch(cluster, batch).await?)).await
}

/// Deletes all keys, but not atomically.
pub async fn delete(cluster: &Dataset, keys: Vec<Bytes>) -> Result<()> {
    write_fenced(cluster, None, &[], keys).await
}

/// Like [`write()`], and also deletes keys. No write is sent, and no transaction commits, after the lease has expired.
/// A job without a lease must give its client a fence token.
pub(crate) async fn write_fenced(
    cluster: &Dataset,
    lease: Option<&Lease<'_>>,
    puts: &[Record],
    deletes: Vec<Bytes>,
) -> Result<()> {
    let deletes = Vec::from_iter(deletes.into_iter().map(|key| Record::new(key, Bytes::new())));
    let put = apply(cluster, puts, async |batch| {
        write_fenced_batch(&cluster.client, lease, Operation::Put, batch).await
    });
    let delete = apply(cluster, &deletes, async |batch| {
        write_fenced_batch(&cluster.client, lease, Operation::Delete, batch).await
    });
    futures::try_join!(put, delete).map(drop)
}

async fn apply(cluster: &Dataset, records: &[Record], write_batch: impl AsyncFn(&[&Record]) -> Result<()>) -> Result<()> {
    let write_batch = &write_batch;
    // Each keyspace has its own GC and its own tenants, so no lock may have its primary key in another one.
    let is_same_keyspace =
        |a: &Record, b: &Record| !cluster.has_all_keyspaces || a.key.get(..PREFIX_BYTES) == b.key.get(..PREFIX_BYTES);
    let writes = stream::iter(records.chunk_by(is_same_keyspace).flat_map(batches)).map(|batch| async move {
        write_batch(&batch).await.map_err(|error| Error::Batch {
            bytes: batch.iter().map(|record| record.size() as u64).sum(),
            key: batch[0].key.clone(),
            source: Box::new(error),
        })
    });
    let written = writes.buffer_unordered(BATCHES_IN_FLIGHT).try_collect().await;
    if let Client::Txn(client) = &cluster.client {
        // Secondary keys are committed in the background. Exiting before that would leave their locks behind.
        client.settled().await;
    }
    written
}

/// Returns them in key order.
pub(super) fn last_of_each_key(records: &[Record]) -> Vec<&Record> {
    let mut sorted: Vec<&Record> = records.iter().rev().collect();
    sorted.sort_by_key(|record| &record.key);
    sorted.dedup_by_key(|record| &record.key);
    sorted
}

/// Splits records into batches with disjoint key ranges, which touch few regions and can be written in any order.
fn batches(records: &[Record]) -> Vec<Vec<&Record>> {
    Vec::from_iter(split_sorted(&last_of_each_key(records)).map(<[_]>::to_vec))
}

/// Splits sorted records into the parts that one transaction writes.
pub(super) fn split_sorted<'a, 'r>(mut records: &'a [&'r Record]) -> impl Iterator<Item = &'a [&'r Record]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = records.iter().take(BATCH_RECORDS_MAX).take_while(|record| {
            bytes += record.size();
            bytes <= BATCH_BYTES_MAX
        });
        let count = fitting.count().max(1);
        records.split_off(..count)
    })
}

async fn put_batch(cluster: &Dataset, batch: &[&Record]) -> Result<(), client::Error> {
    let client = match &cluster.client {
        Client::Raw(client) => return write_raw(client, Operation::Put, batch).await,
        Client::Txn(client) => client,
    };
    if batch.iter().any(|record| record.ttl.is_some() || record.expires_at.is_some()) {
        return put_expiring_batch(client, batch, cluster.deadline).await;
    }
    let write = async || {
        let changes = batch.iter().map(|record| (record.key.clone(), Some(record.value.clone())));
        client.write(changes.collect(), TxnOptions::default()).await.map(drop)
    };
    RETRY.run(write, |error| error.hint() == Hint::Undetermined).await
}

async fn put_expiring_batch(client: &TxnClient, batch: &[&Record], deadline: Duration) -> Result<(), client::Error> {
    let put_all = async |txn: &mut Transaction| {
        for record in batch {
            put_record(txn, record).await?;
        }
        Ok::<_, client::Error>(())
    };
    let options = RunOptions {
        deadline,
        ..RunOptions::default()
    };
    client.run_with(options, put_all).await.map(drop)
}

/// Limits each attempt to the time for which the lease is known to be valid.
async fn write_fenced_batch(client: &Client, lease: Option<&Lease<'_>>, operation: Operation, batch: &[&Record]) -> Result<()> {
    let write = async || match client {
        Client::Raw(client) => within_lease(lease, write_raw(client, operation, batch)).await,
        Client::Txn(client) => {
            let mut txn = client.begin(TxnOptions::default());
            if let Some(lease) = lease {
                // In this order, a pause between the two calls only lowers the limit.
                let (start_ts, left) = (txn.start_ts().await?, lease.time_left().await?);
                txn.limit_commit_ts(earliest_ts_after(start_ts, left));
            }
            for record in batch {
                match operation {
                    Operation::Put => put_record(&mut txn, record).await?,
                    Operation::Delete => txn.delete(record.key.clone()).await?,
                }
            }
            Ok(txn.commit().await.map(drop)?)
        }
    };
    let is_transient = |error: &Error| match (client, error) {
        (Client::Txn(_), Error::Client(error)) => matches!(error.hint(), Hint::Undetermined | Hint::RetryTransaction),
        _ => matches!(error, Error::WriteTimeout),
    };
    RETRY.run(write, is_transient).await
}

/// Cancels a raw write when the lease may have expired.
pub(crate) async fn within_lease(
    lease: Option<&Lease<'_>>,
    write: impl Future<Output = Result<(), client::Error>>,
) -> Result<()> {
    let Some(lease) = lease else { return Ok(write.await?) };
    let written = runtime::timeout(lease.time_left().await?, write).await;
    Ok(written.map_err(|_| Error::WriteTimeout)??)
}

async fn put_record(txn: &mut Transaction, record: &Record) -> Result<(), client::Error> {
    let (key, value) = (record.key.clone(), record.value.clone());
    match (record.expires_at.time(), record.ttl) {
        (Some(time), _) => txn.put_with_ttl(key, value, time).await,
        (None, Some(ttl)) => txn.put_with_ttl(key, value, ttl).await,
        (None, None) => txn.put(key, value).await,
    }
}

/// Returns a timestamp that the TSO has reached `time` after it issued `ts`. It runs slower while it is ahead of the clock.
fn earliest_ts_after(ts: Ts, time: Duration) -> Ts {
    Ts::compose(ts.physical_ms() + time.as_millis() as u64 * STEP_TS_MS / STEP_CLOCK_MS, 0)
}

async fn write_raw(client: &RawClient, operation: Operation, batch: &[&Record]) -> Result<(), client::Error> {
    let entries = batch
        .iter()
        .map(|record| (record.key.clone(), record.value.clone(), record.ttl));
    match operation {
        Operation::Put => client.batch_put_with_ttls(entries).await,
        Operation::Delete => client.batch_delete(entries.map(|(key, ..)| key)).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commit_limit_is_within_the_lease_even_if_the_tso_is_ahead() {
        let limit = earliest_ts_after(Ts::compose(1000, 5), Duration::from_secs(8));
        assert_eq!(limit, Ts::compose(8000, 0));
    }

    #[tokio::test]
    async fn a_batch_with_a_ttl_is_retried_until_the_timeout() {
        let pd = test_pd::TestPd::start().await;
        test_pd::must_bootstrap(&mut pd.client().await).await;
        let (address, deadline) = (pd.address.to_string(), Duration::from_secs(600));
        let options = client::ClientOptions {
            deadline,
            ..Default::default()
        };
        let site = crate::Site {
            endpoints: vec![address],
            options,
            timings: base::Timings::DEFAULT,
        };
        let mut cluster = Dataset::connect(&site, true).await.expect("connect");
        assert_eq!(cluster.deadline, deadline);

        let _stopped = pd.stop().await;
        cluster.deadline = Duration::from_millis(200);
        let record = Record {
            ttl: Some(deadline),
            ..Record::new("k".into(), "v".into())
        };
        let written = runtime::timeout(Duration::from_secs(30), put_batch(&cluster, &[&record])).await;
        assert!(written.expect("the batch has the cluster's deadline").is_err());
    }

    #[test]
    fn batches_keep_the_last_value_and_isolate_large_ones() {
        let records = [("d", 1), ("a", 1), ("c", BATCH_BYTES_MAX), ("a", 2), ("b", 1)]
            .map(|(key, length)| Record::new(key.into(), vec![0; length].into()));
        let [d, _, c, a, b] = &records;
        assert!(batches(&records) == [vec![a, b], vec![c], vec![d]]);
    }
}
