//! Creates, resumes and stops backup schedules, and keeps their agents running.

use std::time::Duration;

use anyhow::{Result, ensure};
use proto::ferrite_agent::{Done, Outcome, Run, Schedule, Spec, TaskKind, edit};
use recovery::Site;
use recovery::schedules::Link;

use super::World;
use super::agent::Agents;
use super::cluster::site;
use super::directory::DESTINATION;
use crate::process::Process;
use crate::step::{Action, DIRECTORIES, Step};

const EVERY: Duration = Duration::from_secs(15);
const KEEP: Duration = Duration::from_secs(4);

impl World {
    /// Creates or resumes a schedule, and waits until it has backed up the present. The interruption is for the agent.
    pub(super) async fn schedule(&mut self, step: Step) -> Result<()> {
        let (on, name, link) = (step.on, DIRECTORIES[step.dir], Link::connect(&site(step.on)).await?);
        let existing = find(&link, name).await?;
        if existing.as_ref().is_some_and(|schedule| schedule.is_moved) {
            return self.resume_moved(step).await;
        }
        if existing.as_ref().is_some_and(Schedule::is_dormant) {
            self.count("dormant");
            return Ok(());
        }
        if let Some(inherited) = existing
            .as_ref()
            .filter(|it| it.succession.as_ref().is_some_and(|it| !it.subdirectory.is_empty()))
        {
            return self
                .await_successor(step, inherited.spec().is_continuous && !inherited.is_paused)
                .await;
        }
        self.enter(on, step.dir);
        let spec = existing.and_then(|schedule| schedule.spec).unwrap_or_else(|| Spec {
            place: DESTINATION.to_owned(),
            every_ms: EVERY.as_millis() as u64,
            full_every_ms: EVERY.as_millis() as u64 * [3, 1, 0][step.pick % 3],
            is_continuous: step.pick.is_multiple_of(2),
            keep_ms: if step.pick < 6 { KEEP.as_millis() as u64 } else { 0 },
            ..Spec::default()
        });
        if spec.keep_ms > 0 {
            self.directories[step.dir].keep = Some(KEEP);
        }
        let (has_log, goal) = (spec.is_continuous, self.clusters[on].now().await?);
        let was_primary = self.clusters[on].is_primary();
        let last_run_id = link.list().await?.0.last_run_id;
        for edit in [
            edit::Kind::Create(spec),
            edit::Kind::SetPaused(false),
            edit::Kind::RunNow(Done {}),
        ] {
            match link.edit(name, edit).await {
                Err(_) if find(&link, name).await?.is_some_and(|it| it.is_dormant()) => return Ok(()),
                edited => edited?,
            }
        }
        let agent = self.supervise_agent(on);
        self.turn.aim_at(agent);
        let is_reached = async |world: &mut World| {
            // Another step may have stopped the schedule.
            world.turn.is_dropped |= find(&link, name).await?.is_none_or(|it| it.is_paused || it.is_dormant());
            world.supervise_agent(on);
            // `schedule run` waits for this.
            let is_awaited =
                |run: &Run| run.id > last_run_id && run.kind() == TaskKind::Backup && run.outcome() == Outcome::Succeeded;
            if (has_log && !world.has_logged(step, goal))
                || !find(&link, name).await?.is_some_and(|it| it.history.iter().any(is_awaited))
            {
                return Ok(false);
            }
            world.discover_backups()?;
            let mut own = world
                .backups
                .iter()
                .filter(|backup| backup.dir == step.dir && backup.snapshot.cluster == on);
            // A backup of a standby or a fenced cluster reads its recovery point, which can precede the request.
            let is_standby = !was_primary || !world.clusters[on].is_primary();
            ensure!(
                own.any(|backup| is_standby || backup.snapshot.ts > goal),
                "the requested run has succeeded, but its backup is older than {goal}"
            );
            Ok(true)
        };
        self.await_goal(|world| world.must_log(step), is_reached).await.map(drop)
    }

    /// A promoted cluster must continue an inherited log without a command.
    async fn await_successor(&mut self, step: Step, has_log: bool) -> Result<()> {
        let (goal, link) = (self.clusters[step.on].now().await?, Link::connect(&site(step.on)).await?);
        let agent = self.supervise_agent(step.on);
        self.turn.aim_at(agent);
        let is_reached = async |world: &mut World| {
            world.turn.is_dropped |= find(&link, DIRECTORIES[step.dir])
                .await?
                .is_none_or(|it| it.is_paused || it.is_dormant());
            world.supervise_agent(step.on);
            let mut promises = world.directories[step.dir].of_successors.iter();
            Ok(!has_log || promises.any(|point| point.cluster == step.on && point.ts >= goal))
        };
        let must_succeed = |world: &World| {
            let has_copies = world.clusters.iter().any(|cluster| cluster.fork.is_some());
            world.clusters[step.on].is_settled() && !world.directories[step.dir].is_damaged && !has_copies
        };
        if self.await_goal(must_succeed, is_reached).await? {
            self.count("inherited");
        }
        Ok(())
    }

    pub(super) async fn stop_schedule(&mut self, step: Step) -> Result<()> {
        if find(&Link::connect(&site(step.on)).await?, DIRECTORIES[step.dir])
            .await?
            .is_none_or(|schedule| schedule.is_dormant())
        {
            return Ok(());
        }
        // The command would wait for a follower in the schedule's directory.
        self.clusters[step.on].followers[step.dir] = None;
        let command = async move |site: Site| {
            let link = Link::connect(&site).await?;
            match find(&link, DIRECTORIES[step.dir]).await? {
                Some(schedule) if step.action == Action::RemoveSchedule => link.remove(&schedule).await?,
                Some(schedule) => drop(link.pause(&schedule).await?),
                None => {}
            }
            Ok(())
        };
        let exit = self.execute(step.on, command).await?;
        // Another step may have started a follower.
        let must_succeed = self.clusters[step.on].followers[step.dir].is_none();
        self.judge(exit, must_succeed).map(drop)
    }

    /// Kills an agent with its workers. Its successor starts a little later, or with the next schedule.
    pub(super) async fn kill_agent(&mut self, step: Step) -> Result<()> {
        let Some(agents) = &mut self.clusters[step.on].agents else {
            return Ok(());
        };
        agents.kill_one();
        self.count("done");
        self.wait(Duration::from_secs(step.pick as u64)).await?;
        if step.pick < 4 {
            self.supervise_agent(step.on);
        }
        Ok(())
    }

    /// Starts those of a cluster's agents that do not run.
    pub(super) fn supervise_agent(&mut self, on: usize) -> Process {
        let agents = self.clusters[on].agents.get_or_insert_with(|| Agents::new(on));
        agents.supervise(self.shape.agents, &self.journal);
        agents.root
    }
}

pub async fn find(link: &Link, name: &str) -> Result<Option<Schedule>> {
    Ok(link
        .list()
        .await?
        .0
        .schedules
        .into_iter()
        .find(|schedule| schedule.name == name))
}
