//! A range of raw or transactional keys with one writer, whose reads are checked against a model.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use bytes::Bytes;
use client::{Error, Hint, Pair, ReadFrom, ScanOptions, TxnOptions};
use futures::TryStreamExt;
use rand::RngExt;
use rand::rngs::StdRng;

use super::probes::is_probe;
use super::{RECOVERY_TIMEOUT, RETRY_INTERVAL, Run};
use crate::chaos::model::{Kind, Model};
use crate::chaos::value;

/// Few enough that keys are often overwritten and deleted.
pub const KEYS: u32 = 300;

/// New values by key. `None` deletes the key.
pub type Changes = BTreeMap<String, Option<Bytes>>;

pub struct Table {
    pub kind: Kind,
    pub model: Model,
    prefix: &'static str,
    values_written: u64,
    has_documents: bool,
}

/// Returns the key with this number. Keys sort by number.
pub fn key(prefix: &str, number: u32) -> String {
    format!("{prefix}{number:03}")
}

/// Returns `None` if the cluster was unavailable, and fails if it rejected a valid request.
pub fn if_available<T>(result: Result<T, Error>) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if matches!(error.hint(), Hint::Configuration | Hint::Refused) => Err(error.into()),
        Err(_) => Ok(None),
    }
}

impl Table {
    pub fn new(kind: Kind, prefix: &'static str) -> Table {
        Table {
            kind,
            model: Model::default(),
            prefix,
            values_written: 0,
            has_documents: false,
        }
    }

    /// Returns a table with large batches of JSON values, which are too small for blob files and so fill SSTs.
    pub fn of_documents(kind: Kind, prefix: &'static str) -> Table {
        Table {
            has_documents: true,
            ..Table::new(kind, prefix)
        }
    }

    /// Returns puts of new values for up to `keys_max` keys. A few values are large, and most compress.
    pub fn random_puts(&mut self, random: &mut StdRng, keys_max: u32) -> Changes {
        let mut puts = Changes::new();
        for _ in 0..random.random_range(1..=keys_max) {
            let key = key(self.prefix, random.random_range(0..KEYS));
            let size = match random.random_range(0..100) {
                _ if self.has_documents => random.random_range(200..480),
                0 => random.random_range(50_000..600_000),
                1..30 => random.random_range(200..4000),
                _ => random.random_range(30..200),
            };
            self.values_written += 1;
            let is_json = self.has_documents || random.random_ratio(3, 4);
            let build = if is_json { value::json } else { value::of };
            puts.insert(key.clone(), Some(build(&key, self.values_written, size).into()));
        }
        puts
    }

    pub fn record(&mut self, changes: &Changes, is_acknowledged: bool) {
        for (key, value) in changes {
            let name = value::name_of(key, value.as_ref());
            if is_acknowledged {
                self.model.on_write(key, name);
            } else {
                self.model.on_undetermined_write(key, name);
            }
        }
    }

    /// Puts or deletes some keys.
    pub async fn write(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        match self.kind {
            Kind::Raw => self.write_raw(run, random).await,
            Kind::Txn => self.write_txn(run, random).await,
        }
    }

    async fn write_raw(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        let mut changes = self.random_puts(random, self.batch_keys_max());
        let result = match random.random_range(0..20) {
            0 => {
                let numbers = random_range(random, 40);
                changes = numbers.clone().map(|number| (key(self.prefix, number), None)).collect();
                run.raw.delete_range(self.key_range(&numbers)).await
            }
            1..4 => {
                changes.values_mut().for_each(|value| *value = None);
                run.raw.batch_delete(changes.keys().cloned().collect::<Vec<_>>()).await
            }
            _ => {
                let pairs = changes.clone().into_iter().filter_map(|(key, value)| Some((key, value?)));
                run.raw.batch_put(pairs.collect::<Vec<_>>()).await
            }
        };
        // A batch is not atomic, so a part of a failed one may have been written.
        let is_acknowledged = if_available(result)?.is_some();
        self.record(&changes, is_acknowledged);
        if is_acknowledged {
            run.record("raw write");
        }
        Ok(())
    }

    async fn write_txn(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        let mut changes = self.random_puts(random, self.batch_keys_max());
        for value in changes.values_mut() {
            value.take_if(|_| random.random_ratio(1, 5));
        }
        let options = match random.random_range(0..3) {
            0 => TxnOptions::default(),
            1 => TxnOptions::two_phase(),
            _ => TxnOptions::pessimistic(),
        };
        let writes = changes.iter().map(|(key, value)| (key.clone().into(), value.clone()));
        match run.txn.write(writes.collect(), options).await {
            Ok(_) => {
                self.record(&changes, true);
                run.record("transaction");
            }
            Err(error) if error.hint() == Hint::Undetermined => self.record(&changes, false),
            // Any other error promises that the transaction never commits.
            aborted => drop(if_available(aborted)?),
        }
        Ok(())
    }

    /// Reads a random range in a random way, from leaders or followers.
    pub async fn read(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        let numbers = random_range(random, 60);
        let method = [Method::BatchGet, Method::Scan, Method::ReverseScan][random.random_range(0..3)];
        let from = [ReadFrom::Leader, ReadFrom::Replica, ReadFrom::Stale][random.random_range(0..3)];
        match if_available(self.fetch(run, &numbers, method, from).await)? {
            Some(pairs) => self
                .check(numbers, pairs)
                .with_context(|| format!("{method:?} from {from:?}")),
            None => Ok(()),
        }
    }

    /// Reads all keys, and waits for the cluster if necessary.
    pub async fn verify(&mut self, run: &Run) -> Result<()> {
        let deadline = MonoTime::now() + RECOVERY_TIMEOUT;
        loop {
            let result = self.fetch(run, &(0..KEYS), Method::Scan, ReadFrom::Leader).await;
            if MonoTime::now() > deadline && result.is_err() {
                return result.map(drop).context("the keys stay unreadable");
            }
            if let Some(pairs) = if_available(result)? {
                return self.check(0..KEYS, pairs);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the pairs in ascending order.
    async fn fetch(&self, run: &Run, numbers: &Range<u32>, method: Method, from: ReadFrom) -> Result<Vec<Pair>, Error> {
        let keys: Vec<String> = numbers.clone().map(|number| key(self.prefix, number)).collect();
        let options = ScanOptions {
            reverse: method == Method::ReverseScan,
            ..ScanOptions::default()
        };
        let scan = match self.kind {
            Kind::Raw => {
                let client = match from {
                    ReadFrom::Replica => run.raw.with_replica_reads(),
                    ReadFrom::Leader | ReadFrom::Stale => run.raw.clone(),
                };
                if method == Method::BatchGet {
                    return client.batch_get(keys).await;
                }
                client.scan(self.key_range(numbers), options)
            }
            Kind::Txn => {
                let snapshot = run.txn.snapshot(run.txn.timestamp().await?).read_from(from);
                if method == Method::BatchGet {
                    return snapshot.batch_get(keys).await;
                }
                snapshot.scan(self.key_range(numbers), options)
            }
        };
        let mut pairs: Vec<Pair> = scan.try_collect().await?;
        if options.reverse {
            pairs.reverse();
        }
        Ok(pairs)
    }

    fn check(&mut self, numbers: Range<u32>, pairs: Vec<Pair>) -> Result<()> {
        let mut pairs = pairs.into_iter().filter(|(key, _)| !is_probe(key)).peekable();
        for key in numbers.map(|number| key(self.prefix, number)) {
            let found = pairs.next_if(|(found, _)| *found == key).map(|(_, value)| value);
            let checked = self.model.on_read(&key, value::name_of(&key, found.as_ref()));
            checked.with_context(|| format!("{:?} data", self.kind))?;
        }
        let extra = pairs.next().map(|(key, _)| key);
        ensure!(extra.is_none(), "{extra:?} is out of order or outside the range");
        Ok(())
    }

    fn batch_keys_max(&self) -> u32 {
        if self.has_documents { KEYS / 2 } else { 8 }
    }

    fn key_range(&self, numbers: &Range<u32>) -> Range<String> {
        key(self.prefix, numbers.start)..key(self.prefix, numbers.end)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    BatchGet,
    Scan,
    ReverseScan,
}

fn random_range(random: &mut StdRng, length_max: u32) -> Range<u32> {
    let start = random.random_range(0..KEYS);
    start..(start + random.random_range(1..=length_max)).min(KEYS)
}
