//! [`Holds`]: decides for how long a store keeps the temporary journals of backups.
//!
//! A backup holds the journals of its keys on every store, renews that while it copies, and releases them when it has its
//! snapshot. The leader of a region drops a journal that nothing holds. A killed backup can therefore resume for an hour, and
//! leaves nothing behind after that.
//!
//! Holds are only in memory. A store that has just started may have forgotten some, so it drops only the journals of backups that
//! it has seen end. A wrong decision costs a backup its copy, but never makes it wrong: each read checks the journal's start.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{MonoTime, RegionId, runtime};
use engine::kv::{self, Range};
use futures::{StreamExt, stream};
use proto::ferrite_backup::{HoldJournalRequest, RegionSpan, Span};
use storage::error::WireError;
use tracing::debug;

use super::{BackupService, Served, region_error, valid_span};

/// How long a hold lasts without a renewal. GC waits as long for an interrupted backup.
const HOLD_TTL: Duration = Duration::from_secs(3600);
const HOLDS_MAX: usize = 16_384;
const ID_BYTES_MAX: usize = 64;
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
const REGIONS_AT_ONCE: usize = 64;

pub(super) struct Holds {
    started: MonoTime,
    /// The keys of each backup, and the end of its hold. One that has ended stays for another [`HOLD_TTL`].
    all: BTreeMap<String, (Range, MonoTime)>,
}

impl Holds {
    pub(super) fn new(started: MonoTime) -> Holds {
        let all = BTreeMap::new();
        Holds { started, all }
    }

    /// Adds `range` to the keys of a backup. Returns false if there are too many backups.
    fn set(&mut self, now: MonoTime, id: String, range: Range, until: MonoTime) -> bool {
        if self.all.len() >= HOLDS_MAX && !self.all.contains_key(&id) {
            self.all.retain(|_, (_, until)| now < *until);
            if self.all.len() >= HOLDS_MAX {
                return false;
            }
        }
        let range = self.all.get(&id).map_or(range.clone(), |(held, _)| held.hull(&range));
        self.all.insert(id, (range, until));
        true
    }

    fn is_unused(&self, now: MonoTime, journal: &Range) -> bool {
        let own = self.all.values().filter(|(range, _)| range.intersection(journal).is_some());
        let end = own.map(|(_, until)| *until).max();
        end.unwrap_or(self.started + HOLD_TTL) <= now
    }

    fn forget_old(&mut self, now: MonoTime) {
        self.all.retain(|_, (_, until)| now < *until + HOLD_TTL);
    }
}

impl BackupService {
    /// Drops the temporary journals that nothing holds, until aborted.
    pub async fn sweep_journals(self) {
        loop {
            runtime::sleep(SWEEP_INTERVAL).await;
            self.holds.lock().forget_old(runtime::now());
            self.drop_unused_journals().await;
        }
    }

    pub(super) async fn change_hold(&self, request: HoldJournalRequest) -> Served<()> {
        self.check_cluster(request.cluster_id)?;
        let ttl = if request.releases { Duration::ZERO } else { HOLD_TTL };
        self.set_hold(request.backup_id, &valid_span(request.span)?, ttl)?;
        if request.releases {
            self.drop_unused_journals().await;
        }
        Ok(())
    }

    /// Holds the journal of keys that a backup is about to copy, in case this store has missed its request.
    pub(super) fn extend_hold(&self, id: &str, span: &Span) -> Served<()> {
        self.set_hold(id.to_owned(), span, HOLD_TTL)
    }

    fn set_hold(&self, id: String, span: &Span, ttl: Duration) -> Served<()> {
        if id.len() > ID_BYTES_MAX {
            return Err(WireError::Text(format!("the backup id exceeds {ID_BYTES_MAX} bytes")));
        }
        // A slice would keep the whole request in memory.
        let (now, range) = (runtime::now(), Range::from(span.start.to_vec()..span.end.to_vec()));
        let reason = "too many backups are copying raw keys";
        let is_set = self.holds.lock().set(now, id, range, now + ttl);
        is_set.then_some(()).ok_or_else(|| region_error(kv::Error::Busy { reason }))
    }

    /// The next sweep retries the regions that fail.
    async fn drop_unused_journals(&self) {
        let (feeds, mut regions) = (&self.parts.feeds, (self.parts.led_regions)());
        let is_unused = |journal: &Range| self.holds.lock().is_unused(runtime::now(), journal);
        regions.retain(|region| feeds.temporary_journals(RegionId(region.id)).iter().any(is_unused));
        let targets = Vec::from_iter(regions.iter().map(|region| RegionSpan {
            region_id: region.id,
            epoch: region.region_epoch,
            ..RegionSpan::default()
        }));
        let drops = stream::iter(targets).for_each_concurrent(REGIONS_AT_ONCE, |target| async move {
            if let Err(error) = feeds.drop_temporary_journals(&self.call(&target), is_unused).await {
                debug!(region_id = target.region_id, %error, "failed to drop a temporary journal");
            }
        });
        drops.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> Range {
        Range::new(&start.into(), &end.into())
    }

    #[test]
    fn a_journal_is_dropped_after_its_last_hold_or_an_hour_after_a_restart() {
        let at = |minutes: u64| MonoTime(0) + Duration::from_secs(60 * minutes);
        let mut holds = Holds::new(at(0));
        let unused =
            |holds: &Holds, minutes| [("a", "b"), ("c", "d"), ("x", "")].map(|(a, b)| holds.is_unused(at(minutes), &range(a, b)));
        assert_eq!([unused(&holds, 59), unused(&holds, 60)], [[false; 3], [true; 3]]);
        assert!(holds.set(at(1), "released".into(), range("a", "d"), at(1)));
        assert!(holds.set(at(10), "killed".into(), range("c", "e"), at(70)));
        assert_eq!(unused(&holds, 10), [true, false, false]);
        assert_eq!([unused(&holds, 69), unused(&holds, 70)], [[true, false, true], [true; 3]]);
        holds.forget_old(at(130));
        assert!(holds.all.is_empty() && unused(&holds, 130) == [true; 3]);
    }
}
