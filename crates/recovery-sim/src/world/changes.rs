//! [`Change`]: a restore or a flashback, from its first attempt until the data that it has left is in the timeline.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use backup::summary::Summary;
use base::{Ts, WallTime, runtime};
use history::timeline::{Consistency, Kind, State, View, Visibility, Window};
use pd::role::Role;
use proto::ferrite_backup::Family;
use recovery::Site;
use storage::ApiVersion;

use super::World;
use super::cluster::{self, KEYS, KINDS, keys, replacement, zones};
use super::operator::{Exit, Turn};
use super::restores::Restore;
use super::trials::TRIAL;
use crate::guarantee::Guarantee;
use crate::step::{Step, ZONES};

/// The requests of a killed command end within this time, and so does a read of keys that are not closed.
const SETTLE_TIME: Duration = Duration::from_millis(200);
/// How far a reported time may be from the truth, and how much each restart of PD adds, because it skips timestamps.
const TIME_MARGINS_MS: (u64, u64) = (500, 3500);

#[derive(Clone)]
pub struct Change {
    /// The keys that it replaces.
    pub keys: &'static str,
    step: Step,
    goal: Goal,
    started: Ts,
    /// What the latest attempt of a restore has set out to restore.
    announced: Rc<RefCell<Option<Summary>>>,
}

#[derive(Clone)]
pub enum Goal {
    Restore(Restore),
    Flashback { to: Ts, is_possible: bool },
}

/// The states of a cluster that a restore or a flashback may return to.
#[derive(Clone, Copy)]
pub struct Origin {
    pub cluster: usize,
    pub ts: Ts,
    /// For a backup, a timestamp after its end.
    pub finished: Option<Ts>,
}

impl Change {
    pub fn is_restore_within(&self, keys: &str) -> bool {
        matches!(self.goal, Goal::Restore(_)) && self.keys.starts_with(keys)
    }

    /// Returns the same change in a copy of its cluster.
    pub fn fork(&self) -> Change {
        Change {
            announced: Rc::new((*self.announced).clone()),
            ..self.clone()
        }
    }
}

impl Origin {
    pub fn at(cluster: usize, ts: Ts) -> Origin {
        Origin {
            cluster,
            ts,
            finished: None,
        }
    }
}

impl World {
    pub(super) async fn flash_back(&mut self, mut step: Step) -> Result<()> {
        if self.shape.api == ApiVersion::V2 && step.keys.is_empty() {
            step.keys = ZONES[0];
        }
        let (to, _) = self.clusters[step.on].past.back(step.pick, Ts(0));
        if self.clusters[step.on]
            .change
            .as_ref()
            .is_some_and(|change| change.is_restore_within(""))
        {
            self.check_refusal(step, Goal::Flashback { to, is_possible: false }).await?;
        }
        self.finish_change(step.on).await?;
        let is_possible = self.clusters[step.on].past.is_unbroken_since(step.keys, to);
        self.change(step, Goal::Flashback { to, is_possible }).await
    }

    /// Starts a change, unless another is unfinished.
    pub(super) async fn change(&mut self, step: Step, goal: Goal) -> Result<()> {
        let (settles, cluster) = (self.expects(Guarantee::Settled), &mut self.clusters[step.on]);
        if cluster.change.is_some() {
            return Ok(());
        } else if !cluster.is_primary() {
            return self.check_refusal(step, goal).await;
        }
        if !settles {
            cluster.quiesce().await?;
        }
        let is_first = !cluster
            .jobs()
            .await?
            .unfinished
            .iter()
            .any(|job| job.kind() == pd::jobs::Kind::Restore);
        let is_trial = matches!(&goal, Goal::Restore(restore) if restore.is_trial);
        cluster.change = Some(Change {
            keys: if is_trial { TRIAL } else { step.keys },
            step,
            goal,
            started: cluster.now().await?,
            announced: Rc::default(),
        });
        self.pursue_change(step.on, is_first).await
    }

    /// Prepares the end of a pause, in which another step may have finished the paused command's change. Returns false if the
    /// model cannot tell what the command may do then.
    pub(super) async fn resume_change(&mut self) -> Result<bool> {
        let Some(own) = self.turn.change.clone() else {
            return Ok(true);
        };
        let cluster = &mut self.clusters[self.turn.step.on];
        if cluster
            .change
            .as_ref()
            .is_some_and(|it| Rc::ptr_eq(&it.announced, &own.announced))
        {
            return Ok(true);
        }
        self.turn.is_overtaken = true;
        if cluster.is_settled() {
            let started = cluster.now().await?;
            cluster.change = Some(Change { started, ..own });
            return Ok(true);
        }
        Ok(cluster.past.closure().is_some_and(|closure| closure.keys.is_empty()))
    }

    /// If another job or a role has closed the keys, runs the command, which must fail.
    async fn check_refusal(&mut self, step: Step, goal: Goal) -> Result<()> {
        for key in keys(step.keys).step_by(3) {
            if self.clusters[step.on].accepts_write(Kind::Txn, key).await? != Some(false) {
                return Ok(());
            }
        }
        let outer = std::mem::replace(
            &mut self.turn,
            Turn::new(Step {
                interruption: None,
                ..step
            }),
        );
        let exit = self.attempt(step.on, self.command_for(step, goal, Rc::default())).await;
        self.turn = outer;
        ensure!(matches!(exit?, Exit::Failed(_)), "the command has replaced closed keys");
        self.count("refused");
        Ok(())
    }

    fn command_for(
        &self,
        step: Step,
        goal: Goal,
        announced: Rc<RefCell<Option<Summary>>>,
    ) -> impl AsyncFnOnce(Site) -> Result<()> + Clone + use<> {
        let (selection, shape) = (self.clusters[step.on].selection(step.keys), self.shape);
        async move |site: Site| {
            let cluster = site.connect().await?;
            match goal {
                Goal::Restore(restore) => restore.run(&cluster, selection, shape, &announced).await?,
                Goal::Flashback { to, .. } => drop(recovery::flashback(&cluster, &selection, to, &|_| {}, &|_| {}).await?),
            }
            Ok(())
        }
    }

    /// Repeats the command that was abandoned in a cluster, if there is one.
    pub(super) async fn finish_change(&mut self, on: usize) -> Result<()> {
        let Some(change) = self.clusters[on].change.as_ref().filter(|_| self.clusters[on].is_primary()) else {
            return Ok(());
        };
        let step = Step {
            on,
            interruption: None,
            ..change.step
        };
        self.journal.note(format_args!("finish {step}"));
        let outer = std::mem::replace(&mut self.turn, Turn::new(step));
        let outcome = Box::pin(self.pursue_change(on, false)).await;
        self.turn = outer;
        outcome.with_context(|| format!("repeat {step}"))
    }

    /// Adds what an interrupted change has completed to the timeline. No backup may ever show the rest.
    pub(super) async fn settle_change(&mut self, on: usize) -> Result<()> {
        let Some(change) = self.clusters[on].change.clone() else {
            return Ok(());
        };
        runtime::sleep(SETTLE_TIME).await;
        let parts = match change.goal {
            Goal::Restore(_) => vec![change.keys],
            // It reopens one region after the other.
            Goal::Flashback { .. } => zones(change.keys).collect(),
        };
        for keys in parts {
            let _incomplete = runtime::timeout(SETTLE_TIME, self.adopt(on, &Change { keys, ..change.clone() })).await;
        }
        Ok(())
    }

    /// Fails unless `found` is a state of `origin`.
    fn check_origin(&self, origin: Origin, kind: Kind, keys: &'static str, found: &State) -> Result<()> {
        let (exact, past) = (
            View::new(kind, keys, Window::at(origin.ts)),
            &self.clusters[origin.cluster].past,
        );
        let loose = match origin.finished {
            Some(finished) if kind == Kind::Raw => View::new(kind, keys, Window::new(origin.ts, finished)),
            _ => exact,
        };
        if self.is_state_of_standby(origin.cluster, loose, found) {
            return Ok(());
        }
        let checked = past.timeline.check(loose, found);
        if past.as_standby.iter().any(|period| period.window.contains(origin.ts)) && self.is_source_restored(origin.cluster, keys)
        {
            let checked =
                checked.map_err(|_| anyhow!("the backup of a standby holds a state that its source never had: {found:?}"));
            return self.require(Guarantee::WholeStandbys, checked);
        }
        checked?;
        if loose.consistency == Consistency::PerKey {
            let checked = past.timeline.check(loose.with(Consistency::Snapshot), found);
            self.require(
                Guarantee::RawSnapshot,
                checked.and_then(|()| past.timeline.check(exact, found)),
            )?;
        }
        Ok(())
    }

    /// Checks the time that a restore from a standby or a fenced cluster has reported for the transactional keys in `found`.
    fn check_source_time(&self, origin: Origin, summary: &Summary, keys: &'static str, found: &State) -> Result<()> {
        // The raw keys of a standby have their own time, and the summary shows the earlier one.
        let mut times = summary.source_times.iter();
        let own = times.find(|old| old.span.as_ref().is_some_and(|span| span.family() == Family::Txn));
        let time = own.map_or(summary.time(), |old| WallTime(old.time_ms).max(summary.time()));
        let margin_ms = TIME_MARGINS_MS.0 + self.restarts * TIME_MARGINS_MS.1;
        let mut closures = self.clusters[origin.cluster].past.closures.iter();
        let Some(closure) = closures.find(|it| it.window.contains(origin.finished.unwrap_or(origin.ts)) && it.keys.is_empty())
        else {
            return Ok(());
        };
        let checked = if closure.role == Role::Fenced {
            let late_ms = time.0.saturating_sub(closure.since.0);
            let checked = (late_ms <= margin_ms).then_some(());
            checked.with_context(|| format!("it reports a time {late_ms} ms after the switchover, where its data ends"))
        } else {
            let has_had = |source: usize| {
                let past = &self.clusters[source].past;
                past.timeline
                    .check(View::new(Kind::Txn, keys, past.window_of(time, margin_ms)), found)
            };
            let checked = self
                .sources(origin.cluster)
                .into_iter()
                .chain([origin.cluster])
                .rev()
                .map(has_had)
                .reduce(Result::or);
            checked
                .unwrap_or(Ok(()))
                .context("the source had other data at the reported time")
        };
        self.require(Guarantee::SourceTime, checked)
    }

    /// `is_first` means that no unfinished restore precedes the command.
    async fn pursue_change(&mut self, on: usize, is_first: bool) -> Result<()> {
        let change = self.clusters[on].change.clone().context("the cluster has a change")?;
        if matches!(change.goal, Goal::Restore(_)) {
            self.clusters[on].past.on_restore_started(change.keys, change.started);
        }
        let command = self.command_for(change.step, change.goal.clone(), change.announced.clone());
        self.turn.change = Some(change.clone());
        let exit = loop {
            let exit = self.attempt(on, command.clone()).await?;
            if self.turn.is_interrupted && !matches!(exit, Exit::Done(())) {
                self.settle_change(on).await?;
            }
            if !self.prepare_repetition(&exit).await? {
                break exit;
            }
        };
        self.turn.change = None;
        if self.turn.is_overtaken {
            // It may have done its work before the pause, or all of it afterwards, or nothing.
            self.judge(exit, false)?;
            self.settle_change(on).await?;
            return self.clusters[on].forget_ended_change().await;
        }
        self.observe().await?;
        self.clusters[on].forget_ended_change().await?;
        let is_unfinished = self.clusters[on].change.is_some();
        if let (Exit::Failed(error), Goal::Restore(_)) = (&exit, &change.goal)
            && is_first
            && !self.turn.is_interrupted
        {
            let checked = (!is_unfinished).then_some(());
            let checked = checked.with_context(|| format!("the restore has changed keys, and then failed: {error:#}"));
            self.require(Guarantee::Refusal, checked)?;
        }
        let must_succeed = match &change.goal {
            Goal::Restore(restore) => {
                // A copy that was taken during the restore shares its hold on the backup, and either may have released it.
                let mut forks = self.clusters.iter().filter_map(|cluster| cluster.fork);
                let is_copied = forks.any(|fork| fork.cluster == change.step.on && fork.ts > change.started);
                // A command that was killed before its first change leaves only its lease.
                let has_begun = self.clusters[on]
                    .jobs()
                    .await?
                    .unfinished
                    .iter()
                    .any(|job| job.kind() == pd::jobs::Kind::Restore);
                let is_bound = is_unfinished && (has_begun || !restore.is_to_latest());
                self.must_restore(restore, change.step.keys, is_bound && !is_copied)
            }
            Goal::Flashback { to, is_possible } => is_unfinished || (*is_possible && self.clusters[on].past.collected <= *to),
        };
        if self.judge(exit, must_succeed)?.is_some() {
            ensure!(!is_unfinished, "the command has succeeded, but its job is unfinished");
            self.adopt(on, &change)
                .await
                .context("the command has succeeded with wrong data")?;
        }
        Ok(())
    }

    /// Checks that the keys have the state that the change returns to, and adds it to the timeline.
    async fn adopt(&mut self, on: usize, change: &Change) -> Result<()> {
        match &change.goal {
            Goal::Flashback { to, .. } => {
                let found = self.clusters[on].read(Kind::Txn, change.keys).await?;
                self.check_origin(Origin::at(on, *to), Kind::Txn, change.keys, &found)?;
                let (cluster, changes) = (&mut self.clusters[on], replacement(change.keys, &found));
                cluster
                    .record("a flashback", Kind::Txn, changes, Visibility::Atomic, change.started)
                    .await
            }
            Goal::Restore(restore) => Box::pin(self.adopt_restore(on, change, restore)).await,
        }
    }

    async fn adopt_restore(&mut self, on: usize, change: &Change, restore: &Restore) -> Result<()> {
        let summary = change.announced.borrow().clone().context("it has announced no plan")?;
        let now = self.clusters[on].now().await?;
        self.clusters[on].past.timeline.add_break(change.keys, Window::up_to(now));
        self.observe().await?;
        let keys = match self.backup_at(&summary.location, summary.snapshot_ts) {
            // Without a selection, a restore has the keys of its backup.
            Some(backup) if change.step.keys.is_empty() => backup.keys,
            _ => change.step.keys,
        };
        let origins = self.origins(on, restore, &summary)?;
        let etcd_value = self.clusters[on].adopt_etcd_key("a restore", change.started).await?;
        // A killed command may have reopened only some regions.
        let (mut found, mut all_read) = (Vec::new(), Ok(()));
        let mut parts = Vec::from_iter(KINDS.into_iter().rev().map(|kind| (kind, keys)));
        while let Some((kind, keys)) = parts.pop() {
            let state = if restore.is_trial {
                self.read_trial(on, kind, keys).await
            } else if KEYS.contains(&keys) {
                self.read_key(on, kind, keys).await
            } else {
                self.clusters[on].read(kind, keys).await
            };
            match state {
                Ok(state) => found.push((kind, keys, state)),
                Err(error) => {
                    parts.extend(zones(keys).filter(|zone| *zone != keys).map(|zone| (kind, zone)));
                    if ZONES.contains(&keys) && !restore.is_trial {
                        parts.extend(cluster::keys(keys).map(|key| (kind, key)));
                    }
                    all_read = Err(error);
                }
            }
        }
        let check = |origin| {
            let mut all = found.iter();
            all.try_for_each(|(kind, keys, state)| self.check_origin(origin, *kind, keys, state))?;
            let mut txn = found.iter().filter(|(kind, ..)| *kind == Kind::Txn);
            txn.try_for_each(|(_, keys, state)| self.check_source_time(origin, &summary, keys, state))
        };
        let checked = origins.iter().copied().rev().map(check).reduce(Result::or);
        checked.unwrap_or_else(|| Err(anyhow!("it is not the data of the directory's owner")))?;
        if !restore.is_trial {
            for (kind, keys, state) in found {
                let (cluster, changes) = (&mut self.clusters[on], replacement(keys, &state));
                cluster
                    .record("a restore", kind, changes, Visibility::Restore, change.started)
                    .await?;
            }
        }
        all_read?;
        let [origin] = origins[..] else { return Ok(()) };
        self.inherit_holders(on, origin.cluster);
        if self.directories[restore.dir].is_damaged {
            return Ok(());
        }
        if keys.is_empty() && !restore.is_trial {
            self.check_restored_etcd_key(origin, etcd_value)?;
        }
        // Only the end of a run restores into a new cluster.
        let is_new = self.is_ending && keys.is_empty();
        if is_new {
            let checked = self.clusters[on]
                .check_guest(self.clusters[origin.cluster].past.guest_at(origin.ts))
                .await;
            self.require(
                origin.finished.map_or(Guarantee::Timeline, |_| Guarantee::AllKeyspaces),
                checked,
            )?;
        }
        let has_all = is_new && self.directories[restore.dir].users.len() == 1 && !restore.is_copy;
        self.check_restored_settings(on, origin, has_all).await
    }
}
