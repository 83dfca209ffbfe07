//! Creates, resumes and stops backup schedules, and keeps their agents running.

use std::time::Duration;

use anyhow::Result;
use proto::ferrite_agent::{Done, Schedule, Spec, edit};
use recovery::Site;
use recovery::schedules::Link;

use super::cluster::site;
use super::directory::DESTINATION;
use super::{World, agent};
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
        self.enter(on, step.dir);
        let spec = existing.and_then(|schedule| schedule.spec).unwrap_or_else(|| Spec {
            place: DESTINATION.to_owned(),
            every_ms: EVERY.as_millis() as u64,
            is_continuous: step.pick.is_multiple_of(2),
            keep_ms: if step.pick < 6 { KEEP.as_millis() as u64 } else { 0 },
            ..Spec::default()
        });
        if spec.keep_ms > 0 {
            self.directories[step.dir].keep = Some(KEEP);
        }
        let (has_log, goal) = (spec.is_continuous, self.clusters[on].now().await?);
        for edit in [
            edit::Kind::Create(spec),
            edit::Kind::SetPaused(false),
            edit::Kind::RunNow(Done {}),
        ] {
            link.edit(name, edit).await?;
        }
        let agent = self.supervise_agent(on);
        self.turn.aim_at(agent);
        let is_reached = async |world: &mut World| {
            world.supervise_agent(on);
            let mut snapshots = world
                .backups
                .iter()
                .filter(|backup| backup.dir == step.dir)
                .map(|backup| backup.snapshot);
            Ok(snapshots.any(|point| point.cluster == on && point.ts > goal) && (!has_log || world.has_logged(step, goal)))
        };
        self.await_goal(|world| world.must_back_up(step), is_reached).await.map(drop)
    }

    pub(super) async fn stop_schedule(&mut self, step: Step) -> Result<()> {
        if find(&Link::connect(&site(step.on)).await?, DIRECTORIES[step.dir])
            .await?
            .is_none()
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
        self.judge(exit, true).map(drop)
    }

    /// Kills an agent with its workers. Its successor starts a little later, or with the next schedule.
    pub(super) async fn kill_agent(&mut self, step: Step) -> Result<()> {
        if let Some(agent) = &self.clusters[step.on].agent {
            agent.process.kill();
            if step.pick < 4 {
                self.wait(Duration::from_secs(step.pick as u64)).await?;
                self.supervise_agent(step.on);
            }
        }
        Ok(())
    }

    /// Starts a cluster's agent unless it runs.
    pub(super) fn supervise_agent(&mut self, on: usize) -> Process {
        let slot = &mut self.clusters[on].agent;
        slot.take_if(|agent| !agent.process.is_alive());
        slot.get_or_insert_with(|| agent::start(on, self.journal.clone())).process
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
