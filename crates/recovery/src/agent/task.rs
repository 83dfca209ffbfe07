//! What each kind of task does. No task overwrites data that only an operator may give up.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use backup::Location;
use base::{MonoTime, TimeSpan, Ts, WallTime, runtime};
use pd::jobs::Kind;
use proto::ferrite_agent::{Assignment, Outcome, Place, Report, Run, Spec, TaskKind};

use super::{Error, Notice, Result, Worker, destination_place};
use crate::crew::Crew;
use crate::failures::{INCOMPLETE, sanitize};
use crate::follow::divided::{self, Division};
use crate::scheduled::{Archive, selection};
use crate::schedules::Link;
use crate::{Cluster, Feeds, FollowOptions, Follower, forget, lease, standby, transfer};

/// How long GC waits for a log that has stopped.
const LOG_HISTORY: Duration = Duration::from_secs(24 * 3600);
/// A backup or a prune that makes no progress for this long fails, so that it holds back neither GC nor the next backup.
const STALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// A survey lists every file, so the pause after it grows with its duration.
const SURVEY_PAUSE_FACTOR: u32 = 30;
const SURVEY_PAUSE_MAX: Duration = Duration::from_secs(1800);

pub struct Task<'a> {
    worker: &'a Worker<'a>,
    link: &'a Link,
    pub crew: Crew,
    schedule: String,
    run: Run,
    spec: Spec,
    place: Place,
    pruned: WallTime,
    requested_ms: u64,
    log_verified: Ts,
}

impl<'a> Task<'a> {
    pub fn new(worker: &'a Worker<'a>, link: &'a Link, assignment: Assignment) -> Task<'a> {
        let crew = Crew::default();
        crew.set_helpers(assignment.helper_ids);
        Task {
            worker,
            link,
            crew,
            schedule: assignment.schedule,
            run: assignment.run.unwrap_or_default(),
            spec: assignment.spec.unwrap_or_default(),
            place: assignment.place.unwrap_or_default(),
            pruned: WallTime(assignment.pruned_ms),
            requested_ms: assignment.requested_ms,
            log_verified: Ts(assignment.log_verified_ts),
        }
    }

    pub fn kind(&self) -> TaskKind {
        self.run.kind()
    }

    /// Returns the report of a run that has not failed. A follower runs until it is stopped, or until a switchover.
    pub async fn perform(&self) -> Result<Report> {
        let kind = TaskKind::try_from(self.run.kind).map_err(|_| Error::UnknownTask(self.run.kind))?;
        if kind == TaskKind::Helper {
            tokio::select! {
                biased;
                () = self.worker.stop.requested() => {}
                outcome = Box::pin(self.help()) => outcome?,
            }
            return Ok(Report::new(self.run.id, Outcome::Stopped));
        }
        if self.spec.is_standby {
            return Box::pin(self.follow_source()).await;
        }
        let (location, cluster) = (self.location()?, self.worker.site.connect().await?);
        let archive = Archive::open(&cluster, location.clone(), &self.spec).await?;
        if kind == TaskKind::Log {
            return tokio::select! {
                biased;
                never = self.keep_surveying(&archive, &cluster) => match never {},
                outcome = Box::pin(self.follow_log(&cluster, location)) => outcome,
            };
        }
        let progressed = Cell::new(runtime::now());
        let on_progress = |_: backup::Progress| progressed.set(runtime::now());
        let work = async {
            let mut report = if kind == TaskKind::Backup {
                self.back_up(&archive, &on_progress).await?
            } else {
                self.prune(&archive, &on_progress).await?
            };
            report.catalog = Some(archive.survey().await?);
            Ok(report)
        };
        tokio::select! {
            biased;
            error = stall(&progressed) => Err(error),
            outcome = Box::pin(work) => outcome,
        }
    }

    /// The schedule's directory.
    fn location(&self) -> Result<Location> {
        let name = self.spec.place.clone();
        let destination = self.worker.places.destination(&name)?;
        let place = destination_place(&name, &destination);
        if place != self.place {
            let (old, new) = (self.place.to_string(), place.to_string());
            return Err(Error::PlaceChanged { name, old, new });
        }
        Ok(destination.join(&self.schedule))
    }

    async fn back_up(&self, archive: &Archive<'_>, on_progress: backup::Report<'_>) -> Result<Report> {
        let taken = Box::pin(archive.back_up(&self.run, self.requested_ms, on_progress));
        let crate::Outcome { summary, warnings, .. } = taken.await?;
        warnings.into_iter().map(Notice::Warning).for_each(self.worker.notify);
        let (pairs, location) = (summary.totals.pairs, summary.location);
        (self.worker.notify)(Notice::BackedUp { pairs, location });
        let mut report = Report::new(self.run.id, Outcome::Succeeded);
        report.snapshot_ms = summary.snapshot_time.0;
        let mut defects = Vec::new();
        if !summary.incomplete_keyspaces.is_empty() {
            defects.push(format!("{INCOMPLETE}: {}", summary.incomplete_keyspaces.join(", ")));
        }
        // The new backup is the remedy for damage before its snapshot, so the run succeeds in any case.
        match archive.verify_log(self.log_verified, on_progress).await {
            Ok((end, defect)) => {
                report.log_verified_ts = end.min(summary.snapshot_ts).0;
                defects.extend(defect.map(|defect| format!("the log is damaged, so some times cannot be restored: {defect}")));
            }
            Err(error) => defects.push(format!("the log could not be verified: {error}")),
        }
        report.error = sanitize(&defects.join("; "));
        Ok(report)
    }

    async fn prune(&self, archive: &Archive<'_>, on_progress: backup::Report<'_>) -> Result<Report> {
        let keep = Duration::from_millis(self.spec.keep_ms);
        for deleted in archive.prune(self.pruned, keep, on_progress).await? {
            (self.worker.notify)(Notice::Deleted(deleted.into()));
        }
        Ok(Report::new(self.run.id, Outcome::Succeeded))
    }

    async fn follow_log(&self, cluster: &Cluster, to: Location) -> Result<Report> {
        let Worker { site, stop, notify, .. } = *self.worker;
        let follower = Follower {
            cluster,
            feeds: &self.feeds(cluster).await?,
            options: &FollowOptions {
                to,
                selection: selection(&self.spec),
                kind: None,
                interval: site.timings.scheduled_log,
                keep_history: LOG_HISTORY,
                rate_limit: self.spec.rate_limit,
            },
            stop,
            notify: &|notice| notify(Notice::Log(notice)),
            report: &|_| {},
        };
        while self.wait_while_standby(cluster, &follower.options.to).await? {
            let division = Division {
                schedule: &self.schedule,
                crew: &self.crew,
            };
            match Box::pin(follower.run_with(Some(&division))).await {
                Ok(_) => break,
                Err(backup::Error::Standby) if self.is_log_suspended(cluster).await? => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Report::new(self.run.id, Outcome::Stopped))
    }

    /// Takes a share of the schedule's log or standby, until that fails.
    async fn help(&self) -> Result<()> {
        let Worker { site, places, .. } = *self.worker;
        if self.spec.is_standby {
            let helper = standby::Helper {
                source: &places.source(&self.spec.place)?,
                target: site,
                id: self.run.id,
                notify: &|notice| self.on_standby_notice(notice),
            };
            return Ok(Box::pin(helper.run()).await?);
        }
        let (to, cluster) = (self.location()?, site.connect().await?);
        let feeds = self.feeds(&cluster).await?;
        Ok(Box::pin(divided::help(&cluster, &feeds, &self.schedule, to, self.run.id)).await?)
    }

    async fn feeds(&self, cluster: &Cluster) -> Result<Feeds> {
        let site = self.worker.site;
        let endpoints = Vec::from_iter(site.endpoints.iter().map(String::as_str));
        Ok(Feeds::connect(cluster, &endpoints, site.options.clone()).await?)
    }

    /// Waits until the keys can have a log. Returns false if the run is stopped first.
    async fn wait_while_standby(&self, cluster: &Cluster, log: &Location) -> Result<bool> {
        let mut is_announced = false;
        while self.is_log_suspended(cluster).await? {
            if !std::mem::replace(&mut is_announced, true) {
                self.crew.dismiss();
                (self.worker.notify)(Notice::LogSuspended);
            }
            // The log will copy the keys again, so its stopped job must neither hold back GC nor count as lag.
            let stopped = lease::list(cluster).await?.unfinished;
            for job in stopped
                .iter()
                .filter(|job| job.kind() == Kind::Log && job.subject == log.to_string())
            {
                forget(cluster, job).await?;
            }
            if runtime::timeout(cluster.timings().job_renewal, self.worker.stop.requested())
                .await
                .is_ok()
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn is_log_suspended(&self, cluster: &Cluster) -> Result<bool> {
        Ok(lease::roles(cluster).await?.suspends_log(self.spec.keyspace_id))
    }

    fn on_standby_notice(&self, notice: transfer::Notice) {
        if !notice.is_progress() {
            (self.worker.notify)(Notice::Standby(notice));
        }
    }

    async fn follow_source(&self) -> Result<Report> {
        let follower = standby::Follower {
            source: &self.worker.places.source(&self.spec.place)?,
            target: self.worker.site,
            options: &standby::FollowOptions::default(),
            stop: self.worker.stop,
            notify: &|notice| self.on_standby_notice(notice),
        };
        let results = follower.run_divided(&self.crew).await?;
        if !results.iter().all(|stopped| stopped.is_caught_up) {
            return Err(Error::FollowerEnded);
        }
        // A switchover has fenced the source. It removes the schedule next, and if it is given up, another run resumes.
        Ok(Report::new(self.run.id, Outcome::Stopped))
    }

    /// Reports what can be restored. PD keeps the previous answer, with its time, while that fails.
    async fn keep_surveying(&self, archive: &Archive<'_>, cluster: &Cluster) -> Infallible {
        let pause_min = cluster.timings().scheduled_log;
        let mut pause = pause_min;
        loop {
            runtime::sleep(pause).await;
            let (started, mut report) = (runtime::now(), Report::new(self.run.id, Outcome::Running));
            let surveyed = archive.survey().await;
            let usual = (runtime::now().since(started) * SURVEY_PAUSE_FACTOR).clamp(pause_min, SURVEY_PAUSE_MAX);
            // One slow survey, as during an outage, must not leave PD without news for long.
            pause = usual.min(2 * pause);
            match surveyed {
                Ok(catalog) => report.catalog = Some(catalog),
                Err(error) => (self.worker.notify)(Notice::NotSurveyed(error)),
            }
            let _repeated_later = self.link.report(&report).await;
        }
    }
}

async fn stall(progressed: &Cell<MonoTime>) -> Error {
    while runtime::now() < progressed.get() + STALL_TIMEOUT {
        runtime::sleep((progressed.get() + STALL_TIMEOUT).since(runtime::now())).await;
    }
    Error::Stalled(TimeSpan(STALL_TIMEOUT))
}
