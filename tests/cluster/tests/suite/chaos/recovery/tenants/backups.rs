//! Backs up tenants, and restores them in place, into another keyspace, and into a new cluster.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use backup::catalog::{Catalog, Windows};
use backup::{Location, ReadOptions};
use base::Ts;
use client::KeyRange;
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use recovery::{Connections, Selection, breaks};

use super::tenant::{Tenant, describe, keyspace_id, may_read};
use super::{On, TRIAL, World};
use crate::chaos::recovery::command::Follower;
use crate::chaos::recovery::operator::{Expect, Operator, timestamp};
use crate::chaos::recovery::site::{ADMIN, Site};
use crate::chaos::recovery::step::{Step, Variant};
use crate::chaos::recovery::term::Origin;
use crate::chaos::recovery::{KINDS, TIMEOUT, pause, retry, wait};
use history::timeline::Window;

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A store learns of a removal within a second, and looks for its data once per second.
const DESTRUCTION_TIME: Duration = Duration::from_secs(3);

/// The directory of the primary's log and backups.
pub struct Archive {
    dir: String,
    pub follower: Follower,
    backups: Vec<Saved>,
}

/// A backup, or a time of a log.
#[derive(Clone, Default)]
pub struct Saved {
    /// The arguments after `--from`.
    pub from: String,
    /// For a backup, the times before its snapshot and after its last read of raw keys.
    taken: Option<Window>,
    /// The only keyspace that it has.
    keyspace: Option<u32>,
    /// A keyspace of no tenant is incomplete.
    has_gaps: bool,
}

impl Archive {
    pub fn new(site: &Site, dir: String) -> Result<Archive> {
        std::fs::create_dir(&dir)?;
        let follower = site.follower("follow", &format!("backup follow --to {dir} --interval 500ms"));
        Ok(Archive {
            dir,
            follower,
            backups: Vec::new(),
        })
    }

    fn at(&self, time: impl std::fmt::Display) -> Saved {
        Saved {
            from: format!("{} --to-time {time}", self.dir),
            ..Saved::default()
        }
    }

    fn windows(&self) -> Result<Windows> {
        let location = Location::parse(&self.dir)?;
        let catalog = wait(Catalog::read(&location, &ReadOptions::default()))?;
        wait(catalog.windows())?.context("there is no log")
    }
}

impl Saved {
    /// `ts` is the timestamp that its restore has printed.
    fn origin(&self, tenant: &Tenant, ts: Ts) -> Origin {
        let raw = Window::new(ts, self.taken.map_or(ts, |taken| taken.to));
        Origin {
            raw,
            ..Origin::new(&tenant.term, Window::at(ts))
        }
    }
}

impl World {
    /// Waits until the log restores the present of every tenant, and checks that none has lost a time.
    pub(super) fn catch_up_log(&mut self) -> Result<Windows> {
        let goal = self.now()?;
        let reached = retry(&format!("the log restores every tenant at {goal} or later"), || {
            self.supervise()?;
            let log = self.archive.windows()?;
            let end = log
                .windows
                .last()
                .map(|window| window.to)
                .filter(|end| *end >= goal)
                .context("the log is behind")?;
            for Tenant { name, id, .. } in &self.tenants {
                ensure!(restores(&log, Some(*id), end), "{name} has a gap at {end}");
            }
            Ok(log)
        });
        let log = reached.with_context(|| self.archive.follower.describe())?;
        for tenant in &mut self.tenants {
            let last = *log.restorable(Some(tenant.id)).last().context("no window")?;
            let promised = *tenant.promised.get_or_insert(last.to);
            ensure!(
                last.from <= promised,
                "{} has lost its times from {promised}, and has only {last:?}",
                tenant.name
            );
        }
        Ok(log)
    }

    /// Backs up the cluster, or one tenant.
    pub(super) fn back_up(&mut self, index: Option<usize>) -> Result<Saved> {
        let (name, keyspace) = (self.new_name("backup"), index.map(|index| self.tenants[index].id));
        self.finish_backup(format!("{}/{name}", self.archive.dir), keyspace, self.now()?)
    }

    /// Interrupts a backup, and resumes it after the stores have destroyed a keyspace.
    pub(super) fn remove_during_backup(&mut self, index: usize) -> Result<()> {
        self.finish_move_of(index)?;
        let name = self.new_name("backup");
        let (path, from) = (format!("{}/{name}", self.archive.dir), self.now()?);
        self.interrupt(&format!("backup create --to {path}"), || {
            Ok(Path::new(&path).join("STARTED").exists())
        })?;
        self.remove_tenant(index)?;
        pause(DESTRUCTION_TIME);
        let backup = self.finish_backup(path, None, from)?;
        let name = self.removed.last().context("no tenant was removed")?.0.name.clone();
        self.restore_into_trial(&name, &backup, Expect::Either)
    }

    pub(super) fn prune(&mut self, step: Step) -> Result<()> {
        self.must(
            &format!("backup prune {} --keep {}s --yes", self.archive.dir, 2 + 8 * step.back),
            None,
        )?;
        self.archive
            .backups
            .retain(|backup| Path::new(&backup.from).join("MANIFEST").exists());
        self.tenants.iter_mut().for_each(|tenant| tenant.promised = None);
        Ok(())
    }

    pub(super) fn restore_in_place(&mut self, index: usize, step: Step) -> Result<()> {
        self.tenants[index].term.reserve("")?;
        let (floor, (saved, expect)) = (self.now()?, self.choose(index, step)?);
        let (flags, from) = (format!("--keyspace {} --yes", self.tenants[index].name), self.now()?);
        let Some(ts) = self.restore(On::Primary, &saved, &flags, expect)? else {
            return Ok(());
        };
        ensure!(
            step.variant != Variant::KeyspaceToLatest || ts >= floor,
            "`--to-time latest` has restored {ts}, but the log has the keyspace's changes up to {floor}"
        );
        let origin = saved.origin(&self.tenants[index], ts);
        self.tenants[index].on_replaced("a restore", from, &origin)
    }

    pub(super) fn try_restore(&mut self, index: usize, step: Step) -> Result<()> {
        let ((saved, expect), name) = (self.choose(index, step)?, self.tenants[index].name.clone());
        self.restore_into_trial(&name, &saved, expect)
    }

    /// Kills a trial restore once it has begun, and leaves it unfinished.
    pub(super) fn abandon_trial(&mut self, index: usize) -> Result<()> {
        let (from, name) = (self.archive.at("latest").from, &self.tenants[index].name);
        let span = [Selection::client_span(
            Some(keyspace_id(&self.primary, TRIAL)?),
            &KeyRange::default(),
            true,
        )];
        let connections = Connections::new(self.primary.clients.txn.pd());
        let has_begun = || Ok(wait(breaks::list(&connections, &span))?.open_restore().is_some());
        self.interrupt(&format!("restore --from {from} {}", trial_flags(name)), has_begun)
    }

    /// The new cluster must get the present grants, whichever time it restores.
    pub(super) fn restore_cluster(&mut self, index: usize, step: Step) -> Result<()> {
        let (mut saved, _) = self.choose(index, step)?;
        if saved.taken.is_none() {
            let (log, past) = (self.catch_up_log()?, self.tenants[index].term.clock.lock().past(step.back).ts);
            let ts = if restores(&log, None, past) {
                past
            } else {
                log.windows.last().context("no window")?.to
            };
            saved = Saved {
                has_gaps: !restores(&log, None, ts),
                ..self.archive.at(ts)
            };
        }
        self.in_new_cluster(|world| world.restore_elsewhere(&saved, true))
    }

    /// Restores a time or a backup that the cluster has reported into a new cluster, once for each of `keyspaces`, and reads it as
    /// each tenant. `None` is the whole cluster.
    pub(super) fn check_restorable(&mut self, from: &str, keyspaces: &[Option<String>]) -> Result<()> {
        self.in_new_cluster(|world| {
            for keyspace in keyspaces {
                let saved = Saved {
                    from: from.to_owned(),
                    taken: (!from.contains("--to-time")).then_some(Window::up_to(world.now()?)),
                    keyspace: keyspace.as_ref().map(|name| keyspace_id(&world.primary, name)).transpose()?,
                    has_gaps: false,
                };
                world.restore_elsewhere(&saved, false)?;
            }
            Ok(())
        })
    }

    fn in_new_cluster(&mut self, work: impl FnOnce(&mut World) -> Result<()>) -> Result<()> {
        let dir = self.new_path("new");
        self.scratch = Some(Site::start_empty("new", Path::new(&dir), Some(&self.dir))?);
        work(self)?;
        self.scratch = None;
        Ok(std::fs::remove_dir_all(dir)?)
    }

    fn restore_elsewhere(&mut self, saved: &Saved, has_present_grants: bool) -> Result<()> {
        let mut flags = saved
            .keyspace
            .map_or("--yes".to_owned(), |id| format!("--yes --keyspace {id}"));
        flags.extend(saved.has_gaps.then_some(" --allow-gaps"));
        let ts = self
            .restore(On::Scratch, saved, &flags, Expect::Success)?
            .context("the restore was rejected")?;
        let site = self.site(On::Scratch);
        let keyspaces = describe(site)?.keyspaces;
        for KeyspaceMeta { name, .. } in keyspaces
            .iter()
            .filter(|keyspace| keyspace.state() == KeyspaceState::Disabled)
        {
            ensure!(
                self.once_disabled.contains(name),
                "{name} was never disabled, but its copy is"
            );
            site.run_until_success(&format!("keyspace enable {name}"))?;
        }
        let is_selected = |tenant: &Tenant| tenant.since <= ts && saved.keyspace.is_none_or(|id| id == tenant.id);
        for tenant in self.tenants.iter().filter(|tenant| is_selected(tenant)) {
            ensure!(
                keyspace_id(site, &tenant.name)? == tenant.id,
                "{} has another id",
                tenant.name
            );
            tenant.check_isolation(site, &self.tenants)?;
            tenant.check_copy(&site.connect_as(&tenant.name, tenant.id)?, &KINDS, &saved.origin(tenant, ts))?;
            if has_present_grants {
                tenant.check_policy(site)?;
            }
        }
        for (tenant, until) in self.removed.iter().filter(|(tenant, _)| is_selected(tenant)) {
            let (origin, exists) = (
                saved.origin(tenant, ts),
                keyspaces.iter().any(|keyspace| keyspace.id == tenant.id),
            );
            // The gap of its removal may have been allowed.
            if exists && !(saved.has_gaps && saved.taken.is_none()) {
                tenant.check_copy(&site.connect_as(ADMIN, tenant.id)?, &KINDS, &origin)?;
            }
            ensure!(
                exists || *until < origin.raw.to,
                "{} is missing, although it was removed later",
                tenant.name
            );
            ensure!(
                !(has_present_grants && may_read(site, &tenant.name, tenant.id)?),
                "{} has its grant again",
                tenant.name
            );
        }
        Ok(())
    }

    /// Returns what the step restores of a tenant, and whether that must succeed.
    fn choose(&mut self, index: usize, step: Step) -> Result<(Saved, Expect)> {
        let (log, tenant) = (self.catch_up_log()?, &self.tenants[index]);
        match step.variant {
            Variant::KeyspaceToLatest => Ok((self.archive.at("latest"), Expect::Success)),
            Variant::KeyspaceToBackup | Variant::ClusterFromBackup => {
                let has_tenant = |backup: &&Saved| {
                    backup.keyspace.is_none_or(|id| id == tenant.id)
                        && backup.taken.is_some_and(|taken| taken.from > tenant.since)
                };
                let found = self
                    .archive
                    .backups
                    .iter()
                    .rev()
                    .filter(has_tenant)
                    .take(step.back + 1)
                    .last()
                    .cloned();
                Ok((found.map_or_else(|| self.back_up(None), Ok)?, Expect::Success))
            }
            _ => {
                let ts = tenant.term.clock.lock().past(step.back).ts;
                Ok((self.archive.at(ts), Expect::success_if(restores(&log, Some(tenant.id), ts))))
            }
        }
    }

    /// The command exits 1 if it has left a keyspace incomplete, so the backup itself decides.
    fn finish_backup(&mut self, path: String, keyspace: Option<u32>, from: Ts) -> Result<Saved> {
        let flag = keyspace.map(|id| format!(" --keyspace {id}")).unwrap_or_default();
        let line = format!("backup create --to {path} --allow-empty{flag}");
        self.execute(On::Primary, &line, Expect::Either, Some("already contains a backup"))?;
        let verified = self.inspect(On::Primary, &format!("backup verify {path}"))?;
        ensure!(verified.status.success(), "the tenants have got no backup: {verified}");
        let backup = Saved {
            from: path,
            taken: Some(Window::new(from, self.now()?)),
            keyspace,
            has_gaps: verified.rows.iter().any(|row| row["incomplete_keyspaces"][0].is_string()),
        };
        self.archive.backups.push(backup.clone());
        Ok(backup)
    }

    fn restore_into_trial(&mut self, name: &str, saved: &Saved, expect: Expect) -> Result<()> {
        let Some(ts) = self.restore(On::Primary, saved, &trial_flags(name), expect)? else {
            return Ok(());
        };
        let mut all = self.tenants.iter().chain(self.removed.iter().map(|(tenant, _)| tenant));
        let (tenant, id) = (
            all.find(|tenant| tenant.name == name).context("no tenant")?,
            keyspace_id(&self.primary, TRIAL)?,
        );
        ensure!(
            !may_read(&self.primary, name, id)?,
            "the restore has added a grant to an existing keyspace"
        );
        tenant.check_copy(&self.primary.connect_as(ADMIN, id)?, &KINDS, &saved.origin(tenant, ts))
    }

    /// Returns the restored timestamp, or `None` if the command was rejected.
    fn restore(&mut self, on: On, saved: &Saved, flags: &str, expect: Expect) -> Result<Option<Ts>> {
        let rows = self.execute(
            on,
            &format!("restore --from {} --allow-empty {flags}", saved.from),
            expect,
            None,
        )?;
        rows.map(|mut rows| timestamp(&rows.pop().unwrap_or_default(), "snapshot_ts"))
            .transpose()
    }

    /// Kills a command once `is_due`, unless it ends sooner.
    fn interrupt(&self, line: &str, is_due: impl Fn() -> Result<bool>) -> Result<()> {
        self.note(&format!("{}$ ctl {line}, to be killed", self.primary.name));
        let (mut call, deadline) = (self.primary.call(line)?, base::MonoTime::now() + TIMEOUT);
        while !is_due()? && !call.ends_within(Duration::ZERO) {
            ensure!(base::MonoTime::now() < deadline, "`ctl {line}` hangs");
            pause(POLL_INTERVAL);
        }
        call.kill();
        self.note(&call.finish()?.to_string());
        Ok(())
    }
}

fn restores(log: &Windows, keyspace: Option<u32>, ts: Ts) -> bool {
    log.restorable(keyspace).iter().any(|times| times.contains(ts))
}

fn trial_flags(name: &str) -> String {
    format!("--keyspace {name} --into-keyspace {TRIAL} --yes --restart")
}
