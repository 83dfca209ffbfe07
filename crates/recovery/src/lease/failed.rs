//! The records of failed backups, which `ferrite ctl status` reports until their keys are backed up to their destination.
//!
//! A backup records itself as failed when it starts, so that a killed one leaves a trace too. The record is hidden while the job
//! runs, and its success deletes it.

use std::cmp::Reverse;

use backup::{Result, span};
use pd::jobs::{FAILED, Job, Kind};
use proto::etcdserverpb::request_op::Request as Op;
use proto::ferrite_backup::Span;

use super::{delete, list, put, transact};
use crate::Connections;

/// Only the latest ones are kept.
const RECORDS_MAX: usize = 16;

/// Deletes the record of a failed job.
pub async fn dismiss(connections: &Connections, job: &Job) -> Result<()> {
    transact(connections, None, vec![delete(FAILED, &name(job))]).await.map(drop)
}

pub(crate) async fn store(connections: &Connections, job: &Job) -> Result<()> {
    let mut others = others(connections, job).await?;
    // A destination that keeps failing must not displace the failures of the others.
    others.sort_by_key(|other| (destination(other) == destination(job), Reverse(other.started_ms)));
    let oldest = others.iter().skip(RECORDS_MAX - 1).take(RECORDS_MAX);
    let ops = oldest
        .map(|old| delete(FAILED, &name(old)))
        .chain([put(FAILED, &name(job), job, 0)]);
    transact(connections, None, ops.collect()).await.map(drop)
}

/// Returns the deletions of the failures that the success of `job` makes up for.
pub(crate) async fn resolved_by(connections: &Connections, job: &Job) -> Result<Vec<Op>> {
    // The kind of data is ignored, because the remedy for a failure can be --raw or --txn.
    let is_covered = |span: &Span| span::select(span, &job.spans).as_ref() == Some(span);
    let mut resolved = others(connections, job).await?;
    resolved.retain(|other| other.kind() == job.kind() && (other.spans.is_empty() || other.spans.iter().any(is_covered)));
    // A command with an invalid location has no subject.
    resolved.retain(|other| other.subject.is_empty() || destination(other) == destination(job));
    Ok(resolved
        .iter()
        .take(2 * RECORDS_MAX)
        .chain([job])
        .map(|job| delete(FAILED, &name(job)))
        .collect())
}

async fn others(connections: &Connections, job: &Job) -> Result<Vec<Job>> {
    let mut failed = list(connections).await?.failed;
    failed.retain(|other| name(other) != name(job));
    Ok(failed)
}

fn name(job: &Job) -> String {
    format!("{} {}", job.kind(), job.subject)
}

/// Returns the parts of a location that a series of jobs shares. Each backup has a new name, and may be filed under its date.
fn destination(job: &Job) -> Vec<&str> {
    let mut parts = Vec::from_iter(job.subject.split('/'));
    if job.kind() != Kind::Log {
        parts.pop();
        parts.retain(|part| !part.bytes().all(|byte| byte.is_ascii_digit() || b"-_.:TZ".contains(&byte)));
    }
    parts
}
