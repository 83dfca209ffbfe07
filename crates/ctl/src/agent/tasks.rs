//! What each kind of task does. The followers are the commands that an operator would run, and never get `--yes`.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use backup::Location;
use backup::catalog::Summary;
use base::{MonoTime, WallTime};
use client::Keyspace;
use proto::ferrite_agent::{Assignment, Outcome, Place, Report, Run, Spec, TaskKind};
use recovery::scheduled::Archive;
use recovery::schedules::Link;
use recovery::{Cluster, Selection};

use super::config::{Config, Destination};
use crate::backups::failures::{INCOMPLETE, describe};
use crate::output::{Output, clock_time};
use crate::text::Form;
use crate::{Args, Command};

/// A backup or a prune that makes no progress for this long fails, so that it holds back neither GC nor the next backup.
const STALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// A survey lists every file, so the pause after it grows with its duration.
const SURVEY_PAUSE_FACTOR: u32 = 30;
const SURVEY_PAUSE_MAX: Duration = Duration::from_secs(1800);

pub struct Task<'a> {
    config: &'a Config,
    link: &'a Link,
    schedule: String,
    run: Run,
    spec: Spec,
    place: Place,
    pruned: WallTime,
}

impl<'a> Task<'a> {
    pub fn new(config: &'a Config, link: &'a Link, assignment: Assignment) -> Task<'a> {
        Task {
            config,
            link,
            schedule: assignment.schedule,
            run: assignment.run.unwrap_or_default(),
            spec: assignment.spec.unwrap_or_default(),
            place: assignment.place.unwrap_or_default(),
            pruned: WallTime(assignment.pruned_ms),
        }
    }

    pub fn kind(&self) -> TaskKind {
        self.run.kind()
    }

    /// Returns the report of a run that has not failed. A follower runs until SIGTERM or a switchover.
    pub async fn perform(&self) -> Result<Report> {
        let kind = TaskKind::try_from(self.run.kind).context("upgrade the agent, which does not know this task")?;
        if kind == TaskKind::Standby {
            return self.follow(&self.standby_command()?).await;
        }
        let (destination, cluster) = (self.destination()?, crate::connect_for_job(&self.config.connection()?).await?);
        let location = Location::parse(&destination.url_of(&self.schedule))?.with_key(destination.key()?);
        let archive = Archive::open(&cluster, location).await?;
        if kind == TaskKind::Log {
            let command = self.log_command(destination, &cluster)?;
            return tokio::select! {
                outcome = self.follow(&command) => outcome,
                never = self.keep_surveying(&archive, &cluster) => match never {},
            };
        }
        let progressed = Cell::new(MonoTime::now());
        let on_progress = |_: backup::Progress| progressed.set(MonoTime::now());
        let work = async {
            let mut report = Report::new(self.run.id, Outcome::Succeeded);
            if kind == TaskKind::Backup {
                let summary = self.back_up(&archive, &on_progress).await?;
                report.snapshot_ms = summary.snapshot_time.0;
                if !summary.incomplete_keyspaces.is_empty() {
                    report.error = describe(&anyhow!("{INCOMPLETE}: {}", summary.incomplete_keyspaces.join(", ")));
                }
            } else {
                for deleted in archive
                    .prune(self.pruned, Duration::from_millis(self.spec.keep_ms), &on_progress)
                    .await?
                {
                    eprintln!("deleted {deleted}");
                }
            }
            report.catalog = Some(archive.survey().await?);
            Ok(report)
        };
        tokio::select! {
            outcome = Box::pin(work) => outcome,
            error = stall(&progressed) => Err(error),
        }
    }

    fn destination(&self) -> Result<&'a Destination> {
        let name = &self.spec.place;
        let found = self.config.destinations.iter().find(|destination| destination.name == *name);
        let destination = found.with_context(|| format!("destination {name} is no longer configured; restart the agent"))?;
        let (old, new) = (&self.place, destination.place()?);
        ensure!(
            *old == new,
            "destination {name} has changed from {old} to {new}; change it back, or restart the agent"
        );
        Ok(destination)
    }

    async fn back_up(&self, archive: &Archive<'_>, on_progress: backup::Report<'_>) -> Result<Summary> {
        let started = clock_time(WallTime(self.run.started_ms)).replace([':', '-'], "");
        let selection = Selection {
            keyspace: self.spec.keyspace_id.map(Keyspace::Id),
            ..Selection::default()
        };
        let name = format!("{started}-{}", self.run.id);
        let outcome = archive.back_up(&name, selection, self.spec.rate_limit, on_progress).await?;
        outcome.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        let summary = outcome.summary;
        eprintln!("wrote and verified {} pairs in {}", summary.totals.pairs, summary.location);
        Ok(summary)
    }

    fn log_command(&self, destination: &Destination, cluster: &Cluster) -> Result<Args> {
        let flags = [
            ("to", &destination.url_of(&self.schedule)),
            ("encryption-key-file", &destination.encryption_key_file),
            ("interval", &base::Span(cluster.timings().scheduled_log).to_string()),
            (
                "keyspace",
                &self.spec.keyspace_id.map(|id| id.to_string()).unwrap_or_default(),
            ),
            (
                "rate-limit",
                &self.spec.rate_limit.map(|rate| format!("{rate}B")).unwrap_or_default(),
            ),
        ];
        self.config.command(&["backup", "follow"], &flags)
    }

    fn standby_command(&self) -> Result<Args> {
        let name = &self.spec.place;
        let found = self.config.sources.iter().find(|source| source.name == *name);
        let source = found.with_context(|| format!("source {name} is no longer configured; restart the agent"))?;
        let flags = [
            ("from", &source.pd_addr.join(",")),
            ("from-ca-path", &source.ca_path),
            ("from-cert-path", &source.cert_path),
            ("from-key-path", &source.key_path),
        ];
        self.config.command(&["migrate", "--follow", "--all"], &flags)
    }

    async fn follow(&self, args: &Args) -> Result<Report> {
        let mut out = Output::new(std::io::BufWriter::new(std::io::stdout()), false, Form::Plain);
        let is_caught_up = match &args.command {
            Command::Backup(backup) => Box::pin(crate::backups::follow_for_schedule(args, &mut out, backup)).await?,
            Command::Migrate(migrate) => Box::pin(crate::transfer::migrate::run(args, &mut out, migrate)).await?,
            _ => unreachable!("the command is a follower"),
        };
        if is_caught_up && self.kind() == TaskKind::Standby {
            // A switchover has fenced the source. It removes the schedule next, and if it is given up, another run resumes.
            return Ok(Report::new(self.run.id, Outcome::Stopped));
        }
        // The worker ignores the result if it has stopped the command.
        bail!("its command has ended by itself; see the agent's log")
    }

    /// Tells PD what can be restored. PD keeps the previous answer, with its time, while that fails.
    async fn keep_surveying(&self, archive: &Archive<'_>, cluster: &Cluster) -> Infallible {
        let pause_min = cluster.timings().scheduled_log;
        let mut pause = pause_min;
        loop {
            tokio::time::sleep(pause).await;
            let (started, mut report) = (MonoTime::now(), Report::new(self.run.id, Outcome::Running));
            let surveyed = archive.survey().await;
            let usual = (MonoTime::now().since(started) * SURVEY_PAUSE_FACTOR).clamp(pause_min, SURVEY_PAUSE_MAX);
            // One slow survey, as during an outage, must not leave PD without news for long.
            pause = usual.min(2 * pause);
            report.catalog = surveyed
                .inspect_err(|error| eprintln!("warning: cannot list the backups: {error}"))
                .ok();
            let _repeated_later = self.link.report(&report).await;
        }
    }
}

async fn stall(progressed: &Cell<MonoTime>) -> anyhow::Error {
    while let Some(left) = STALL_TIMEOUT.checked_sub(MonoTime::now().since(progressed.get())) {
        tokio::time::sleep(left).await;
    }
    anyhow!("it has made no progress for {}; check its storage", base::Span(STALL_TIMEOUT))
}
