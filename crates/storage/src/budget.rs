//! Runs reads under the memory budget of responses, which [`limits::ResponseQuota`] accounts for.

use std::pin::pin;

use base::{MonoTime, runtime};
use limits::{LimitExceeded, ResponseQuota, Turn};

use crate::trace::{self, Stage};

/// An error that can report an exhausted budget.
pub trait BudgetError: From<LimitExceeded> {
    fn is_over_budget(&self) -> bool;
}

/// Runs `read`, which builds a response within the quota that its argument creates. If the budget is exhausted, waits for a turn
/// and runs it again.
pub async fn run<T, E, F>(deadline: MonoTime, read: impl Fn(fn() -> ResponseQuota) -> F) -> Result<T, E>
where
    E: BudgetError,
    F: Future<Output = Result<T, E>>,
{
    match read(ResponseQuota::default).await {
        Err(error) if error.is_over_budget() => {}
        outcome => return outcome,
    }
    // Boxed, so that this rare path does not enlarge every request.
    Box::pin(run_beyond_budget(deadline, read(ResponseQuota::beyond_budget))).await
}

/// Waits for the [`Turn`], and holds it while `read` runs. Fails with [`LimitExceeded::Answers`] if the deadline comes first.
pub(crate) async fn run_beyond_budget<T, E: BudgetError>(
    deadline: MonoTime,
    read: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let turn = trace::wait(Stage::Queue, pin!(runtime::timeout_at(deadline, Turn::wait()))).await;
    let _turn = turn.ok_or(LimitExceeded::Answers)??;
    read.await
}
