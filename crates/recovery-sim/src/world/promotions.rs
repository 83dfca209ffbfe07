//! Switches over and fails over, and checks what the new primary holds.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::Ts;
use history::timeline::{Kind, State, View, Visibility, Window};
use pd::jobs::Job;
use pd::role::{Entry, Role};
use proto::ferrite_backup::Family;
use recovery::follower::DRAIN_TIMEOUT;
use recovery::standby::{Promotion, Switched, Switchover};
use recovery::{Site, lease, transfer};

use super::World;
use super::cluster::{replacement, site, zone_index, zones};
use super::operator::Exit;
use super::standbys::{Pair, Phase};
use crate::guarantee::Guarantee;
use crate::process::{Trapped, below};
use crate::servers::{Servers, TIMINGS};
use crate::step::{Action, Fault, Interruption, Step};

/// The default of `--wait`.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// A follower is frozen at one of its next messages, which it sends within this time.
const FREEZE_WITHIN: (usize, Duration) = (40, Duration::from_secs(3));
/// A switchover changes the clusters with about these of its messages.
const SWITCHING_MESSAGES: std::ops::Range<usize> = 100..450;

impl World {
    /// Starts a standby if there is none. After a promotion, it either repeats the command or switches back.
    pub(super) async fn switch_over(&mut self, step: Step) -> Result<()> {
        if let Some(pair) = self.pair {
            self.finish_change(pair.source).await?;
        }
        if self.pair.is_none_or(|pair| pair.phase == Phase::Starting || step.pick >= 4) {
            self.prepare_standby(step).await?;
        }
        let Some(pair) = self
            .pair
            .filter(|pair| !matches!(pair.phase, Phase::Starting | Phase::Promoting))
        else {
            return Ok(());
        };
        let is_due = matches!(pair.phase, Phase::Following | Phase::Switching);
        if is_due {
            self.finish_change(pair.source).await?;
            // A restore whose files or keyspaces are gone may never finish, and a switchover refuses to start until it has.
            let is_lost = self.is_guest_removed || self.directories.iter().any(|directory| directory.is_damaged);
            if self.clusters[pair.source].change.is_some() && is_lost {
                return Ok(());
            }
            self.supervise_standby().await?;
            self.pair_mut().phase = Phase::Switching;
            let source = &mut self.clusters[pair.source];
            (source.role, source.role_keys) = (Role::Fenced, pair.keys);
            source.past.fenced_until = Ts::MAX;
            self.end_closure(pair.target).await?;
        }
        let notify = self.notices();
        let command = async move |target: Site| {
            let switchover = Switchover {
                allow_partial: true,
                source: &site(pair.source),
                target: &target,
                ids: &[],
                wait: CATCH_UP_TIMEOUT,
                notify: &notify,
            };
            Ok(switchover.run().await?)
        };
        let exit = loop {
            let exit = self.attempt(pair.target, command.clone()).await?;
            if !self.prepare_repetition(&exit).await? {
                break exit;
            }
            // A step within this one may have stopped the follower, which the error tells the operator to check.
            if is_due {
                self.supervise_standby().await?;
            }
        };
        let Some(switched) = self.judge(exit, true)?.filter(|_| !self.turn.is_overtaken) else {
            return Ok(());
        };
        let is_done = matches!(switched, Switched::Done(_) | Switched::AlreadyDone(_));
        ensure!(is_done || pair.phase == Phase::Promoted, "the command has found no standby");
        self.check_switchover_ended(pair).await?;
        if is_due {
            self.clusters[pair.source].now().await?;
            self.clusters[pair.source].past.begin_closure(Role::Fenced, pair.keys);
            self.adopt_promotion(Phase::Switched).await?;
        }
        Ok(())
    }

    /// Prepares the end of a pause, in which another step may have changed the pair from what it was `before`. Returns false if
    /// an operator would have killed the paused command first, because it could undo that step.
    pub(super) fn resume_promotion(&mut self, before: Option<Pair>) -> bool {
        let state = |pair: Option<Pair>| pair.map(|pair| (pair.target, pair.since, pair.phase));
        let is_of_pair = self.turn.step.action.is_of_standby() && !self.is_chained(self.turn.step.on);
        let (Some(before), Some(now)) = (before, self.pair) else {
            return true;
        };
        if !is_of_pair || state(Some(before)) == state(Some(now)) {
            return true;
        }
        self.turn.is_overtaken = true;
        now.target != before.target || matches!(now.phase, Phase::Switched | Phase::Promoted)
    }

    /// From now on, the keys of a standby may open.
    pub(super) async fn end_closure(&mut self, on: usize) -> Result<()> {
        let now = self.clusters[on].now().await?;
        self.clusters[on].past.end_closure(now);
        Ok(())
    }

    /// Gives up an interrupted switchover as the manual says: removes its jobs, unless the target shows a promotion.
    pub(super) async fn give_up_switchover(&mut self, step: Step) -> Result<()> {
        self.maybe_abandon_switchover(step).await?;
        let Some(pair) = self.pair.filter(|pair| pair.phase == Phase::Switching) else {
            return Ok(());
        };
        self.wait(TIMINGS.job_wait).await?;
        let jobs = self.clusters[pair.target].jobs().await?;
        if jobs
            .unfinished
            .iter()
            .chain(&jobs.succeeded)
            .any(|job| job.kind() == pd::jobs::Kind::Promotion)
        {
            return Ok(());
        }
        for on in [pair.source, pair.target] {
            let cluster = site(on).connect().await?;
            let is_of_switchover = |job: &&Job| job.kind() == pd::jobs::Kind::Switchover || Role::of(job) == Role::Fenced;
            for job in lease::list(&cluster).await?.unfinished.iter().filter(is_of_switchover) {
                ensure!(recovery::forget(&cluster, job).await?, "job {} still runs", job.id);
            }
        }
        (self.pair_mut().phase, self.clusters[pair.source].role) = (Phase::Following, Role::Primary);
        self.clusters[pair.source].past.fenced_until = self.clusters[pair.source].now().await?;
        self.count("done");
        self.check_switchover_ended(pair).await
    }

    /// Promotes the standby, by force or while its source is down. The source returns afterwards, and so may a frozen follower.
    pub(super) async fn fail_over(&mut self, step: Step) -> Result<()> {
        if matches!(step.pick, 4 | 5) {
            self.maybe_abandon_switchover(step).await?;
        }
        if self
            .pair
            .is_none_or(|pair| matches!(pair.phase, Phase::Switched | Phase::Promoted))
        {
            self.prepare_standby(step).await?;
        }
        let Some(pair) = self
            .pair
            .filter(|pair| !matches!(pair.phase, Phase::Switched | Phase::Promoted))
        else {
            return Ok(());
        };
        let is_forced = step.pick >= 6;
        if pair.is_following() && self.recovery_point(pair).await? == Ts(0) {
            return Ok(());
        }
        if pair.phase == Phase::Following {
            self.check_promotion_is_refused(pair).await?;
        }
        let frozen = if matches!(step.pick % 4, 0 | 3) {
            self.freeze_follower(pair).await?
        } else {
            None
        };
        self.replication.take_if(|_| frozen.is_none());
        let kills = !is_forced && self.clusters[pair.source].servers.is_running();
        if kills {
            self.clusters[pair.source].servers.kill();
        }
        self.turn.step.on = pair.target;
        self.pair_mut().is_exclusive = false;
        let level = self.shape.level;
        self.promote(is_forced).await?;
        if kills {
            self.restarts += 1;
            let image = self.clusters[pair.source].servers.image();
            let servers = Servers::start(&self.network, pair.source, image).await?;
            if self.shape.level > level {
                servers.raise_level(self.shape.level).await?;
            }
            self.clusters[pair.source].servers = servers;
        }
        Ok(())
    }

    pub(super) async fn promote(&mut self, is_forced: bool) -> Result<()> {
        let was_interrupted = std::mem::replace(&mut self.pair_mut().phase, Phase::Promoting) == Phase::Promoting;
        let (on, notify) = (self.pair_mut().target, self.notices());
        self.end_closure(on).await?;
        let command = async move |target: Site| {
            let promotion = Promotion {
                target: &target,
                ids: &[],
                notify: &notify,
            };
            if !is_forced {
                promotion.check_source().await?;
            }
            Ok(promotion.run().await?)
        };
        let mut exit = self.execute(on, command.clone()).await?;
        if let Exit::Failed(error) = &exit
            && matches!(error.downcast_ref(), Some(transfer::Error::StillFollowing { .. }))
            && was_interrupted
            && !self.turn.is_overtaken
        {
            // A frozen worker has resumed since its schedule was removed, and tries to catch up before it exits.
            self.wait(DRAIN_TIMEOUT).await?;
            exit = self.execute(on, command).await?;
        }
        if self.judge(exit, true)?.is_some() && !self.turn.is_overtaken {
            self.adopt_promotion(Phase::Promoted).await?;
        }
        Ok(())
    }

    /// Ends the standby, which puts its data to the test.
    pub(super) async fn finish_standby(&mut self) -> Result<()> {
        match self.pair.map(|pair| pair.phase) {
            None | Some(Phase::Switched | Phase::Promoted) => Ok(()),
            Some(Phase::Promoting) => {
                self.perform(Step {
                    pick: 6,
                    ..Step::plain(Action::FailOver)
                })
                .await
            }
            Some(_) => self.perform(Step::plain(Action::SwitchOver)).await,
        }
    }

    /// Kills a switchover halfway, unless one has begun. Random steps alone rarely meet that state.
    pub(super) async fn maybe_abandon_switchover(&mut self, step: Step) -> Result<()> {
        if self.pair.is_some_and(|pair| !pair.is_following()) {
            return Ok(());
        }
        let at = (SWITCHING_MESSAGES.start + below(SWITCHING_MESSAGES.len())) as u32;
        let (action, interruption) = (
            Action::SwitchOver,
            Some(Interruption {
                fault: Fault::Abandon,
                at,
            }),
        );
        self.perform(Step {
            action,
            interruption,
            ..step
        })
        .await
    }

    pub(super) async fn prepare_standby(&mut self, step: Step) -> Result<()> {
        self.perform(Step {
            action: Action::Standby,
            interruption: None,
            ..step
        })
        .await
    }

    async fn check_promotion_is_refused(&self, pair: Pair) -> Result<()> {
        let promotion = Promotion {
            target: &site(pair.target),
            ids: &[],
            notify: &|_| {},
        };
        let checked = promotion.check_source().await;
        ensure!(
            matches!(checked, Err(transfer::Error::SourceWorks { .. })),
            "a promotion beside a working source returns {checked:?}"
        );
        Ok(())
    }

    /// Pauses the follower or a process of the agents, as if its machine were cut off. It continues when the result is dropped.
    async fn freeze_follower(&mut self, pair: Pair) -> Result<Option<Trapped>> {
        let agents = self.clusters[pair.target].agents.as_ref().filter(|_| pair.is_scheduled);
        let by_hand = self.replication.as_ref().map(|replication| replication.program.process);
        let Some(process) = by_hand.or(agents.map(|agents| agents.root)) else {
            return Ok(None);
        };
        let (messages, limit) = FREEZE_WITHIN;
        let frozen = self.drive(limit, process.trap(below(messages) as u32)).await?.transpose()?;
        if pair.is_scheduled && self.shape.agents > 1 && self.clusters[pair.source].is_settled() {
            // The other parts of a divided standby get ahead.
            self.clusters[pair.source].fill().await?;
            self.wait(limit).await?;
        }
        Ok(frozen)
    }

    /// Checks the promoted keys and tenants against the source's past, and makes the target a primary.
    async fn adopt_promotion(&mut self, phase: Phase) -> Result<()> {
        let pair = *self.pair_mut();
        let jobs = self.clusters[pair.target].jobs().await?;
        let promotions = Vec::from_iter(jobs.succeeded.iter().filter_map(Entry::of));
        for &kind in pair.kinds() {
            let of_kind = promotions
                .iter()
                .filter(|entry| (entry.span.family() == Family::Txn) == (kind == Kind::Txn));
            let state = of_kind.map(|entry| &entry.state).max_by_key(|state| state.source_ts);
            let state = state.with_context(|| format!("the {kind:?} keys were not promoted"))?;
            let window = match (phase, kind) {
                (Phase::Switched, _) => Window::at(Ts::MAX),
                (_, Kind::Txn) => Window::at(Ts(state.source_ts)),
                (_, Kind::Raw) => Window::new(Ts(state.source_ts), Ts::MAX),
            };
            let found = self.clusters[pair.target].read(kind, pair.keys).await?;
            // Raw writes cannot be undone.
            let is_restoring = !state.incomplete_keyspaces.is_empty() || self.clusters[pair.source].change.is_some();
            if phase == Phase::Switched {
                self.check_promoted(pair, kind, window, &[], &found)?;
            } else if kind == Kind::Txn || !is_restoring {
                self.check_promoted(pair, kind, window, &state.incomplete_keyspaces, &found)?;
            }
            if kind == Kind::Txn && pair.keys.is_empty() {
                let is_present = self.clusters[pair.source].past.guest_at(window.from);
                let checked = self.clusters[pair.target].check_guest(is_present).await;
                let is_present = is_present.filter(|_| checked.is_ok());
                self.require(Guarantee::Timeline, checked)?;
                let now = self.clusters[pair.target].now().await?;
                self.clusters[pair.target].past.set_guest(is_present, now);
            }
            if kind == Kind::Txn {
                self.inherit_settings(Pair { phase, ..pair }, Ts(state.source_ts)).await?;
            }
            let changes = replacement(pair.keys, &found);
            self.clusters[pair.target]
                .record("a standby", kind, changes, Visibility::Restore, pair.since)
                .await?;
        }
        self.make_primary(pair).await?;
        self.pair_mut().phase = phase;
        // A supervisor may start the follower again, which must leave the new primary alone.
        if below(4) == 0 {
            self.supervise_standby().await?;
        }
        Ok(())
    }

    /// Fails unless the source had `found` in `window`. The command warns of the `incomplete` keyspaces, whose restore was
    /// unfinished then. Each of those may have an earlier state.
    pub(super) fn check_promoted(&self, pair: Pair, kind: Kind, window: Window, incomplete: &[u32], found: &State) -> Result<()> {
        let check = |keys: &'static str, window| {
            let (view, mut found) = (View::new(kind, keys, window), found.clone());
            found.retain(|key, _| key.starts_with(keys));
            if self.is_chained(pair.target) && self.is_state_of_standby(pair.source, view, &found) {
                return Ok(());
            }
            let checked = self.clusters[pair.source].past.timeline.check(view, &found);
            checked.context("the standby was promoted with wrong data")
        };
        if incomplete.is_empty() {
            return check(pair.keys, window);
        }
        for zone in zones(pair.keys) {
            if incomplete.contains(&(zone_index(zone) as u32)) {
                self.require(Guarantee::WholeStandbys, check(zone, Window::up_to(window.to)))?;
            } else {
                check(zone, window)?;
            }
        }
        Ok(())
    }

    pub(super) async fn make_primary(&mut self, pair: Pair) -> Result<()> {
        self.inherit_holders(pair.target, pair.source);
        let target = &mut self.clusters[pair.target];
        target.adopt_etcd_key("a standby", pair.since).await?;
        let now = target.now().await?;
        target.past.on_promoted(now);
        target.role = Role::Primary;
        Ok(())
    }
}
