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
        // The next increment assumes that this backup has their effect.
        self.wait_for_breaks(call, options.ts).await?;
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use engine::kv::MemKv;

    use super::*;
    use crate::inbox::Inbox;
    use crate::stamps::Stamper;
    use crate::txn::tests::{call, over};

    #[tokio::test]
    async fn a_backup_waits_for_a_break_with_an_earlier_timestamp() {
        let txn = over(Arc::new(MemKv::whole()));
        let (kv, timestamps, concurrency) = (txn.kv.clone(), txn.timestamps.clone(), txn.concurrency.clone());
        let stamper = Arc::new(Stamper::new(
            Arc::default(),
            kv,
            timestamps,
            concurrency,
            Arc::new(Inbox::new(0)),
        ));
        txn.set_stamper(stamper.clone());
        let is_served = async |timeout_ms| {
            let (call, mut options) = (call(Duration::from_millis(timeout_ms)), ReadOptions::snapshot(Ts(1)));
            txn.view_for_backup(&call, KeyRange::default(), &mut options, Ts(0))
                .await
                .is_ok()
        };
        let mut write = call(Duration::from_secs(20));
        let stamp = stamper.stamp(&mut write.ctx, write.deadline).await.unwrap();
        assert!(!is_served(30).await);
        drop(stamp);
        assert!(is_served(20_000).await);
    }
}
