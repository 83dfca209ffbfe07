//! Starts copies of a cluster beside it, and decides which of them owns a directory.

use std::time::Duration;

use anyhow::{Result, ensure};
use recovery::Site;
use recovery::owner::Takeover;
use recovery::schedules::Link;

use super::cluster::{Cluster, site};
use super::past::Point;
use super::{World, schedules};
use crate::step::{Action, DIRECTORIES, Step};

/// No copy is made beyond this. The unrelated cluster and the last one can still follow.
const COPIES_BELOW: usize = 3;
pub const CLUSTERS_MAX: usize = COPIES_BELOW + 2;
/// A follower's report reaches PD within this time.
const REPORT_DELAY: Duration = Duration::from_secs(1);

impl World {
    /// Copies the disks of a running cluster. The copy gets an agent if the original has one.
    pub(super) async fn copy(&mut self, step: Step) -> Result<()> {
        let (index, is_moved) = (self.clusters.len(), step.action == Action::Move);
        let original = &mut self.clusters[step.on];
        if index >= COPIES_BELOW || !original.is_primary() {
            return Ok(());
        }
        let (ts, image) = (original.now().await?, original.servers.image());
        let image = if is_moved { image.moved(index)? } else { image };
        let mut copy = Cluster::start(&self.network, index, self.shape, image, original.past.clone()).await?;
        copy.fork = Some(Point { cluster: step.on, ts });
        copy.change = original.change.as_ref().map(|change| change.fork());
        let has_agent = original.agents.is_some();
        self.clusters.push(copy);
        self.restarts += 1;
        self.journal.note(format_args!("cluster {index} is a copy as of {ts}"));
        self.count("done");
        self.settle_change(index).await?;
        if !has_agent {
            return Ok(());
        }
        let link = Link::connect(&site(index)).await?;
        for (dir, name) in DIRECTORIES.into_iter().enumerate() {
            if schedules::find(&link, name)
                .await?
                .is_some_and(|schedule| !schedule.is_paused)
            {
                ensure!(!is_moved, "a copy at new addresses still runs its original's schedule {name}");
                self.enter(index, dir);
            }
        }
        self.supervise_agent(index);
        Ok(())
    }

    /// Resumes the schedules of a copy at new addresses, although its original may still run them.
    pub(super) async fn resume_moved(&mut self, step: Step) -> Result<()> {
        let link = Link::connect(&site(step.on)).await?;
        for (dir, name) in DIRECTORIES.into_iter().enumerate() {
            if schedules::find(&link, name).await?.is_some() {
                self.enter(step.on, dir);
            }
        }
        link.resume_moved().await?;
        Box::pin(self.schedule(step)).await
    }

    /// After a claim, the directory must serve its new owner, and restore only that cluster's past.
    pub(super) async fn claim(&mut self, step: Step) -> Result<()> {
        let Step { on, dir, .. } = step;
        let is_kin = |user: &usize| self.clusters[*user].pd().cluster_id() == self.clusters[on].pd().cluster_id();
        if self.directories[dir].users.is_empty() || !self.directories[dir].users.iter().all(is_kin) {
            return Ok(());
        }
        self.enter(on, dir);
        let (location, ts) = (self.directories[dir].location(), self.clusters[on].now().await?);
        let command = async move |site: Site| Ok(recovery::owner::claim(&*site.connect().await?, &location).await?);
        let claimants = |world: &World| {
            (
                world.clusters.len(),
                world.directories[dir].claims,
                world.directories[dir].users.len(),
            )
        };
        let before = claimants(self);
        let exit = self.execute(on, command).await?;
        let is_decisive = claimants(self) == before && !self.directories[dir].is_damaged;
        let takeover = self.judge(exit, is_decisive)?;
        self.journal.note(format_args!("the takeover is {takeover:?}"));
        if self.directories[dir].owner == Some(on) {
            return Ok(());
        }
        self.wait(REPORT_DELAY).await?;
        self.observe().await?;
        self.backups
            .iter_mut()
            .for_each(|backup| backup.is_disowned |= backup.dir == dir);
        let directory = &mut self.directories[dir];
        directory.claims += 1;
        (directory.promises, directory.lineage) = Default::default();
        if takeover.is_some() && is_decisive {
            directory.owner = Some(on);
            directory.has_rival = takeover == Some(Takeover::Uncontested) && directory.users.len() > 1;
            directory.lineage.push(Point { cluster: on, ts });
        }
        Ok(())
    }
}
