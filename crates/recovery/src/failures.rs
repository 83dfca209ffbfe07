//! Describes the failure of a command or a task for PD, and records that of a backup.

use std::time::Duration;

use backup::{Error, Location, Result, random_id};
use base::runtime;
use pd::jobs::{Job, Kind, Work};

use crate::lease::{self, shorten};
use crate::metadata::Metadata;
use crate::{Cluster, Selection, Site};

/// Why a backup that has finished counts as failed.
pub const INCOMPLETE: &str = "it cannot restore the keyspaces that have an unfinished restore or migration";
/// The cluster itself may be why the command has failed.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// A backup or a continuous backup without a schedule. Nobody may read its output, so PD records its failure.
pub struct Command<'a> {
    pub site: &'a Site,
    pub work: Work,
    /// As the operator has written it, so it may be invalid.
    pub url: &'a str,
    /// `None` if it is invalid.
    pub selection: Option<Selection>,
}

impl Command<'_> {
    /// Records `outcome` if it is a failure and PD responds. A backup with an incomplete keyspace has `Ok(false)`.
    pub async fn record(&self, outcome: Result<bool, &(dyn std::error::Error + 'static)>) {
        let error = match outcome {
            Ok(false) if self.work.kind() == Kind::Backup => INCOMPLETE.to_owned(),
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
                self.work.clone(),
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
async fn record(cluster: &Cluster, work: Work, subject: String, selection: Option<&Selection>, error: String) -> Result<()> {
    let (jobs, now_ms) = (lease::list(cluster).await?, cluster.timestamp().await?.physical_ms());
    let is_same = |job: &Job| job.kind() == work.kind() && job.subject == subject;
    // A follower that has once started is reported by its own record.
    if work.kind() == Kind::Log && jobs.running.iter().chain(&jobs.unfinished).any(is_same) {
        return Ok(());
    }
    let started = jobs.failed.into_iter().find(|job| is_same(job) && job.ended_ms == 0);
    let keyspaces = Metadata::of_cluster(cluster).await?.keyspaces;
    let spans = selection.and_then(|keys| keys.spans(cluster.api, &keyspaces).ok());
    let mut job = started.unwrap_or_else(|| Job {
        id: random_id(),
        started_ms: now_ms,
        ..Job::new(work, subject, spans.unwrap_or_default())
    });
    (job.ended_ms, job.error) = (now_ms, shorten(Some(error)));
    lease::failed::store(cluster, &job).await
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
