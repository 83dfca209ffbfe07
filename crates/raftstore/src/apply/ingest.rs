//! Applies an ingest command. Its files were pinned on every replica before it was proposed.

use engine::kv::Error as KvError;
use engine::staging::{self, Pin};
use proto::ferrite_raft::Ingest;
use proto::metapb::RegionEpoch;

use super::Applier;
use crate::planted::{self, Bug};
use crate::storage::LogPosition;
use crate::{Error, Result, region};

impl Applier {
    pub(super) fn apply_ingest(
        &mut self,
        position: LogPosition,
        epoch: RegionEpoch,
        ingest: Ingest,
    ) -> Result<std::result::Result<(), KvError>> {
        let region = self.region_id();
        assert_eq!(position.term, ingest.term, "region {region}: files are pinned for one term");
        // Both parts of the epoch count: a new range may exclude some keys, and a new replica lacks the files.
        if epoch != region::epoch(&self.region) && !planted::on(Bug::IngestOverEpoch) {
            return Ok(Err(self.epoch_not_match()));
        }
        if self.merging.is_some() {
            return Ok(Err(KvError::Merging { region }));
        }
        let engine = |act| move |source| Error::Engine { act, source };
        // Earlier entries must not overwrite the files' pairs.
        self.write_batch()?;
        for pin in Pin::all(region, epoch, ingest) {
            let loaded = staging::load(&*self.staging, pin, ingest.now_seconds, &*self.engine).map_err(engine("ingest into"))?;
            self.put_bytes += loaded.bytes;
            self.put_keys += loaded.keys;
        }
        // Until this is durable, a restart applies the entry again and needs the files.
        self.applied = position;
        self.write_batch()?;
        if !planted::on(Bug::IngestedFileRemovedBeforeSync) {
            self.engine.sync().map_err(engine("sync"))?;
        }
        Pin::all(region, epoch, ingest).for_each(|pin| self.staging.remove(pin));
        Ok(Ok(()))
    }
}
