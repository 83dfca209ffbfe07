//! Makes sure that a base leads to the end of the log, and takes a full backup if none does. The [`etcd`] keys of a base
//! have no feed, so their changes are recorded here too.

mod etcd;

use std::time::Duration;

use backup::catalog::Reach;
use backup::log::{self, Log};
use backup::stored::Entry;
use backup::{Error, Location, Result, span};
use base::{Ts, runtime};
use futures::future::LocalBoxFuture;
use proto::ferrite_backup::{Family, Format};

use super::recorder::Position;
use super::session::Session;
use super::{Follower, Notice};
use crate::CreateOptions;
use crate::create::{Earlier, RawHistory, create_at};

/// The base, or a file of the log, may be deleted by mistake. A check lists every file, so its pause grows with its duration.
const CHECK_PAUSE_MIN: Duration = Duration::from_secs(30);
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(3600);
const CHECK_PAUSE_FACTOR: u32 = 100;
const RETRY_PAUSE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The names of the full backups that the follower takes start with this.
const PREFIX: &str = "full-";

impl Session<'_> {
    /// Returns only if credentials have expired or files were lost. Other failures do not stop the log.
    pub async fn keep_base(&self) -> Error {
        let is_whole_cluster = self.destination.header.spans.iter().all(span::is_unbounded);
        tokio::select! {
            biased;
            error = Box::pin(self.keep_checking_base()) => error,
            never = Box::pin(self.record_etcd_keys()), if is_whole_cluster => match never {},
        }
    }

    async fn keep_checking_base(&self) -> Error {
        loop {
            match self.ensure_base().await {
                Ok(check_time) => {
                    let usual = (check_time * CHECK_PAUSE_FACTOR).clamp(CHECK_PAUSE_MIN, CHECK_PAUSE_MAX);
                    self.quiet.pause_listing(usual).await;
                }
                Err(error) if error.has_expired_credentials() || matches!(error, Error::LogLost { .. }) => return error,
                Err(error) => {
                    self.set_base_error(Some(&error));
                    (self.follower.notify)(Notice::retrying(&error));
                    runtime::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Returns how long it took to look for a base.
    async fn ensure_base(&self) -> Result<Duration> {
        let started = runtime::now();
        let interrupted = self.find_base().await?;
        let check_time = runtime::now().since(started);
        // A scheduled backup may have been faster, but its snapshot is after the handover.
        if self.base_ts.get().is_some() && self.base_handover.get().is_none() {
            return Ok(check_time);
        }
        // The base must start after a new segment of each track, since an earlier one may be the file that was lost.
        for position in &self.positions {
            position.set(Position {
                can_have_base: false,
                ..position.get()
            });
        }
        while self.positions.iter().any(|position| !position.get().can_have_base) {
            runtime::sleep(POLL_INTERVAL).await;
        }
        match interrupted {
            Some(location) => match self.take_base(location).await {
                Err(Error::CannotResume { .. }) => self.take_new_base().await?,
                resumed => resumed?,
            },
            None => self.take_new_base().await?,
        }
        self.find_base().await?;
        self.base_ts.get().map(|_| check_time).ok_or_else(|| Error::NoWindow {
            location: self.destination.parent.location.join(log::DIRECTORY).to_string(),
        })
    }

    /// Updates `base_ts`. Returns an interrupted backup of the follower that would be a base. Fails with [`Error::LogLost`] if
    /// the base was lost, because a restart of the recorders may close the hole.
    pub async fn find_base(&self) -> Result<Option<Location>> {
        let Follower { options, notify, .. } = self.follower;
        let confirmed = Vec::from_iter(self.positions.iter().map(|position| position.get().confirmed));
        let log = self.destination.open().await?;
        let backups = self.destination.backups.list(&options.to).await?;
        let leading = Vec::from_iter(backups.iter().filter(|entry| leads_to(&log, entry, &confirmed)));
        let finished = leading.iter().filter_map(|entry| entry.restorable_header());
        let base_ts = finished.map(|header| Ts(header.finished_ts)).filter(|ts| *ts > Ts(0)).min();
        match (self.base_ts.get(), base_ts) {
            (Some(_), None) if is_inconclusive(&log, &backups) => return Ok(None),
            (Some(_), None) => return Err(self.destination.lost("its base or one of its files is missing")),
            (None, Some(ts)) => notify(Notice::Restorable(self.destination.time(ts))),
            (None, None) => self.set_recoverable(last_restorable(&log, &backups).await.unwrap_or_default()),
            (Some(_), Some(_)) => {}
        }
        self.base_ts.set(base_ts);
        if base_ts.is_some() {
            self.set_base_error(None);
        }
        self.publish();
        let own = options.to.join(PREFIX).to_string();
        let is_interrupted = |entry: &&Entry| entry.summary.is_err() && entry.location.to_string().starts_with(&own);
        Ok(leading.into_iter().rfind(is_interrupted).map(|entry| entry.location.clone()))
    }

    async fn take_new_base(&self) -> Result<()> {
        let now = self.destination.time(self.follower.cluster.pd().timestamp().await?);
        let name = format!("{PREFIX}{}", now.replace([':', '-'], ""));
        self.take_base(self.follower.options.to.join(&name)).await
    }

    async fn take_base(&self, to: Location) -> Result<()> {
        let Follower {
            cluster,
            options,
            notify,
            report,
            ..
        } = self.follower;
        notify(Notice::TakingBase(to.to_string()));
        let options = CreateOptions {
            to,
            format: Format::Ferrite,
            kind: None,
            base: None,
            selection: options.selection.clone(),
            rate_limit: options.rate_limit,
            keep_history: None,
            allow_empty: true,
            // The follower has checked that at its start.
            allow_unencrypted: true,
            is_log_base: true,
            records_failure: false,
        };
        let earlier = self.base_handover.take().map(|ts| Earlier { ts, raw: self });
        Box::pin(create_at(cluster, &options, earlier, report)).await.map(drop)
    }
}

impl RawHistory for Session<'_> {
    fn is_unchanged(&self, after: Ts, until: Ts) -> LocalBoxFuture<'_, bool> {
        Box::pin(async move {
            match self.destination.header.spans.iter().find(|span| span.family() != Family::Txn) {
                Some(span) => self.follower.feeds.is_unchanged(span, after, until).await,
                None => false,
            }
        })
    }
}

/// Returns true if each track continues the backup up to its `confirmed` timestamp.
fn leads_to(log: &Log, backup: &Entry, confirmed: &[Ts]) -> bool {
    let reaches = backup.header.as_ref().and_then(|header| log.reaches(header));
    let is_reached = |(reach, ts): (&Reach, &Ts)| *ts > Ts(0) && reach.end >= *ts;
    reaches.is_some_and(|reaches| reaches.iter().zip(confirmed).all(is_reached))
}

/// Returns the latest time at which the log restores all keys, unless its gaps cannot be read.
async fn last_restorable(log: &Log, backups: &[Entry]) -> Option<Ts> {
    let windows = log.windows(backups);
    let ts = log.last_outside_gaps(windows.last()?.to, &log.header.spans).await.ok()?;
    windows.iter().any(|window| window.contains(ts)).then_some(ts)
}

/// Returns true if a base may exist although the listings show none.
fn is_inconclusive(log: &Log, backups: &[Entry]) -> bool {
    let mut errors = backups
        .iter()
        .filter_map(|entry| entry.summary.as_ref().err().or(entry.broken.as_ref()));
    log.tracks.iter().any(|track| !track.is_end_known)
        || errors.any(|error| matches!(error, Error::Storage { .. } | Error::CredentialsExpired { .. }))
}
