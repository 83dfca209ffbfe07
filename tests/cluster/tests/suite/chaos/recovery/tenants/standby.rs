//! Moves a tenant's keys into another keyspace, and switches or fails over to a standby of the whole cluster.

use anyhow::{Context, Result, ensure};
use base::Ts;
use bytes::Bytes;
use client::TxnOptions;
use proto::jobs::{PROMOTE, RESTORE, STANDBY};
use proto::keyspacepb::KeyspaceState;

use super::backups::Archive;
use super::crew::{Crew, SCHEDULE, runner};
use super::tenant::{AUDITOR, Tenant, describe, keyspace_id, may_read};
use super::{On, World};
use crate::chaos::model::Kind;
use crate::chaos::recovery::command::Follower;
use crate::chaos::recovery::operator::{Expect, Operator};
use crate::chaos::recovery::site::{Clients, Values};
use crate::chaos::recovery::step::{Step, Variant};
use crate::chaos::recovery::term::Origin;
use crate::chaos::recovery::{KINDS, retry};
use history::timeline::Window;

/// A standby of one tenant's transactional keys in another keyspace of the primary.
pub struct Move {
    pub follower: Follower,
    from: u32,
    to: u32,
}

/// Keeps the spare cluster a standby of all keyspaces.
pub enum Standby {
    Command(Follower),
    Schedule(Crew),
}

impl Standby {
    pub fn follower(&mut self) -> Option<&mut Follower> {
        match self {
            Standby::Command(follower) => Some(follower),
            Standby::Schedule(_) => None,
        }
    }
}

impl World {
    pub(super) fn move_in(&mut self, index: usize) -> Result<()> {
        if self.moving.is_none() {
            let name = self.new_name("incoming");
            let (from, to, source) = (self.tenants[index].id, self.create_keyspace(&name)?, self.primary.as_source());
            let line = format!("migrate {source} --from-keyspace {from} --keyspace {to} --txn --follow --allow-empty");
            self.moving = Some(Move {
                follower: self.primary.follower(&name, &line),
                from,
                to,
            });
        }
        self.wait_for_points(On::Primary, 1).map(drop)
    }

    /// The copy must have its source's grants.
    pub(super) fn finish_move(&mut self) -> Result<()> {
        let Some(Move { from, to, .. }) = self.moving else {
            return Ok(());
        };
        let floor = self.wait_for_points(On::Primary, 1)?;
        self.moving = None;
        self.must(&format!("promote --keyspace {to} --yes"), Some("no standby"))?;
        let tenant = self
            .tenants
            .iter()
            .find(|tenant| tenant.id == from)
            .context("the tenant is gone")?;
        for (name, expected) in [(tenant.name.as_str(), true), (AUDITOR, tenant.is_audited)] {
            ensure!(
                may_read(&self.primary, name, to)? == expected,
                "the access of {name} to the standby should be {expected}"
            );
        }
        let origin = Origin::new(&tenant.term, Window::new(floor, self.now()?));
        tenant.check_copy(&self.primary.connect_as(&tenant.name, to)?, &[Kind::Txn], &origin)
    }

    pub(super) fn finish_move_of(&mut self, index: usize) -> Result<()> {
        let is_moving = self
            .moving
            .as_ref()
            .is_some_and(|moving| moving.from == self.tenants[index].id);
        if is_moving { self.finish_move() } else { Ok(()) }
    }

    /// Starts the standby unless it runs. Returns the time that it has reached.
    pub(super) fn catch_up_standby(&mut self) -> Result<Ts> {
        if self.standby.is_none() {
            let mut line = format!("migrate {} --all --follow", self.primary.as_source());
            if std::mem::take(&mut self.has_failed_over) {
                self.forget(On::Spare, PROMOTE)?;
                let refused = self.inspect(On::Spare, &line)?;
                let count = refused
                    .stderr
                    .split_once("deletes ")
                    .and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
                ensure!(
                    count >= Some(KINDS.len()),
                    "a failback must first count the lost writes: {refused}"
                );
                line += " --yes";
            }
            self.standby = Some(Standby::Command(self.spare.follower("standby", &line)));
        }
        self.wait_for_points(On::Spare, KINDS.len())
    }

    pub(super) fn check_standby(&mut self) -> Result<()> {
        self.catch_up_standby()?;
        for tenant in &self.tenants {
            self.check_access(&self.spare, tenant)?;
            check_fenced(&self.spare.connect_as(&tenant.name, tenant.id)?).context("the standby")?;
        }
        Ok(())
    }

    /// Kills or pauses the agent of a standby schedule. A paused one may continue only after a promotion.
    pub(super) fn disturb_standby_agent(&mut self, step: Step) -> Result<()> {
        // An agent never overwrites the lost writes, so a command makes the first copy.
        if self.has_failed_over {
            self.catch_up_standby()?;
        }
        let mut crew = match self.standby.take() {
            Some(Standby::Schedule(crew)) => crew,
            Some(Standby::Command(mut follower)) => follower.stop().and_then(|_| self.schedule_standby())?,
            None => self.schedule_standby()?,
        };
        crew.resume()?;
        // Otherwise the fault can meet the first copy.
        if step.back.is_multiple_of(2) {
            self.wait_for_points(On::Spare, KINDS.len())?;
        }
        let victim = retry("an agent runs the standby", || runner(&self.spare, "standby"))?;
        if step.variant == Variant::StandbyAgentKill {
            crew.kill(victim, step.back / 2)?;
        } else {
            crew.pause(victim, step.back / 2)?;
        }
        self.standby = Some(Standby::Schedule(crew));
        self.check_standby()
    }

    /// The writers keep running, and no acknowledged write may be lost.
    pub(super) fn switch_over(&mut self) -> Result<()> {
        self.prepare_to_leave()?;
        if let Some(Standby::Command(follower)) = &mut self.standby {
            follower.may_finish = true;
        }
        let line = format!("switch-over {} --yes", self.primary.as_source());
        self.execute(On::Spare, &line, Expect::Success, None)?;
        for tenant in &mut self.tenants {
            tenant.writer.stop();
            check_fenced(&tenant.term.clients).context("the old primary")?;
        }
        self.on_promoted(Window::at(self.now()?))
    }

    pub(super) fn fail_over(&mut self) -> Result<()> {
        let floor = self.prepare_to_leave()?;
        // The promotion itself must stop the follower of a schedule.
        drop(self.standby.take_if(|standby| standby.follower().is_some()));
        self.tenants.iter_mut().for_each(|tenant| tenant.writer.stop());
        let times = Window::new(floor, self.now()?);
        self.archive.follower.abandon();
        self.primary.node().kill();
        self.execute(On::Spare, "promote --yes", Expect::Success, Some("no standby"))?;
        self.primary.restart()?;
        let lost = self.new_name("lost");
        for kind in KINDS {
            retry("a write is acknowledged", || Ok(write(&self.primary.clients, kind, &lost)?))?;
        }
        self.has_failed_over = true;
        self.on_promoted(times)
    }

    fn schedule_standby(&mut self) -> Result<Crew> {
        let dir = self.new_path("standby-agents");
        let (endpoint, tls) = (&self.primary.endpoint, self.primary.tls_options());
        let source = format!("[[sources]]\nname = 'primary'\npd-addr = ['{endpoint}']\n{tls}");
        let crew = Crew::start(&self.spare, dir, &source)?;
        let line = format!("backup schedule create {SCHEDULE} --standby-of primary");
        self.execute(On::Spare, &line, Expect::Success, None)?;
        Ok(crew)
    }

    /// Ends the jobs that a switchover or a failback would reject. Returns the time that the standby has reached.
    fn prepare_to_leave(&mut self) -> Result<Ts> {
        let kill = self.kill.take();
        self.catch_up_standby()?;
        self.finish_agents()?;
        self.finish_move()?;
        self.forget(On::Primary, RESTORE)?;
        self.kill = kill;
        self.catch_up_standby()
    }

    /// Makes the spare cluster the primary. It must have each tenant's state at one of these `times`.
    fn on_promoted(&mut self, times: Window) -> Result<()> {
        if let Some(Standby::Schedule(crew)) = self.standby.take() {
            let schedules = self.spare.rows("backup schedule")?;
            ensure!(schedules.is_empty(), "the promotion has left {schedules:?}");
            crew.stop()?;
        }
        std::mem::swap(&mut self.primary, &mut self.spare);
        let dir = self.new_path("backups");
        self.archive = Archive::new(&self.primary, dir)?;
        for old in std::mem::take(&mut self.tenants) {
            self.names_used += 1;
            let id = keyspace_id(&self.primary, &old.name)?;
            let mut tenant = Tenant::start(&self.primary, old.name, id, self.names_used)?;
            (tenant.sessions, tenant.is_audited, tenant.quota) = (old.sessions, old.is_audited, old.quota);
            tenant.on_replaced("a promotion", Ts(0), &Origin::new(&old.term, times))?;
            self.tenants.push(tenant);
        }
        let keyspaces = describe(&self.primary)?.keyspaces;
        for (Tenant { name, .. }, _) in self.removed.drain(..) {
            let state = keyspaces
                .iter()
                .find(|keyspace| keyspace.name == name)
                .map(|keyspace| keyspace.state());
            ensure!(
                state == Some(KeyspaceState::Tombstone),
                "the removed keyspace {name} is {state:?} after the promotion"
            );
        }
        Ok(())
    }

    /// Waits until this many standbys have reached the primary's present, and returns that time.
    fn wait_for_points(&mut self, on: On, count: usize) -> Result<Ts> {
        let goal = self.now()?;
        let reached = retry(&format!("the standby has a recovery point at or after {goal}"), || {
            self.supervise()?;
            let running = self.site(on).jobs()?.running;
            let reached = running
                .iter()
                .filter(|job| job.kind == STANDBY && job.recoverable_ts >= goal.0);
            ensure!(reached.count() == count, "the jobs are {running:?}");
            Ok(goal)
        });
        reached.with_context(|| Vec::from_iter(self.followers().map(|follower| follower.describe())).join("\n"))
    }

    /// Removes the unfinished restores or the promotions.
    fn forget(&mut self, on: On, kind: &str) -> Result<()> {
        let jobs = retry("the lease of a killed command expires", || {
            let jobs = self.site(on).jobs()?;
            ensure!(jobs.running.iter().all(|job| job.kind != kind), "{:?}", jobs.running);
            Ok(if kind == PROMOTE { jobs.succeeded } else { jobs.unfinished })
        })?;
        for job in jobs.iter().filter(|job| job.kind == kind) {
            self.execute(
                on,
                &format!("job remove {} --yes", job.id),
                Expect::Success,
                Some("no unfinished job"),
            )?;
        }
        Ok(())
    }
}

fn check_fenced(clients: &Clients) -> Result<()> {
    for kind in KINDS {
        let written = write(clients, kind, "b-stray");
        ensure!(
            format!("{written:?}").contains("standby"),
            "a {kind:?} write is not fenced: {written:?}"
        );
    }
    Ok(())
}

fn write(clients: &Clients, kind: Kind, key: &str) -> Result<(), client::Error> {
    clients.write(
        kind,
        &Values::from([(key.to_owned(), Some(Bytes::from("stray")))]),
        &TxnOptions::default(),
    )
}
