//! Applies an ingest command. A majority of the replicas pinned its files before it was proposed.
//!
//! A replica that cannot load the files stops before the entry. Its peer then retries, and requests a Raft snapshot.

use base::Ts;
use engine::kv::{Error as KvError, view};
use engine::staging::{self, LoadError, Loaded, Pin, Times};
use proto::ferrite_raft::{Command, Ingest};
use tracing::warn;

use super::Applier;
use crate::injected_bugs::{self, Bug};
use crate::log::LogPosition;
use crate::{Error, Result, command, region};

impl Applier {
    /// Returns the entry's result, or `None` if it cannot be applied now.
    pub(super) fn apply_ingest(
        &mut self,
        position: LogPosition,
        ingest: Ingest,
        entry: &Command,
    ) -> Result<Option<std::result::Result<(), KvError>>> {
        let (region, epoch) = (self.region_id(), entry.epoch.unwrap_or_default());
        assert_eq!(position.term, ingest.term, "region {region}: files are pinned for one term");
        // Both parts of the epoch count: a new range may exclude some keys, and new members may all lack the files.
        if epoch != region::epoch(&self.region) && !injected_bugs::on(Bug::IngestOverEpoch) {
            return Ok(Some(Err(self.epoch_not_match())));
        }
        if self.merging.is_some() {
            return Ok(Some(Err(KvError::Merging { region })));
        }
        if let Err(error) = view::check_open(&self.region).and_then(|()| self.check_fences(entry)) {
            return Ok(Some(Err(error)));
        }
        // Earlier entries must not overwrite the files' pairs.
        self.write_batch()?;
        let (ts, pins) = (command::own_stamp(entry), Vec::from_iter(Pin::all(region, epoch, ingest)));
        let ranges = pins.iter().map(|pin| staging::txn_range(&*self.staging, *pin));
        let loaded = match ranges.collect::<std::result::Result<Vec<_>, _>>() {
            Ok(ranges) => {
                let records = self.txn_ingestion_records(ranges, Ts(ingest.commit_ts_min), ts);
                self.announce_breaks(&records)?;
                let times = Times {
                    now_seconds: ingest.now_seconds,
                    commit_ts_offset: ingest.commit_ts.saturating_sub(ingest.commit_ts_min),
                };
                let load = |pin: &Pin| staging::load(&*self.staging, *pin, times, &*self.engine);
                let files: std::result::Result<Vec<Loaded>, _> = pins.iter().map(load).collect();
                files.map(|files| (files, records))
            }
            Err(error) => Err(error),
        };
        match loaded {
            Ok((files, records)) => {
                self.put_bytes += files.iter().map(|file| file.bytes).sum::<u64>();
                self.put_keys += files.iter().map(|file| file.keys).sum::<u64>();
                self.note_ingested_expiry(files.iter().map(|file| file.expires_at).min().unwrap_or_default());
                self.put_feed_records(records);
                // An import has no stamp, and so no break. Feeds subscribe again, and their scans find its rows.
                self.is_feed_reset |= ingest.commit_ts != 0 && !injected_bugs::on(Bug::ImportSkipsFeeds);
                self.put_feed_records(self.raw_ingestion_records(&files, ts));
            }
            Err(LoadError::Engine(source)) if !source.is_transient() => {
                let act = "ingest into";
                return Err(Error::Engine { act, source });
            }
            Err(error) => {
                let error = base::log::chain(&error);
                warn!(region_id = region.0, index = position.index, %error, "cannot ingest; the replica will catch up later");
                return Ok(None);
            }
        }
        self.registry.set_paused(region, false);
        // Until this is durable, a restart applies the entry again and needs the files.
        self.applied = position;
        self.write_batch()?;
        if !injected_bugs::on(Bug::IngestedFileRemovedBeforeSync) {
            self.sync()?;
        }
        pins.into_iter().for_each(|pin| self.staging.remove(pin));
        Ok(Some(Ok(())))
    }
}
