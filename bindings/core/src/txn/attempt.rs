//! The attempts of a run. An attempt is a [`Txn`] that holds the state of its run, and passes it on to the next attempt.
//!
//! `client::Run` decides whether to retry, so a binding classifies no errors. Its `run` is this loop:
//!
//! ```text
//! txn = txns.run(options)
//! loop:
//!     if function(txn) succeeds: reply = txn.commit_attempt()
//!     else:                      reply = txn.abort_attempt()
//!     if reply is a transaction: txn = reply
//!     else:                      return the function's result or error
//! ```
//!
//! Dropping an attempt ends the run and rolls the attempt back.

use client::{Run, RunStep};

use super::Txn;
use super::api::Rules;
use super::queue::Access;
use super::transaction::{Ended, start_background_work};
use crate::{Outcome, Reply};

const HAS_RUN: &str = "an attempt has its run until it ends";

impl Txn {
    /// Commits an attempt whose function has succeeded. Returns [`Reply::Ts`], or the next attempt as [`Reply::Txn`] if this one
    /// can never commit. A failure ends the run.
    pub fn commit_attempt(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let ended = self.end(Access::Commit, true);
        async move {
            let Ended {
                transaction,
                run,
                obstacle,
                rules,
            } = ended.await?;
            let mut run = run.expect(HAS_RUN);
            if let Some(obstacle) = obstacle {
                if !run.abort(transaction).await {
                    return Err(obstacle);
                }
            } else if let RunStep::Committed(commit_ts) = run.commit(transaction).await? {
                start_background_work().await;
                return Ok(Reply::Ts(commit_ts.map(|ts| ts.0)));
            }
            begin(run, rules).await
        }
    }

    /// Rolls back an attempt whose function has failed. Returns the next attempt as [`Reply::Txn`], or [`Reply::Done`] if the
    /// run has ended and the binding must report the function's error.
    pub fn abort_attempt(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let ended = self.end(Access::Exclusive, true);
        async move {
            let Ended {
                transaction, run, rules, ..
            } = ended.await?;
            let mut run = run.expect(HAS_RUN);
            if !run.abort(transaction).await {
                return Ok(Reply::Done);
            }
            Ok(begin(run, rules).await.unwrap_or(Reply::Done))
        }
    }

    /// Rolls back an attempt and ends its run, for a binding that cannot drop all handles at once. Returns [`Reply::Done`].
    pub fn end_run(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let ended = self.end(Access::Exclusive, true);
        async move { Ok(ended.await?.transaction.rollback().await.map(|()| Reply::Done)?) }
    }
}

/// Returns the next attempt as [`Reply::Txn`].
pub(super) async fn begin(mut run: Box<Run>, rules: Rules) -> Outcome {
    let transaction = run.begin().await?;
    Ok(Reply::Txn(Txn::new(transaction, Some(run), rules)))
}
