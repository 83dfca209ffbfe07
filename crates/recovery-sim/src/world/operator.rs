//! Runs a step's commands as processes, interrupts them, and repeats them as an operator would.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Error, Result, bail};
use base::runtime;
use futures::channel::oneshot;
use futures::future::OptionFuture;
use recovery::Site;

use super::World;
use super::cluster::site;
use crate::process::{Process, Trapped, below};
use crate::servers::TIMINGS;
use crate::step::{Fault, Step};

/// The limit for anything that must end. It outlasts the retries of a job and the backoff of a schedule.
pub const TIMEOUT: Duration = Duration::from_secs(150);
/// How long the model waits for something that need not happen.
const PATIENCE: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// The pause between two writes grows from the first to the second, because most commands are short.
const WRITE_PAUSES: [Duration; 2] = [Duration::from_millis(30), Duration::from_secs(2)];
const REPETITIONS_MAX: u32 = 3;

/// The state of the current step.
pub struct Turn {
    pub step: Step,
    /// The step's interruption has happened.
    pub is_interrupted: bool,
    trap: Option<oneshot::Receiver<Trapped>>,
    repetitions: u32,
    write_pause: Duration,
}

/// How a command has ended.
pub enum Exit<T> {
    Done(T),
    Failed(Error),
    Killed,
}

impl Turn {
    pub fn new(step: Step) -> Turn {
        Turn {
            step,
            is_interrupted: false,
            trap: None,
            repetitions: 0,
            write_pause: WRITE_PAUSES[0],
        }
    }

    /// Aims the step's interruption at a process and its children, unless it has happened.
    pub fn aim_at(&mut self, process: Process) {
        let interruption = self.step.interruption.filter(|_| !self.is_interrupted);
        self.trap = interruption.map(|interruption| process.trap(interruption.at));
    }

    pub fn is_abandoned(&self) -> bool {
        self.is_interrupted && self.step.interruption.is_some_and(|it| it.fault == Fault::Abandon)
    }
}

impl World {
    /// Runs a command against a cluster, and repeats it if it was interrupted or asks for that.
    pub(super) async fn execute<T: 'static>(
        &mut self,
        on: usize,
        command: impl AsyncFnOnce(Site) -> Result<T> + Clone + 'static,
    ) -> Result<Exit<T>> {
        loop {
            let exit = self.attempt(on, command.clone()).await?;
            if !self.prepare_repetition(&exit).await? {
                return Ok(exit);
            }
        }
    }

    /// Runs a command once.
    pub(super) async fn attempt<T: 'static>(
        &mut self,
        on: usize,
        command: impl AsyncFnOnce(Site) -> Result<T> + 'static,
    ) -> Result<Exit<T>> {
        let mut program = Process::new(on).start(Box::pin(async move { command(site(on)).await }));
        self.turn.aim_at(program.process);
        Ok(
            match self.drive(TIMEOUT, program.exit()).await?.context("the command hangs")? {
                Some(Ok(output)) => Exit::Done(output),
                Some(Err(error)) => {
                    self.journal.note(format_args!("error: {error:#}"));
                    Exit::Failed(error)
                }
                None => Exit::Killed,
            },
        )
    }

    /// Returns true, after a pause, if the operator repeats the command.
    pub(super) async fn prepare_repetition<T>(&mut self, exit: &Exit<T>) -> Result<bool> {
        let has_reason = match exit {
            Exit::Done(_) => false,
            Exit::Killed => !self.turn.is_abandoned(),
            Exit::Failed(error) => (self.turn.is_interrupted && self.turn.repetitions == 0) || asks_to_wait(error),
        };
        if !has_reason || self.turn.repetitions == REPETITIONS_MAX {
            return Ok(false);
        }
        self.turn.repetitions += 1;
        self.wait(POLL_INTERVAL).await?;
        self.await_storage().await?;
        self.journal.note("repeat the command");
        Ok(true)
    }

    /// Counts a command's exit, and returns its output. Decide `must_succeed` afterwards, because an interruption can change it.
    pub(super) fn judge<T>(&self, exit: Exit<T>, must_succeed: bool) -> Result<Option<T>> {
        let (outcome, output) = match exit {
            Exit::Done(output) => ("done", Some(output)),
            Exit::Failed(error) if must_succeed => bail!("the command fails, although its preconditions hold: {error:#}"),
            Exit::Failed(_) => ("rejected", None),
            Exit::Killed => ("abandoned", None),
        };
        self.journal.note(outcome);
        self.count(outcome);
        Ok(output)
    }

    /// Waits until daemons have reached a goal, but not for long unless they must. Returns whether they have.
    pub(super) async fn await_goal(
        &mut self,
        must_succeed: impl Fn(&World) -> bool,
        mut is_reached: impl AsyncFnMut(&mut World) -> Result<bool>,
    ) -> Result<bool> {
        let started = runtime::now();
        let exit = loop {
            self.wait(POLL_INTERVAL).await?;
            self.observe().await?;
            let limit = if must_succeed(self) { TIMEOUT } else { PATIENCE };
            if self.turn.is_abandoned() {
                break Exit::Killed;
            } else if is_reached(self).await? {
                break Exit::Done(());
            } else if runtime::now().since(started) > limit {
                break Exit::Failed(Error::msg(format!("it has not caught up in {limit:?}")));
            }
        };
        self.turn.trap = None;
        Ok(self.judge(exit, must_succeed(self))?.is_some())
    }

    pub(super) async fn wait(&mut self, span: Duration) -> Result<()> {
        self.drive(span, pending::<()>()).await.map(drop)
    }

    /// Waits for `work`, while the application writes and the step's interruption may happen. Returns `None` after `limit`.
    pub(super) async fn drive<T>(&mut self, limit: Duration, work: impl Future<Output = T>) -> Result<Option<T>> {
        let mut work = pin!(runtime::timeout(limit, work));
        loop {
            let pause = self.turn.write_pause;
            tokio::select! {
                biased;
                Some(trapped) = OptionFuture::from(self.turn.trap.as_mut()) => {
                    self.turn.trap = None;
                    Box::pin(self.interrupt(trapped?)).await?;
                }
                output = &mut work => return Ok(output.ok()),
                () = runtime::sleep(pause * below(100) as u32 / 50) => {
                    self.turn.write_pause = WRITE_PAUSES[1].min(2 * pause);
                    self.write_somewhere().await?;
                }
            }
        }
    }

    async fn write_somewhere(&mut self) -> Result<()> {
        let on = [self.turn.step.on, below(self.clusters.len())][below(2)];
        if self.clusters[on].is_primary() {
            self.clusters[on].write_something().await?;
        }
        self.write_during_switchover().await
    }

    async fn interrupt(&mut self, trapped: Trapped) -> Result<()> {
        let mut step = self.turn.step;
        let fault = step.interruption.take().context("only an interruption sets a trap")?.fault;
        self.journal.note(format_args!("{fault} at {}", trapped.message));
        self.count("interrupted");
        self.turn.is_interrupted = true;
        match fault {
            Fault::Kill | Fault::Abandon => trapped.process.kill(),
            Fault::Lose => trapped.lose(),
            Fault::Stall => self.wait(TIMINGS.job_lease + Duration::from_secs(2)).await?,
            Fault::Meanwhile(action) => self.perform(Step { action, ..step }).await?,
        }
        Ok(())
    }
}

fn asks_to_wait(error: &Error) -> bool {
    use backup::Error::{Busy, Changed};
    error
        .chain()
        .any(|cause| matches!(cause.downcast_ref(), Some(Busy { .. } | Changed { .. })))
}
