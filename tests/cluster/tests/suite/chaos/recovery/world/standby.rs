//! Makes the spare cluster a standby and promotes it, as docs/operate/standby.md describes.
//!
//! A promotion swaps the two clusters, so the next standby is a failback.

use anyhow::{Context, Result, bail, ensure};
use base::Ts;
use bytes::Bytes;
use client::{Hint, TxnOptions};
use proto::jobs::{PROMOTE, STANDBY};
use serde_json::Value;

use super::archive::Archive;
use super::execute::{Expect, On, Operator, timestamp};
use super::log::STOPS_MAX;
use super::{WRITES_PER_STEP, World};
use crate::chaos::model::Kind;
use crate::chaos::recovery::SEED;
use crate::chaos::recovery::command::Follower;
use crate::chaos::recovery::site::{Site, Values};
use crate::chaos::recovery::step::{Step, Variant};
use crate::chaos::recovery::term::{Change, Origin, Term};
use crate::chaos::recovery::writer::Writer;
use crate::chaos::recovery::{KINDS, retry};
use history::timeline::{Visibility, Window};

pub struct Standby {
    /// For transactional and for raw data.
    pub followers: [Follower; 2],
    /// Both have reported a recovery point at or after this time of the primary.
    pub floor: Ts,
}

impl Standby {
    fn new(source: &Site, target: &Site) -> Standby {
        let line = follow_line(source);
        Standby {
            followers: [
                target.follower("standby-txn", &format!("{line} --txn")),
                target.follower("standby-raw", &line),
            ],
            floor: Ts(0),
        }
    }

    /// Starts the followers unless they run, and waits until both have reached the present.
    fn catch_up(&mut self, source: &Term, target: &Site) -> Result<()> {
        let goal = source.now()?;
        let reached = retry(&format!("the standby has a recovery point at or after {goal}"), || {
            self.followers.iter_mut().try_for_each(Follower::start)?;
            let mut jobs = target.jobs()?.running;
            jobs.retain(|job| job.kind == STANDBY);
            let points = Vec::from_iter(jobs.iter().map(|job| job.recoverable_ts));
            ensure!(
                points.len() == KINDS.len() && points.iter().all(|ts| *ts >= goal.0),
                "it has {points:?}"
            );
            Ok(())
        });
        reached.with_context(|| self.describe())?;
        self.floor = goal;
        Ok(())
    }

    /// Stops the followers with SIGTERM. Exit code 0 promises a recovery point after the signal.
    fn stop(&mut self, source: &Term, target: &Site) -> Result<()> {
        for _ in 0..STOPS_MAX {
            let (goal, mut are_caught_up) = (source.now()?, true);
            for follower in &mut self.followers {
                are_caught_up &= follower.stop()?;
            }
            if are_caught_up {
                self.floor = goal;
                return Ok(());
            }
            self.catch_up(source, target)?;
        }
        bail!("the standby's followers never exit 0 at SIGTERM; {}", self.describe())
    }

    fn abandon(&mut self) {
        self.followers.iter_mut().for_each(Follower::abandon);
    }

    fn describe(&self) -> String {
        self.followers.each_ref().map(Follower::describe).join("\n")
    }
}

impl World {
    /// Every variant first creates the standby if there is none.
    pub(super) fn manage_standby(&mut self, step: Step) -> Result<()> {
        if self.standby.is_none() || matches!(step.variant, Variant::Standby | Variant::StandbyStop) {
            self.start_standby()?;
        }
        let term = self.term();
        let standby = self.standby.as_mut().context("there is no standby")?;
        match step.variant {
            Variant::StandbyStop => standby.stop(&term, &self.spare)?,
            Variant::StandbyKill => standby.abandon(),
            Variant::StandbyReverse => {
                let line = format!("{} --txn", follow_line(&self.spare));
                self.execute(On::Primary, &line, Expect::Failure, None)?;
            }
            Variant::StandbyForget => return self.forget_standby(),
            _ => {
                let compared = self.inspect(
                    On::Spare,
                    &format!("migrate --from {} --txn --compare", self.primary.endpoint),
                )?;
                ensure!(compared.status.success(), "the standby differs from its source: {compared}");
            }
        }
        KINDS
            .into_iter()
            .try_for_each(|kind| check_write_is_rejected(&self.spare, kind))
    }

    fn start_standby(&mut self) -> Result<()> {
        if self.standby.is_none() {
            self.forget_jobs_of_spare()?;
        }
        let standby = self.standby.get_or_insert_with(|| Standby::new(&self.primary, &self.spare));
        standby.followers.iter_mut().try_for_each(Follower::start)?;
        self.kill_if_pending()?;
        let term = self.term();
        self.standby
            .as_mut()
            .context("there is no standby")?
            .catch_up(&term, &self.spare)
    }

    fn forget_standby(&mut self) -> Result<()> {
        self.standby = None;
        self.forget_jobs_of_spare()?;
        let write = |kind| {
            retry("a forgotten standby accepts writes", || {
                Ok(write_stray_key(&self.spare, kind)?)
            })
        };
        KINDS.into_iter().try_for_each(write)
    }

    /// Forgets a stopped standby, and the promotions that would reject a new one.
    fn forget_jobs_of_spare(&mut self) -> Result<()> {
        // A killed follower counts as running, and not as unfinished, until its lease expires.
        let jobs = retry("no standby is running", || {
            let jobs = self.spare.jobs()?;
            ensure!(jobs.running.iter().all(|job| job.kind != STANDBY), "{:?}", jobs.running);
            Ok(jobs)
        })?;
        let standbys = jobs.unfinished.iter().filter(|job| job.kind == STANDBY);
        for job in standbys.chain(jobs.succeeded.iter().filter(|job| job.kind == PROMOTE)) {
            let line = format!("job forget {} --yes", job.id);
            self.execute(On::Spare, &line, Expect::Success, Some("no unfinished job"))?;
        }
        Ok(())
    }

    /// Directly after a promotion there is no standby, and repeating the command must change nothing.
    pub(super) fn promote(&mut self, step: Step) -> Result<()> {
        let Some(standby) = self.standby.take() else {
            return self.execute(On::Primary, "promote --yes", Expect::Failure, None).map(drop);
        };
        let (source, times) = (self.term(), self.leave_primary(step, standby)?);
        let term = Term::start(self.spare.clients.clone(), self.archives.len() as u64)?;
        let promoted_after = term.now()?.max(times.from);
        let rows = self.execute(On::Spare, "promote --yes", Expect::Success, Some("no standby"))?;
        let origin = recovery_points(Origin::new(&source, times), &rows.unwrap_or_default())?;
        let change = Change {
            author: "a promotion",
            prefix: "",
            visibility: Visibility::Atomic,
            window: Window::up_to(term.now()?),
        };
        term.adopt(&KINDS, &change, &origin)?;

        std::mem::swap(&mut self.primary, &mut self.spare);
        let archive = Archive::new(&term, &self.primary, &self.dir, self.archives.len())?;
        self.archives.push(archive);
        self.on_break("", change.window);
        self.writer = Writer::start(&term, SEED + self.archives.len() as u64);
        for mirror in &mut self.mirrors {
            mirror.on_promotion(promoted_after);
        }
        if !self.spare.is_running() {
            self.spare.restart()?;
        }
        Ok(())
    }

    /// Ends the primary's term. Returns the times that the standby's recovery point may have.
    fn leave_primary(&mut self, step: Step, mut standby: Standby) -> Result<Window> {
        let term = self.term();
        if step.variant == Variant::SwitchOver {
            standby.catch_up(&term, &self.spare)?;
            term.pause_writer();
            standby.stop(&term, &self.spare)?;
        } else {
            standby.abandon();
            self.writer.wait_for(WRITES_PER_STEP)?;
            term.pause_writer();
        }
        self.followers().into_iter().for_each(Follower::abandon);
        let times = Window::new(standby.floor, term.now()?);
        self.writer.stop();
        if step.variant == Variant::FailOver {
            self.primary.node().kill();
        }
        self.note(&format!("leave {}; the standby has its state {times}", self.primary.name));
        Ok(times)
    }
}

/// Narrows the origin to the times that `promote` has printed. A repetition prints only those of the standbys that were left.
fn recovery_points(mut origin: Origin, rows: &[Value]) -> Result<Origin> {
    let times = origin.txn;
    for row in rows {
        let ts = timestamp(row, "source_ts")?;
        ensure!(times.contains(ts), "the recovery point of {row} should be {times}");
        if row["data"] == "txn" {
            origin.txn = Window::at(ts);
        } else {
            origin.raw.from = ts;
        }
    }
    Ok(origin)
}

fn follow_line(source: &Site) -> String {
    format!("migrate {} --follow --yes --allow-empty", source.as_source())
}

fn check_write_is_rejected(standby: &Site, kind: Kind) -> Result<()> {
    let Err(error) = write_stray_key(standby, kind) else {
        bail!("the standby has accepted a {kind:?} write of an application");
    };
    let is_final = matches!(error.hint(), Hint::Refused | Hint::Configuration);
    ensure!(
        is_final,
        "the standby fails a {kind:?} write with an error that clients retry: {error:?}"
    );
    Ok(())
}

fn write_stray_key(site: &Site, kind: Kind) -> Result<(), client::Error> {
    let values = Values::from([("b-stray".to_owned(), Some(Bytes::from("stray")))]);
    site.clients.write(kind, &values, &TxnOptions::default())
}
