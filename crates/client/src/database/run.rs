//! Runs a function in a database's transactions until one commits.

use base::Ts;

use super::{Database, Transaction};
use crate::{Error, RunOptions, RunStep};

tokio::task_local! {
    /// Set while the function of a run is polled.
    static IN_FUNCTION: ();
}

/// The attempts of one function, for callers that cannot pass it to [`Database::run`]. [`crate::Run`] shows the loop.
pub struct Run(crate::Run);

impl Database {
    /// Calls `function` in a serializable transaction, commits it, and returns the function's result. After a conflict or a
    /// temporary failure, it calls the function again, so the function should have no other effects. At most one attempt commits.
    ///
    /// The compiler cannot prove that this future is `Send` if `function` captures a reference. In a spawned task, pass an
    /// `async move` closure that owns its captures.
    ///
    /// # Errors
    /// An error of the function rolls the transaction back. After [`Error::Undetermined`], pass [`Error::token`] to
    /// [`Database::outcome`]. After any other error, no attempt commits. A run fails within the function of another, where it
    /// would commit once for each attempt.
    pub async fn run<T, E: From<Error>>(&self, function: impl AsyncFnMut(&mut Transaction) -> Result<T, E>) -> Result<T, E> {
        Ok(self.run_with(RunOptions::default(), function).await?.0)
    }

    /// Like [`Database::run`], with options. Also returns the commit timestamp, or `None` if there was nothing to commit.
    pub async fn run_with<T, E: From<Error>>(
        &self,
        options: RunOptions,
        mut function: impl AsyncFnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<(T, Option<Ts>), E> {
        if IN_FUNCTION.try_with(|()| ()).is_ok() {
            return Err(Run::nested().into());
        }
        let mut run = self.start_run(options);
        loop {
            let mut txn = run.begin().await?;
            match IN_FUNCTION.scope((), function(&mut txn)).await {
                Ok(result) => {
                    if let RunStep::Committed(commit_ts) = run.commit(txn).await? {
                        return Ok((result, commit_ts));
                    }
                }
                Err(error) => {
                    if !run.abort(txn).await {
                        return Err(error);
                    }
                }
            }
        }
    }

    /// Starts the deadline of a [`Run`], without contacting the cluster.
    pub fn start_run(&self, options: RunOptions) -> Run {
        Run(self.client.start_run(options))
    }
}

impl Run {
    /// See [`crate::Run::begin`].
    pub async fn begin(&mut self) -> Result<Transaction, Error> {
        self.0.begin().await.map(Transaction)
    }

    /// See [`crate::Run::commit`].
    pub async fn commit(&mut self, txn: Transaction) -> Result<RunStep, Error> {
        self.0.commit(txn.0).await
    }

    /// See [`crate::Run::abort`].
    pub async fn abort(&mut self, txn: Transaction) -> bool {
        self.0.abort(txn.0).await
    }

    /// Returns the error of a run that starts within the function of another.
    pub fn nested() -> Error {
        Error::invalid(
            "a run cannot start within the function of another, which may be repeated: pass the transaction on instead",
        )
    }
}
