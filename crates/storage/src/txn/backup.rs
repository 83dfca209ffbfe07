//! A snapshot for a backup, which reads the keys of all keyspaces and API modes.

use base::Ts;
use engine::kv::SnapshotRef;
use proto::kvrpcpb::KeyRange;
use txn::mvcc::ReadOptions;

use super::{Result, Txn, breaks};
use crate::call::Call;

impl Txn {
    /// Prepares a read of a range of region keys. The caller must check the locks in the snapshot.
    ///
    /// Fails if GC or a break in history has passed the timestamp of `options`, or `base_ts` unless that is zero.
    pub async fn view_for_backup(
        &self,
        call: &Call,
        range: KeyRange,
        options: &mut ReadOptions,
        base_ts: Ts,
    ) -> Result<SnapshotRef> {
        self.record_read(options.ts).await?;
        self.wait_for_memory_locks(call, &range.start_key, &range.end_key, options)
            .await?;
        let ranges = || vec![range.clone()];
        let snapshot = self.read_view(call, options, ranges).await?;
        if base_ts != Ts(0) {
            self.concurrency.check_ranges_safe_point(ranges, base_ts)?;
            breaks::check_increment(call, snapshot.clone(), ranges(), base_ts).await?;
        }
        Ok(snapshot)
    }
}
