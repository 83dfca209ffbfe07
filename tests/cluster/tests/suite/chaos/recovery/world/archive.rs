//! [`Archive`]: the directory with the backups and the log of one term, and what its follower has promised.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use base::Ts;
use serde_json::Value;

use crate::chaos::recovery::command::{Follower, Outcome};
use crate::chaos::recovery::retry;
use crate::chaos::recovery::site::Site;
use crate::chaos::recovery::term::Term;
use history::timeline::Window;

pub struct Archive {
    pub term: Arc<Term>,
    pub dir: String,
    pub follower: Follower,
    /// These two stay true if the files are deleted.
    pub has_log: bool,
    pub has_backups: bool,
    /// Times that were restorable, and that no break, damage or prune has concerned since.
    pub promised: Option<Window>,
    /// The log has changes up to this time, so `latest` must not restore an earlier one.
    pub floor: Ts,
    /// Files were lost since the follower's start. It may take an hour to notice that.
    pub is_damaged: bool,
    pub had_hole: bool,
}

/// The output of `backup list`.
pub struct Listing(Outcome);

impl Archive {
    pub fn new(term: &Arc<Term>, site: &Site, parent: &Path, number: usize) -> Result<Archive> {
        let dir = parent.join(format!("backups-{number}")).display().to_string();
        std::fs::create_dir(&dir)?;
        let line = format!("backup follow --to {dir} --interval 300ms");
        Ok(Archive {
            term: term.clone(),
            dir,
            follower: site.follower(&format!("follow-{number}"), &line),
            has_log: false,
            has_backups: false,
            promised: None,
            floor: Ts(0),
            is_damaged: false,
            had_hole: false,
        })
    }

    /// Lists the directory, and checks that the log has kept its promise. The command does not contact `site`.
    pub fn list(&self, site: &Site) -> Result<Listing> {
        let listing = retry("`backup list` works", || self.try_list(site))?;
        if let Some(promised) = self.promised {
            ensure!(listing.restores(promised), "the log has lost times {promised}: {listing}");
        }
        Ok(listing)
    }

    /// Starts the follower unless it runs, and waits until the present can be restored.
    pub fn catch_up(&mut self, site: &Site) -> Result<()> {
        let goal = self.term.now()?;
        let reached = retry(&format!("the log restores {goal} or a later time"), || {
            self.follower.start()?;
            let listing = self.try_list(site)?;
            let end = listing.end();
            ensure!(end >= goal && listing.restores(Window::at(end)), "{listing}");
            Ok(end)
        });
        let end = reached.with_context(|| self.follower.describe())?;
        self.promised = Some(Window::new(self.promised.map_or(end, |promised| promised.from), end));
        self.floor = end;
        Ok(())
    }

    /// Waits for a follower that runs and is expected to work.
    pub fn refresh(&mut self, site: &Site) -> Result<()> {
        if self.is_followed() { self.catch_up(site) } else { Ok(()) }
    }

    pub fn is_followed(&self) -> bool {
        self.follower.is_on() && !self.is_damaged
    }

    /// Stops the follower. Returns true if it has exited 0, which promises that the log reaches the time of the signal.
    pub fn stop(&mut self, site: &Site) -> Result<bool> {
        let goal = self.term.now()?;
        let is_caught_up = self.follower.stop()?;
        if is_caught_up && !(self.is_damaged && self.had_hole) {
            let listing = self.list(site)?;
            ensure!(
                listing.end() >= goal,
                "the follower has exited 0, but its log ends before {goal}: {listing}\n{}",
                self.follower.describe()
            );
            self.floor = goal;
        }
        Ok(is_caught_up)
    }

    fn try_list(&self, site: &Site) -> Result<Listing> {
        let outcome = site.run(&format!("backup list {}", self.dir))?;
        ensure!(outcome.status.code() != Some(2), "{outcome}");
        Ok(Listing(outcome))
    }
}

impl Listing {
    /// The latest time of a window, or zero.
    pub fn end(&self) -> Ts {
        self.intervals("window")
            .iter()
            .map(|window| window.to)
            .max()
            .unwrap_or_default()
    }

    /// Returns true if all these times are in a window, and no key has a gap at any of them.
    pub fn restores(&self, times: Window) -> bool {
        let is_listed = |window: &Window| window.contains(times.from) && window.contains(times.to);
        let exceptions = [self.intervals("gap"), self.intervals("hole")].concat();
        self.intervals("window").iter().any(is_listed) && !exceptions.iter().any(|exception| exception.overlaps(times))
    }

    pub fn is_unbroken(&self) -> bool {
        self.rows("window").len() == 1 && self.rows("hole").is_empty()
    }

    /// The state of the backup with this name, if it is listed.
    pub fn state_of(&self, name: &str) -> Option<&str> {
        self.0.rows.iter().find(|row| name_of(row) == name)?["state"].as_str()
    }

    /// The timestamp and the name of the newest complete backup of each key range.
    pub fn newest(&self) -> BTreeMap<String, (u64, String)> {
        let mut newest: BTreeMap<String, (u64, String)> = BTreeMap::new();
        for row in self.rows("complete") {
            let backup = (row["snapshot_ts"].as_u64().unwrap_or_default(), name_of(row).to_owned());
            let known = newest.entry(row["range"].to_string()).or_default();
            if backup > *known {
                *known = backup;
            }
        }
        newest
    }

    fn intervals(&self, state: &str) -> Vec<Window> {
        let interval = |row: &Value| Some(Window::new(Ts(row["from_ts"].as_u64()?), Ts(row["to_ts"].as_u64()?)));
        self.rows(state).into_iter().filter_map(interval).collect()
    }

    fn rows(&self, state: &str) -> Vec<&Value> {
        self.0.rows.iter().filter(|row| row["state"] == state).collect()
    }
}

impl fmt::Display for Listing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`backup list` ends with {}", self.0)
    }
}

fn name_of(row: &Value) -> &str {
    let location = row["location"].as_str().unwrap_or_default();
    location.rsplit('/').next().unwrap_or_default()
}
