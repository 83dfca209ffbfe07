//! Writes the data of a case, and verifies every byte that it reads.
//!
//! Records are numbered in key order, so the result of any scan is known. Keys look random, as hashed IDs do.

use std::ops::Range;

use anyhow::{Result, ensure};
use base::MonoTime;
use bytes::Bytes;
use client::{ClientOptions, KeyRange, RawClient, ScanOptions, TxnClient, TxnOptions};
use futures::{StreamExt, TryStreamExt, stream};

use super::case::Case;
use crate::compare::cluster::TIMEOUT;
use crate::values::Values;

const PREFIX: &str = "records/";
pub const KEY_BYTES: u64 = PREFIX.len() as u64 + 16;
/// The requests in flight in a closed loop.
const CLIENTS: usize = 16;
const SCAN_RECORDS: u64 = 50;
/// Cached gets read only this many records.
const CACHED_RECORDS: u64 = 2000;

pub struct Records {
    client: Client,
    values: Values,
    case: Case,
}

enum Client {
    Raw(RawClient),
    Txn(TxnClient),
}

#[derive(Clone, Copy)]
pub enum Read {
    Get,
    Scan,
    CachedGet,
}

impl Read {
    pub fn name(self) -> &'static str {
        match self {
            Read::Get => "Get",
            Read::Scan => "Scan of 50",
            Read::CachedGet => "Get, cached",
        }
    }

    /// Returns a number of reads that takes a fraction of a second.
    pub fn per_slice(self) -> u64 {
        match self {
            Read::Get | Read::CachedGet => 6000,
            Read::Scan => 1000,
        }
    }
}

impl Records {
    pub async fn connect(pd: &str, case: &Case) -> Result<Records> {
        let options = ClientOptions {
            deadline: TIMEOUT,
            ..ClientOptions::default()
        };
        let client = if case.is_txn {
            Client::Txn(TxnClient::connect(&[pd], options).await?)
        } else {
            Client::Raw(RawClient::connect(&[pd], options).await?)
        };
        Ok(Records {
            client,
            values: Values::new(case.values, case.value_bytes() as usize),
            case: case.clone(),
        })
    }

    pub fn key(&self, record: u64) -> Bytes {
        key(record, self.case.records())
    }

    /// Writes version 0 of all records, and returns the records per second.
    pub async fn load(&self) -> Result<f64> {
        let (began, count, size) = (MonoTime::now(), self.case.records(), self.case.batch_records());
        let write = |batch: u64| self.write(batch * size..count.min((batch + 1) * size), count);
        closed_loop(0..count.div_ceil(size), write).await?;
        Ok(count as f64 / MonoTime::now().since(began).as_secs_f64())
    }

    /// Writes a batch of an endless series of passes over the first `count` records. Pass N writes version N.
    pub async fn write(&self, positions: Range<u64>, count: u64) -> Result<()> {
        let pairs = positions.map(|position| self.pair_at(position, count));
        match &self.client {
            Client::Raw(client) => client.batch_put(pairs).await?,
            Client::Txn(client) => {
                // 1PC would apply only until the first split, and so favor small data sets.
                let changes = pairs.map(|(key, value)| (key, Some(value))).collect();
                client.write(changes, TxnOptions::two_phase()).await?;
            }
        }
        Ok(())
    }

    /// Fails unless the store has what [`Records::write`] writes at this position.
    pub async fn check(&self, position: u64, count: u64) -> Result<()> {
        self.get(self.pair_at(position, count)).await
    }

    /// Runs one slice of reads, which expect version 0. Its number selects the records.
    pub async fn read(&self, kind: Read, slice: u64) -> Result<()> {
        let (count, reads) = (self.case.records(), kind.per_slice());
        closed_loop(slice * reads..(slice + 1) * reads, async |number| match kind {
            Read::Get => self.get(self.pair(mix(number, 64) % count, 0)).await,
            Read::CachedGet => self.get(self.pair(mix(number % CACHED_RECORDS, 64) % count, 0)).await,
            Read::Scan => self.scan(mix(!number, 64) % (count - SCAN_RECORDS)).await,
        })
        .await
    }

    async fn get(&self, (key, expected): (Bytes, Bytes)) -> Result<()> {
        let found = match &self.client {
            Client::Raw(client) => client.get(key.clone()).await?,
            Client::Txn(client) => client.snapshot(client.timestamp().await?).get(key.clone()).await?,
        };
        ensure!(found == Some(expected), "{key:?} is missing or has a wrong value");
        Ok(())
    }

    async fn scan(&self, first: u64) -> Result<()> {
        let range = KeyRange {
            start: self.key(first),
            ..KeyRange::prefix(PREFIX)
        };
        let options = ScanOptions {
            limit: SCAN_RECORDS as usize,
            ..ScanOptions::default()
        };
        let pairs = match &self.client {
            Client::Raw(client) => client.scan(range, options),
            Client::Txn(client) => client.snapshot(client.timestamp().await?).scan(range, options),
        };
        let found: Vec<_> = pairs.try_collect().await?;
        let expected = (first..first + SCAN_RECORDS).map(|record| self.pair(record, 0));
        ensure!(expected.eq(found), "the scan from {:?} has a wrong result", self.key(first));
        Ok(())
    }

    fn pair_at(&self, position: u64, count: u64) -> (Bytes, Bytes) {
        let (pass, index) = (position / count, position % count);
        self.pair(
            if self.case.is_in_key_order {
                index
            } else {
                shuffle(index, count)
            },
            pass,
        )
    }

    fn pair(&self, record: u64, version: u64) -> (Bytes, Bytes) {
        (self.key(record), self.values.get((version << 40) + record))
    }
}

/// Runs an operation for each number, on [`CLIENTS`] clients.
pub async fn closed_loop<F: Future<Output = Result<()>>>(
    numbers: impl Iterator<Item = u64>,
    operation: impl FnMut(u64) -> F,
) -> Result<()> {
    stream::iter(numbers)
        .map(Ok)
        .try_for_each_concurrent(CLIENTS, operation)
        .await
}

/// Gives each of `count` records an equal part of the key space, and a random place in it.
fn key(record: u64, count: u64) -> Bytes {
    let part = u64::MAX / count;
    format!("{PREFIX}{:016x}", record * part + mix(record, 64) % part).into()
}

/// Permutes `0..count`, by following a permutation of the next power of two until it returns to that range.
fn shuffle(mut index: u64, count: u64) -> u64 {
    loop {
        index = mix(index, count.ilog2() + 1);
        if index < count {
            return index;
        }
    }
}

/// Permutes the numbers of this many bits: each step is invertible.
fn mix(number: u64, bits: u32) -> u64 {
    (0..3).fold(number, |number, _| {
        let product = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15) & (u64::MAX >> (64 - bits));
        product ^ (product >> bits.div_ceil(2))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_writes_each_record_once_in_random_order() {
        for count in [1000, 1024, 1025] {
            let mut records: Vec<_> = (0..count).map(|index| shuffle(index, count)).collect();
            let ascents = records.windows(2).filter(|pair| pair[0] < pair[1]).count();
            assert!((450..570).contains(&ascents), "{ascents}");
            records.sort_unstable();
            assert!(records.into_iter().eq(0..count));
        }
    }

    #[test]
    fn keys_ascend_with_their_records() {
        let keys: Vec<_> = (0..1000).map(|record| key(record, 1000)).collect();
        assert!(keys.is_sorted_by(|a, b| a < b));
        assert!(keys.iter().all(|key| key.len() as u64 == KEY_BYTES));
    }
}
