//! The data: two halves with the same number of rows. Even rows are raw, and odd ones transactional.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use client::{KeyRange, RawClient, ScanOptions, TxnClient, TxnOptions};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};

use crate::database::Database;
use crate::values::Values;

/// The rows of one raw and one transactional batch.
const BATCH_ROWS: u64 = 512;
const BATCHES_PER_STEP: u64 = 16;

#[derive(Clone, Copy)]
pub enum Half {
    Kept,
    Deleted,
}

impl Half {
    pub fn prefix(self) -> &'static str {
        match self {
            Half::Kept => "kept/",
            Half::Deleted => "deleted/",
        }
    }

    fn key(self, row: u64) -> Bytes {
        format!("{}{row:012}", self.prefix()).into()
    }
}

pub struct Rows {
    raw: RawClient,
    txn: TxnClient,
    values: Values,
    per_half: u64,
}

impl Rows {
    pub fn new(database: &Database, values: Values) -> Rows {
        Rows {
            raw: database.raw.clone(),
            txn: database.txn.clone(),
            values,
            per_half: 0,
        }
    }

    pub fn per_half(&self) -> u64 {
        self.per_half
    }

    /// Appends some rows to both halves.
    pub async fn grow(&mut self) -> Result<()> {
        for _ in 0..BATCHES_PER_STEP {
            try_join_all([Half::Kept, Half::Deleted].map(|half| self.append(half))).await?;
            self.per_half += BATCH_ROWS;
        }
        Ok(())
    }

    /// Fails unless a kept row has this version.
    pub async fn check(&self, row: u64, version: u64) -> Result<()> {
        let key = Half::Kept.key(row);
        let found = if is_raw(row) {
            self.raw.get(key).await?
        } else {
            self.txn.begin(TxnOptions::default()).get(key).await?
        };
        ensure!(
            found == Some(self.value(Half::Kept, row, version)),
            "row {row} lacks version {version}"
        );
        Ok(())
    }

    pub async fn put(&self, row: u64, version: u64) -> Result<(), client::Error> {
        let (key, value) = (Half::Kept.key(row), self.value(Half::Kept, row, version));
        if is_raw(row) {
            self.raw.put(key, value).await
        } else {
            self.txn
                .write(vec![(key, Some(value))], TxnOptions::default())
                .await
                .map(drop)
        }
    }

    /// Deletes the raw rows as a range and the transactional ones by key, and checks that none is left.
    pub async fn delete(&self, half: Half) -> Result<()> {
        let range = || KeyRange::prefix(half.prefix());
        self.raw.delete_range(range()).await?;
        let delete = |batch| {
            let rows = (batch * BATCH_ROWS..(batch + 1) * BATCH_ROWS).filter(|row| !is_raw(*row));
            self.txn
                .write(rows.map(|row| (half.key(row), None)).collect(), TxnOptions::default())
        };
        let deletes = stream::iter(0..self.per_half / BATCH_ROWS).map(delete).buffered(4);
        deletes.map_ok(drop).try_collect::<()>().await?;
        let (snapshot, all) = (self.txn.snapshot(self.txn.timestamp().await?), ScanOptions::default());
        let mut left = self.raw.scan(range(), all).chain(snapshot.scan(range(), all));
        ensure!(left.try_next().await?.is_none(), "a deleted row is left");
        Ok(())
    }

    /// Fails unless a scan returns exactly the rows of `half`, each in the given version.
    pub async fn verify(&self, half: Half, version: impl Fn(u64) -> u64) -> Result<()> {
        let (range, all) = (KeyRange::prefix(half.prefix()), ScanOptions::default());
        let snapshot = self.txn.snapshot(self.txn.timestamp().await?);
        let (mut raw, mut txn) = (self.raw.scan(range.clone(), all), snapshot.scan(range, all));
        for row in 0..self.per_half {
            let scan = if is_raw(row) { &mut raw } else { &mut txn };
            let (key, value) = scan
                .try_next()
                .await?
                .with_context(|| format!("the scan ends before row {row}"))?;
            ensure!(key == half.key(row), "found {key:?} instead of row {row}");
            ensure!(value == self.value(half, row, version(row)), "{key:?} has a wrong value");
        }
        ensure!(raw.chain(txn).try_next().await?.is_none(), "the scan has too many rows");
        Ok(())
    }

    async fn append(&self, half: Half) -> Result<()> {
        let (raw, txn): (Vec<u64>, Vec<u64>) = (self.per_half..self.per_half + BATCH_ROWS).partition(|row| is_raw(*row));
        let raw = raw.into_iter().map(|row| (half.key(row), self.value(half, row, 0)));
        let txn = txn.into_iter().map(|row| (half.key(row), Some(self.value(half, row, 0))));
        tokio::try_join!(self.raw.batch_put(raw), self.txn.write(txn.collect(), TxnOptions::default()))?;
        Ok(())
    }

    fn value(&self, half: Half, row: u64, version: u64) -> Bytes {
        self.values.get((version << 41) + ((half as u64) << 40) + row)
    }
}

fn is_raw(row: u64) -> bool {
    row.is_multiple_of(2)
}
