//! [`Change`]: a restore or a flashback, from its first attempt until the data that it has left is in the timeline.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use backup::summary::Summary;
use base::{Ts, runtime};
use history::timeline::{Kind, State, View, Visibility, Window};
use proto::jobs::RESTORE;
use recovery::Site;
use storage::ApiVersion;

use super::World;
use super::cluster::{KINDS, replacement, zones};
use super::operator::{Exit, Turn};
use super::restores::Restore;
use crate::step::{Step, ZONES};

/// The requests of a killed command end within this time, and so does a read of keys that are not closed.
const SETTLE_TIME: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub struct Change {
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
    pub txn: Window,
    pub raw: Window,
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
            txn: Window::at(ts),
            raw: Window::at(ts),
        }
    }
}

impl World {
    pub(super) async fn flash_back(&mut self, mut step: Step) -> Result<()> {
        if self.shape.api == ApiVersion::V2 && step.keys.is_empty() {
            step.keys = ZONES[0];
        }
        self.finish_change(step.on).await?;
        let past = &self.clusters[step.on].past;
        let (to, _) = past.back(step.pick, Ts(0));
        let is_possible = past.is_unbroken_since(step.keys, to);
        self.change(step, Goal::Flashback { to, is_possible }).await
    }

    /// Starts a change, unless another is unfinished.
    pub(super) async fn change(&mut self, step: Step, goal: Goal) -> Result<()> {
        let cluster = &mut self.clusters[step.on];
        if !cluster.is_settled() {
            return Ok(());
        }
        cluster.quiesce().await;
        cluster.change = Some(Change {
            keys: step.keys,
            step,
            goal,
            started: cluster.now().await?,
            announced: Rc::default(),
        });
        self.pursue_change(step.on).await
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
        let outcome = Box::pin(self.pursue_change(on)).await;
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
    pub(super) fn check_origin(&self, origin: Origin, kind: Kind, keys: &'static str, found: &State) -> Result<()> {
        let window = if kind == Kind::Txn { origin.txn } else { origin.raw };
        let view = View::new(kind, keys, window);
        if self.is_state_of_standby(origin.cluster, view, found) {
            return Ok(());
        }
        self.clusters[origin.cluster].past.timeline.check(view, found)
    }

    async fn pursue_change(&mut self, on: usize) -> Result<()> {
        let change = self.clusters[on].change.clone().context("the cluster has a change")?;
        let (goal, announced) = (change.goal.clone(), change.announced.clone());
        let selection = self.clusters[on].selection(change.keys);
        let command = async move |site: Site| {
            let cluster = site.connect().await?;
            match goal {
                Goal::Restore(restore) => restore.run(&cluster, selection, &announced).await?,
                Goal::Flashback { to, .. } => drop(recovery::flashback(&cluster, &selection, to, &|_| {}, &|_| {}).await?),
            }
            Ok(())
        };
        let exit = loop {
            let exit = self.attempt(on, command.clone()).await?;
            if self.turn.is_interrupted && !matches!(exit, Exit::Done(())) {
                self.settle_change(on).await?;
            }
            if !self.prepare_repetition(&exit).await? {
                break exit;
            }
        };
        self.observe().await?;
        self.clusters[on].forget_ended_change().await?;
        let is_unfinished = self.clusters[on].change.is_some();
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
                    .any(|job| job.kind == RESTORE);
                let is_bound = is_unfinished && (has_begun || !restore.is_to_latest());
                self.must_restore(restore, change.keys, is_bound && !is_copied)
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
        let mut keys = change.keys;
        let (author, kinds, visibility, origins) = match &change.goal {
            Goal::Flashback { to, .. } => ("a flashback", &KINDS[..1], Visibility::Atomic, vec![Origin::at(on, *to)]),
            Goal::Restore(restore) => {
                let summary = change.announced.borrow().clone().context("it has announced no plan")?;
                let now = self.clusters[on].now().await?;
                self.clusters[on].past.timeline.add_break(keys, Window::up_to(now));
                self.observe().await?;
                // Without a selection, a restore has the keys of its backup.
                if let Some(backup) = self
                    .backup_at(&summary.location, summary.snapshot_ts)
                    .filter(|_| keys.is_empty())
                {
                    keys = backup.keys;
                }
                (
                    "a restore",
                    &KINDS[..],
                    Visibility::Restore,
                    self.origins(on, restore, &summary)?,
                )
            }
        };
        let mut found = Vec::new();
        for &kind in kinds {
            found.push((kind, self.clusters[on].read(kind, keys).await?));
        }
        let check = |origin| {
            found
                .iter()
                .try_for_each(|(kind, state)| self.check_origin(origin, *kind, keys, state))
        };
        let checked = origins.iter().copied().rev().map(check).reduce(Result::or);
        checked.unwrap_or_else(|| Err(anyhow!("it is not the data of the directory's owner")))?;
        for (kind, state) in found {
            let changes = replacement(keys, &state);
            self.clusters[on]
                .record(author, kind, changes, visibility, change.started)
                .await?;
        }
        if let Goal::Restore(restore) = &change.goal {
            self.check_restored_settings(on, restore.dir, keys, &origins).await?;
        }
        Ok(())
    }
}
