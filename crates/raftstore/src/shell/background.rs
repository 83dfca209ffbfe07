//! Slow background work: measuring regions, syncing the engine, passing it the regions' boundaries, and purging the Raft log.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use crossbeam_channel::Receiver;
use tracing::warn;

use base::RegionId;
use proto::metapb::Region;

use super::Shared;
use crate::data::digest;
use crate::data::size::{self, Limits};
use crate::peer::Event;
use crate::space::DiskSpace;
use crate::store::log_budget::LogBudget;
use crate::store::shrinkage::Shrinkage;
use crate::{Error, Result};

/// After this many attempts in a row to shrink the log while the ballast is low, leaders stop keeping entries for their followers.
const PATIENT_SHRINKS: u32 = 8;

pub(super) enum Job {
    /// Measure a region's size.
    Measure(Arc<Region>),
    /// Compute a replica's digest.
    Digest(digest::Job),
    /// Sync the engine so that the Raft log can be compacted, and reclaim the log's disk space.
    Flush,
    /// See [`RaftStore::shrink_log`](super::RaftStore::shrink_log).
    ShrinkLog { room_bytes: u64 },
}

pub(super) fn start(shared: Arc<Shared>, inbox: Receiver<Job>) -> JoinHandle<()> {
    base::thread::spawn("raft-back", move || {
        let (mut boundaries_version, mut low_shrinks) = (0, 0_u32);
        update_boundaries(&shared, &mut boundaries_version);
        let (mut budget, mut deferred) = (LogBudget::default(), None);
        let mut shrinkage = Shrinkage::default();
        // A flush that is due goes before a queue of scans, during which the log could fill the disk.
        let mut next_job = || {
            deferred.take().or_else(|| match shared.shutdown.receive(&inbox)? {
                job @ (Job::Measure(_) | Job::Digest(_)) if shared.log_space.is_flush_due() => {
                    deferred = Some(job);
                    Some(Job::Flush)
                }
                job => Some(job),
            })
        };
        while let Some(job) = next_job() {
            let outcome = match job {
                Job::Measure(region) => {
                    measure(&shared, &region);
                    Ok(())
                }
                Job::Digest(job) => {
                    if let Err(error) = shared.digests.compute(&job, shared.garbage) {
                        warn!(region_id = job.region.id, error = %base::log::chain(&error), "compute a digest");
                    }
                    Ok(())
                }
                Job::Flush => {
                    shared.log_space.on_flush();
                    for (region, event) in shrinkage.check(&*shared.engine, &shared.registry) {
                        let _gone = shared.peers.send(region, event);
                    }
                    update_boundaries(&shared, &mut boundaries_version);
                    flush(&shared, &mut budget)
                }
                Job::ShrinkLog { room_bytes } => {
                    let is_low = shared.is_ballast_low.load(Ordering::Relaxed);
                    low_shrinks = if is_low { low_shrinks.saturating_add(1) } else { 0 };
                    shared
                        .sync_engine()
                        .map(|()| shrink_log(&shared, room_bytes, low_shrinks <= PATIENT_SHRINKS))
                }
            };
            if let Err(error) = outcome {
                return shared.die(&error);
            }
        }
    })
}

/// Passes the regions' boundaries to the engine, if they may have changed since the registry's `version`.
fn update_boundaries(shared: &Shared, version: &mut u64) {
    let current = shared.registry.version();
    if std::mem::replace(version, current) != current {
        shared.engine.set_boundaries(shared.registry.boundaries());
    }
}

fn measure(shared: &Shared, region: &Region) {
    let measured = size::measure(&*shared.engine, region, &Limits::of(&shared.config));
    if let Err(error) = &measured {
        warn!(region_id = region.id, error = %base::log::chain(error), "measure a region");
    }
    // The region may have been destroyed.
    let _gone = shared.peers.send(RegionId(region.id), Event::Measured(measured.ok()));
}

fn flush(shared: &Shared, budget: &mut LogBudget) -> Result<()> {
    // A purge copies entries without a limit, and keeps the old files for reuse.
    if shared.disk_space() == DiskSpace::Full {
        return Ok(());
    }
    shared.sync_engine()?;
    shared.purge_log(budget).map_err(|source| Error::Log { act: "purge", source })
}

/// Frees the entries that are compacted. On a full disk, it then asks the peers to compact more for the next call.
fn shrink_log(shared: &Shared, room_bytes: u64, keeps_for_followers: bool) {
    shared.shrink_log_files(room_bytes);
    if shared.disk_space() != DiskSpace::Full {
        return;
    }
    for (region, _) in shared.log.lengths() {
        let event = if keeps_for_followers {
            Event::TrimLog
        } else {
            Event::DiscardLog
        };
        let _gone = shared.peers.send(region, event);
    }
}
