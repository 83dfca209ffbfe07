//! The path of a batch into the WAL and the memtables. The parent module explains why it is safe.

use base::metrics::SerialTimer;

use super::record::{Body, RECORD_HEADER_BYTES};
use super::{Core, memtable};
use crate::{Batch, Result, metrics};

impl Core {
    pub(super) fn write(&self, batch: &Batch) -> Result<()> {
        self.background.wait_while_stalled(self)?;
        let body = Body::seal(batch.ops(), Some(&self.wal_compressor), self.files.disk.keyring().current());
        let bytes = memtable::accounted_bytes(batch.ops());

        let mut front = self.front.lock();
        let timer = metrics::WRITER_LOCK_SECONDS.start_timer();
        let serial = SerialTimer::start("engine_write");
        self.alive()?;
        let (seqno, memory) = (front.next_seqno, front.memory.clone());
        front.next_seqno += 1;
        front.bytes += bytes;
        self.gauges.on_write(bytes);
        let appended = front.log.append(seqno, &body).map_err(|e| self.fail(e));
        let is_full = appended.is_ok() && front.bytes >= self.config.memtable_size.0;
        let sealed = if is_full { self.maybe_seal(&mut front) } else { Ok(()) };
        drop((front, serial, timer));

        if appended.is_ok() {
            memory.insert(seqno, batch.ops(), &body);
            self.reads.dead_ranges.on_write(batch.ops());
        }
        // Also after an error, because a flush may be waiting for this sequence number. Releasing the memtables first leaves it
        // to the flush thread to free them.
        drop(memory);
        self.readers.visible.publish(seqno);
        self.change_watch.on_written(batch);
        appended.and(sealed)?;

        metrics::WRITE_BATCHES.inc();
        metrics::WRITE_BYTES.inc_by(batch.bytes() as u64);
        metrics::WAL_WRITTEN_BYTES.inc_by((RECORD_HEADER_BYTES + body.stored().len()) as u64);
        if self.is_inline {
            self.catch_up()?;
        }
        Ok(())
    }

    pub(super) fn sync(&self) -> Result<()> {
        self.alive()?;
        let target = self.front.lock().log.last();
        self.log.sync(target, &self.front).map_err(|e| self.fail(e))
    }
}
