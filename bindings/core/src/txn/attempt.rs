//! The attempts of a run. An attempt is a [`Txn`] that holds the state of its run, and passes it on to the next attempt.
//!
//! [`Run`] decides whether to retry, so a binding classifies no errors. Its `run` is this loop:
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

use client::RunStep;
use client::database::Run;

use super::Txn;
use super::transaction::{Ended, Ending, start_background_work};
use crate::{Outcome, Reply};

const HAS_RUN: &str = "an attempt has its run until it ends";

impl Txn {
    /// Commits an attempt whose function has succeeded. Returns [`Reply::Ts`], or the next attempt as [`Reply::Txn`] if this one
    /// can never commit. A failure ends the run.
    pub fn commit_attempt(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let ended = self.end(Ending::Commit, true);
        async move {
            let Ended {
                transaction,
                run,
                obstacle,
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
            begin(run).await
        }
    }

    /// Rolls back an attempt whose function has failed. Returns the next attempt as [`Reply::Txn`], or [`Reply::Done`] if the
    /// run has ended and the binding must report the function's error.
    pub fn abort_attempt(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let ended = self.end(Ending::Rollback, true);
        async move {
            let Ended { transaction, run, .. } = ended.await?;
            let mut run = run.expect(HAS_RUN);
            if !run.abort(transaction).await {
                return Ok(Reply::Done);
            }
            Ok(begin(run).await.unwrap_or(Reply::Done))
        }
    }

    /// Rolls back an attempt and ends its run, for a binding that cannot drop all handles at once. Returns [`Reply::Done`].
    pub fn end_run(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let ended = self.end(Ending::Rollback, true);
        async move { Ok(ended.await?.transaction.rollback().await.map(|()| Reply::Done)?) }
    }
}

/// Returns the next attempt as [`Reply::Txn`].
pub(super) async fn begin(mut run: Box<Run>) -> Outcome {
    let transaction = run.begin().await?;
    Ok(Reply::Txn(Txn::new(transaction, Some(run))))
}
