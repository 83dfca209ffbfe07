//! Returns transactional keys to a snapshot. The cluster's own feed names the keys, so the cost does not grow with the range.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use client::{Change, ChangeKind, KeyRange, TxnClient, Watch, WatchOptions};
use futures::StreamExt;

use super::writes::Writes;
use super::{watch, watch_options};
use crate::lease::Lease;
use crate::transfer::damage::changes_data;
use crate::transfer::{Client, Dataset, Error, Record, Result};

/// One pass undoes the changes, and the next one finds nothing. More are needed only if something still writes.
const PASSES_MAX: usize = 4;
const KEYS_PER_READ: usize = 256;

/// Makes the range equal to its snapshot at `ts`, and returns the number of keys that differed. Leaves raw data as it is.
pub(super) async fn run(target: &Dataset, range: &KeyRange, ts: Ts, lease: &Lease<'_>) -> Result<u64> {
    let Client::Txn(client) = &target.client else { return Ok(0) };
    let (mut writes, mut undone) = (Writes::new(target, Some(lease)), 0);
    let clock = target.expiry_clock().await?;
    for _ in 0..PASSES_MAX {
        let (now, undone_before) = (client.timestamp().await?, undone);
        let mut feed = watch(target, range, watch_options(Some(ts), Duration::ZERO)).await?;
        while feed.checkpoint() < now {
            for keys in keys_of(&next_changes(&mut feed).await?).chunks(KEYS_PER_READ) {
                // A key that changes again later in the feed must be found equal by then.
                writes.flush().await?;
                let latest = client.timestamp().await?;
                let (mut old, current) = futures::try_join!(read(client, keys, ts), read(client, keys, latest))?;
                old.retain(|_, record| !record.expires_at.has_passed(clock.time_of(latest)));
                for key in keys {
                    let record = old.remove(key);
                    if record.as_ref() == current.get(key) {
                        continue;
                    }
                    match record {
                        Some(record) => writes.put(record).await?,
                        None => writes.delete(key.clone()).await?,
                    }
                    undone += 1;
                }
            }
        }
        writes.flush().await?;
        if undone == undone_before {
            return Ok(undone);
        }
    }
    Err(Error::StillWritten)
}

/// Returns the number of keys that [`run`] would change now. It does not consider expiries, which old values lack.
///
/// Each change makes its key differ from the snapshot, makes it equal again, or does neither. So the sum needs no set of keys.
pub(super) async fn count(target: &Dataset, range: &KeyRange, ts: Ts) -> Result<u64> {
    let Client::Txn(client) = &target.client else { return Ok(0) };
    let options = WatchOptions {
        old_values: true,
        ..watch_options(Some(ts), Duration::ZERO)
    };
    let (now, mut feed, mut count) = (client.timestamp().await?, watch(target, range, options).await?, 0_u64);
    while feed.checkpoint() < now {
        for changes in next_changes(&mut feed).await?.chunks(KEYS_PER_READ) {
            let old = read(client, &keys_of(changes), ts).await?;
            for change in changes {
                let differs = |value: Option<&Bytes>| u64::from(value != old.get(&change.key).map(|old| &old.value));
                let value = (change.kind == ChangeKind::Put).then_some(&change.value);
                count = (count + differs(value)).saturating_sub(differs(change.old_value.as_ref()));
            }
        }
    }
    Ok(count)
}

/// Returns only puts and deletes.
async fn next_changes(feed: &mut Watch) -> Result<Vec<Change>> {
    let changes = feed.next().await.ok_or(Error::FeedEnded)??.changes;
    let is_broken = feed.breaks().iter().any(|found| changes_data(found.cause, true));
    if is_broken || changes.iter().any(|change| change.kind.is_range()) {
        return Err(Error::CannotUndo);
    }
    Ok(changes)
}

fn keys_of(changes: &[Change]) -> Vec<Bytes> {
    Vec::from_iter(BTreeSet::from_iter(changes.iter().map(|change| change.key.clone())))
}

async fn read(client: &TxnClient, keys: &[Bytes], ts: Ts) -> Result<BTreeMap<Bytes, Record>> {
    let entries = client.snapshot(ts).batch_get_entries(keys.to_vec()).await?;
    let records = entries.into_iter().map(Record::from);
    Ok(records.map(|record| (record.key.clone(), record)).collect())
}
