//! Runs a step's commands as processes, interrupts them, and repeats them as an operator would.

use std::cell::Cell;
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Error, Result, bail};
use base::runtime;
use futures::channel::oneshot;
use futures::future::OptionFuture;
use recovery::Site;

use super::World;
use super::changes::Change;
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
/// Reads are more frequent at first, so that several fall into a short command.
const READ_PAUSES: [Duration; 2] = [Duration::from_millis(8), Duration::from_secs(3)];
/// A follower or an agent is paused for at most this long, because the next step may need it. That outlasts its lease.
const DAEMON_PAUSE_MAX: Duration = Duration::from_secs(8);
const REPETITIONS_MAX: u32 = 3;

/// The state of the current step.
pub struct Turn {
    pub step: Step,
    /// The step's interruption has happened.
    pub is_interrupted: bool,
    /// While its command was paused, another step has finished its work or changed its cluster's role. The command may then end
    /// in any way, as long as it does no harm, and it is not repeated.
    pub is_overtaken: bool,
    /// The operator has given the step up.
    pub is_dropped: bool,
    /// The restore or flashback that its command makes.
    pub change: Option<Change>,
    is_command: bool,
    trap: Option<oneshot::Receiver<Trapped>>,
    repetitions: u32,
    write_pause: Duration,
    read_pause: Duration,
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
            is_overtaken: false,
            is_dropped: false,
            change: None,
            is_command: false,
            trap: None,
            repetitions: 0,
            write_pause: WRITE_PAUSES[0],
            read_pause: READ_PAUSES[0],
        }
    }

    /// Aims the step's interruption at a process and its children, unless it has happened.
    pub fn aim_at(&mut self, process: Process) {
        let interruption = self.step.interruption.filter(|_| !self.is_interrupted);
        self.trap = interruption.map(|interruption| process.trap(interruption.at));
    }

    pub fn is_abandoned(&self) -> bool {
        self.is_dropped || (self.is_interrupted && self.step.interruption.is_some_and(|it| it.fault == Fault::Abandon))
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
        self.turn.is_command = true;
        let exit = self.drive(TIMEOUT, program.exit()).await?.context("the command hangs")?;
        self.turn.trap = None;
        Ok(match exit {
            Some(Ok(output)) => Exit::Done(output),
            Some(Err(error)) => {
                self.journal.note(format_args!("error: {error:#}"));
                Exit::Failed(error)
            }
            None => Exit::Killed,
        })
    }

    /// Returns true, after a pause, if the operator repeats the command.
    pub(super) async fn prepare_repetition<T>(&mut self, exit: &Exit<T>) -> Result<bool> {
        let has_reason = match exit {
            Exit::Done(_) => false,
            Exit::Killed => !self.turn.is_abandoned(),
            Exit::Failed(error) => (self.turn.is_interrupted && self.turn.repetitions == 0) || asks_to_wait(error),
        };
        if !has_reason || self.turn.is_overtaken || self.turn.repetitions == REPETITIONS_MAX {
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
        let must_succeed = must_succeed && !self.turn.is_overtaken;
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
        let mut waited = Duration::ZERO;
        let exit = loop {
            self.wait(POLL_INTERVAL).await?;
            waited += POLL_INTERVAL;
            self.observe().await?;
            let limit = if must_succeed(self) { TIMEOUT } else { PATIENCE };
            if self.turn.is_abandoned() {
                break Exit::Killed;
            } else if is_reached(self).await? {
                break Exit::Done(());
            } else if waited > limit {
                break Exit::Failed(Error::msg(format!("it has not caught up in {limit:?}")));
            }
        };
        self.turn.trap = None;
        Ok(self.judge(exit, must_succeed(self))?.is_some())
    }

    pub(super) async fn wait(&mut self, span: Duration) -> Result<()> {
        self.drive(span, pending::<()>()).await.map(drop)
    }

    /// Waits for `work`, while the applications run and the step's interruption may happen. Returns `None` after `limit`, not
    /// counting the interruption.
    pub(super) async fn drive<T>(&mut self, limit: Duration, work: impl Future<Output = T>) -> Result<Option<T>> {
        let (mut work, mut deadline) = (pin!(work), runtime::now() + limit);
        let after = |pause: Duration| runtime::now() + pause * below(100) as u32 / 50;
        let (mut write, mut read) = (after(self.turn.write_pause), after(self.turn.read_pause));
        loop {
            let now = runtime::now();
            tokio::select! {
                biased;
                Some(trapped) = OptionFuture::from(self.turn.trap.as_mut()) => {
                    self.turn.trap = None;
                    let began = runtime::now();
                    Box::pin(self.interrupt(trapped?)).await?;
                    deadline = deadline + runtime::now().since(began);
                }
                output = &mut work => return Ok(Some(output)),
                () = runtime::sleep(deadline.min(write).min(read).since(now)) => {
                    if deadline <= runtime::now() {
                        return Ok(None);
                    } else if write <= read {
                        self.turn.write_pause = WRITE_PAUSES[1].min(2 * self.turn.write_pause);
                        Box::pin(self.write_somewhere()).await?;
                        write = after(self.turn.write_pause);
                    } else {
                        self.turn.read_pause = READ_PAUSES[1].min(3 * self.turn.read_pause / 2);
                        Box::pin(self.read_somewhere()).await?;
                        read = after(self.turn.read_pause);
                    }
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
        let fault = self.turn.step.interruption.context("only an interruption sets a trap")?.fault;
        self.journal.note(format_args!("{fault} at {}", trapped.message));
        self.count("interrupted");
        self.turn.is_interrupted = true;
        if fault == Fault::Lose {
            trapped.lose();
            return Ok(());
        }
        if matches!(fault, Fault::Kill | Fault::Abandon) {
            trapped.process.kill();
        }
        for on in 0..self.clusters.len() {
            if on == self.turn.step.on || !self.clusters[on].is_primary() {
                Box::pin(self.survey(on)).await?;
            }
        }
        match fault {
            Fault::Kill | Fault::Abandon | Fault::Lose => Ok(()),
            Fault::Stall => self.wait(TIMINGS.job_lease + Duration::from_secs(2)).await,
            Fault::Pause => self.perform_next_meanwhile(trapped).await,
        }
    }

    /// Performs the next step while a process is paused. That step treats a paused command like an abandoned one, and may finish
    /// it.
    async fn perform_next_meanwhile(&mut self, trapped: Trapped) -> Result<()> {
        let (on, process, paused) = (self.turn.step.on, trapped.process, Rc::new(Cell::new(Some(trapped))));
        let shared = paused.clone();
        let _timer = (!self.turn.is_command).then(|| {
            Process::new(on).start(async move {
                runtime::sleep(DAEMON_PAUSE_MAX).await;
                shared.take();
            })
        });
        if self.turn.change.is_some() {
            Box::pin(self.settle_change(on)).await?;
        }
        let pair = self.pair;
        self.pauses += 1;
        self.perform_next().await?;
        self.pauses -= 1;
        if self.turn.is_command && !(self.resume_promotion(pair) && self.resume_change().await?) {
            self.journal.note("kill the paused command");
            self.turn.is_dropped = true;
            process.kill();
        }
        paused.take();
        Ok(())
    }
}

fn asks_to_wait(error: &Error) -> bool {
    use backup::Error::{Busy, Changed};
    error
        .chain()
        .any(|cause| matches!(cause.downcast_ref(), Some(Busy { .. } | Changed { .. })))
}
