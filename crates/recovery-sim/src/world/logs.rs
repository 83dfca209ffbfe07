//! Starts and stops `backup follow`.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use base::Ts;
use recovery::follower::Stop;
use recovery::{Feeds, FollowOptions, Selection, Stopped};

use super::World;
use super::cluster::site;
use super::operator::{Exit, TIMEOUT};
use super::past::Point;
use crate::process::{Process, Program};
use crate::servers::TIMINGS;
use crate::step::{Action, Step};

const KEEP_HISTORY: Duration = Duration::from_secs(24 * 3600);

pub struct Follower {
    program: Program<backup::Result<Stopped>>,
    stop: Rc<Stop>,
}

impl World {
    /// Keeps a follower running until it reports that the present can be restored.
    pub(super) async fn follow(&mut self, step: Step) -> Result<()> {
        self.enter(step.on, step.dir);
        let goal = self.clusters[step.on].now().await?;
        let process = self.supervise_follower(step);
        self.turn.aim_at(process);
        let is_reached = async |world: &mut World| {
            world.supervise_follower(step);
            Ok(world.has_logged(step, goal))
        };
        self.await_goal(|world| world.must_log(step), is_reached).await.map(drop)
    }

    /// A follower that stops in order promises everything up to the request.
    pub(super) async fn stop_follower(&mut self, step: Step) -> Result<()> {
        let follower = self.clusters[step.on].followers[step.dir].take();
        let Some(mut follower) = follower.filter(|it| it.program.process.is_alive() && step.action == Action::StopFollower)
        else {
            return Ok(());
        };
        let (cluster, goal) = (step.on, self.clusters[step.on].now().await?);
        self.turn.aim_at(follower.program.process);
        follower.stop.request();
        let exit = match self
            .drive(TIMEOUT, follower.program.exit())
            .await?
            .context("the follower does not stop")?
        {
            Some(Ok(stopped)) if stopped.is_caught_up => Exit::Done(stopped.recoverable_ts),
            Some(Ok(_)) => Exit::Failed(anyhow!("it has not caught up")),
            Some(Err(error)) => Exit::Failed(error.into()),
            None => Exit::Killed,
        };
        // This follower may be the paused process, and that of a schedule may have the log.
        let is_undisturbed = !self.turn.is_interrupted && self.pauses == 0 && self.clusters[cluster].agents.is_none();
        if let Some(ts) = self.judge(exit, is_undisturbed && self.must_log(step))? {
            self.directories[step.dir].promises.push(Point {
                cluster,
                ts: ts.max(goal),
            });
        }
        Ok(())
    }

    /// No new log starts in a directory that is itself a backup.
    pub(super) fn must_log(&self, step: Step) -> bool {
        self.must_back_up(step) && !(self.has_stray_backup(step.dir) && self.directories[step.dir].promises.is_empty())
    }

    pub(super) fn has_logged(&self, step: Step, goal: Ts) -> bool {
        self.directories[step.dir].reported.get(&step.on) >= Some(&goal)
    }

    /// Starts the step's follower unless it runs.
    pub(super) fn supervise_follower(&mut self, Step { on, dir, .. }: Step) -> Process {
        let slot = &mut self.clusters[on].followers[dir];
        if let Some(running) = slot.as_ref().filter(|follower| follower.program.process.is_alive()) {
            return running.program.process;
        }
        let options = FollowOptions {
            allow_unencrypted: true,
            to: self.directories[dir].location(),
            selection: Selection::default(),
            kind: None,
            interval: TIMINGS.scheduled_log,
            keep_history: KEEP_HISTORY,
            rate_limit: None,
            handover: None,
        };
        let (stop, journal) = (Rc::new(Stop::default()), self.journal.clone());
        let shared = stop.clone();
        let program = Process::new(on).start(Box::pin(async move {
            let site = site(on);
            let cluster = site.connect().await?;
            let follower = recovery::Follower {
                cluster: &cluster,
                feeds: &Feeds::connect(&cluster, &[&site.endpoints[0]], site.options.clone()).await?,
                options: &options,
                stop: &shared,
                notify: &|notice| journal.note(format_args!("follower of cluster {on}: {notice}")),
                report: &|_| {},
            };
            let stopped = follower.run().await;
            stopped.inspect_err(|error| journal.note(format_args!("follower of cluster {on}: error: {error}")))
        }));
        slot.insert(Follower { program, stop }).program.process
    }
}
