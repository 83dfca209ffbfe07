//! Finds and reports corruption in the SSTs and blob files.
//!
//! The scrub verifies one file after another, so that corruption in cold data is found while other replicas can still
//! repair it. It also has each file of an older format rewritten, so the conversion proceeds at the rate of the scrub.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::MonoTime;

use super::sst::{BlockPosition, Sst};
use super::{Core, blobs};
use crate::span::Span;
use crate::{Cf, Corruption, Result, Scrubbed, metrics};

/// The scrub thread verifies `scrub-rate` bytes, and then pauses for this long.
const STEP_PAUSE: Duration = Duration::from_secs(1);
/// The shortest time between the starts of two passes. It keeps a small store from reading its files continuously.
const PASS_INTERVAL_MIN: Duration = Duration::from_secs(30);
/// The free space that the conversion of a file leaves. Its rewrite may use the space that writes need, but frees none.
const CONVERSION_FREE_BYTES_MIN: u64 = 256 << 20;

/// The state of the current pass.
#[derive(Default)]
pub struct Scrub {
    /// The files that remain, with the next one last. Files that are written during a pass wait for the next one.
    remaining: Vec<Weak<Sst>>,
    position: BlockPosition,
}

impl Core {
    pub(super) fn scrub(&self, bytes_max: u64) -> Result<Scrubbed> {
        let scrub = &mut *self.scrub.lock();
        if scrub.remaining.is_empty() {
            let version = self.readers.version();
            let extents = Cf::ALL.into_iter().flat_map(|cf| version[cf].extents());
            scrub.remaining = extents.map(|extent| Arc::downgrade(&extent.sst)).collect();
            let blobs = Cf::ALL.into_iter().flat_map(|cf| blobs::in_use(&version[cf]));
            scrub.remaining.extend(blobs.map(|used| Arc::downgrade(&used.blob.file)));
        }
        let mut bytes = 0;
        while let Some(sst) = scrub.remaining.last().filter(|_| bytes < bytes_max) {
            let (verified, next) = match sst.upgrade() {
                Some(sst) => {
                    let (verified, next) = sst.verify(std::mem::take(&mut scrub.position), bytes_max - bytes)?;
                    if next.is_none() {
                        self.maybe_convert(&sst);
                    }
                    (verified, next)
                }
                None => (0, None),
            };
            bytes += verified;
            metrics::SCRUBBED_BYTES.inc_by(verified);
            if next.is_none() {
                scrub.remaining.pop();
            }
            scrub.position = next.unwrap_or_default();
        }
        Ok(Scrubbed {
            bytes,
            is_pass_complete: scrub.remaining.is_empty(),
        })
    }

    /// Without free space, the file waits for a later pass. A snapshot can keep the original on disk after its rewrite.
    fn maybe_convert(&self, sst: &Sst) {
        let free_min = CONVERSION_FREE_BYTES_MIN + sst.bytes;
        let has_space = || self.unreserved_bytes().is_ok_and(|free| free >= free_min);
        let is_due = self.files.binds_blocks() && !sst.identity().binds_blocks && has_space();
        if is_due && !sst.is_outdated.swap(true, Ordering::Relaxed) {
            self.request_compaction(&mut self.levels.lock());
        }
    }

    pub(super) fn run_scrub(&self) {
        let (mut pause, mut pass_start) = (STEP_PAUSE, None);
        while self.background.sleep(pause) {
            let started = *pass_start.get_or_insert_with(MonoTime::now);
            pause = STEP_PAUSE;
            match self.scrub(self.config.scrub_rate.0) {
                Ok(step) if step.is_pass_complete => {
                    pass_start = None;
                    pause = pause.max(PASS_INTERVAL_MIN.saturating_sub(MonoTime::now().since(started)));
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(error = %base::log::chain(&error), "scrub failed: retrying later");
                    pause = PASS_INTERVAL_MIN;
                }
            }
        }
    }

    /// The known corruption that overlaps `span`.
    pub(super) fn corruptions(&self, cf: Cf, span: &Span) -> Vec<Corruption> {
        if !self.files.corruption.has_losses() {
            return Vec::new();
        }
        let (version, mut found) = (self.readers.version(), Vec::new());
        for extent in version[cf].overlapping(span) {
            let overlapping = extent.corruptions().filter(|(_, corrupt)| corrupt.overlaps(span));
            found.extend(overlapping.map(|(file, Span { start, end })| Corruption {
                cf,
                start,
                end,
                file: file.path().to_owned(),
            }));
        }
        found
    }
}
