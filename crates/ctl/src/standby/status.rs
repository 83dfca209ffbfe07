//! `standby status`.

use std::io::Write;

use anyhow::Result;
use backup::Coverage;
use base::WallTime;
use pd::backups::problems;
use pd::jobs::{Job, Kind};
use pd::role::{Entry, ReasonKind, Role, Roles};
use recovery::lease;
use recovery::schedules::Link;

use super::fields::data_field;
use crate::Args;
use crate::output::{Field, Output};

/// Prints a row for each standby and each fenced range, or one row for a primary.
pub async fn run(global: &Args, out: &mut Output<impl Write>) -> Result<bool> {
    let cluster = crate::connect_for_job(global).await?;
    let keyspace_id = crate::keyspace_id(global, &cluster).await?;
    let (jobs, clock) = (lease::list(&cluster).await?, cluster.clock_map().await?);
    let (roles, mut rows) = (Roles::of(&jobs), Vec::new());
    let row = |keys: Coverage, entry: Option<&Entry>| -> Vec<Field> {
        let owns = |job: &&Job| entry.is_some_and(|entry| Role::of(job) == entry.role && job.spans.contains(&entry.span));
        let begun = jobs.running.iter().filter(|job| !jobs.starting.contains(&job.id));
        let job = begun.chain(&jobs.unfinished).filter(owns).max_by_key(|job| job.started_ms);
        let phase = job.map(|job| {
            if jobs.running.contains(job) || job.kind() == Kind::Fence {
                job.activity.name.as_str()
            } else {
                "stopped"
            }
        });
        let lag = job.and_then(|job| pd_server::jobs::lag(job, &clock, WallTime::now()));
        let error = job.map(|job| {
            if job.error.is_empty() {
                job.retrying.as_str()
            } else {
                job.error.as_str()
            }
        });
        let text = |text: Option<&str>| {
            text.filter(|text| !text.is_empty())
                .map(|text| text.replace(char::is_control, " "))
                .into()
        };
        vec![
            ("keys", keys.to_string().into()),
            entry.map_or(("data", "all".into()), |entry| data_field(&entry.span)),
            ("role", entry.map_or(Role::Primary, |entry| entry.role).name().into()),
            ("phase", text(phase)),
            ("lag_seconds", lag.map(|lag| lag.as_millis() as f64 / 1000.0).into()),
            ("primary", entry.map(|entry| entry.primary.to_string()).into()),
            ("job", text(job.map(|job| job.id.as_str()))),
            ("error", text(error)),
        ]
    };
    for entry in roles.entries() {
        let keys = Coverage::of(cluster.api(), std::slice::from_ref(&entry.span));
        if keyspace_id.is_none() || keys.keyspace_id == keyspace_id || keys == Coverage::default() {
            rows.push(row(keys, Some(entry)));
        }
    }
    if rows.is_empty() {
        rows.push(row(
            Coverage {
                keyspace_id,
                ..Coverage::default()
            },
            None,
        ));
    }
    out.table(rows)?;
    out.flush()?;
    for reason in roles.reasons().iter().filter(|reason| reason.kind != ReasonKind::Standby) {
        eprintln!("{}. {}", reason.message, reason.action);
    }
    warn_of_schedules(global).await?;
    Ok(true)
}

/// A standby that its agents cannot start has no job, and so no row.
async fn warn_of_schedules(global: &Args) -> Result<()> {
    let link = Link::connect(&crate::site(global)).await?;
    let (backups, now_ms) = link.list().await?;
    for schedule in backups.schedules.iter().filter(|schedule| schedule.spec().is_standby) {
        for problem in problems(schedule, &backups.agents, now_ms) {
            eprintln!("warning: schedule {}: {}", schedule.name, problem.text);
        }
    }
    Ok(())
}
