//! Watches under the bank workload, while processes are killed and regions split and merge.
//!
//! A [`Mirrors`] copy of the accounts must have the exact total after every transaction, and each change must start from the value
//! that the previous one left. A watch of raw keys must deliver every acknowledged write once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::{MonoTime, Ts};
use bytes::Bytes;
use client::{ChangeBatch, ChangeKind, ClientOptions, KeyRange, RawClient, TxnClient, WatchError, WatchOptions};
use futures::TryStreamExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use test_cluster::Cluster;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::chaos::bank::{ACCOUNT, ACCOUNTS, Bank, account, check_total};
use crate::chaos::{count, runtime};

/// The limit for anything that must succeed eventually.
const TIMEOUT: Duration = Duration::from_secs(180);
const RAW_PREFIX: &str = "raw-";

/// Copies of the bank's accounts. One watch runs without interruption. The other has a tiny buffer and often resumes.
pub struct Mirrors {
    client: TxnClient,
    /// The timestamp at which the copies are compared with the database.
    end: watch::Sender<Ts>,
    tasks: JoinSet<Result<Mirror>>,
}

#[derive(Default)]
struct Mirror {
    accounts: BTreeMap<Bytes, Bytes>,
    checkpoint: Ts,
    transactions: u64,
    /// How often GC passed the checkpoint, which requires a new snapshot.
    restarts: u64,
}

impl Mirrors {
    /// Starts the watches. The accounts must exist.
    pub fn start(client: &TxnClient) -> Mirrors {
        let end = watch::Sender::new(Ts::MAX);
        let kinds = [(WatchOptions::default().buffer_bytes_max, u64::MAX), (32 << 10, 20)];
        let follow = |(bytes_max, batches_max)| follow(client.clone(), end.subscribe(), bytes_max, batches_max);
        Mirrors {
            client: client.clone(),
            tasks: kinds.into_iter().map(follow).collect(),
            end,
        }
    }

    /// Returns an error if a copy is wrong.
    pub fn check(&mut self) -> Result<()> {
        match self.tasks.try_join_next() {
            Some(ended) => bail!("a watcher ended: {:?}", ended?.err()),
            None => Ok(()),
        }
    }

    /// Waits for the copies to catch up after the last transfer, and compares them with the database. Returns how often they had
    /// to start again.
    pub async fn finish(self) -> Result<u64> {
        let ts = self.client.timestamp().await?;
        let expected = self.client.snapshot(ts).batch_get((0..ACCOUNTS).map(account)).await?;
        self.end.send_replace(ts);
        let mut restarts = 0;
        for mirror in tokio::time::timeout(TIMEOUT, self.tasks.join_all())
            .await
            .context("wait for the watchers")?
        {
            let mirror = mirror?;
            println!(
                "watch: {} transactions, {} new snapshots",
                mirror.transactions, mirror.restarts
            );
            let copy = Vec::from_iter(mirror.accounts);
            ensure!(copy == expected, "the copy is {copy:?}, expected {expected:?}");
            ensure!(mirror.transactions > 0, "no transfer was delivered");
            restarts += mirror.restarts;
        }
        Ok(restarts)
    }
}

/// Maintains a copy until its checkpoint reaches `end`, with a new watch after every `batches_max` batches.
async fn follow(client: TxnClient, end: watch::Receiver<Ts>, buffer_bytes_max: usize, batches_max: u64) -> Result<Mirror> {
    let mut mirror = Mirror::default();
    while mirror.checkpoint < *end.borrow() {
        let after = Some(mirror.checkpoint).filter(|checkpoint| *checkpoint > Ts(0));
        let options = WatchOptions {
            after: after.map(Into::into),
            snapshot: after.is_none(),
            old_values: true,
            progress_interval: Duration::from_secs(1),
            buffer_bytes_max,
            ..Default::default()
        };
        let mut watch = match client.watch(KeyRange::prefix(ACCOUNT), options).await {
            Ok(watch) => watch,
            // The cluster is unavailable, or GC has passed the start during the registration.
            Err(error) if error.hint() == client::Hint::Retry => continue,
            Err(WatchError::CheckpointTooOld { .. }) => continue,
            Err(error) => return Err(error.into()),
        };
        for _ in 0..batches_max {
            match watch.try_next().await {
                Ok(batch) => mirror.apply(batch.context("the watch ended")?)?,
                Err(WatchError::CheckpointTooOld { .. }) => {
                    (mirror.checkpoint, mirror.restarts) = (Ts(0), mirror.restarts + 1);
                    break;
                }
                Err(error) => return Err(error.into()),
            }
            if mirror.checkpoint >= *end.borrow() {
                break;
            }
        }
    }
    Ok(mirror)
}

impl Mirror {
    fn apply(&mut self, batch: ChangeBatch) -> Result<()> {
        let mut last = (self.checkpoint, Ts::MAX);
        for txn in batch
            .changes
            .chunk_by(|a, b| (a.commit_ts, a.start_ts) == (b.commit_ts, b.start_ts))
        {
            let position = (txn[0].commit_ts, txn[0].start_ts);
            ensure!(
                last < position && position.0 <= batch.checkpoint.ts,
                "out of order after {last:?}: {txn:?}"
            );
            last = position;
            for change in txn {
                ensure!(change.kind == ChangeKind::Put, "unexpected {change:?}");
                let old = self.accounts.insert(change.key.clone(), change.value.clone());
                ensure!(
                    batch.snapshot || old == change.old_value,
                    "the copy had {old:?} before {change:?}"
                );
            }
            check_total(position.0, &Vec::from_iter(self.accounts.clone()))?;
            self.transactions += u64::from(!batch.snapshot);
        }
        self.checkpoint = batch.checkpoint.ts;
        Ok(())
    }
}

#[test]
#[ignore = "slow: a campaign that occupies the machine"]
fn watch() {
    let seed = count("FERRITE_CHAOS_SEED", 1);
    if let Err(error) = runtime().block_on(run(seed)) {
        panic!("watch (FERRITE_CHAOS_SEED={seed}): {error:?}");
    }
}

async fn run(seed: u64) -> Result<()> {
    let duration = Duration::from_secs(count("FERRITE_CHAOS_WATCH_SECONDS", 10));
    let mut cluster = Cluster::three_with("[pd]\nmerge-after = \"2s\"\n");
    cluster.must_be_replicated();
    let options = ClientOptions {
        deadline: Duration::from_secs(10),
        ..ClientOptions::default()
    };
    let txn = TxnClient::connect(&cluster.endpoints(), options.clone()).await?;
    let raw = RawClient::connect(&cluster.endpoints(), options.clone()).await?;
    cluster.ctl_json(&["--timeout", "60s", "feed", "enable", "--prefix", RAW_PREFIX]);
    let mut bank = Bank::open(&cluster.endpoints(), &options, seed, 3).await?;
    let mut mirrors = Mirrors::start(&txn);
    let is_over = watch::Sender::new(false);
    let raw_watch = tokio::spawn(write_and_watch_raw(raw.clone(), is_over.subscribe()));

    let mut random = StdRng::seed_from_u64(seed);
    let (end, mut kills, mut splits, mut merges) = (MonoTime::now() + duration, 0, 0, 0);
    let mut boundaries = BTreeSet::new();
    while MonoTime::now() < end || kills < cluster.nodes.len() || splits == 0 || merges == 0 {
        ensure!(MonoTime::now() < end + TIMEOUT, "only {splits} splits and {merges} merges");
        let keys = vec![
            txn.border(account(random.random_range(1..ACCOUNTS))),
            raw.border(raw_key(random.random())),
        ];
        splits += u64::from(matches!(txn.pd().split_regions(keys).await, Ok((100, _))));
        // These sleeps are not waiting for a condition: the time between faults is part of the test.
        tokio::time::sleep(Duration::from_millis(random.random_range(0..2000))).await;
        let victim = (seed as usize + kills) % cluster.nodes.len();
        cluster.nodes[victim].kill();
        tokio::time::sleep(Duration::from_millis(random.random_range(0..2000))).await;
        cluster.nodes[victim].start();
        cluster.nodes[victim].must_be_ready();
        kills += 1;
        if let Ok(regions) = txn.pd().scan_regions(Bytes::new(), Bytes::new(), 1000).await {
            let current = BTreeSet::from_iter(regions.into_iter().filter_map(|it| Some(it.region?.start_key)));
            merges += boundaries.difference(&current).count();
            boundaries = current;
        }
        bank.check()?;
        mirrors.check()?;
    }
    println!("watch: {kills} kills, {splits} rounds of splits, {merges} merges");
    is_over.send_replace(true);
    bank.close(&cluster).await?;
    ensure!(
        mirrors.finish().await? == 0,
        "a checkpoint was too old, although GC keeps a day"
    );
    tokio::time::timeout(TIMEOUT, raw_watch)
        .await
        .context("wait for the raw watch")??
}

fn raw_key(number: u64) -> String {
    format!("{RAW_PREFIX}{}", number % 10)
}

/// Writes consecutive numbers one after another. The watch must deliver the acknowledged ones in that order, and none twice.
async fn write_and_watch_raw(client: RawClient, is_over: watch::Receiver<bool>) -> Result<()> {
    let mut watch = client
        .with_deadline(TIMEOUT)
        .watch(KeyRange::prefix(RAW_PREFIX), WatchOptions::default())
        .await?;
    let writer = tokio::spawn(async move {
        let mut acknowledged = BTreeSet::new();
        for number in 0.. {
            if client.put(raw_key(number), number.to_string()).await.is_ok() {
                acknowledged.insert(number);
                if *is_over.borrow() {
                    break;
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        acknowledged
    });
    // The watch keeps receiving while it is not read.
    let acknowledged = writer.await?;
    let mut delivered: Vec<u64> = Vec::new();
    while !acknowledged.last().is_none_or(|last| delivered.contains(last)) {
        for change in watch.try_next().await?.context("the watch ended")?.changes {
            delivered.push(str::from_utf8(&change.value)?.parse()?);
        }
    }
    ensure!(
        BTreeSet::from_iter(&delivered).len() == delivered.len(),
        "a duplicate in {delivered:?}"
    );
    delivered.retain(|number| acknowledged.contains(number));
    ensure!(
        delivered.iter().eq(&acknowledged),
        "delivered {delivered:?}, expected {acknowledged:?}"
    );
    println!("watch: {} raw writes", delivered.len());
    Ok(())
}
