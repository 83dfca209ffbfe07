//! Turns writes into the batches of `raft-engine`.
//!
//! Any thread can seal and encode its own writes. The thread that appends joins the small results. The crate then
//! computes each batch's checksum, writes it and indexes its entries. It offers those three only as one call.

use std::sync::atomic::Ordering;

use crypto::KeyId;
use prost::Message;
use raft_engine::{Command, LogBatch};

use super::{EngineLog, Entries, LINEAGE, STATE, seal};
use crate::log::{RaftWrite, Result};
use crate::metrics;

/// The buffer of a larger batch is freed instead of reused.
const SPARE_BYTES_MAX: usize = 512 << 10;
const SPARES_MAX: usize = 8;
/// Copying a larger batch costs more than a system call of its own.
const JOINED_BYTES_MAX: usize = 64 << 10;

/// Writes in the form in which they are stored.
#[derive(Debug)]
pub(in crate::log) struct Encoded {
    batch: LogBatch,
    /// The keyring's epoch just before the entries were sealed.
    epoch: KeyId,
}

impl EngineLog {
    /// Returns `None` after an error, which the append then gets too, and reports.
    pub(super) fn encode(&self, writes: &[RaftWrite]) -> Option<Encoded> {
        let (mut batch, epoch) = (self.take_spare(), self.keyring.epoch());
        self.encode_into(&mut batch, writes).ok()?;
        Some(Encoded { batch, epoch })
    }

    /// Appends the parts in order, each atomically. With `sync`, all are durable when this returns.
    pub(super) fn append_parts<'a>(
        &self,
        parts: impl Iterator<Item = (&'a [RaftWrite], Option<Encoded>)>,
        sync: bool,
    ) -> Result<()> {
        let _writing = self.writing.read();
        let (mut joined, mut entries) = (None::<LogBatch>, 0);
        for (writes, encoded) in parts {
            entries += writes.iter().map(|write| write.entries.len() as u64).sum::<u64>();
            // The key of an earlier epoch may have been retired, after a reseal that did not see these entries.
            match (encoded.filter(|encoded| encoded.epoch == self.keyring.epoch()), &mut joined) {
                (Some(Encoded { batch, .. }), None) => joined = Some(batch),
                (Some(Encoded { batch, .. }), Some(joined)) if batch.approximate_size() > JOINED_BYTES_MAX => {
                    self.write_joined(std::mem::replace(joined, batch), false)?;
                }
                (Some(Encoded { mut batch, .. }), Some(joined)) => {
                    let bytes = batch.approximate_size();
                    joined.merge(&mut batch).map_err(self.failed("write"))?;
                    self.maybe_keep_spare(batch, bytes);
                }
                (None, joined) => {
                    let joined = joined.get_or_insert_with(|| self.take_spare());
                    self.encode_into(joined, writes).map_err(self.failed("write"))?;
                }
            }
        }
        joined.map_or(Ok(()), |joined| self.write_joined(joined, sync))?;
        self.appended.fetch_add(entries, Ordering::Relaxed);
        metrics::LOG_ENTRIES.inc_by(entries);
        Ok(())
    }

    fn write_joined(&self, mut joined: LogBatch, sync: bool) -> Result<()> {
        let bytes = joined.approximate_size();
        self.write_batch(&mut joined, sync)?;
        self.maybe_keep_spare(joined, bytes);
        Ok(())
    }

    fn encode_into(&self, batch: &mut LogBatch, writes: &[RaftWrite]) -> raft_engine::Result<()> {
        let key = self.keyring.current();
        for write in writes {
            let region = write.region.0;
            if write.reset {
                batch.add_command(region, Command::Clean);
            }
            batch.add_entries::<Entries>(region, &seal::seal(&key, write.region, &write.entries))?;
            if let Some(state) = &write.state {
                batch.put(region, STATE.to_vec(), state.encode_to_vec())?;
            }
            if let Some(lineage) = &write.lineage {
                batch.put(region, LINEAGE.to_vec(), lineage.encode_to_vec())?;
            }
            if let Some(to) = write.compact_to {
                batch.add_command(region, Command::Compact { index: to + 1 });
            }
        }
        Ok(())
    }

    fn take_spare(&self) -> LogBatch {
        let spare = self.spares.lock().pop();
        spare.unwrap_or_default()
    }

    /// `bytes` is the size that the batch had.
    fn maybe_keep_spare(&self, batch: LogBatch, bytes: usize) {
        assert!(batch.is_empty(), "the crate drains a batch that it has written or merged");
        let mut spares = self.spares.lock();
        if bytes <= SPARE_BYTES_MAX && spares.len() < SPARES_MAX {
            spares.push(batch);
        }
    }
}
