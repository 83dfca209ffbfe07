//! [`World`]: the clusters and the bucket of one sequence, and what the model knows about them.
//!
//! One task performs the steps and the applications' reads and writes in turn. Commands, followers and agents are processes of
//! their own, and run meanwhile.

mod agent;
mod backups;
mod chain;
mod changes;
mod cluster;
mod copies;
mod directory;
mod dying;
mod etcd;
mod faults;
mod files;
mod guest;
mod holders;
mod journal;
mod logs;
mod operator;
mod past;
mod promotions;
mod readers;
mod rehearsals;
mod restores;
mod roles;
mod schedules;
mod standbys;
mod tenants;
mod trials;

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result};
use base::{ClusterLevel, MonoTime, runtime};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;

use self::backups::Backup;
use self::chain::Chain;
use self::cluster::Cluster;
use self::directory::Directory;
pub use self::journal::{Counts, Journal};
use self::operator::Turn;
use self::readers::Read;
use self::restores::Restore;
use self::standbys::{Pair, Replication};
use crate::bucket::Bucket;
use crate::guarantee::{Guarantee, Guarantees};
use crate::network::Network;
use crate::shape::Shape;
use crate::step::{Action, DIRECTORIES, ON_CHAINED, Sequence, Step};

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
    chain: Option<Chain>,
    /// The reads that were not compared with the history yet.
    reads: Vec<Read>,
    /// The restores from copies of directories, which the end of the run tries.
    copies: Vec<Restore>,
    /// The removal of the guest's keyspace has begun in some cluster.
    is_guest_removed: bool,
    /// A step may have kept a follower from running for a while.
    may_have_stopped_log: bool,
    /// How often a PD has started on existing disks.
    restarts: u64,
    /// All clusters of the sequence are lost, and each restore has a new one.
    is_ending: bool,
    /// The guarantees that the command line has waived, or whose job has started before the upgrade.
    void: Guarantees,
    /// From when on all stores use the newest cluster level.
    upgraded: Option<MonoTime>,
    /// How many outer steps are paused.
    pauses: usize,
    /// The steps that have not begun.
    steps: VecDeque<Step>,
    turn: Turn,
}

impl World {
    pub fn new(seed: u64, waived: Guarantees, network: Network, bucket: Bucket, journal: Journal) -> World {
        let shape = Shape::of(seed);
        bucket.use_short_pages(shape.has_short_pages);
        World {
            shape,
            network,
            bucket,
            journal,
            clusters: Vec::new(),
            unrelated: None,
            directories: DIRECTORIES.map(Directory::new),
            backups: Vec::new(),
            pair: None,
            replication: None,
            chain: None,
            reads: Vec::new(),
            copies: Vec::new(),
            is_guest_removed: false,
            may_have_stopped_log: false,
            restarts: 0,
            is_ending: false,
            void: waived,
            upgraded: (shape.level == ClusterLevel::NEWEST).then_some(MonoTime(0)),
            pauses: 0,
            steps: VecDeque::new(),
            turn: Turn::new(Step::plain(Action::Wait)),
        }
    }

    pub async fn run(mut self, sequence: Sequence) -> Result<()> {
        self.journal.note(format_args!("{:?}", self.shape));
        let first = self.add_cluster().await?;
        self.clusters[first].fill().await?;
        self.clusters[first].put_etcd_key().await?;
        self.steps = sequence.0.into();
        while let Some(step) = self.perform_next().await? {
            self.clusters.iter_mut().for_each(Cluster::on_step_ended);
            Box::pin(self.check()).await.with_context(|| format!("after {step}"))?;
        }
        Box::pin(self.finish()).await.context("at the end")
    }

    async fn perform_next(&mut self) -> Result<Option<Step>> {
        let Some(step) = self.steps.pop_front() else { return Ok(None) };
        let mut on = self.resolve(step.on).await?;
        if !self.clusters[on].servers.is_running() {
            // The step interrupts a failover.
            on = self.pair_mut().target;
        }
        self.perform(Step { on, ..step }).await.with_context(|| step.to_string())?;
        Ok(Some(step))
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
            (ON_CHAINED, _) => self.chain.as_ref().map_or(0, |chain| chain.target),
            _ => self.clusters.iter().rposition(|cluster| cluster.fork.is_some()).unwrap_or(0),
        })
    }

    async fn add_cluster(&mut self) -> Result<usize> {
        let index = self.clusters.len();
        self.clusters
            .push(Box::pin(Cluster::create(&self.network, index, self.shape)).await?);
        Ok(index)
    }

    /// Performs a step, possibly within another. From here on, `step.on` is an index of `clusters`.
    async fn perform(&mut self, step: Step) -> Result<()> {
        self.journal
            .note(format_args!("== {} in cluster {}", Step { on: 0, ..step }, step.on));
        let outer = std::mem::replace(&mut self.turn, Turn::new(step));
        self.count("drawn");
        self.may_have_stopped_log |= step.interruption.is_some() || step.action.may_stop_log();
        if !self.is_upgraded() {
            let has_job = |guarantee: &Guarantee| guarantee.needs_upgrade() && guarantee.has_job(step.action);
            self.void = self.void.iter().chain(Guarantee::all().filter(has_job)).collect();
        }
        let outcome = self.act(step).await;
        self.turn = outer;
        outcome
    }

    /// Each future has its own box, because steps nest and an unoptimized frame would have room for all of them.
    fn act(&mut self, step: Step) -> LocalBoxFuture<'_, Result<()>> {
        match step.action {
            Action::Upgrade => self.upgrade().boxed_local(),
            Action::Wait => self.wait(Duration::from_secs(1 + step.pick as u64)).boxed_local(),
            Action::Split => self.split(step).boxed_local(),
            Action::Restart => self.restart(step).boxed_local(),
            Action::Gc => self.collect_garbage(step).boxed_local(),
            Action::DeleteRange => self.delete_range(step).boxed_local(),
            Action::Write => self.write_in_order(step).boxed_local(),
            Action::Die => self.die(step).boxed_local(),
            Action::Lock => self.pass_lock(step).boxed_local(),
            Action::Clone | Action::Move => self.copy(step).boxed_local(),
            Action::Claim => self.claim(step).boxed_local(),
            Action::Backup | Action::Increment => self.back_up(step).boxed_local(),
            Action::Stray => self.add_stray_backup(step).boxed_local(),
            Action::Prune => self.prune(step).boxed_local(),
            Action::Rehearse => self.rehearse(step).boxed_local(),
            Action::CopyBackups => self.copy_backups(step).boxed_local(),
            Action::Follow => self.follow(step).boxed_local(),
            Action::StopFollower | Action::KillFollower => self.stop_follower(step).boxed_local(),
            Action::Schedule => self.schedule(step).boxed_local(),
            Action::PauseSchedule | Action::RemoveSchedule => self.stop_schedule(step).boxed_local(),
            Action::KillAgent => self.kill_agent(step).boxed_local(),
            Action::Restore | Action::RestoreTs | Action::RestoreClock | Action::RestoreLatest => {
                self.restore(step).boxed_local()
            }
            Action::RestoreTrial => self.restore_trial(step).boxed_local(),
            Action::Flashback => self.flash_back(step).boxed_local(),
            Action::Standby => self.run_standby(step).boxed_local(),
            Action::Chain => self.run_chain().boxed_local(),
            Action::StopStandby if self.is_chained(step.on) => self.stop_chain(step).boxed_local(),
            Action::StopStandby => self.stop_standby(step).boxed_local(),
            Action::SwitchOver => self.switch_over(step).boxed_local(),
            Action::GiveUp => self.give_up_switchover(step).boxed_local(),
            Action::FailOver if self.is_chained(step.on) => self.promote_chained().boxed_local(),
            Action::FailOver => self.fail_over(step).boxed_local(),
            Action::Advice => self.follow_advice(step).boxed_local(),
            Action::Tenant | Action::RevokeCertificate => self.change_setting(step).boxed_local(),
            Action::AddKeyspace => self.add_guest(step).boxed_local(),
            Action::RemoveKeyspace => self.remove_guest(step).boxed_local(),
            Action::Undelete => self.undelete_guest(step).boxed_local(),
            Action::ArchiveBackup => self.archive_backup(step).boxed_local(),
            Action::Outage => self.fail_storage(step).boxed_local(),
            Action::LoseFile | Action::CorruptFile => self.damage_file(step).boxed_local(),
            Action::LoseBackups => self.lose_backups(step).boxed_local(),
            Action::LoseDirectory => self.lose_directory(step).boxed_local(),
            Action::RollBack => self.roll_back(step).boxed_local(),
            Action::CopyFiles => self.copy_files(step).boxed_local(),
        }
    }

    /// Checks that every cluster serves the data of its history, that every primary accepts a write, and that no needed backup is
    /// gone.
    async fn check(&mut self) -> Result<()> {
        self.await_storage().await?;
        for on in 0..self.clusters.len() {
            self.check_cluster(on).await.with_context(|| format!("in cluster {on}"))?;
        }
        self.check_reads(false)?;
        self.check_roles().await?;
        self.check_settings().await?;
        self.observe().await?;
        self.check_backups_exist()
    }

    async fn check_cluster(&mut self, on: usize) -> Result<()> {
        if self.clusters[on].is_primary() {
            self.check_primary(on).await?;
            self.check_holders(on).await?;
        }
        if !self.clusters[on].is_settled() {
            self.survey(on).await?;
        }
        Ok(())
    }

    /// Finishes what was abandoned. Then loses all clusters, and restores each directory and each copy into a new one.
    async fn finish(&mut self) -> Result<()> {
        for on in 0..self.clusters.len() {
            self.finish_change(on).await?;
        }
        self.finish_standby().await?;
        self.finish_chain().await?;
        self.clusters.iter_mut().for_each(Cluster::reveal_locks);
        Box::pin(self.check()).await?;
        self.check_reads(true)?;
        (self.replication, self.chain, self.pair, self.is_ending) = (None, None, None, true);
        self.clusters.iter_mut().for_each(Cluster::lose);
        self.observe().await?;
        self.check_catalog().await?;
        self.verify_files().await?;
        for dir in 0..DIRECTORIES.len() {
            self.check_damage_is_reported(dir).await?;
            if self.backups.iter().any(|backup| backup.dir == dir) {
                let step = Step {
                    on: self.add_cluster().await?,
                    dir,
                    ..Step::plain(Action::RestoreLatest)
                };
                self.perform(step).await?;
                self.check_holders(step.on).await?;
            }
        }
        self.restore_copies().await?;
        self.check_reads(true)
    }

    fn is_upgraded(&self) -> bool {
        self.upgraded.is_some_and(|since| since <= runtime::now())
    }

    /// Returns true if a guarantee must hold now.
    fn expects(&self, guarantee: Guarantee) -> bool {
        !self.void.contains(guarantee) && (self.is_upgraded() || !guarantee.needs_upgrade())
    }

    /// Fails if the check of a guarantee has failed, and the guarantee must hold.
    fn require(&self, guarantee: Guarantee, checked: Result<()>) -> Result<()> {
        if !self.expects(guarantee) {
            return Ok(());
        }
        self.journal.count_check(guarantee);
        checked.context(guarantee)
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
