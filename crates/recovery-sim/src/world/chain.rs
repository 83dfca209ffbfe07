//! [`Chain`]: a standby of the pair's standby. It keeps following that cluster, whatever role the cluster gets later.

use anyhow::{Context, Result};
use base::Ts;
use history::timeline::{Kind, Visibility, Window};
use pd::role::{Entry, Role};
use proto::ferrite_backup::Family;
use recovery::Site;
use recovery::standby::Promotion;

use super::World;
use super::cluster::{KINDS, replacement};
use super::standbys::{Pair, Phase, Replication};
use crate::process::Process;
use crate::step::{Action, ON_CHAINED, Step};

pub struct Chain {
    pub target: usize,
    /// Its source, its target and its phase, which is never that of a switchover.
    link: Pair,
    replication: Option<Replication>,
}

impl World {
    /// Returns true if a cluster is the standby at the end of the chain.
    pub(super) fn is_chained(&self, on: usize) -> bool {
        self.chain
            .as_ref()
            .is_some_and(|it| it.target == on && it.link.phase != Phase::Promoted)
    }

    /// Starts or resumes the chain, and waits until its end has the present state of its source.
    pub(super) async fn run_chain(&mut self) -> Result<()> {
        if self.chain.is_none() {
            if self.pair.is_none() {
                self.prepare_standby(Step::plain(Action::Chain)).await?;
            }
            let Some(pair) = self
                .pair
                .filter(|pair| pair.phase == Phase::Following && pair.keys.is_empty())
            else {
                return Ok(());
            };
            let target = self.add_cluster().await?;
            let link = self.make_standby(pair.target, target, "").await?;
            let replication = None;
            self.chain = Some(Chain {
                target,
                link,
                replication,
            });
        }
        let link = self.chain_mut().link;
        if !link.is_following() {
            return Ok(());
        }
        let goal = match self.pair.filter(|pair| pair.target == link.source && pair.is_following()) {
            Some(_) => self.clusters[link.source].own_point().await?,
            None => self.clusters[link.source].now().await?,
        };
        let process = self.supervise_chain();
        self.turn.aim_at(process);
        let is_reached = async |world: &mut World| {
            world.turn.is_dropped |= !world.chain_mut().link.is_following();
            if !world.turn.is_dropped {
                world.supervise_chain();
            }
            Ok(!world.turn.is_dropped && world.recovery_point(link).await? >= goal.max(Ts(1)))
        };
        let must_succeed = |world: &World| {
            // A standby passes on only the points that it has reached since the chain began.
            let is_fed = world.replication.is_some() || world.pair.is_some_and(|pair| pair.is_scheduled);
            let is_whole = world.clusters.iter().all(|cluster| cluster.change.is_none()) && !world.is_guest_removed;
            let source = &world.clusters[link.source];
            is_whole && (source.is_primary() || (is_fed && source.past.closure().is_some_and(|it| it.role == Role::Standby)))
        };
        if self.await_goal(must_succeed, is_reached).await? {
            self.chain_mut().link.phase = Phase::Following;
            self.clusters[link.target].now().await?;
            self.clusters[link.target].past.begin_closure(Role::Standby, "");
        }
        Ok(())
    }

    pub(super) async fn stop_chain(&mut self, step: Step) -> Result<()> {
        let chain = self.chain_mut();
        let (replication, is_following) = (chain.replication.take(), chain.link.phase == Phase::Following);
        self.stop_replication(replication, is_following && step.pick.is_multiple_of(2))
            .await
    }

    /// Promotes the end of the chain by force. It must hold a state that its source had at its recovery point.
    pub(super) async fn promote_chained(&mut self) -> Result<()> {
        let link = self.chain_mut().link;
        if link.is_following() && self.recovery_point(link).await? == Ts(0) {
            return Ok(());
        }
        self.end_closure(link.target).await?;
        let chain = self.chain_mut();
        (chain.link.phase, chain.replication) = (Phase::Promoting, None);
        let notify = self.notices();
        let command = async move |target: Site| {
            let (target, notify) = (&target, &notify);
            Ok(Promotion {
                target,
                ids: &[],
                notify,
            }
            .run()
            .await?)
        };
        let exit = self.execute(link.target, command).await?;
        self.turn.is_overtaken |= !self.is_chained(link.target);
        if self.judge(exit, true)?.is_none() || !self.is_chained(link.target) {
            return Ok(());
        }
        let jobs = self.clusters[link.target].jobs().await?;
        let mut promotions = jobs.succeeded.iter().filter_map(Entry::of);
        let promoted = promotions.find(|entry| entry.span.family() == Family::Txn);
        let state = promoted.context("the keys were not promoted")?.state;
        for kind in KINDS {
            let found = self.clusters[link.target].read(kind, "").await?;
            if kind == Kind::Txn {
                let window = Window::at(Ts(state.source_ts));
                self.check_promoted(link, kind, window, &state.incomplete_keyspaces, &found)?;
            }
            let (cluster, changes) = (&mut self.clusters[link.target], replacement("", &found));
            cluster
                .record("a standby", kind, changes, Visibility::Restore, link.since)
                .await?;
        }
        self.chain_mut().link.phase = Phase::Promoted;
        self.make_primary(link).await
    }

    /// Lets the chain catch up and promotes it, which puts its data to the test.
    pub(super) async fn finish_chain(&mut self) -> Result<()> {
        if self.chain.is_some() {
            self.steps.extend([Action::Chain, Action::FailOver].map(|action| Step {
                on: ON_CHAINED,
                ..Step::plain(action)
            }));
            while self.chain.as_ref().is_some_and(|chain| self.is_chained(chain.target)) && self.perform_next().await?.is_some() {
            }
        }
        Ok(())
    }

    pub(super) fn is_chain_promoting(&self) -> bool {
        self.chain.as_ref().is_some_and(|chain| chain.link.phase == Phase::Promoting)
    }

    fn supervise_chain(&mut self) -> Process {
        let running = self.chain_mut().replication.take().filter(|it| it.program.process.is_alive());
        let link = self.chain_mut().link;
        let replication = running.unwrap_or_else(|| self.start_replication(link));
        self.chain_mut().replication.insert(replication).program.process
    }

    fn chain_mut(&mut self) -> &mut Chain {
        self.chain.as_mut().expect("a chain was started")
    }
}
