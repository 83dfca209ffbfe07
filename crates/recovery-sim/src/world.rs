//! [`World`]: the clusters and the bucket of one sequence, and what the model knows about them.
//!
//! One task performs the steps and the application's writes in turn. Commands, followers and agents are processes of their own,
//! and run meanwhile.

mod agent;
mod backups;
mod changes;
mod cluster;
mod copies;
mod directory;
mod faults;
mod journal;
mod logs;
mod operator;
mod past;
mod promotions;
mod restores;
mod roles;
mod schedules;
mod standbys;
mod tenants;

use std::time::Duration;

use anyhow::{Context, Result};

use self::backups::Backup;
use self::cluster::Cluster;
use self::directory::Directory;
pub use self::journal::{Counts, Journal};
use self::operator::Turn;
use self::standbys::{Pair, Replication};
use crate::bucket::Bucket;
use crate::network::Network;
use crate::shape::Shape;
use crate::step::{Action, DIRECTORIES, Sequence, Step};

pub struct World {
    shape: Shape,
    network: Network,
    bucket: Bucket,
    journal: Journal,
    /// In the order of their start.
    clusters: Vec<Cluster>,
    /// The index of the cluster that `on=1` selects, once a step has needed it.
    unrelated: Option<usize>,
    directories: [Directory; DIRECTORIES.len()],
    /// All that were finished, in that order.
    backups: Vec<Backup>,
    pair: Option<Pair>,
    replication: Option<Replication>,
    turn: Turn,
}

impl World {
    pub fn new(seed: u64, network: Network, bucket: Bucket, journal: Journal) -> World {
        World {
            shape: Shape::of(seed),
            network,
            bucket,
            journal,
            clusters: Vec::new(),
            unrelated: None,
            directories: DIRECTORIES.map(Directory::new),
            backups: Vec::new(),
            pair: None,
            replication: None,
            turn: Turn::new(Step::plain(Action::Wait)),
        }
    }

    pub async fn run(mut self, sequence: Sequence) -> Result<()> {
        self.journal.note(format_args!("{:?}", self.shape));
        let first = self.add_cluster().await?;
        self.clusters[first].fill().await?;
        for step in sequence.0 {
            let on = self.resolve(step.on).await?;
            self.perform(Step { on, ..step }).await.with_context(|| step.to_string())?;
            self.check().await.with_context(|| format!("after {step}"))?;
        }
        self.finish().await.context("at the end")
    }

    /// Returns the index of the cluster that a drawn step selects.
    async fn resolve(&mut self, on: usize) -> Result<usize> {
        Ok(match (on, self.unrelated) {
            (0, _) => 0,
            (1, Some(unrelated)) => unrelated,
            (1, None) => {
                let added = self.add_cluster().await?;
                *self.unrelated.insert(added)
            }
            _ => self.clusters.iter().rposition(|cluster| cluster.fork.is_some()).unwrap_or(0),
        })
    }

    async fn add_cluster(&mut self) -> Result<usize> {
        let index = self.clusters.len();
        self.clusters.push(Cluster::create(&self.network, index, self.shape).await?);
        Ok(index)
    }

    /// Performs a step, possibly within another. From here on, `step.on` is an index of `clusters`.
    async fn perform(&mut self, step: Step) -> Result<()> {
        self.journal
            .note(format_args!("== {} in cluster {}", Step { on: 0, ..step }, step.on));
        let outer = std::mem::replace(&mut self.turn, Turn::new(step));
        self.count("drawn");
        let outcome = Box::pin(self.act(step)).await;
        self.turn = outer;
        outcome
    }

    async fn act(&mut self, step: Step) -> Result<()> {
        match step.action {
            Action::Upgrade => self.upgrade().await,
            Action::Wait => self.wait(Duration::from_secs(1 + step.pick as u64)).await,
            Action::Split => self.split(step).await,
            Action::Restart => self.restart(step).await,
            Action::Gc => self.collect_garbage(step).await,
            Action::DeleteRange => self.delete_range(step).await,
            Action::Clone | Action::Move => self.copy(step).await,
            Action::Claim => self.claim(step).await,
            Action::Backup | Action::Increment => self.back_up(step).await,
            Action::Stray => self.add_stray_backup(step).await,
            Action::Prune => self.prune(step).await,
            Action::Follow => self.follow(step).await,
            Action::StopFollower | Action::KillFollower => self.stop_follower(step).await,
            Action::Schedule => self.schedule(step).await,
            Action::PauseSchedule | Action::RemoveSchedule => self.stop_schedule(step).await,
            Action::KillAgent => self.kill_agent(step).await,
            Action::Restore | Action::RestoreTs | Action::RestoreClock | Action::RestoreLatest => self.restore(step).await,
            Action::Flashback => self.flash_back(step).await,
            Action::Standby => self.run_standby(step).await,
            Action::StopStandby => self.stop_standby(step).await,
            Action::SwitchOver => self.switch_over(step).await,
            Action::GiveUp => self.give_up_switchover(step).await,
            Action::FailOver => self.fail_over(step).await,
            Action::Advice => self.follow_advice(step).await,
            Action::Tenant | Action::RevokeCertificate => self.change_setting(step).await,
            Action::Outage => self.fail_storage(step).await,
            Action::Damage => self.damage(step).await,
        }
    }

    /// Checks that every primary accepts a write and has the data of its history, and that no needed backup is gone.
    async fn check(&mut self) -> Result<()> {
        self.await_storage().await?;
        for cluster in self.clusters.iter_mut().filter(|cluster| cluster.is_primary()) {
            let checked = cluster.check().await;
            checked.with_context(|| format!("in cluster {}", cluster.index))?;
        }
        self.check_roles().await?;
        self.check_settings().await?;
        self.observe().await?;
        self.check_backups_exist()
    }

    /// Finishes what was abandoned. Then loses all clusters, and restores each directory into a new one.
    async fn finish(&mut self) -> Result<()> {
        for on in 0..self.clusters.len() {
            self.finish_change(on).await?;
        }
        self.finish_standby().await?;
        self.check().await?;
        self.replication = None;
        self.clusters.iter_mut().for_each(Cluster::lose);
        self.observe().await?;
        self.check_catalog().await?;
        self.verify_files().await?;
        let on = self.add_cluster().await?;
        for dir in 0..DIRECTORIES.len() {
            if self.backups.iter().any(|backup| backup.dir == dir) {
                let action = Action::RestoreLatest;
                self.perform(Step {
                    on,
                    dir,
                    ..Step::plain(action)
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Counts an outcome of the current action.
    fn count(&self, outcome: &'static str) {
        self.journal.count(self.turn.step.action, outcome);
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.network.close();
    }
}
