//! The records of failed backups, which `ferrite ctl status` reports until their keys are backed up to their destination.
//!
//! A backup records itself as failed when it starts, so that a killed one leaves a trace too. The record is hidden while the job
//! runs, and its success deletes it.

use std::cmp::Reverse;
use std::time::Duration;

use backup::{Error, Location, Result, random_id, span};
use base::runtime;
use proto::etcdserverpb::request_op::Request as Op;
use proto::ferrite_backup::{Job, Span};
use proto::jobs::{BACKUP, CONTINUOUS_BACKUP, FAILED};

use crate::lease::{self, delete, put, shorten, transact};
use crate::metadata::Metadata;
use crate::{Cluster, Connections, Selection, Site};

/// Why a backup that has finished counts as failed.
pub const INCOMPLETE: &str = "it cannot restore the keyspaces that have an unfinished restore or migration";
/// Only the latest ones are kept.
const RECORDS_MAX: usize = 16;
/// The cluster itself may be why the command has failed.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// A backup or a continuous backup without a schedule. Nobody may read its output, so PD records its failure.
pub struct Command<'a> {
    pub site: &'a Site,
    /// One of the constants in `proto::jobs`.
    pub kind: &'a str,
    /// As the operator has written it, so it may be invalid.
    pub url: &'a str,
    /// `None` if it is invalid.
    pub selection: Option<Selection>,
}

impl Command<'_> {
    /// Records `outcome` if it is a failure and PD responds. A backup with an incomplete keyspace has `Ok(false)`.
    pub async fn record(&self, outcome: Result<bool, &(dyn std::error::Error + 'static)>) {
        let error = match outcome {
            Ok(false) if self.kind == BACKUP => INCOMPLETE.to_owned(),
            Ok(_) => return,
            Err(error) => match error.downcast_ref() {
                Some(Error::Client(client::Error::PdUnreachable { .. })) => return,
                _ => describe(error),
            },
        };
        let subject = Location::parse(self.url)
            .map(|location| location.to_string())
            .unwrap_or_default();
        let attempt = async {
            record(
                &self.site.connect().await?,
                self.kind,
                subject,
                self.selection.as_ref(),
                error,
            )
            .await
        };
        let _best_effort = runtime::timeout(RECORD_TIMEOUT, Box::pin(attempt)).await;
    }
}

/// Describes an error for PD: on one line, and without keys and credentials.
pub fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    // It may quote the key's command, and what that has printed.
    if std::iter::successors(Some(error), |cause| (*cause).source()).any(|cause| cause.is::<crypto::Error>()) {
        return "cannot load the encryption key; see the output of the command or the agent".to_owned();
    }
    sanitize(&base::log::chain(error).to_string())
}

pub(crate) fn sanitize(text: &str) -> String {
    let text = pd::backups::without_keys(&backup::redact_urls(text)).replace(char::is_control, " ");
    let fits = |(at, letter): &(usize, char)| at + letter.len_utf8() <= pd::backups::TEXT_BYTES_MAX;
    text.char_indices().take_while(fits).map(|(_, letter)| letter).collect()
}

/// Records why a command has failed, possibly before it became a job. `error` must contain no keys, values or credentials.
async fn record(cluster: &Cluster, kind: &str, subject: String, selection: Option<&Selection>, error: String) -> Result<()> {
    let (jobs, now_ms) = (lease::list(cluster).await?, cluster.timestamp().await?.physical_ms());
    let is_same = |job: &Job| job.kind == kind && job.subject == subject;
    // A follower that has once started is reported by its own record.
    if kind == CONTINUOUS_BACKUP && jobs.running.iter().chain(&jobs.unfinished).any(is_same) {
        return Ok(());
    }
    let started = jobs.failed.into_iter().find(|job| is_same(job) && job.ended_ms == 0);
    let keyspaces = Metadata::of_cluster(cluster).await?.keyspaces;
    let mut job = started.unwrap_or_else(|| Job {
        id: random_id(),
        kind: kind.to_owned(),
        subject,
        spans: selection
            .and_then(|keys| keys.spans(cluster.api, &keyspaces).ok())
            .unwrap_or_default(),
        started_ms: now_ms,
        ..Job::default()
    });
    (job.ended_ms, job.error) = (now_ms, shorten(Some(error)));
    store(cluster, &job).await
}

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
    resolved.retain(|other| other.kind == job.kind && (other.spans.is_empty() || other.spans.iter().any(is_covered)));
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
    let mut failed = lease::list(connections).await?.failed;
    failed.retain(|other| name(other) != name(job));
    Ok(failed)
}

fn name(job: &Job) -> String {
    format!("{} {}", job.kind, job.subject)
}

/// Returns the parts of a location that a series of jobs shares. Each backup has a new name, and may be filed under its date.
fn destination(job: &Job) -> Vec<&str> {
    let mut parts = Vec::from_iter(job.subject.split('/'));
    if job.kind != CONTINUOUS_BACKUP {
        parts.pop();
        parts.retain(|part| !part.bytes().all(|byte| byte.is_ascii_digit() || b"-_.:TZ".contains(&byte)));
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_error_is_short_and_has_no_secret() {
        let text = format!("s3://b/p?secret-access-key=hunter2: key \"hunter2\"\n{}", "é".repeat(2000));
        let text = describe(&std::io::Error::other(text));
        assert!(text.starts_with("s3://b/p?[redacted]: key <hidden> é"), "{text}");
        assert!(text.len() <= pd::backups::TEXT_BYTES_MAX);
        let path = "/nonexistent/hunter2".into();
        let error = crypto::MasterKey::load(&crypto::KeySource::File { path }).unwrap_err();
        assert!(!describe(&error).contains("hunter2"));
    }
}
