//! Serializable transactions and locks on real processes, while stores and PD are killed and paused, and regions split.
//!
//! The same transactions on lists run at both isolation levels. The serializable history must have no dependency cycle. The other
//! must have one, which proves that the workload and the checker can find it. `locks` runs beside them.

mod locks;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use base::MonoTime;
use client::{ClientOptions, Error, Hint, Isolation, KeyRange, ScanOptions, Transaction, TxnClient, TxnOptions};
use futures::TryStreamExt;
use history::check::{Violation, lists};
use history::{Op, Operation, Outcome, Read, Txn, Write};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use test_cluster::{Cluster, TIMEOUT};
use tokio::task::JoinSet;

use self::locks::Locks;
use crate::chaos::{count, runtime};

const CLIENTS: u64 = 4;
/// The first letters of a group's lists. Splits come to separate them.
const LISTS: [char; 3] = ['a', 'h', 'p'];
/// The clients move to a new group this often, so that lists stay short and reads often find them absent.
const TICKS_PER_GROUP: u64 = 40;
/// The commits of each workload before and after each fault.
const COMMITS_PER_ROUND: usize = 10;
/// Both a call and a lease can end within a fault.
const DEADLINE: Duration = Duration::from_secs(2);
const FAULT_MS: std::ops::Range<u64> = 500..3000;

/// The transactions of one isolation level.
pub struct Lists {
    isolation: Isolation,
    /// Orders the starts and ends of operations.
    clock: AtomicU64,
    operations: Mutex<Vec<Operation>>,
}

#[test]
#[ignore = "slow: a campaign that occupies the machine"]
fn isolation() {
    let seed = count("FERRITE_CHAOS_SEED", 1);
    if let Err(error) = runtime().block_on(run(StdRng::seed_from_u64(seed))) {
        panic!("isolation (FERRITE_CHAOS_SEED={seed}): {error:?}");
    }
}

async fn run(mut random: StdRng) -> Result<()> {
    let mut cluster = Cluster::three_short(&[]);
    cluster.must_be_replicated();
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    let patient = TxnClient::connect(&cluster.endpoints(), options.clone()).await?;
    let levels = [Isolation::Serializable, Isolation::Snapshot].map(|isolation| Arc::new(Lists::new(isolation)));
    let (locks, is_over, mut tasks) = (Arc::new(Locks::default()), Arc::new(AtomicBool::new(false)), JoinSet::new());
    for _ in 0..CLIENTS {
        let client = TxnClient::connect(&cluster.endpoints(), options.clone())
            .await?
            .with_deadline(DEADLINE);
        for lists in &levels {
            tasks.spawn(
                lists
                    .clone()
                    .work(client.clone(), StdRng::from_rng(&mut random), is_over.clone()),
            );
        }
        tasks.spawn(locks.clone().work(client, StdRng::from_rng(&mut random), is_over.clone()));
    }
    let commits = || [levels[0].count(Outcome::Ok), levels[1].count(Outcome::Ok), locks.commits()];
    for round in 0..count("FERRITE_CHAOS_ISOLATION_FAULTS", 2) {
        wait_for_progress(&mut tasks, commits).await?;
        if let Some(key) = ["m", "e", "x"].get(round as usize) {
            patient.pd().split_regions(vec![patient.border(*key)]).await?;
        }
        inject(&mut cluster, round, &mut random).await;
    }
    wait_for_progress(&mut tasks, commits).await?;
    is_over.store(true, SeqCst);
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    levels.iter().try_for_each(|lists| lists.check())?;
    locks.check(&patient).await
}

async fn inject(cluster: &mut Cluster, round: u64, random: &mut StdRng) {
    // Most leaders are often on one store, and a fault of a follower would go unnoticed.
    let busiest = cluster
        .stores()
        .into_iter()
        .max_by_key(|store| cluster.nodes[*store].leaders());
    let victim = busiest
        .filter(|_| round % 4 < 2)
        .unwrap_or(random.random_range(0..cluster.nodes.len()));
    let (node, span) = (
        &mut cluster.nodes[victim],
        Duration::from_millis(random.random_range(FAULT_MS)),
    );
    if round.is_multiple_of(2) {
        node.pause();
        tokio::time::sleep(span).await;
        node.resume();
    } else {
        node.kill();
        tokio::time::sleep(span).await;
        node.start();
        node.must_be_ready();
    }
}

async fn wait_for_progress(tasks: &mut JoinSet<Result<()>>, commits: impl Fn() -> [usize; 3]) -> Result<()> {
    let (before, deadline) = (commits(), MonoTime::now() + 4 * TIMEOUT);
    while commits()
        .into_iter()
        .zip(before)
        .any(|(now, before)| now < before + COMMITS_PER_ROUND)
    {
        tasks.try_join_next().transpose()?.transpose()?;
        ensure!(
            MonoTime::now() < deadline,
            "the commits went only from {before:?} to {:?}",
            commits()
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Classifies an error that a fault or a conflict explains, and returns any other.
fn outcome_of(error: Error) -> Result<Outcome> {
    match error.hint() {
        Hint::Retry | Hint::RetryTransaction => Ok(Outcome::Failed),
        Hint::Undetermined => Ok(Outcome::Unknown),
        Hint::Configuration | Hint::Refused => Err(error.into()),
    }
}

impl Lists {
    pub fn new(isolation: Isolation) -> Lists {
        Lists {
            isolation,
            clock: AtomicU64::default(),
            operations: Mutex::default(),
        }
    }

    async fn work(self: Arc<Self>, client: TxnClient, mut random: StdRng, is_over: Arc<AtomicBool>) -> Result<()> {
        while !is_over.load(SeqCst) {
            let (id, mut record) = (self.begin(), Txn::default());
            let outcome = self.attempt(&client, id, &mut random, &mut record).await?;
            self.end(id, record, outcome);
        }
        Ok(())
    }

    /// Returns the ID of a transaction that starts now.
    pub fn begin(&self) -> u64 {
        self.clock.fetch_add(1, SeqCst)
    }

    pub fn end(&self, id: u64, record: Txn, outcome: Outcome) {
        let returned = if outcome == Outcome::Unknown {
            u64::MAX
        } else {
            self.clock.fetch_add(1, SeqCst)
        };
        self.operations.lock().push(Operation {
            process: id,
            op: Op::Txn(record),
            called: id,
            returned,
            outcome,
        });
    }

    /// Returns the lists that a transaction reads.
    pub fn keys(&self, id: u64, random: &mut StdRng) -> [String; LISTS.len()] {
        let (kind, group) = (char::from(lists::KIND), id / TICKS_PER_GROUP);
        let mut keys = LISTS.map(|list| format!("{list}{kind}/{:?}/{group:08}", self.isolation));
        keys.shuffle(random);
        keys
    }

    /// Returns the writes that append `id` to some of the lists that were read.
    pub fn appends(id: u64, reads: &[Read], random: &mut StdRng) -> Vec<Write> {
        let append = |Read { key, value, .. }: &Read| Write {
            key: key.clone(),
            value: Some(value.as_ref().map_or_else(|| id.to_string(), |list| format!("{list},{id}"))),
        };
        reads[..[0, 1, 1, 1, 1, 2][random.random_range(0..6)]]
            .iter()
            .map(append)
            .collect()
    }

    /// Gets or scans the lists of a group, and appends `id` to some of them.
    pub async fn attempt(&self, client: &TxnClient, id: u64, random: &mut StdRng, record: &mut Txn) -> Result<Outcome> {
        // Under snapshot isolation, a pessimistic transaction with plain reads could lose an update.
        let pessimistic = self.isolation == Isolation::Serializable && random.random_ratio(1, 4);
        let txn = client.with_isolation(self.isolation).begin(TxnOptions {
            pessimistic,
            ..TxnOptions::default()
        });
        self.transact(txn, id, random, record)
            .await
            .map_or_else(outcome_of, |()| Ok(Outcome::Ok))
    }

    async fn transact(&self, mut txn: Transaction, id: u64, random: &mut StdRng, record: &mut Txn) -> Result<(), Error> {
        for key in self.keys(id, random) {
            let value = if random.random() {
                txn.get(key.clone()).await?
            } else {
                let mut pairs = txn.scan(KeyRange::prefix(key.clone()), ScanOptions::default());
                pairs.try_next().await?.map(|(_, value)| value)
            };
            let value = value.map(|value| String::from_utf8_lossy(&value).into_owned());
            record.reads.push(Read { key, value, ts: None });
        }
        for write in Lists::appends(id, &record.reads, random) {
            txn.put(write.key.clone(), write.value.clone().unwrap_or_default()).await?;
            record.writes.push(write);
        }
        txn.commit().await.map(drop)
    }

    /// Counts the transactions with writes that have this outcome.
    fn count(&self, outcome: Outcome) -> usize {
        let writes = |operation: &&Operation| matches!(&operation.op, Op::Txn(txn) if !txn.writes.is_empty());
        self.operations
            .lock()
            .iter()
            .filter(writes)
            .filter(|operation| operation.outcome == outcome)
            .count()
    }

    pub fn check(&self) -> Result<()> {
        let [committed, failed, unknown] = [Outcome::Ok, Outcome::Failed, Outcome::Unknown].map(|outcome| self.count(outcome));
        println!(
            "{:?}: {committed} committed, {failed} failed, {unknown} of unknown outcome",
            self.isolation
        );
        let mut operations = self.operations.lock();
        operations.sort_by_key(|operation| operation.called);
        match lists::check_serializable(&operations) {
            verdict if self.isolation == Isolation::Serializable => Ok(verdict?),
            Err(Violation::Isolation { kind, .. }) if kind.starts_with("G2") => {
                println!("snapshot isolation has a cycle of kind {kind}");
                Ok(lists::check(&operations)?)
            }
            verdict => bail!("expected write skew under snapshot isolation, found {verdict:?}"),
        }
    }
}
