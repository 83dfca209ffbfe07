//! A bank workload on real processes. Clients transfer money between accounts in different regions while stores and PD are killed
//! with SIGKILL and restarted. The total must be constant in every snapshot. After the faults end, no lock may block a client,
//! and each balance must match the acknowledged transfers.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{MonoTime, Ts};
use bytes::Bytes;
use client::{Api, ClientOptions, Error, Hint, TxnClient, TxnOptions};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use test_cluster::{Cluster, rows};
use tokio::task::JoinSet;

use crate::chaos::{count, goal, runtime};

/// The key prefix of accounts.
pub const ACCOUNT: &str = "account-";
pub const ACCOUNTS: u64 = 48;
const BALANCE: i64 = 1000;
const TELLERS: u64 = 8;
/// The time allowed after the last fault for the cluster to recover and for clients to release their locks.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The time allowed for then reading and locking all accounts. Leftover locks have expired, so a client resolves them without
/// waiting.
const LOCK_ALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The observations of the tellers and the auditor.
#[derive(Default)]
struct Seen {
    over: AtomicBool,
    committed: AtomicU64,
    refused: AtomicU64,
    undetermined: AtomicU64,
    audits: AtomicU64,
    /// The lower and upper bound of each account's net change. They differ by the transfers whose outcome is unknown.
    changed: Mutex<BTreeMap<u64, (i64, i64)>>,
}

impl Seen {
    fn note(&self, number: u64, change: i64, is_sure: bool) {
        let mut changed = self.changed.lock();
        let (least, most) = changed.entry(number).or_default();
        *least += if is_sure { change } else { change.min(0) };
        *most += if is_sure { change } else { change.max(0) };
    }

    /// Checks each balance, because the total does not reveal a transfer that was lost entirely, or applied although it failed.
    fn check_balances(&self, pairs: &[client::Pair]) -> Result<()> {
        for (&number, &(least, most)) in &*self.changed.lock() {
            let (held, wanted) = (amount(&pairs[number as usize].1)?, BALANCE + least..=BALANCE + most);
            ensure!(wanted.contains(&held), "account {number} holds {held}, expected {wanted:?}");
        }
        Ok(())
    }
}

pub fn account(number: u64) -> String {
    format!("{ACCOUNT}{number:03}")
}

fn amount(value: &Bytes) -> Result<i64> {
    Ok(std::str::from_utf8(value)?.parse()?)
}

/// A running bank workload, with tellers and an auditor.
pub struct Bank {
    client: TxnClient,
    api: Api,
    seen: Arc<Seen>,
    tasks: JoinSet<Result<()>>,
}

impl Bank {
    /// Creates the accounts and starts the tasks, each with its own client. `seed` determines the transfers.
    pub async fn open(endpoints: &[String], options: &ClientOptions, seed: u64, tellers: u64) -> Result<Bank> {
        let connect = || TxnClient::connect(endpoints, options.clone());
        let client = connect().await?;
        let mut opening = client.begin(TxnOptions::default());
        opening
            .batch_put((0..ACCOUNTS).map(|number| (account(number), BALANCE.to_string())))
            .await?;
        opening.commit().await.context("open the accounts")?;
        let seen = Arc::new(Seen::default());
        let mut tasks = JoinSet::new();
        for teller in 0..tellers {
            let random = StdRng::seed_from_u64(seed ^ (teller + 1) << 32);
            tasks.spawn(serve(connect().await?, seen.clone(), random));
        }
        tasks.spawn(audit(connect().await?, seen.clone()));
        Ok(Bank {
            client,
            api: options.api.clone(),
            seen,
            tasks,
        })
    }

    /// Returns an error if a teller or the auditor has found a violation.
    pub fn check(&mut self) -> Result<()> {
        match self.tasks.try_join_next() {
            Some(ended) => ended.context("a teller panicked")?.context("a teller ended"),
            None => Ok(()),
        }
    }

    /// Stops the workload after the last fault and verifies the balances. Locks may remain if their clients never learned the
    /// outcome. A lock is stuck if it delays, or survives, a transaction that reads and locks all accounts.
    pub async fn close(mut self, cluster: &Cluster) -> Result<()> {
        let at_work = self.wait_for_locks(cluster, |locks| locks > 0).await?;
        ensure!(at_work > 0, "the lock scan misses locks, so an empty result proves nothing");
        self.seen.over.store(true, Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.context("a teller panicked")??;
        }
        let quiet = MonoTime::now();
        let left = self.wait_for_locks(cluster, |locks| locks == 0).await?;
        let met = MonoTime::now();
        self.seen.check_balances(&lock_all(&self.client).await?)?;
        let waited = MonoTime::now().since(met);
        let stuck = self.locks(cluster)?;
        let of = |counter: &AtomicU64| counter.load(Relaxed);
        let (committed, audits) = (of(&self.seen.committed), of(&self.seen.audits));
        println!(
            "bank: {committed} transfers, {} conflicts and time-outs, {} of unknown outcome, {audits} audits; {left} locks left after {:.1?}",
            of(&self.seen.refused),
            of(&self.seen.undetermined),
            met.since(quiet),
        );
        goal("bank_money_lost", 0.0, 0.0);
        ensure!(goal("bank_locks_stuck", stuck as f64, 0.0), "{stuck} locks stayed");
        let is_met = goal("bank_locks_met_s", waited.as_secs_f64(), LOCK_ALL_TIMEOUT.as_secs_f64());
        // Timing is enforced only in optimized builds, because debug builds run slowly and alongside other tests.
        ensure!(
            is_met || !test_cluster::is_optimized(),
            "locks were in the way for {waited:?}"
        );
        ensure!(committed > 0 && audits > 0, "nothing was done");
        Ok(())
    }

    /// Polls the number of locks on accounts until it satisfies `is_expected` or [`RECOVERY_TIMEOUT`] elapses. Returns the last
    /// count.
    async fn wait_for_locks(&self, cluster: &Cluster, is_expected: impl Fn(usize) -> bool) -> Result<usize> {
        let begun = MonoTime::now();
        loop {
            let locks = self.locks(cluster);
            if matches!(locks, Ok(locks) if is_expected(locks)) || MonoTime::now().since(begun) > RECOVERY_TIMEOUT {
                return locks.with_context(|| format!("not quiet within {RECOVERY_TIMEOUT:?}"));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Counts the locks on accounts with `ctl`, because the client would resolve the locks that it finds.
    fn locks(&self, cluster: &Cluster) -> Result<usize> {
        let keyspace: &[&str] = match self.api {
            Api::V1 => &[],
            Api::V2(_) => &["--keyspace", "0"],
        };
        let output = cluster.ctl(&[&["debug", "locks", "--limit", "0", "--json"], keyspace].concat());
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let is_account = |row: &&Value| row["key"].as_str().is_some_and(|key| key.starts_with(ACCOUNT));
        Ok(rows(&output).iter().filter(is_account).count())
    }
}

/// Returns the split keys of four regions, so that transfers span regions.
pub fn split_keys() -> [String; 3] {
    [12, 24, 36].map(account)
}

#[test]
#[ignore = "slow: a campaign that occupies the machine"]
fn bank() {
    let seed = count("FERRITE_CHAOS_SEED", 1);
    if let Err(error) = runtime().block_on(run(seed)) {
        panic!("bank (FERRITE_CHAOS_SEED={seed}): {error:?}");
    }
}

async fn run(seed: u64) -> Result<()> {
    let span = Duration::from_secs(count("FERRITE_CHAOS_BANK_SECONDS", 15));
    let pause = Duration::from_millis(count("FERRITE_CHAOS_BANK_KILL_EVERY_MS", 5000));
    let mut config = tempfile::NamedTempFile::new().context("a file for the configuration")?;
    writeln!(config, "[pd]\nsplit-txn-keys = {:?}", split_keys())?;
    let mut cluster = Cluster::three(&["--config", &config.path().display().to_string()]);
    cluster.must_be_replicated();
    let options = ClientOptions {
        deadline: Duration::from_secs(10),
        ..ClientOptions::default()
    };
    let mut bank = Bank::open(&cluster.endpoints(), &options, seed, TELLERS).await?;
    let kills = inject(&mut cluster, span, pause, &mut StdRng::seed_from_u64(seed), &mut bank).await?;
    println!("bank: {span:?}, {kills} kills");
    bank.close(&cluster).await
}

/// Repeatedly kills a random process and restarts it halfway to the next kill. Stops early if an invariant is violated.
async fn inject(cluster: &mut Cluster, span: Duration, pause: Duration, random: &mut StdRng, bank: &mut Bank) -> Result<u64> {
    let end = MonoTime::now() + span;
    let mut kills = 0;
    while MonoTime::now() < end {
        // This sleep is not waiting for a condition: the time between faults is part of the test.
        tokio::time::sleep(pause / 2).await;
        let victim = random.random_range(0..cluster.nodes.len());
        cluster.nodes[victim].kill();
        tokio::time::sleep(pause / 2).await;
        cluster.nodes[victim].start();
        cluster.nodes[victim].must_be_ready();
        kills += 1;
        bank.check()?;
    }
    Ok(kills)
}

/// Runs a teller, which makes one transfer after another.
async fn serve(client: TxnClient, seen: Arc<Seen>, mut random: StdRng) -> Result<()> {
    while !seen.over.load(Relaxed) {
        let from = random.random_range(0..ACCOUNTS);
        let to = (from + random.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let way = match draw_commit_mode(&mut random) {
            1 => TxnOptions::default(),
            2 => TxnOptions::two_phase(),
            _ => TxnOptions::pessimistic(),
        };
        let sum = random.random_range(1..10);
        let note = |is_sure| {
            seen.note(from, -sum, is_sure);
            seen.note(to, sum, is_sure);
        };
        let counter = match transfer(&client, way, from, to, sum).await? {
            Ok(()) => {
                note(true);
                &seen.committed
            }
            Err(error) => match error.hint() {
                Hint::Retry | Hint::RetryTransaction => &seen.refused,
                Hint::Undetermined => {
                    note(false);
                    &seen.undetermined
                }
                Hint::Configuration | Hint::Refused => return Err(error).context("transfer"),
            },
        };
        counter.fetch_add(1, Relaxed);
    }
    Ok(())
}

/// Chooses a commit protocol at random, unless `FERRITE_CHAOS_BANK_WAY` selects one.
fn draw_commit_mode(random: &mut StdRng) -> u64 {
    match count("FERRITE_CHAOS_BANK_WAY", 0) {
        0 => random.random_range(1..4),
        way => way,
    }
}

/// Runs one transfer. The outer error is an invariant violation, and the inner one is a client error.
async fn transfer(client: &TxnClient, way: TxnOptions, from: u64, to: u64, sum: i64) -> Result<Result<(), Error>> {
    let mut txn = client.begin(way);
    for (number, change) in [(from, -sum), (to, sum)] {
        let held = match txn.get_for_update(account(number)).await {
            Ok(held) => held.with_context(|| format!("account {number} is gone"))?,
            Err(error) => return Ok(Err(error)),
        };
        let written = txn.put(account(number), (amount(&held)? + change).to_string()).await;
        if let Err(error) = written {
            return Ok(Err(error));
        }
    }
    Ok(txn.commit().await.map(drop))
}

/// Runs the auditor, which checks that the total is the same in every snapshot.
async fn audit(client: TxnClient, seen: Arc<Seen>) -> Result<()> {
    while !seen.over.load(Relaxed) {
        let Ok(ts) = client.pd().timestamp().await else { continue };
        let Ok(pairs) = client.snapshot(ts).batch_get((0..ACCOUNTS).map(account)).await else {
            continue;
        };
        if let Err(wrong) = check_total(ts, &pairs) {
            // Read again to distinguish an unstable snapshot from a total that is consistently wrong.
            let again = client.snapshot(ts).batch_get((0..ACCOUNTS).map(account)).await?;
            let moved: Vec<_> = pairs.iter().zip(&again).filter(|(a, b)| a != b).collect();
            return Err(wrong.context(format!("read again, {} accounts differ: {moved:?}", moved.len())));
        }
        seen.audits.fetch_add(1, Relaxed);
    }
    Ok(())
}

pub fn check_total(ts: Ts, pairs: &[client::Pair]) -> Result<()> {
    let amounts = pairs.iter().map(|(_, value)| amount(value)).collect::<Result<Vec<_>>>()?;
    let (total, wanted) = (amounts.iter().sum::<i64>(), ACCOUNTS as i64 * BALANCE);
    ensure!(pairs.len() as u64 == ACCOUNTS, "at {ts}: {} accounts", pairs.len());
    ensure!(total == wanted, "at {ts}: {total} in total, expected {wanted}: {amounts:?}");
    Ok(())
}

/// Reads all accounts and then briefly locks them. Returns them in order.
async fn lock_all(client: &TxnClient) -> Result<Vec<client::Pair>> {
    let accounts = || (0..ACCOUNTS).map(account);
    let now = client.pd().timestamp().await?;
    check_total(now, &client.snapshot(now).batch_get(accounts()).await?)?;
    let mut txn = client.begin(TxnOptions::pessimistic());
    let pairs = txn.batch_get_for_update(accounts()).await?;
    check_total(now, &pairs)?;
    txn.rollback().await?;
    client.settled().await;
    Ok(pairs)
}
