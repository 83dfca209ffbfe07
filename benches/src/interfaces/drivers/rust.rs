//! Drives the Rust client.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use client::database::Transaction;
use client::{Check, Database, Error, LeaseOptions, Mutation, ScanOptions, Watch, WatchOptions};
use futures::{StreamExt as _, TryStreamExt as _};

use super::Read;
use crate::interfaces::job::{Call, Input, Work};

const HOUR: Duration = Duration::from_secs(3600);

pub async fn run(db: Database, work: Arc<Work>, caller: u64) -> Read {
    let (mut read, mut watch) = (0, None);
    match work.job.call {
        Call::Import | Call::Export => return Ok(None),
        Call::Watch => watch = Some(db.watch(&work.job.prefix, WatchOptions::default()).await?),
        _ => {}
    }
    for input in Vec::from_iter(work.inputs(caller)) {
        read += call(&db, &input).await?;
        if let Some(watch) = &mut watch {
            read += changes(watch, 1).await?;
        }
    }
    Ok(Some(read))
}

async fn call(db: &Database, input: &Input<'_>) -> Result<usize> {
    let (job, key, prefix) = (&input.work.job, input.key(), &input.work.job.prefix);
    let size = |value: Option<Bytes>| value.map_or(0, |value| value.len());
    match job.call {
        Call::Get => return Ok(size(db.get(key).await?)),
        Call::Entry => return Ok(size(db.get_entry(key).await?.map(|entry| entry.value))),
        Call::Many => return Ok(db.get_many(input.keys()).await?.into_iter().map(size).sum()),
        Call::Snapshot => {
            let (snapshot, mut read) = (db.snapshot().await?, 0);
            for key in input.keys() {
                read += size(snapshot.get(key).await?);
            }
            return Ok(read);
        }
        Call::Stale => return Ok(size(db.stale_snapshot(prefix).await?.get(key).await?)),
        Call::Scan => {
            let options = ScanOptions {
                limit: job.items as usize,
                ..Default::default()
            };
            let scan = db.scan_with(input.scan_start()..input.work.end(), options);
            return Ok(scan
                .try_fold(0, |read, (_, value)| std::future::ready(Ok(read + value.len())))
                .await?);
        }
        Call::Timestamp => _ = db.timestamp().await?,
        Call::Holder => return Ok(size(db.holder(key).await?)),
        Call::Put | Call::Watch => db.put(key, input.value()).await?,
        Call::Expire => db.put_with_ttl(key, input.value(), HOUR).await?,
        Call::Delete => {
            db.put(&key, input.value()).await?;
            db.delete(key).await?;
        }
        Call::Apply => {
            let puts = Vec::from_iter(input.pairs().into_iter().map(|(key, value)| Mutation::put(key, value)));
            db.apply([Check::absent(prefix.clone())], puts).await?;
        }
        Call::Add => _ = db.apply([], [Mutation::add(key, 1)]).await?,
        Call::Run => {
            let value = input.value();
            let update = async move |txn: &mut Transaction| {
                let old = txn.get(key.clone()).await?;
                txn.put(key.clone(), value.clone()).await.map(|()| old)
            };
            return Ok(size(db.run(update).await?));
        }
        Call::Fill | Call::Clear => {
            let (pairs, prefix) = (input.pairs(), prefix.clone());
            let fill = async move |txn: &mut Transaction| {
                for (key, value) in pairs.clone() {
                    txn.put(key, value).await?;
                }
                Ok::<_, Error>(())
            };
            db.run(fill).await?;
            if job.call == Call::Clear {
                db.run(async move |txn| txn.delete_range(prefix.clone()).await).await?;
            }
        }
        Call::Insert => {
            let value = input.value();
            db.run(async move |txn| txn.insert(key.clone(), value.clone()).await).await?;
            db.delete(input.key()).await?;
        }
        Call::Protect => {
            let (prefix, value) = (prefix.clone(), input.value());
            let write = async move |txn: &mut Transaction| {
                txn.lock_keys([prefix.clone()]).await?;
                txn.put(key.clone(), value.clone()).await
            };
            db.run(write).await?;
        }
        Call::Lock | Call::Guard => {
            let lock = db.lock(key, LeaseOptions::default()).await?;
            if job.call == Call::Guard {
                let (guard, prefix, value) = (lock.guard(), prefix.clone(), input.value());
                let write = async move |txn: &mut Transaction| {
                    txn.guard(guard.clone());
                    txn.put(prefix.clone(), value.clone()).await
                };
                db.run(write).await?;
            }
            lock.release().await?;
        }
        Call::Backlog => {
            let after = Some(base::Ts(input.work.after.parse()?).into());
            let mut watch = db
                .watch(
                    prefix,
                    WatchOptions {
                        after,
                        ..Default::default()
                    },
                )
                .await?;
            return changes(&mut watch, job.items as usize).await;
        }
        Call::Import | Call::Export => unreachable!("only commands have them"),
    }
    Ok(0)
}

async fn changes(watch: &mut Watch, count: usize) -> Result<usize> {
    let (mut seen, mut read) = (0, 0);
    while seen < count {
        let batch = watch.next().await.context("the watch has ended")??;
        seen += batch.changes.len();
        read += batch.changes.iter().map(|change| change.value.len()).sum::<usize>();
    }
    Ok(read)
}
