//! Backups during bank transfers, while stores are killed and regions split.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

pub const ACCOUNTS: usize = 120;
pub const BALANCE: u64 = 1000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_full_backup_and_two_increments_restore_the_exact_total() {
    let (mut cluster, backups) = (Cluster::three(&[]), Backups::new());
    cluster.must_be_replicated();
    let source = Clients::of(&cluster).await;
    let accounts = (0..ACCOUNTS).map(|n| (account(n).into(), Some(encode(BALANCE))));
    source.txn.write(accounts.collect(), TxnOptions::default()).await.unwrap();
    for n in [30, 60, 90] {
        source.split(&account(n)).await;
    }
    let commits = Arc::new(AtomicU64::new(0));
    let tellers: Vec<_> = (0..4)
        .map(|seed| tokio::spawn(teller(source.txn.clone(), seed, commits.clone())))
        .collect();

    let mut taken: Vec<(String, Ts)> = Vec::new();
    for (round, victim) in cluster.stores().into_iter().enumerate() {
        let goal = commits.load(Ordering::Relaxed) + 30;
        wait_until("transfers", async || commits.load(Ordering::Relaxed) >= goal).await;
        // Raw data is in every backup. At the rate limit, it makes each one last through the faults.
        let ballast = (0..ACCOUNTS).map(|n| (account(n), vec![round as u8; 2000]));
        source.raw.batch_put(ballast).await.unwrap();
        let to = backups.at(&round.to_string());
        let mut args = vec!["backup", "create", "--to", &to, "--rate-limit", "64KiB"];
        args.extend(taken.last().into_iter().flat_map(|(base, _)| ["--base", base]));
        let backup = Background::ctl(&cluster, &args);
        wait_until("the backup to start", async || !files(&to, "").is_empty()).await;
        source.split(&account(30 * round + 10)).await;
        cluster.nodes[victim].kill();
        source.split(&account(30 * round + 50)).await;
        taken.push((to, snapshot_ts(&backup.must_succeed())));
        cluster.nodes[victim].start();
        cluster.nodes[victim].must_be_ready();
    }
    tellers.iter().for_each(|teller| teller.abort());

    let target = Cluster::one(&[]);
    let restored = Clients::of(&target).await;
    for (from, ts) in &taken {
        must_succeed(&target, &["restore", "--from", from, "--yes"]);
        let accounts = restored.txn_pairs().await;
        assert_eq!(
            accounts.iter().map(|(_, value)| decode(value)).sum::<u64>(),
            ACCOUNTS as u64 * BALANCE
        );
        assert_eq!(accounts, source.txn_pairs_at(*ts).await);
    }
    assert_eq!(restored.raw_pairs().await, source.raw_pairs().await);
}

pub async fn teller(client: TxnClient, seed: u64, commits: Arc<AtomicU64>) {
    let mut random = SmallRng::seed_from_u64(seed);
    loop {
        let from = random.random_range(0..ACCOUNTS);
        let to = (from + random.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let options = TxnOptions {
            async_commit: random.random(),
            one_phase: random.random(),
            ..TxnOptions::default()
        };
        let outcome = transfer(client.begin(options), from, to, random.random_range(1..BALANCE)).await;
        commits.fetch_add(outcome.is_ok().into(), Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// An empty account is deleted.
async fn transfer(mut txn: client::Transaction, from: usize, to: usize, limit: u64) -> Result<(), client::Error> {
    let debit = txn.get(account(from)).await?.map_or(0, |value| decode(&value));
    let credit = txn.get(account(to)).await?.map_or(0, |value| decode(&value));
    let amount = limit.min(debit);
    for (n, balance) in [(from, debit - amount), (to, credit + amount)] {
        match balance {
            0 => txn.delete(account(n)).await?,
            _ => txn.put(account(n), encode(balance)).await?,
        }
    }
    txn.commit().await.map(drop)
}

pub fn account(n: usize) -> String {
    format!("a{n:03}")
}

/// Even balances are too long for a commit record.
pub fn encode(balance: u64) -> Bytes {
    let width = if balance.is_multiple_of(2) { 2000 } else { 200 };
    format!("{balance:width$}").into()
}

pub fn decode(value: &[u8]) -> u64 {
    std::str::from_utf8(value).unwrap().trim().parse().unwrap()
}
