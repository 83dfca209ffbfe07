//! [`Pair`]: a primary and its standby. Starts and stops the follower, in either direction.
//!
//! ```text
//! Starting -> Following -> Switching -> Switched -> Starting, with the clusters exchanged
//!                     \        |
//!                      -> Promoting -> Promoted -> the same, and the old primary loses its later writes
//! ```

use std::collections::BTreeSet;
use std::rc::Rc;

use anyhow::{Context, Result, bail, ensure};
use base::log::chain;
use base::{Ts, runtime};
use client::{Api, KeyRange, ScanOptions};
use futures::TryStreamExt as _;
use history::timeline::{Kind, State, View, Window};
use pd::role::{Role, Roles};
use proto::ferrite_agent::Spec;
use recovery::follower::{RESTART_PAUSE, Stop};
use recovery::schedules::Link;
use recovery::standby::{FollowOptions, Follower, Scope};
use recovery::transfer::{self, Keys, Notice};
use recovery::{Site, lease};

use super::World;
use super::cluster::{KINDS, overlap, site, zones};
use super::operator::{Exit, TIMEOUT};
use crate::process::{Process, Program};
use crate::servers::TIMINGS;
use crate::step::{Step, ZONES};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Starting,
    /// The standby has caught up once.
    Following,
    Switching,
    Switched,
    Promoting,
    Promoted,
}

#[derive(Clone, Copy)]
pub struct Pair {
    pub source: usize,
    pub target: usize,
    /// Empty for the whole cluster. A standby of one zone has only its transactional keys.
    pub keys: &'static str,
    pub phase: Phase,
    /// No key may accept writes in both clusters. Only a failover ends that.
    pub is_exclusive: bool,
    /// The target's timestamp before it became a standby.
    pub since: Ts,
    /// The target's agent runs the follower.
    pub is_scheduled: bool,
    /// The target had data of its own.
    pub overwrites: bool,
    /// The target has removed a keyspace that the source has.
    pub has_conflict: bool,
}

/// `standby follow`, under a supervisor that restarts it after a failure.
pub struct Replication {
    pub program: Program<()>,
    stop: Rc<Stop>,
}

impl Pair {
    pub fn kinds(&self) -> &'static [Kind] {
        if self.keys.is_empty() { &KINDS } else { &[Kind::Txn] }
    }

    pub fn is_following(&self) -> bool {
        matches!(self.phase, Phase::Starting | Phase::Following)
    }
}

impl World {
    /// Creates or resumes the standby, and waits until it has caught up. After a promotion, the old primary becomes the standby.
    pub(super) async fn run_standby(&mut self, step: Step) -> Result<()> {
        if self.is_chained(step.on) {
            return self.run_chain().await;
        }
        match self.pair {
            None => {
                let unrelated = self.resolve(1).await?;
                // A cluster cannot follow its own copy.
                let id = |cluster: usize| self.clusters[cluster].pd().cluster_id();
                let target = if id(step.on) == id(unrelated) { 0 } else { unrelated };
                self.begin_pair(step.on, target, step.keys).await?;
            }
            Some(old) if matches!(old.phase, Phase::Switched | Phase::Promoted) => {
                self.count("reversed");
                self.begin_pair(old.target, old.source, old.keys).await?;
            }
            Some(pair) if pair.is_following() => {}
            Some(_) => return Ok(()),
        }
        let Some(pair) = self.pair.filter(Pair::is_following) else {
            return Ok(());
        };
        if step.pick % 2 == 1
            && pair.keys.is_empty()
            && (!pair.overwrites || pair.phase == Phase::Following || self.is_upgraded())
        {
            (self.pair_mut().is_scheduled, self.replication) = (true, None);
        }
        if step.pick % 4 == 3 {
            self.await_division().await?;
        }
        let goal = self.clusters[pair.source].now().await?;
        let process = self.supervise_standby().await?;
        self.turn.aim_at(process);
        let is_reached = async |world: &mut World| {
            // Another step may have promoted it.
            if !world.pair.is_some_and(|now| now.since == pair.since && now.is_following()) {
                world.turn.is_dropped = true;
                return Ok(false);
            }
            world.supervise_standby().await?;
            Ok(world.recovery_point(pair).await? >= goal)
        };
        let must_succeed = |world: &World| world.clusters[pair.source].is_settled() && !pair.has_conflict;
        if self.await_goal(must_succeed, is_reached).await? {
            self.clusters[pair.target].now().await?;
            self.clusters[pair.target].past.begin_closure(Role::Standby, pair.keys);
            let pair = self.pair_mut();
            (pair.phase, pair.is_exclusive) = (Phase::Following, true);
            if step.pick == 6 && pair.keys.is_empty() {
                self.swap_clusters().await?;
            }
        }
        Ok(())
    }

    /// Tells the primary to follow its own standby, as an operator who has swapped the profiles.
    async fn swap_clusters(&mut self) -> Result<()> {
        let (pair, notify) = (*self.pair_mut(), self.notices());
        let command = async move |primary: Site| {
            let follower = Follower {
                source: &site(pair.target),
                target: &primary,
                options: &FollowOptions::default(),
                stop: &Stop::default(),
                notify: &notify,
            };
            Ok(follower.run().await.map(drop)?)
        };
        match self.attempt(pair.source, command).await? {
            Exit::Done(()) => bail!("the primary has followed its own standby"),
            Exit::Failed(error) => ensure!(
                !matches!(
                    error.downcast_ref().map(transfer::Error::root),
                    Some(transfer::Error::WouldOverwrite { .. })
                ),
                "the command advises overwriting the primary with its own standby"
            ),
            Exit::Killed => {}
        }
        self.count("swapped");
        Ok(())
    }

    /// Kills the follower, or lets it catch up and exit.
    pub(super) async fn stop_standby(&mut self, step: Step) -> Result<()> {
        if self.pair.is_none() {
            self.prepare_standby(Step { pick: 0, ..step }).await?;
        }
        let is_following = self.pair.is_some_and(|pair| pair.phase == Phase::Following);
        let replication = self.replication.take();
        self.stop_replication(replication, is_following && step.pick.is_multiple_of(2))
            .await
    }

    pub(super) async fn stop_replication(&mut self, replication: Option<Replication>, is_orderly: bool) -> Result<()> {
        let Some(mut replication) = replication else { return Ok(()) };
        if !is_orderly || !replication.program.process.is_alive() {
            self.count("killed");
            return Ok(());
        }
        self.turn.aim_at(replication.program.process);
        replication.stop.request();
        self.drive(TIMEOUT, replication.program.exit())
            .await?
            .context("the follower does not stop")?;
        self.count("done");
        Ok(())
    }

    /// Starts the follower or its agent unless it runs.
    pub(super) async fn supervise_standby(&mut self) -> Result<Process> {
        let pair = *self.pair_mut();
        if pair.is_scheduled {
            if pair.is_following() {
                let link = Link::connect(&site(pair.target)).await?;
                // The consent ends with the first copy.
                let is_new = super::schedules::find(&link, "standby").await?.is_none();
                let may_overwrite = is_new && pair.overwrites && pair.phase == Phase::Starting;
                let spec = Spec {
                    may_overwrite,
                    ..Spec::standby_of(&pair.source.to_string())
                };
                link.start_standby("standby", spec).await?;
            }
            return Ok(self.supervise_agent(pair.target));
        }
        let running = self.replication.take().filter(|it| it.program.process.is_alive());
        let replication = running.unwrap_or_else(|| self.start_replication(pair));
        Ok(self.replication.insert(replication).program.process)
    }

    /// Returns the source's timestamp that all keys of the standby have reached, or zero.
    pub(super) async fn recovery_point(&self, pair: Pair) -> Result<Ts> {
        let roles = Roles::of(&self.clusters[pair.target].jobs().await?);
        let standbys = roles.entries().iter().filter(|entry| entry.role == Role::Standby);
        let mut points = Vec::from_iter(standbys.map(|entry| Ts(entry.state.source_ts)));
        points.resize(pair.kinds().len(), Ts(0));
        Ok(points.into_iter().min().unwrap_or_default())
    }

    /// Returns true if a cluster was a standby in the view's window, and its recovery point may have held `found`.
    pub(super) fn is_state_of_standby(&self, cluster: usize, view: View, found: &State) -> bool {
        let has_had = |cluster: usize, keys: &'static str| {
            let mut found = found.clone();
            found.retain(|key, _| key.starts_with(keys));
            let view = View::new(view.kind, keys, Window::up_to(Ts::MAX));
            self.clusters[cluster].past.timeline.check(view, &found).is_ok()
        };
        let source_has_had = |keys| self.sources(cluster).into_iter().any(|source| has_had(source, keys));
        let periods = self.clusters[cluster].past.as_standby.iter();
        let mut periods = periods.filter(|period| period.window.overlaps(view.window));
        periods.any(|period| match (view.kind, period.keys) {
            // Raw keys are read as they are, also during the first copy.
            (Kind::Raw, keys) => keys.is_empty(),
            (Kind::Txn, keys) if view.prefix.starts_with(keys) => source_has_had(view.prefix),
            (Kind::Txn, keys) => {
                let has_zone = |zone| {
                    if zone == keys {
                        source_has_had(zone)
                    } else {
                        has_had(cluster, zone)
                    }
                };
                view.prefix.is_empty() && ZONES.into_iter().all(has_zone)
            }
        })
    }

    /// Returns the clusters that a cluster follows or has last followed: its source, and that one's if it is at the end of the
    /// chain.
    pub(super) fn sources(&self, cluster: usize) -> BTreeSet<usize> {
        let of = |cluster: usize| self.clusters[cluster].past.as_standby.iter().map(|period| period.source);
        let indirect = of(cluster).flat_map(of).filter(|source| *source != cluster);
        of(cluster).chain(indirect).collect()
    }

    /// Returns true if a restore has begun on these keys in a cluster that `cluster` follows.
    pub(super) fn is_source_restored(&self, cluster: usize, keys: &str) -> bool {
        let restored = |source: usize| &self.clusters[source].past.restored;
        self.sources(cluster)
            .into_iter()
            .flat_map(restored)
            .any(|restored| overlap(restored, keys))
    }

    pub(super) fn pair_mut(&mut self) -> &mut Pair {
        self.pair.as_mut().expect("a standby was started")
    }

    /// Returns a function that adds a job's notices to the journal.
    pub(super) fn notices(&self) -> impl Fn(Notice) + Clone + use<> {
        let journal = self.journal.clone();
        move |notice| journal.note(format_args!("standby: {notice}"))
    }

    /// Gives several agents the time to divide the standby, so that the following faults meet its helpers.
    async fn await_division(&mut self) -> Result<()> {
        let (pair, deadline) = (*self.pair_mut(), runtime::now() + 2 * TIMINGS.job_lease);
        while pair.is_scheduled && self.shape.agents > 1 && runtime::now() < deadline {
            self.supervise_standby().await?;
            let roles = Roles::of(&self.clusters[pair.target].jobs().await?);
            if roles.entries().iter().any(|entry| entry.state.is_divided) {
                self.count("divided");
                break;
            }
            self.wait(TIMINGS.job_renewal).await?;
        }
        Ok(())
    }

    /// Does nothing if the target has a restore that cannot finish.
    async fn begin_pair(&mut self, source: usize, target: usize, keys: &'static str) -> Result<()> {
        self.replication = None;
        self.finish_change(target).await?;
        if self.clusters[target].change.is_some() {
            return Ok(());
        }
        let is_exclusive = self.pair.is_some_and(|old| old.phase == Phase::Switched);
        let mut overwrites = false;
        if !is_exclusive {
            overwrites = self.has_data(target, keys).await?;
            // The record of an earlier promotion protects the keys, until the operator removes it.
            let connections = site(target).connect().await?;
            for job in lease::list(&connections).await?.succeeded {
                if job.kind() == pd::jobs::Kind::Promotion {
                    ensure!(recovery::forget(&connections, &job).await?, "job {} still runs", job.id);
                }
            }
        }
        self.pair = Some(Pair {
            is_exclusive,
            overwrites,
            ..self.make_standby(source, target, keys).await?
        });
        Ok(())
    }

    /// Gives an empty cluster the role of a standby.
    pub(super) async fn make_standby(&mut self, source: usize, target: usize, keys: &'static str) -> Result<Pair> {
        let has_conflict = keys.is_empty() && self.has_guest_conflict(source, target).await?;
        let cluster = &mut self.clusters[target];
        let since = cluster.now().await?;
        (cluster.role, cluster.role_keys) = (Role::Standby, keys);
        cluster.past.on_standby_started(source, keys, since);
        Ok(Pair {
            source,
            target,
            keys,
            phase: Phase::Starting,
            is_exclusive: false,
            since,
            is_scheduled: false,
            overwrites: false,
            has_conflict,
        })
    }

    /// Returns true if a cluster may have keys, also some that its timeline lacks.
    async fn has_data(&mut self, on: usize, keys: &str) -> Result<bool> {
        let cluster = &mut self.clusters[on];
        let mut has_data = !cluster.past.restored.is_empty() || !cluster.past.guest.is_empty() || cluster.role != Role::Primary;
        // A failover during a switchover leaves the old primary fenced.
        if !has_data {
            let now = cluster.now().await?;
            for zone in zones(keys) {
                let ((txn, raw), range) = (cluster.clients(zone), KeyRange::prefix(zone));
                has_data |= txn
                    .snapshot(now)
                    .scan(range.clone(), ScanOptions::default())
                    .try_next()
                    .await?
                    .is_some();
                has_data |= raw.scan(range, ScanOptions::default()).try_next().await?.is_some();
            }
        }
        Ok(has_data)
    }

    pub(super) fn start_replication(&self, pair: Pair) -> Replication {
        let selection = self.clusters[pair.source].selection(pair.keys);
        let [source, target] = [pair.source, pair.target].map(|cluster| -> Site {
            let mut site = site(cluster);
            site.options.api = selection.keyspace.clone().map_or(Api::V1, Api::V2);
            site
        });
        let keys = Keys {
            is_txn: true,
            range: selection.range,
        };
        let options = FollowOptions {
            scope: if pair.keys.is_empty() { Scope::All } else { Scope::Keys(keys) },
            overwrite: pair.overwrites,
            allow_empty: true,
            ..FollowOptions::default()
        };
        let (stop, journal, notify) = (Rc::new(Stop::default()), self.journal.clone(), self.notices());
        let signal = stop.clone();
        let program = Process::new(pair.target).start(Box::pin(async move {
            while !signal.is_requested() {
                // A failure also requests the stop, so each run has its own.
                let (source, target, options, stop) = (&source, &target, &options, &Stop::default());
                let follower = Follower {
                    source,
                    target,
                    options,
                    stop,
                    notify: &notify,
                };
                let forward = async {
                    signal.requested().await;
                    stop.request();
                    std::future::pending().await
                };
                let outcome = tokio::select! {
                    biased;
                    never = forward => never,
                    outcome = follower.run() => outcome,
                };
                let Err(error) = outcome else { return };
                journal.note(format_args!("standby: error: {}", chain(&error)));
                if matches!(error.root(), transfer::Error::Promoted { .. }) {
                    return;
                }
                runtime::sleep(RESTART_PAUSE).await;
            }
        }));
        Replication { program, stop }
    }
}
