//! Applies the command that closes or reopens a region. [`crate::region::flashback`] describes the rules.

use base::Ts;
use engine::kv::Error;
use proto::metapb::RegionEpoch;

use super::{Applied, Applier, Change};
use crate::region::{self, flashback};

impl Applier {
    pub(super) fn apply_flashback(&mut self, epoch: RegionEpoch, start_ts: Ts, applied: &mut Applied) -> Result<(), Error> {
        let next = flashback::set(&self.region, epoch, start_ts).map_err(|error| region::with_siblings(error, &self.siblings))?;
        if self.merging.is_some() {
            let region = self.region_id();
            return Err(Error::Merging { region });
        }
        self.put_own_state(&next);
        self.region = next.clone();
        applied.changes.push(Change::Flashback(next));
        Ok(())
    }
}
