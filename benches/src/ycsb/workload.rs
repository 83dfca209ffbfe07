//! Closed-loop clients that run the workloads. Every read checks that its record exists and has the right length.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use base::MonoTime;
use bytes::Bytes;
use client::{ClientOptions, Hint, Pair, RawClient, ScanOptions, TxnClient, TxnOptions};
use futures::TryStreamExt;
use rand::rngs::SmallRng;
use rand::{Rng, RngCore, SeedableRng};
use tokio::task::JoinSet;

use super::case::{Case, Workload};
use super::keys::{self, Zipfian};

const LOAD_BATCH: u64 = 64;
const SCAN_MAX: usize = 100;
const HOT_KEYS: u32 = 16;
/// Values are slices of this many random bytes, so blocks do not compress.
const NOISE_BYTES: usize = 16 << 20;

enum Client {
    Raw(RawClient),
    Txn(TxnClient),
}

/// One data set in one cluster.
pub struct Database {
    client: Client,
    case: Case,
    prefix: String,
    zipfian: Zipfian,
    noise: Bytes,
    next_loaded: AtomicU64,
    next_inserted: AtomicU64,
    next_seed: AtomicU64,
    written_records: AtomicU64,
}

#[derive(Default)]
pub struct Sample {
    pub elapsed: Duration,
    /// Operations in each second. A load counts records.
    pub timeline: Vec<u64>,
    latencies_us: Vec<u32>,
}

struct Worker {
    database: Arc<Database>,
    rng: SmallRng,
    /// The records that this worker has inserted. Those of other workers may not be written yet.
    inserted: Vec<u64>,
}

impl Sample {
    pub fn percentile_us(&self, percent: usize) -> u32 {
        self.latencies_us[self.latencies_us.len() * percent / 100]
    }

    fn count(&mut self, second: usize, operations: u64) {
        self.timeline.resize(self.timeline.len().max(second + 1), 0);
        self.timeline[second] += operations;
    }
}

impl Client {
    async fn connect(pd: &str, is_txn: bool) -> Result<Client> {
        // A stall is a result, and must not end the run.
        let options = ClientOptions {
            deadline: Duration::from_secs(120),
            retry_undetermined: true,
            ..ClientOptions::default()
        };
        Ok(if is_txn {
            Client::Txn(TxnClient::connect(&[pd], options).await?)
        } else {
            Client::Raw(RawClient::connect(&[pd], options).await?)
        })
    }

    async fn get(&self, key: Bytes) -> Result<Option<Bytes>> {
        Ok(match self {
            Client::Raw(client) => client.get(key).await?,
            Client::Txn(client) => client.snapshot(client.timestamp().await?).get(key).await?,
        })
    }
}

impl Database {
    pub async fn connect(pd: &str, case: &Case, number: usize) -> Result<Database> {
        let mut noise = vec![0; NOISE_BYTES];
        SmallRng::seed_from_u64(0).fill_bytes(&mut noise);
        Ok(Database {
            client: Client::connect(pd, case.is_txn).await?,
            case: case.clone(),
            prefix: format!("ycsb/{}{number:02}", if case.is_txn { 't' } else { 'r' }),
            zipfian: Zipfian::new(case.records()),
            noise: noise.into(),
            next_loaded: AtomicU64::new(0),
            next_inserted: AtomicU64::new(case.records()),
            next_seed: AtomicU64::new(1),
            written_records: AtomicU64::new(0),
        })
    }

    pub fn live_bytes(&self) -> u64 {
        self.next_inserted.load(Ordering::Relaxed) * self.case.record_bytes()
    }

    pub fn written_bytes(&self) -> u64 {
        self.written_records.load(Ordering::Relaxed) * self.case.record_bytes()
    }

    /// A new client has no broken connections to back off from.
    pub async fn read_through_new_client(&self, pd: &str) -> Result<()> {
        self.check(Client::connect(pd, self.case.is_txn).await?.get(self.key(0)).await?.as_ref())
    }

    pub async fn split_hot_keys(&self) -> Result<()> {
        if let Client::Txn(client) = &self.client {
            let (percent, _) = client.pd().split_regions(vec![client.border(self.hot_key(1, 0))]).await?;
            ensure!(percent == 100, "the region of the hot keys was not split");
        }
        Ok(())
    }

    /// Runs until `duration` has passed or, for a load, all records are written.
    pub async fn run(self: &Arc<Self>, workload: Workload, clients: u64, duration: Duration) -> Result<Sample> {
        let (start, mut workers) = (MonoTime::now(), JoinSet::new());
        for _ in 0..clients {
            let rng = SmallRng::seed_from_u64(self.next_seed.fetch_add(1, Ordering::Relaxed));
            let worker = Worker {
                database: self.clone(),
                rng,
                inserted: Vec::new(),
            };
            workers.spawn(worker.run(workload, start, duration));
        }
        let mut total = Sample::default();
        while let Some(sample) = workers.join_next().await {
            let sample = sample??;
            total.elapsed = total.elapsed.max(sample.elapsed);
            total.latencies_us.extend(sample.latencies_us);
            for (second, operations) in sample.timeline.into_iter().enumerate() {
                total.count(second, operations);
            }
        }
        if let Client::Txn(client) = &self.client {
            client.settled().await;
        }
        total.latencies_us.sort_unstable();
        Ok(total)
    }

    fn key(&self, record: u64) -> Bytes {
        keys::key(&self.prefix, record)
    }

    /// Sorts before all records.
    fn hot_key(&self, region: u32, number: u32) -> Bytes {
        format!("{}-{region}-{number:02}", self.prefix).into()
    }

    fn check(&self, value: Option<&Bytes>) -> Result<()> {
        let bytes = value.map(|value| value.len() as u64);
        ensure!(bytes == Some(self.case.value.0), "a read returned {bytes:?} bytes");
        Ok(())
    }

    async fn read(&self, record: u64) -> Result<()> {
        self.check(self.client.get(self.key(record)).await?.as_ref())
    }

    async fn scan(&self, record: u64, limit: usize) -> Result<()> {
        let first = self.key(record);
        let range = first.clone()..format!("{}~", self.prefix).into();
        let options = ScanOptions {
            limit,
            ..ScanOptions::default()
        };
        let pairs = match &self.client {
            Client::Raw(client) => client.scan(range, options),
            Client::Txn(client) => client.snapshot(client.timestamp().await?).scan(range, options),
        };
        let pairs: Vec<Pair> = pairs.try_collect().await?;
        ensure!(pairs.first().is_some_and(|(key, _)| *key == first), "a scan missed {first:?}");
        pairs.iter().try_for_each(|(_, value)| self.check(Some(value)))
    }

    async fn write(&self, pairs: Vec<Pair>) -> Result<()> {
        match (&self.client, &pairs[..]) {
            (Client::Raw(client), [(key, value)]) => client.put(key.clone(), value.clone()).await?,
            (Client::Raw(client), _) => client.batch_put(pairs).await?,
            (Client::Txn(client), _) => {
                let changes = pairs.into_iter().map(|(key, value)| (key, Some(value)));
                client.write(changes.collect(), TxnOptions::default()).await?;
            }
        }
        Ok(())
    }

    /// Reads and then writes the keys, in a pessimistic transaction if the API has them. Returns the first previous value.
    async fn modify(&self, pairs: Vec<Pair>) -> Result<Option<Bytes>> {
        let Client::Txn(client) = &self.client else {
            let previous = self.client.get(pairs[0].0.clone()).await?;
            return self.write(pairs).await.map(|()| previous);
        };
        loop {
            let mut txn = client.begin(TxnOptions::pessimistic());
            let keys: Vec<Bytes> = pairs.iter().map(|(key, _)| key.clone()).collect();
            let outcome = match txn.batch_get_for_update(keys).await {
                Ok(previous) => {
                    txn.batch_put(pairs.clone()).await?;
                    txn.commit().await.map(|_| previous.into_iter().next())
                }
                Err(error) => txn.rollback().await.and(Err(error)),
            };
            match outcome {
                Err(error) if error.hint() == Hint::RetryTransaction => {}
                outcome => return Ok(outcome?.map(|(_, value)| value)),
            }
        }
    }
}

impl Worker {
    async fn run(mut self, workload: Workload, start: MonoTime, duration: Duration) -> Result<Sample> {
        let (mut sample, database) = (Sample::default(), self.database.clone());
        while sample.elapsed <= duration {
            let sent = MonoTime::now();
            let operations @ 1.. = self.operate(&database, workload).await? else {
                break;
            };
            let now = MonoTime::now();
            sample.elapsed = now.since(start);
            sample.latencies_us.push(now.since(sent).as_micros() as u32);
            sample.count(sample.elapsed.as_secs() as usize, operations);
        }
        Ok(sample)
    }

    /// Returns the number of operations, which is zero at the end of a load.
    async fn operate(&mut self, database: &Database, workload: Workload) -> Result<u64> {
        use Workload::*;
        let (records, popular) = (database.case.records(), database.zipfian.rank(self.rng.random()));
        match (workload, self.rng.random_range(0..100)) {
            (Load, _) => {
                let first = database.next_loaded.fetch_add(LOAD_BATCH, Ordering::Relaxed).min(records);
                let end = (first + LOAD_BATCH).min(records);
                if first < end {
                    let pairs = (first..end).map(|record| self.pair(database.key(record))).collect();
                    database.write(pairs).await?;
                }
                return Ok(end - first);
            }
            (A, ..50) | (B, ..5) => database.write(vec![self.pair(database.key(popular))]).await?,
            (F, ..50) => database.check(database.modify(vec![self.pair(database.key(popular))]).await?.as_ref())?,
            (A | B | C | F, _) => database.read(popular).await?,
            (D | E, ..5) | (Put, _) => {
                let record = database.next_inserted.fetch_add(1, Ordering::Relaxed);
                database.write(vec![self.pair(database.key(record))]).await?;
                self.inserted.push(record);
            }
            (D, _) => {
                let latest = (0..records).chain(self.inserted.iter().copied()).nth_back(popular as usize);
                database.read(latest.expect("ranks are below the number of records")).await?;
            }
            (E, _) => database.scan(popular, self.rng.random_range(1..=SCAN_MAX)).await?,
            (Sustained, _) => {
                let record = self.rng.random_range(0..records);
                database.write(vec![self.pair(database.key(record))]).await?;
            }
            (Hot, _) => {
                let keys = [0, 1].map(|region| database.hot_key(region, self.rng.random_range(0..HOT_KEYS)));
                database.modify(keys.map(|key| self.pair(key)).into()).await?;
            }
        }
        Ok(1)
    }

    /// Draws a value, and counts the pair as written.
    fn pair(&mut self, key: Bytes) -> Pair {
        self.database.written_records.fetch_add(1, Ordering::Relaxed);
        let bytes = self.database.case.value.0 as usize;
        let start = self.rng.random_range(0..NOISE_BYTES - bytes);
        (key, self.database.noise.slice(start..start + bytes))
    }
}
