//! [`Reach`]: keeps every change of the log restorable from files that stay, and states which files those are.
//!
//! A copy of a running log skips the idle segments that were replaced after its listing. A time is restorable only if *all* tracks
//! have confirmed it, so an idle raw track would take the transactions of that copy with it. An empty segment is therefore idle only
//! once the lasting segments of its track have confirmed the changes of every track.
//!
//! ```text
//! txn   [changes]  [empty]  [idle ...
//! raw   [empty]    [empty]  [idle ...
//! ```

use backup::Result;
use backup::log::name::{SegmentKind, SegmentName};
use backup::log::{Track, stated};
use base::level::gates;
use base::{Ts, runtime};

use crate::Cluster;
use crate::follow::session::Session;
use crate::follower::PD_TIMEOUT;

pub struct Reach {
    /// What this recorder has confirmed in segments that are not idle.
    lasting: Ts,
    statements: stated::Writer,
}

impl Reach {
    pub fn new(track: &Track) -> Result<Reach> {
        Ok(Reach {
            lasting: Ts(0),
            statements: stated::Writer::new(track)?,
        })
    }

    /// Returns true if the track restores all changes of the log without its idle segment.
    pub fn has_all_changes(&self, session: &Session) -> bool {
        self.lasting >= session.changed_until.get()
    }

    /// Call this after `segment` is written, and before its times are reported as restorable.
    pub async fn extend(&mut self, cluster: &Cluster, segment: &SegmentName) -> Result<()> {
        if segment.kind == SegmentKind::Idle {
            return Ok(());
        }
        if self.statements.has_begun() || may_state(cluster).await {
            self.statements.write(segment).await?;
        }
        self.lasting = segment.confirmed;
        Ok(())
    }
}

/// If PD does not respond, a later segment gets the first statement.
async fn may_state(cluster: &Cluster) -> bool {
    let level = runtime::timeout(PD_TIMEOUT, cluster.pd().cluster_level()).await;
    matches!(level, Ok(Ok(level)) if level.has(gates::LOG_REACH))
}
