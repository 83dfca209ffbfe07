//! Takes, restores and prunes backups, as docs/operate/back-up.md describes.

use anyhow::{Context, Result, ensure};
use base::{Ts, WallTime};

use super::World;
use super::archive::Listing;
use super::execute::{Expect, On, Operator, timestamp};
use crate::chaos::recovery::KINDS;
use crate::chaos::recovery::step::{Step, Variant};
use crate::chaos::recovery::term::{Change, Origin};
use history::timeline::{Visibility, Window};

/// Covers the precision of a backup's time.
const AGE_MARGIN_MS: u64 = 1000;

#[derive(Clone)]
pub struct Backup {
    name: String,
    path: String,
    /// `None` for a backup of the standby, which is stored elsewhere.
    pub archive: Option<usize>,
    prefix: &'static str,
    origin: Origin,
    started: WallTime,
}

impl World {
    /// Takes a full backup of the primary if there is no base or no standby for the step's variant.
    pub(super) fn back_up(&mut self, mut step: Step) -> Result<()> {
        let standby_floor = self.standby.as_ref().map(|standby| standby.floor);
        if let Some(floor) = standby_floor.filter(|_| step.variant == Variant::BackupStandby) {
            return self.back_up_standby(step, floor);
        }
        let (term, current, name) = (self.term(), self.current(), self.new_name("backup"));
        let (mut flags, mut expect) = (String::new(), Expect::Success);
        let base = self.backups.iter().rfind(|backup| backup.archive == Some(current));
        if let Some(base) = base.filter(|_| step.variant == Variant::BackupIncremental) {
            step.prefix = base.prefix;
            flags = format!(" --base {}", base.path);
            let is_broken = term
                .timeline
                .lock()
                .is_broken(base.prefix, Window::new(base.origin.txn.from, Ts::MAX));
            expect = Expect::success_if(!is_broken);
        }
        let (path, started, from) = (format!("{}/{name}", self.archives[current].dir), WallTime::now(), term.now()?);
        let Some(snapshot_ts) = self.create_backup(On::Primary, &path, &(step.selection() + &flags), expect)? else {
            return Ok(());
        };
        let mut origin = Origin::new(&term, Window::new(from, term.now()?));
        ensure!(
            origin.txn.contains(snapshot_ts),
            "a backup that ran {} has the snapshot {snapshot_ts}",
            origin.txn
        );
        origin.txn = Window::at(snapshot_ts);
        self.archives[current].has_backups = true;
        self.backups.push(Backup {
            name,
            path,
            archive: Some(current),
            prefix: step.prefix,
            origin,
            started,
        });
        Ok(())
    }

    /// The backup holds the standby's recovery point, which is a state of the primary at or after `floor`.
    fn back_up_standby(&mut self, step: Step, floor: Ts) -> Result<()> {
        let (term, name, started) = (self.term(), self.new_name("standby-backup"), WallTime::now());
        let path = self.dir.join(&name).display().to_string();
        self.create_backup(On::Spare, &path, &step.selection(), Expect::Success)?;
        self.backups.push(Backup {
            name,
            path,
            archive: None,
            prefix: step.prefix,
            origin: Origin::new(&term, Window::new(floor, term.now()?)),
            started,
        });
        Ok(())
    }

    /// Returns the backup's snapshot, or `None` if the command was rejected.
    fn create_backup(&mut self, on: On, path: &str, flags: &str, expect: Expect) -> Result<Option<Ts>> {
        let line = format!("backup create --to {path} --allow-empty{flags}");
        if self.execute(on, &line, expect, Some("already contains a backup"))?.is_none() {
            return Ok(None);
        }
        let verified = self.inspect(on, &format!("backup verify {path}"))?;
        ensure!(verified.status.success(), "a finished backup is invalid: {verified}");
        timestamp(
            verified.rows.last().context("`backup verify` printed nothing")?,
            "snapshot_ts",
        )
        .map(Some)
    }

    pub(super) fn restore_backup(&mut self, step: Step) -> Result<()> {
        let backup = self.backups[self.backups.len().saturating_sub(step.back + 1)].clone();
        let prefix = if step.prefix.is_empty() { backup.prefix } else { step.prefix };
        let allows_empty = step.variant == Variant::RestoreAllowEmpty;
        let expect = if prefix.starts_with(backup.prefix) {
            Expect::success_if(allows_empty || backup.origin.has_pairs(prefix))
        } else {
            Expect::Failure
        };
        let flag = if allows_empty { " --allow-empty" } else { "" };
        let line = format!("restore --from {} --yes{}{flag}", backup.path, step.selection());
        match self.change(prefix, &line, expect)? {
            Some((_, window)) => self.on_restored(prefix, window, &backup.origin, allows_empty),
            None => Ok(()),
        }
    }

    pub(super) fn on_restored(
        &mut self,
        prefix: &'static str,
        window: Window,
        origin: &Origin,
        allows_empty: bool,
    ) -> Result<()> {
        let change = Change {
            author: "a restore",
            prefix,
            visibility: Visibility::Restore,
            window,
        };
        let pairs = self.term().adopt(&KINDS, &change, origin)?;
        ensure!(
            pairs > 0 || allows_empty,
            "a restore of no pairs has exited 0 without --allow-empty"
        );
        self.on_break(prefix, Window::up_to(window.to));
        Ok(())
    }

    pub(super) fn prune(&mut self, step: Step) -> Result<()> {
        let index = self.latest_used_archive()?;
        self.archives[index].refresh(&self.primary)?;
        let (dir, before) = (self.archives[index].dir.clone(), self.archives[index].list(&self.primary)?);
        self.note(&before.to_string());
        let newest = before.newest().into_values().max();
        let expect = Expect::success_if(newest.is_some() && !self.archives[index].is_damaged);
        let (link, linked) = (format!("{dir}/latest"), newest.filter(|_| step.variant == Variant::PruneLink));
        if let Some((_, name)) = &linked {
            std::os::unix::fs::symlink(name, &link)?;
            std::fs::create_dir_all(format!("{dir}/lost+found"))?;
        }
        let keep_seconds = 2 + 4 * step.back as u64;
        self.execute(
            On::Primary,
            &format!("backup prune {dir} --keep {keep_seconds}s --yes"),
            expect,
            None,
        )?;
        if linked.is_some() {
            std::fs::remove_file(&link).context("prune has deleted a link")?;
        }
        let kept_from = WallTime(WallTime::now().0 - 1000 * keep_seconds + AGE_MARGIN_MS);
        self.check_pruned(index, &before, kept_from)
    }

    /// Checks that the newest backup of each range remains, and all backups and times after `kept_from`.
    fn check_pruned(&mut self, index: usize, before: &Listing, kept_from: WallTime) -> Result<()> {
        let archive = &mut self.archives[index];
        let from = archive.term.clock.lock().window_of(kept_from).to;
        let promised = archive.promised.filter(|promised| from <= promised.to);
        archive.promised = promised.map(|promised| Window::new(promised.from.max(from), promised.to));
        if !archive.is_followed() {
            archive.floor = Ts(0);
        }
        let after = archive.list(&self.primary)?;
        let remaining = after.newest();
        for (range, (ts, name)) in before.newest() {
            let is_kept = remaining.get(&range).is_some_and(|(newest, _)| *newest >= ts);
            ensure!(is_kept, "prune has deleted {name}, the newest backup of {range}: {after}");
        }
        for backup in self.backups.iter().filter(|backup| backup.archive == Some(index)) {
            let (name, state) = (&backup.name, after.state_of(&backup.name));
            ensure!(
                state.is_some() || backup.started < kept_from,
                "prune has deleted the recent {name}: {after}"
            );
            ensure!(
                state.is_none_or(|state| state == "complete"),
                "prune has broken {name}: {after}"
            );
        }
        self.backups
            .retain(|backup| backup.archive != Some(index) || after.state_of(&backup.name).is_some());
        Ok(())
    }
}
