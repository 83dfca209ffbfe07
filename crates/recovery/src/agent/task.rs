//! What each kind of task does. No task overwrites data that only an operator may give up.

use std::cell::{Cell, OnceCell};
use std::convert::Infallible;
use std::time::Duration;

use backup::Location;
use base::{MonoTime, TimeSpan, Ts, WallTime, runtime};
use pd::jobs::Kind;
use pd::role::{Entry, Role, Roles};
use proto::ferrite_agent::{Assignment, Outcome, Place, Report, Run, Spec, Succession, TaskKind, edit};

use super::{Error, Notice, Result, Worker, destination_place};
use crate::crew::Crew;
use crate::failures::{INCOMPLETE, sanitize};
use crate::follow::Quiet;
use crate::follow::divided::{self, Division};
use crate::rehearsal::{Cursor, Rehearsal};
use crate::scheduled::{Archive, selection};
use crate::schedules::Link;
use crate::{Cluster, Feeds, FollowOptions, Follower, forget, lease, standby, transfer};

/// How long GC waits for a log that has stopped.
const LOG_HISTORY: Duration = Duration::from_secs(24 * 3600);
/// A backup or a prune that makes no progress for this long fails, so that it holds back neither GC nor the next backup.
const STALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// A run without progress tests its storage this often. The stores would report their trouble only after minutes.
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(100);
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
    succession: Succession,
    sample: Cursor,
    requires_key: bool,
    /// The schedule's directory, once it is known.
    root: OnceCell<Location>,
}

impl<'a> Task<'a> {
    pub fn new(worker: &'a Worker<'a>, link: &'a Link, assignment: Assignment) -> Task<'a> {
        let crew = Crew::default();
        crew.set_helpers(assignment.helper_ids);
        let rehearsal = assignment.rehearsal.unwrap_or_default();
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
            succession: assignment.succession.unwrap_or_default(),
            sample: Cursor {
                family: rehearsal.next_family,
                key: rehearsal.next_key,
            },
            requires_key: assignment.requires_key,
            root: OnceCell::new(),
        }
    }

    pub fn kind(&self) -> TaskKind {
        self.run.kind()
    }

    /// Returns a heartbeat, with what the run is waiting for.
    pub fn heartbeat(&self) -> Report {
        Report {
            error: sanitize(&self.root.get().and_then(Location::obstacle).unwrap_or_default()),
            ..Report::new(self.run.id, Outcome::Running)
        }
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
        let archive = Archive::open(&cluster, self.root()?, &self.succession.subdirectory, &self.spec).await?;
        if let Some(promotion) = self.succession.handover {
            wait_for_promotion(&cluster).await?;
            Box::pin(archive.announce(promotion)).await?;
        }
        if kind == TaskKind::Log {
            let quiet = Quiet::new(cluster.timings().scheduled_log);
            return tokio::select! {
                biased;
                never = self.keep_surveying(&archive, &cluster, &quiet) => match never {},
                outcome = Box::pin(self.follow_log(&cluster, location, &quiet)) => outcome,
            };
        }
        let progressed = Cell::new(runtime::now());
        let on_progress = |_: backup::Progress| progressed.set(runtime::now());
        let work = async {
            let mut report = match kind {
                TaskKind::Backup => self.back_up(&archive, &on_progress).await?,
                TaskKind::Rehearsal => return Box::pin(self.rehearse(&cluster, &on_progress)).await,
                _ => self.prune(&archive, &on_progress).await?,
            };
            // A failure would make PD repeat a backup that is written and verified.
            match archive.survey().await {
                Ok(catalog) => report.catalog = Some(catalog),
                Err(error) => (self.worker.notify)(Notice::NotSurveyed(error)),
            }
            Ok(report)
        };
        tokio::select! {
            biased;
            error = stall(&progressed) => Err(error),
            never = Box::pin(keep_probing(&archive, &progressed)) => match never {},
            outcome = Box::pin(work) => outcome,
        }
    }

    /// The directory of this cluster's backups.
    fn location(&self) -> Result<Location> {
        Ok(self.root()?.join(&self.succession.subdirectory))
    }

    fn root(&self) -> Result<Location> {
        if let Some(root) = self.root.get() {
            return Ok(root.clone());
        }
        let name = self.spec.place.clone();
        let destination = self.worker.places.destination(&name)?;
        let place = destination_place(&name, &destination);
        if place != self.place {
            let (old, new) = (self.place.to_string(), place.to_string());
            return Err(Error::PlaceChanged { name, old, new });
        }
        if self.requires_key && destination.key().is_none() {
            return Err(super::UNENCRYPTED.into());
        }
        Ok(self.root.get_or_init(|| destination.join(&self.schedule)).clone())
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

    async fn rehearse(&self, cluster: &Cluster, on_progress: backup::Report<'_>) -> Result<Report> {
        let rehearsal = Rehearsal {
            cluster,
            stage: &*self.worker.places.stage()?,
            from: &self.location()?,
            target: None,
            selection: &selection(&self.spec),
            sample: Some(self.sample.clone()),
            report: on_progress,
        };
        let done = rehearsal.run().await?;
        let warning = done
            .uncompared
            .map(|reason| format!("some keys were restored but not compared, because {reason}"));
        warning.into_iter().map(Notice::Warning).for_each(self.worker.notify);
        Ok(Report {
            rehearsal: Some(proto::ferrite_agent::Rehearsal {
                ended_ms: 0,
                bytes: done.bytes,
                pairs: done.pairs,
                compared_pairs: done.compared_pairs,
                restore_ms: done.restore_time.as_millis() as u64,
                total_bytes: done.total_bytes,
                estimate_ms: done.estimate.as_millis() as u64,
                next_family: done.next.family,
                next_key: done.next.key,
            }),
            ..Report::new(self.run.id, Outcome::Succeeded)
        })
    }

    async fn follow_log(&self, cluster: &Cluster, to: Location, quiet: &Quiet) -> Result<Report> {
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
                handover: self.succession.handover.map(|handover| Ts(handover.ts)),
                // PD has decided that for the run.
                allow_unencrypted: true,
            },
            stop,
            notify: &|notice| notify(Notice::Log(notice)),
            report: &|_| {},
        };
        while self.wait_while_standby(cluster, &follower.options.to).await? {
            let division = Division {
                schedule: &self.schedule,
                crew: &self.crew,
                quiet,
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
            options: &standby::FollowOptions {
                overwrite: self.spec.may_overwrite,
                skip_grants: self.spec.skips_grants,
                allow_unencrypted: self.spec.allows_unencrypted,
                ..standby::FollowOptions::default()
            },
            stop: self.worker.stop,
            notify: &|notice| self.on_standby_notice(notice),
        };
        let results = tokio::select! {
            biased;
            results = follower.run_divided(&self.crew) => results?,
            never = Box::pin(self.end_consent()), if self.spec.may_overwrite => match never {},
        };
        if !results.iter().all(|stopped| stopped.is_caught_up) {
            return Err(Error::FollowerEnded);
        }
        // A switchover has fenced the source. It removes the schedule next, and if it is given up, another run resumes.
        Ok(Report::new(self.run.id, Outcome::Stopped))
    }

    /// The consent to overwrite keys ends with the first copy. It must not apply to what the cluster writes after a later promotion.
    async fn end_consent(&self) -> Infallible {
        let has_point = |roles: Roles| {
            let is_copied = |entry: &Entry| entry.role == Role::Standby && entry.state.source_ts > 0;
            roles.of_cluster() == Role::Standby && roles.entries().iter().all(is_copied)
        };
        let spec = Spec {
            may_overwrite: false,
            ..self.spec.clone()
        };
        while !(lease::roles(&self.link.connections).await.is_ok_and(has_point)
            && self
                .link
                .edit(&self.schedule, edit::Kind::Replace(spec.clone()))
                .await
                .is_ok())
        {
            runtime::sleep(self.worker.site.timings.job_renewal).await;
        }
        std::future::pending().await
    }

    /// Reports what can be restored. PD keeps the previous answer, with its time, while that fails.
    async fn keep_surveying(&self, archive: &Archive<'_>, cluster: &Cluster, quiet: &Quiet) -> Infallible {
        let pause_min = cluster.timings().scheduled_log;
        let mut pause = pause_min;
        loop {
            quiet.pause_listing(pause).await;
            let started = runtime::now();
            let surveyed = archive.survey().await;
            let mut report = self.heartbeat();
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

/// A schedule is taken over just before the keys open.
async fn wait_for_promotion(cluster: &Cluster) -> Result<()> {
    loop {
        let jobs = lease::list(cluster).await?;
        let is_ending = jobs
            .running
            .iter()
            .chain(&jobs.unfinished)
            .any(|job| matches!(job.kind(), Kind::Promotion | Kind::Switchover));
        if !is_ending || !Roles::of(&jobs).suspends_log(None) {
            return Ok(());
        }
        runtime::sleep(PROMOTION_POLL_INTERVAL).await;
    }
}

/// A request that the storage keeps failing becomes the obstacle in the run's heartbeats.
async fn keep_probing(archive: &Archive<'_>, progressed: &Cell<MonoTime>) -> Infallible {
    loop {
        runtime::sleep(PROBE_INTERVAL).await;
        if runtime::now().since(progressed.get()) >= PROBE_INTERVAL / 2 {
            let _reported_by_the_run = archive.probe().await;
        }
    }
}

async fn stall(progressed: &Cell<MonoTime>) -> Error {
    while runtime::now() < progressed.get() + STALL_TIMEOUT {
        runtime::sleep((progressed.get() + STALL_TIMEOUT).since(runtime::now())).await;
    }
    Error::Stalled(TimeSpan(STALL_TIMEOUT))
}
