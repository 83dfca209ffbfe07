//! Starts the window of a log as early as its first base allows.
//!
//! A backup may show a part of an ingestion or a deletion that happened while it was read, so a log normally restores only the times
//! after its end. Without such a break, the window starts at the snapshot.
//!
//! After a promotion, that snapshot is the promotion itself, so that a schedule has no gap. Only transactional keys can be read at
//! an earlier time. If a raw key has changed since, or there are etcd keys, the snapshot is the present.

use backup::Result;
use base::Ts;
use futures::future::LocalBoxFuture;
use proto::ferrite_backup::{Family, Manifest};

use super::snapshot::{Survey, has_break_after};
use super::{Job, raw};
use crate::breaks;

/// A recent time that a backup prefers as its snapshot.
pub(crate) struct Earlier<'a> {
    pub ts: Ts,
    pub raw: &'a dyn RawHistory,
}

pub(crate) trait RawHistory {
    /// Returns true if the raw keys are certainly the same between two timestamps.
    fn is_unchanged(&self, after: Ts, until: Ts) -> LocalBoxFuture<'_, bool>;
}

impl Job<'_> {
    /// Returns the earlier time if the backup can have exactly that state, or else that of `survey`. Raw keys are copied before.
    pub(super) async fn earliest_snapshot(&self, survey: &Survey<'_>) -> Result<Ts> {
        let Some(Earlier { ts, raw: history }) = self.earlier else {
            return Ok(survey.now);
        };
        let mut unjournaled = self.header.spans.clone();
        unjournaled.retain(|span| matches!(span.family(), Family::RawLock | Family::RawWrite));
        let is_readable = self.can_be_whole
            && !survey.has_fenced_keys
            && !survey.has_break_after(ts)
            && self.header.etcd.as_ref().is_none_or(|keys| keys.pairs.is_empty())
            && !raw::has_keys(self.cluster, &unjournaled).await?
            && history.is_unchanged(ts, survey.now).await;
        Ok(if is_readable { ts } else { survey.now })
    }

    /// Returns the first time that a log can restore from the finished backup.
    pub(super) async fn exact_from(&self, manifest: &Manifest) -> Result<Ts> {
        let (snapshot_ts, now) = (Ts(manifest.snapshot_ts), self.cluster.timestamp().await?);
        let is_exact = self.options.is_log_base
            && manifest.raw.is_some()
            && manifest.incomplete_keyspaces.is_empty()
            && !has_break_after(&breaks::list(self.cluster, &manifest.spans).await?, snapshot_ts);
        Ok(if is_exact { snapshot_ts } else { now })
    }
}
