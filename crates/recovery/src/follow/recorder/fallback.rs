//! Saves the received changes when the cluster is lost.
//!
//! A segment needs a [`Ticket`] that is newer than its changes, and only PD issues those. While changes arrive, the recorder
//! therefore takes one in advance each second. If PD then fails, a shorter segment has the changes up to that ticket.

use std::time::Duration;

use backup::Result;
use base::{Ts, runtime};

use super::Recorder;
use crate::follower::PD_TIMEOUT;
use crate::owner::Ticket;

pub const INTERVAL: Duration = Duration::from_secs(1);

/// A point at which the next segment can end without PD.
pub struct Fallback {
    ticket: Ticket,
    checkpoint: Ts,
    /// The segment's change files and buffered changes at that point.
    files: usize,
    changes: usize,
}

impl Recorder<'_> {
    /// Returns false if the fallback is current, or if no segment could end now.
    pub(super) async fn try_renew_fallback(&mut self) -> bool {
        let old = self.fallback.as_ref();
        let covered = old.map_or(self.position.get().confirmed, |old| old.checkpoint);
        if self.latest_ts <= covered || !self.can_end_segment() || !self.owed.is_empty() {
            return false;
        }
        // The old ticket stays in PD, because it is still needed if the response is lost.
        let renewal = self.owner.ticket(self.spent.as_slice());
        if let Ok(Ok(ticket)) = runtime::timeout(PD_TIMEOUT, renewal).await {
            let new = Fallback {
                ticket,
                checkpoint: self.checkpoint,
                files: self.file_count(),
                changes: self.buffer.len(),
            };
            self.spent = self.fallback.replace(new).map(|old| old.ticket);
        }
        true
    }

    /// Ends the segment at the checkpoint. If PD does not respond, it saves what it can before it waits.
    pub(super) async fn end_segment(&mut self) -> Result<()> {
        let (owner, fallback) = (self.owner, self.fallback.take());
        if let Ok(ticket) = runtime::timeout(PD_TIMEOUT, owner.ticket(&[])).await {
            return self.write_segment(ticket?).await;
        }
        // A file, a gap or a replacement cannot be divided.
        let is_divisible = self.segment.gaps.is_empty() && self.segment.replacements.is_empty();
        if let Some(fallback) = fallback.filter(|fallback| is_divisible && fallback.files == self.file_count()) {
            let (checkpoint, confirmed) = (self.checkpoint, self.confirmed);
            let later = self.buffer.split_off(fallback.changes);
            (self.checkpoint, self.confirmed) = (fallback.checkpoint, confirmed.min(fallback.checkpoint));
            self.write_segment(fallback.ticket).await?;
            (self.checkpoint, self.confirmed, self.buffer) = (checkpoint, confirmed, later);
            if !self.can_end_segment() {
                return Ok(());
            }
        }
        self.write_segment(owner.ticket(&[]).await?).await
    }
}
