//! Lets a backup run beside the restore of some of its keys.
//!
//! The stores reject the backup's reads of the keys that a restore has replaced. If those are within one keyspace, a backup of
//! the whole cluster leaves them out and marks the keyspace as incomplete, so it stays right for all others. Otherwise it waits
//! for the restore, and starts over.

use std::time::Duration;

use backup::remote::Route;
use backup::{Result, span};
use base::{Ts, runtime};
use pd::jobs::{self, Kind};
use proto::ferrite_backup::{ExportRequest, Piece};

use super::Job;
use crate::breaks::Break;
use crate::{export, lease};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Job<'_> {
    /// Waits for the running restores whose keys the backup cannot leave out.
    pub(super) async fn wait_for_restores(&self) -> Result<()> {
        let is_in_the_way = |job: &jobs::Job| {
            let is_isolated = self.isolates_keyspaces && span::keyspace_of(&job.spans).is_some();
            job.kind() == Kind::Restore && !is_isolated && span::overlap(&job.spans, &self.header.spans)
        };
        while lease::list(self.cluster).await?.running.iter().any(is_in_the_way) {
            runtime::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Like [`export::piece`]. Returns a piece without a file for the keys that the restore of one keyspace has replaced.
    pub(super) async fn export_piece(&self, route: &Route, request: &mut ExportRequest) -> Result<Piece> {
        if !(self.can_be_whole && self.isolates_keyspaces) {
            return export::piece(self.cluster, route, request).await;
        }
        // A log that continues this backup has a copy of exactly the keys of each restore that ends after the snapshot.
        let since = Ts(request.snapshot_ts);
        let skips =
            |found: &Break| (found.is_open() || found.times().end > since) && span::keyspace_of(&[found.span()]).is_some();
        export::piece_without_restores(self.cluster, route, request, skips).await
    }
}
