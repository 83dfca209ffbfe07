//! The continuous backup: writes a cluster's change feed to a [`log`](backup::log), and makes sure that the log has a base.
//!
//! All progress is in the log itself, so any machine can resume it. PD holds only the lease, the GC barrier and the lag.

mod bases;
mod destination;
pub(crate) mod divided;
pub(crate) mod feeds;
mod quiet;
mod recorder;
mod session;
mod spans;
mod standby;
mod uploads;

use std::fmt;
use std::time::Duration;

use backup::{Coverage, Error, Location, Report, Result};
use base::{Ts, runtime};
use pd::jobs::{self, Job, Work};
use proto::ferrite_backup::{Family, LogHeader};

use self::destination::Destination;
use self::divided::Division;
pub use self::feeds::Feeds;
pub(crate) use self::quiet::Quiet;
use self::session::{Outcome, Session};
use crate::follower::{RESTART_PAUSE, Stop};
use crate::lease::Lease;
use crate::metadata::Metadata;
use crate::owner::place_of;
use crate::{Cluster, Kind, Selection};

pub struct FollowOptions {
    /// The directory of the backups.
    pub to: Location,
    pub selection: Selection,
    /// The default is both raw and transactional data.
    pub kind: Option<Kind>,
    /// The time between two segments.
    pub interval: Duration,
    /// How long GC waits for a follower that has stopped.
    pub keep_history: Duration,
    /// For full backups and ranges that are copied again, as in [`CreateOptions`](super::CreateOptions).
    pub rate_limit: Option<u64>,
    /// When the cluster last became the primary of the log's schedule. The log continues from there, and not from an earlier end.
    pub handover: Option<Ts>,
    /// Writes plain text even if the cluster encrypts.
    pub allow_unencrypted: bool,
}

/// What the operator of a continuous backup should know. Times are on the source's clock.
pub enum Notice {
    /// The log starts at this time, or resumes there.
    Following {
        after: String,
        is_resumed: bool,
    },
    /// The cluster no longer has the changes after this time, so the log starts again with a new base.
    Interrupted(String),
    /// A restore of some followed keys is unfinished.
    Restoring,
    /// These keys are a standby, so the log has a gap for them.
    Standby(Coverage),
    Fenced(Coverage),
    /// Some keys are copied again, because of this cause.
    Copying(String),
    /// The number of processes that read one kind of data has changed.
    Divided {
        data: &'static str,
        processes: usize,
    },
    /// The report of this run is missing or invalid.
    HelperExcluded(u64),
    TakingBase(String),
    /// Times from this one on can be restored.
    Restorable(String),
    Retrying(String),
    /// The storage or a lock holds the log up.
    Waiting(String),
    /// PD no longer has the job, so the follower starts another one.
    JobLost,
}

impl Notice {
    fn retrying(error: &Error) -> Notice {
        Notice::Retrying(base::log::chain(error).to_string())
    }
}

/// How a continuous backup has stopped.
pub struct Stopped {
    /// The latest time that can be restored, or zero.
    pub recoverable_ts: Ts,
    pub recoverable_time: Option<String>,
    /// Everything that was committed before the request to stop can be restored.
    pub is_caught_up: bool,
}

/// Runs a continuous backup.
pub struct Follower<'a> {
    pub cluster: &'a Cluster,
    pub feeds: &'a Feeds,
    pub options: &'a FollowOptions,
    pub stop: &'a Stop,
    pub notify: &'a dyn Fn(Notice),
    /// The progress of full backups.
    pub report: Report<'a>,
}

impl Follower<'_> {
    /// Runs until it is stopped. Once it has started, it fails only if another follower or cluster has taken over its log, if
    /// credentials expire, or if all its transactional keys become a standby.
    pub async fn run(&self) -> Result<Stopped> {
        self.run_with(None).await
    }

    /// Like [`Follower::run`]. With a `division`, it uses helpers when the load requires them.
    pub(crate) async fn run_with(&self, division: Option<&Division<'_>>) -> Result<Stopped> {
        if !self.options.allow_unencrypted {
            crate::tenants::check_key(self.cluster, &self.options.to).await?;
        }
        let destination = Destination::new(self.cluster, &self.options.to, self.header().await?)?;
        let log_id = destination.inspect().await?;
        if log_id.is_none() {
            for span in &destination.header.spans {
                standby::check(self.cluster, span).await?;
            }
        }
        let log = jobs::Log {
            id: log_id.unwrap_or_default(),
            place: place_of(&self.options.to),
            recoverable_ts: Ts(0),
            has_key: self.options.to.key().is_some(),
        };
        let job = Job::new(Work::Log(log), self.options.to.to_string(), destination.header.spans.clone());
        let (outcome, own_quiet) = (Outcome::default(), Quiet::new(self.options.interval));
        let quiet = division.map_or(&own_quiet, |division| division.quiet);
        let is_drained = loop {
            let attempt = Lease::hold(self.cluster, job.clone(), async |lease| {
                let session = Session::new(self, division, &destination, lease, &outcome, quiet);
                self.stop.drain(self.cluster.pd(), session.run()).await
            });
            match attempt.await {
                Ok(is_drained) => break is_drained,
                Err(error) if !outcome.has_started.get() || is_final(&error) => return Err(error),
                // PD was unreachable, or has lost the job. If another follower has taken over, the next attempt fails.
                Err(Error::LeaseLost) => (self.notify)(Notice::JobLost),
                Err(error) => (self.notify)(Notice::retrying(&error)),
            }
            if runtime::timeout(RESTART_PAUSE, self.stop.requested()).await.is_ok() {
                break false;
            }
        };
        let recoverable_ts = outcome.recoverable_ts.get();
        Ok(Stopped {
            recoverable_ts,
            recoverable_time: (recoverable_ts > Ts(0)).then(|| destination.time(recoverable_ts)),
            is_caught_up: is_drained && self.stop.is_reached(recoverable_ts),
        })
    }

    async fn header(&self) -> Result<LogHeader> {
        let (cluster, options) = (self.cluster, self.options);
        let keyspaces = Metadata::of_cluster(cluster).await?.keyspaces;
        let mut spans = options.selection.spans(cluster.api, &keyspaces)?;
        spans.retain(|span| match span.family() {
            Family::Txn => options.kind != Some(Kind::Raw),
            Family::RawDefault => options.kind != Some(Kind::Txn),
            Family::RawLock | Family::RawWrite => false,
        });
        if spans.is_empty() {
            return Err(Error::Selection(format!("API {} has no transactions", cluster.api.name())));
        }
        Ok(LogHeader {
            cluster_id: cluster.id(),
            api_version: cluster.api.name().to_owned(),
            spans,
        })
    }
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Notice::Following { after, is_resumed } => {
                let verb = if *is_resumed { "resuming" } else { "starting" };
                format!("{verb} the log at {after}")
            }
            Notice::Interrupted(time) => format!(
                "warning: the cluster no longer has the changes after {time}; the times until the next full backup \
                 cannot be restored"
            ),
            Notice::Restoring => "warning: a restore of followed keys is unfinished; the lag grows until it has ended".to_owned(),
            Notice::Standby(keys) => {
                format!("warning: {keys} are a standby, so the log has a gap for them until their promotion")
            }
            Notice::Fenced(keys) => {
                format!("warning: a switchover has moved {keys} to another cluster, so the log has none of their later writes")
            }
            Notice::Copying(cause) => {
                format!("warning: copying keys again because of {cause}; `ferrite ctl backup list` shows their gap")
            }
            Notice::JobLost => "warning: PD no longer has the record of this job; starting a new job for the same log".to_owned(),
            Notice::Divided { data, processes } => format!("processes that now read the {data} changes: {processes}"),
            Notice::HelperExcluded(id) => {
                format!("warning: helper run {id} has left no valid report; check that its agent has the same storage")
            }
            Notice::TakingBase(location) => format!("taking a full backup in {location}"),
            Notice::Restorable(time) => format!("the times after {time} can be restored"),
            Notice::Waiting(cause) => format!("warning: the log is waiting: {}", pd::backups::without_keys(cause)),
            Notice::Retrying(error) => format!("warning: will retry: {error}"),
        };
        f.write_str(&backup::redact_urls(&text))
    }
}

/// Returns true if no retry can succeed.
fn is_final(error: &Error) -> bool {
    matches!(error, Error::Busy { .. } | Error::NotOwner { .. } | Error::Standby) || error.has_expired_credentials()
}
