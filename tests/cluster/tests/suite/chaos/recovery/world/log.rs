//! Follows the primary with a log, restores times from it, and damages its directory. See docs/operate/point-in-time-recovery.md.

use std::process::Command;

use anyhow::{Result, bail, ensure};
use base::Ts;

use super::World;
use super::archive::Listing;
use super::execute::{Expect, Operator, timestamp};
use crate::chaos::recovery::retry;
use crate::chaos::recovery::step::{Step, Variant};
use crate::chaos::recovery::term::Origin;
use history::timeline::Window;

/// The manual says to start a follower again if it does not exit 0.
pub const STOPS_MAX: usize = 3;
/// How many writes a stale directory lacks, and how many are made while a directory is unmounted.
const WRITES_ROLLED_BACK: u64 = 12;
const WRITES_UNMOUNTED: u64 = 30;
/// A hole is followed by this many restorable files of changes, so it cannot be taken for the end of the log.
const FILES_AFTER_HOLE: usize = 2;

impl World {
    pub(super) fn follow(&mut self, step: Step) -> Result<()> {
        let current = self.current();
        let archive = &mut self.archives[current];
        if archive.is_damaged {
            archive.stop(&self.primary)?;
            archive.is_damaged = false;
        }
        archive.has_log = true;
        archive.follower.start()?;
        self.kill_if_pending()?;
        let archive = &mut self.archives[current];
        for _ in 0..STOPS_MAX {
            archive.catch_up(&self.primary)?;
            if step.variant == Variant::FollowKill {
                archive.follower.abandon();
            }
            if step.variant != Variant::FollowStop || archive.stop(&self.primary)? {
                return Ok(());
            }
        }
        bail!("the follower never exits 0 at SIGTERM; {}", archive.follower.describe())
    }

    /// The log may be that of an earlier primary.
    pub(super) fn restore_time(&mut self, step: Step) -> Result<()> {
        let index = self.latest_log()?;
        let source = self.archives[index].term.clone();
        let moment = source.moment(step, step.variant == Variant::RestoreClock)?;
        self.archives[index].refresh(&self.primary)?;
        let listing = self.archives[index].list(&self.primary)?;
        self.note(&listing.to_string());
        if step.variant == Variant::RestoreLatest {
            return self.restore_latest(step, index, &listing);
        }
        let is_possible = listing.restores(moment.window) && !self.archives[index].is_damaged;
        let expect = Expect::success_if(is_possible && Origin::new(&source, moment.window).has_pairs(step.prefix));
        let line = self.restore_line(step, index, &moment.text);
        let Some((row, window)) = self.change(step.prefix, &line, expect)? else {
            return Ok(());
        };
        let ts = timestamp(&row, "snapshot_ts")?;
        source.check_moment(&moment, ts)?;
        self.on_restored(step.prefix, window, &Origin::new(&source, Window::at(ts)), false)
    }

    fn restore_latest(&mut self, step: Step, index: usize, listing: &Listing) -> Result<()> {
        let archive = &self.archives[index];
        let (source, floor, end) = (archive.term.clone(), archive.floor, listing.end());
        let is_whole = archive.promised.is_some() && !archive.had_hole && listing.is_unbroken();
        let times = Window::new(end, if archive.follower.is_on() { Ts::MAX } else { end });
        let has_pairs = Origin::new(&source, times).has_pairs(step.prefix);
        let expect = Expect::success_if(is_whole && listing.restores(Window::at(end)) && has_pairs);
        let line = self.restore_line(step, index, "latest");
        let Some((row, window)) = self.change(step.prefix, &line, expect)? else {
            return Ok(());
        };
        let ts = timestamp(&row, "snapshot_ts")?;
        ensure!(
            ts >= floor,
            "`--to-time latest` has restored {ts}, but the log has changes up to {floor}"
        );
        let mut origin = Origin::new(&source, Window::at(ts));
        // A backup that is newer than the log has read its raw keys after its snapshot.
        if row["location"] != self.archives[index].dir {
            origin.raw = Window::new(ts, Ts::MAX);
        }
        self.on_restored(step.prefix, window, &origin, false)
    }

    fn restore_line(&self, step: Step, index: usize, time: &str) -> String {
        format!(
            "restore --from {} --to-time {time} --yes{}",
            self.archives[index].dir,
            step.selection()
        )
    }

    pub(super) fn damage_backups(&mut self, step: Step) -> Result<()> {
        let index = self.latest_log()?;
        let dir = self.archives[index].dir.clone();
        match step.variant {
            Variant::MakeHole => self.make_hole(index)?,
            Variant::RollBack => {
                let copy = self.new_path("copy");
                // The status is ignored, because a store's temporary file may vanish during the copy.
                let follower = &self.archives[index].follower;
                follower.while_paused(|| Command::new("cp").arg("-R").arg(&dir).arg(&copy).output())??;
                self.writer.wait_for(WRITES_ROLLED_BACK)?;
                self.replace_dir(&dir, &copy)?;
            }
            _ => {
                let empty = self.new_path("empty");
                std::fs::create_dir(&empty)?;
                let unmounted = self.replace_dir(&dir, &empty)?;
                if step.variant == Variant::Remount {
                    self.writer.wait_for(WRITES_UNMOUNTED)?;
                    self.replace_dir(&dir, &unmounted)?;
                } else {
                    self.backups.retain(|backup| backup.archive != Some(index));
                }
            }
        }
        let archive = &mut self.archives[index];
        archive.is_damaged = true;
        archive.promised = None;
        if step.variant != Variant::MakeHole {
            archive.floor = Ts(0);
        }
        Ok(())
    }

    /// Deletes a recent file of transactional changes.
    fn make_hole(&mut self, index: usize) -> Result<()> {
        self.writer.wait_for(WRITES_ROLLED_BACK)?;
        self.archives[index].refresh(&self.primary)?;
        let (log, floor) = (format!("{}/log", self.archives[index].dir), self.archives[index].floor);
        let entries = std::fs::read_dir(format!("{log}/txn")).into_iter().flatten().flatten();
        let mut names = Vec::from_iter(entries.map(|entry| entry.file_name().to_string_lossy().into_owned()));
        // A name starts with the timestamp after which the file's changes were made.
        let start = |name: &str| -> Option<Ts> { name.split('_').next()?.parse().ok().map(Ts) };
        names.retain(|name| name.ends_with(".changes") && start(name).is_some_and(|start| start < floor));
        names.sort();
        let Some(name) = names.iter().rev().nth(FILES_AFTER_HOLE) else {
            self.note("the log is too short for a hole");
            return Ok(());
        };
        self.note(&format!("delete {log}/txn/{name}"));
        std::fs::remove_file(format!("{log}/txn/{name}"))?;
        self.archives[index].had_hole = true;
        Ok(())
    }

    /// Moves `source` to `dir`, and returns the new path of the old directory.
    fn replace_dir(&mut self, dir: &str, source: &str) -> Result<String> {
        self.note(&format!("replace {dir} with {source}"));
        let old = self.new_path("replaced");
        std::fs::rename(dir, &old)?;
        retry("the directory is replaced", || {
            // The follower may have created it again.
            drop(std::fs::rename(dir, self.new_path("replaced")));
            Ok(std::fs::rename(source, dir)?)
        })?;
        Ok(old)
    }
}
