//! Finds and reports corruption in the SSTs and blob files.
//!
//! The scrub verifies one file after another, so that corruption in cold data is found while other replicas can still
//! repair it. It also has each file of an older format rewritten, so the conversion proceeds at the rate of the scrub.
//!
//! A pass over terabytes takes days, so the scrub records the last file that it has finished. A pass takes the files by descending
//! ID from there, and then wraps around. New files are therefore never in the way of old ones, however often the store restarts.
//! Every recorded ID gives a complete pass, so the record needs neither a sync nor a checksum.

use std::fs;
use std::path::Path;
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
/// Has the ID of the last finished file. It is written whenever a pass has verified this many times the memtable size.
const POSITION_FILE: &str = "SCRUB";
const POSITION_MEMTABLES: u64 = 16;

/// The state of the current pass.
#[derive(Default)]
pub struct Scrub {
    /// The files that remain, with the next one last. Files that are written during a pass wait for the next one.
    remaining: Vec<Weak<Sst>>,
    position: BlockPosition,
    last_id: u64,
    unrecorded_bytes: u64,
}

impl Scrub {
    pub fn resume(dir: &Path) -> Scrub {
        let recorded = fs::read(dir.join(POSITION_FILE)).unwrap_or_default();
        Scrub {
            last_id: recorded.try_into().map_or(0, u64::from_le_bytes),
            ..Scrub::default()
        }
    }
}

impl Core {
    pub(super) fn scrub(&self, bytes_max: u64) -> Result<Scrubbed> {
        let scrub = &mut *self.scrub.lock();
        if scrub.remaining.is_empty() {
            let version = self.readers.version();
            let extents = Cf::ALL.into_iter().flat_map(|cf| version[cf].extents());
            let mut files: Vec<_> = extents.map(|extent| extent.sst.clone()).collect();
            let blobs = Cf::ALL.into_iter().flat_map(|cf| blobs::in_use(&version[cf]));
            files.extend(blobs.map(|used| used.blob.file.clone()));
            files.sort_by_key(|file| (file.id < scrub.last_id, file.id));
            files.dedup_by(|a, b| Arc::ptr_eq(a, b));
            (scrub.remaining, scrub.unrecorded_bytes) = (files.iter().map(Arc::downgrade).collect(), 0);
        }
        let mut bytes = 0;
        while let Some(sst) = scrub.remaining.last().filter(|_| bytes < bytes_max) {
            let (verified, next) = match sst.upgrade() {
                Some(sst) => {
                    let (verified, next) = sst.verify(std::mem::take(&mut scrub.position), bytes_max - bytes)?;
                    if next.is_none() {
                        self.maybe_convert(&sst);
                        self.on_file_scrubbed(scrub, &sst);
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

    /// The record stays before known corruption, which a restart forgets.
    fn on_file_scrubbed(&self, scrub: &mut Scrub, file: &Sst) {
        scrub.last_id = file.id;
        scrub.unrecorded_bytes += file.file_bytes();
        if scrub.unrecorded_bytes >= POSITION_MEMTABLES * self.config.memtable_size.0 && !self.files.corruption.has_losses() {
            scrub.unrecorded_bytes = 0;
            if let Err(error) = fs::write(self.dir.join(POSITION_FILE), file.id.to_le_bytes()) {
                tracing::warn!(%error, "cannot record the position of the scrub");
            }
        }
    }

    fn maybe_convert(&self, sst: &Sst) {
        let mark_for_zstd = |cf| self.maybe_mark_for_zstd(&self.readers.version(), cf, sst);
        if (super::migrate::is_old(sst) && self.mark_outdated(sst)) || Cf::ALL.into_iter().any(mark_for_zstd) {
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

#[cfg(test)]
mod tests {
    use base::ByteSize;

    use crate::{Cf, Compression, Engine, EngineConfig, LsmEngine};

    #[test]
    fn a_scrub_that_restarts_often_still_reaches_every_file() {
        let dir = tempfile::tempdir().unwrap();
        let config = EngineConfig {
            memtable_size: ByteSize::kib(4),
            compression: Compression::None,
            ..EngineConfig::default()
        };
        let open = || LsmEngine::open_inline(dir.path(), &config).unwrap();
        let mut pairs = (0..100).map(|byte| (vec![byte].into(), vec![0; 4000].into()));
        open().ingest(Cf::Default, &mut pairs).unwrap();
        let paths = open().sst_paths(Cf::Default);
        let middle = paths[0].with_file_name((paths.len() / 2).to_string());
        let mut bytes = std::fs::read(&middle).unwrap();
        bytes[100] ^= 1;
        std::fs::write(middle, bytes).unwrap();
        let finds = [(); 5].map(|()| {
            let engine = open();
            engine.scrub(100_000).unwrap();
            engine.corruptions().len()
        });
        assert!(matches!(finds, [0, _, _, 1, 1]), "{finds:?}");
    }
}
