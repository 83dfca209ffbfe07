//! Clients take turns on one lock. Each keeps making guarded writes until one is rejected, whatever its lease reports.
//!
//! Every write that the cluster holds must have committed between its holder's token and the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use anyhow::{Result, ensure};
use base::Ts;
use client::{Applied, Entry, Error, ErrorCode, KeyRange, Lease, LeaseOptions, Mutation, ScanOptions, TxnClient, TxnOptions};
use futures::TryStreamExt;
use history::Outcome;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;

use super::outcome_of;

const LOCK: &str = "lock";
const LOG: &str = "written/";
/// A client's TTL doubles after each failure, so that a busy machine still makes progress, and shrinks again otherwise.
const TTL_MIN: Duration = Duration::from_secs(1);
const TTL_MAX: Duration = Duration::from_secs(8);
/// The release comes this long after the first few writes, and so races with a later one.
const HOLD_MS: Range<u64> = 0..100;
const EARLY_WRITES_MAX: u64 = 6;

#[derive(Default)]
pub struct Locks {
    tokens: Mutex<BTreeSet<Ts>>,
    /// The outcome of each guarded write, by its key.
    writes: Mutex<BTreeMap<String, Outcome>>,
    lost: AtomicU64,
}

impl Locks {
    pub async fn work(self: Arc<Self>, client: TxnClient, mut random: StdRng, is_over: Arc<AtomicBool>) -> Result<()> {
        let mut ttl = TTL_MIN;
        while !is_over.load(SeqCst) {
            let lease = match client.lock(LOCK, LeaseOptions::new(ttl).wait(TTL_MIN / 4)).await {
                Ok(lease) => lease,
                Err(Error::Locked { .. }) => continue,
                Err(error) => {
                    ttl = TTL_MAX.min(2 * ttl);
                    ensure!(outcome_of(error)? == Outcome::Failed, "an acquisition has an unknown outcome");
                    continue;
                }
            };
            ensure!(self.tokens.lock().insert(lease.token()), "{lease:?} has the token of another");
            let early = random.random_range(0..=EARLY_WRITES_MAX);
            self.write_until_rejected(&client, &lease, 0..early).await?;
            let hold = Duration::from_millis(random.random_range(HOLD_MS));
            let release = async {
                tokio::time::sleep(hold).await;
                if matches!(lease.release().await, Ok(true)) {
                    ttl = TTL_MIN.max(ttl * 3 / 4);
                } else {
                    ttl = TTL_MAX.min(2 * ttl);
                    self.lost.fetch_add(1, SeqCst);
                }
            };
            tokio::join!(self.write_until_rejected(&client, &lease, early..u64::MAX), release).0?;
        }
        Ok(())
    }

    pub fn commits(&self) -> usize {
        self.writes.lock().values().filter(|outcome| **outcome == Outcome::Ok).count()
    }

    pub async fn check(&self, client: &TxnClient) -> Result<()> {
        let scan = client
            .snapshot(client.timestamp().await?)
            .scan_entries(KeyRange::prefix(LOG), ScanOptions::default());
        let entries: Vec<Entry> = scan.try_collect().await?;
        let (tokens, mut writes) = (self.tokens.lock(), self.writes.lock());
        let (holders, lost) = (tokens.len(), self.lost.load(SeqCst));
        println!(
            "locks: {holders} holders, {lost} without a clean release, {} guarded writes",
            entries.len()
        );
        for entry in entries {
            let holder = tokens.range(..=entry.commit_ts).next_back().map(|token| token.0.to_string());
            ensure!(
                holder.as_ref().is_some_and(|token| entry.value == *token),
                "{entry:?} committed under the token {holder:?}"
            );
            let outcome = writes.remove(std::str::from_utf8(&entry.key)?);
            ensure!(outcome != Some(Outcome::Failed), "{entry:?} was reported as failed");
        }
        writes.retain(|_, outcome| *outcome == Outcome::Ok);
        ensure!(writes.is_empty(), "acknowledged writes are missing: {writes:?}");
        Ok(())
    }

    async fn write_until_rejected(&self, client: &TxnClient, lease: &Lease, numbers: Range<u64>) -> Result<()> {
        for number in numbers {
            let key = format!("{LOG}{}/{number}", lease.token().0);
            let (outcome, is_rejected) = match guarded_write(client, lease, key.clone(), number).await {
                Ok(true) => (Outcome::Ok, false),
                Ok(false) => (Outcome::Failed, true),
                Err(error) if error.hint() == client::Hint::Refused && error.last_code() == Some(ErrorCode::GuardFailed) => {
                    (Outcome::Failed, true)
                }
                Err(error) => (outcome_of(error)?, false),
            };
            self.writes.lock().insert(key, outcome);
            if is_rejected {
                break;
            }
        }
        Ok(())
    }
}

/// Uses a transaction, a batch, or a batch with a counter, because each checks its guard in another way.
async fn guarded_write(client: &TxnClient, lease: &Lease, key: String, number: u64) -> Result<bool, Error> {
    let token = lease.token().0.to_string();
    if number.is_multiple_of(3) {
        let mut txn = client.begin(TxnOptions::default());
        txn.guard(lease.guard());
        txn.put(key, token).await?;
        return txn.commit().await.map(|_| true);
    }
    let mut mutations = vec![Mutation::put(key, token)];
    mutations.extend((number % 3 == 1).then(|| Mutation::add("count", 1)));
    Ok(matches!(
        client.try_apply(vec![lease.guard()], mutations).await?,
        Applied::Committed { .. }
    ))
}
