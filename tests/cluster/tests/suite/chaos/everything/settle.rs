//! What the workloads of `run` and `apply` share: the attempts of a transaction, and the outcome of a failed call.

use std::time::Duration;

use anyhow::{Result, ensure};
use base::{MonoTime, Ts};
use client::{Entry, Error, Hint, Outcome, ReadFrom, RunOptions, RunStep, Transaction, TxnClient, TxnOptions};
use rand::RngExt;
use rand::rngs::StdRng;

use super::table::if_available;
use super::{RECOVERY_TIMEOUT, RETRY_INTERVAL, Run};

const DEADLINE: Duration = Duration::from_secs(10);

/// The function of a transaction. The compiler cannot prove that [`TxnClient::run`] is `Send` if its closure borrows.
pub trait Function: Sync {
    fn execute(&self, txn: &mut Transaction) -> impl Future<Output = Result<(), Error>> + Send;
}

/// Returns the options of one call. Some deadlines end during the commit, so that outcomes are unknown without a fault too.
pub fn random_options(random: &mut StdRng) -> RunOptions {
    let is_hasty = random.random_ratio(1, 8);
    RunOptions {
        txn: if random.random() {
            TxnOptions::default()
        } else {
            TxnOptions::two_phase()
        },
        deadline: if is_hasty {
            Duration::from_millis(random.random_range(2..50))
        } else {
            DEADLINE
        },
        lock_after: random.random_range(1..=3),
    }
}

/// Does what [`TxnClient::run_with`] does, and returns the commit timestamp.
pub async fn run_function(client: &TxnClient, options: RunOptions, function: &impl Function) -> Result<Ts, Error> {
    let mut attempts = client.start_run(options);
    loop {
        let mut txn = attempts.begin().await?;
        if let Err(error) = function.execute(&mut txn).await {
            if !attempts.abort(txn).await {
                return Err(error);
            }
        } else if let RunStep::Committed(commit_ts) = attempts.commit(txn).await? {
            return Ok(commit_ts.expect("the function writes"));
        }
    }
}

/// Returns the outcome of a call that has failed. Whatever it is, the call has no later effect.
pub async fn outcome_of(run: &Run, error: Error) -> Result<Outcome> {
    let Some(token) = error.token().cloned() else {
        ensure!(
            error.hint() != Hint::Undetermined,
            "an unknown commit has no token: {error:?}"
        );
        if_available(Err::<(), _>(error))?;
        return Ok(Outcome::RolledBack);
    };
    let deadline = MonoTime::now() + RECOVERY_TIMEOUT;
    loop {
        if let Some(outcome) = if_available(run.txn.outcome(&token).await)? {
            run.record("settled commit");
            return Ok(outcome);
        }
        ensure!(MonoTime::now() < deadline, "the outcome of {token} stays unknown");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Reads a new snapshot, and waits for the cluster if necessary. Returns its timestamp and the entries that exist.
pub async fn read_entries(run: &Run, keys: Vec<String>, from: ReadFrom) -> Result<(Ts, Vec<Entry>)> {
    let deadline = MonoTime::now() + RECOVERY_TIMEOUT;
    loop {
        if let Some(ts) = if_available(run.txn.timestamp().await)? {
            let snapshot = run.txn.snapshot(ts).read_from(from);
            if let Some(entries) = if_available(snapshot.batch_get_entries(keys.clone()).await)? {
                return Ok((ts, entries));
            }
        }
        ensure!(MonoTime::now() < deadline, "the keys stay unreadable");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
