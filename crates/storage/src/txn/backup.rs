//! A snapshot for a backup, which reads the keys of all keyspaces and API modes.

use std::time::Duration;

use base::{Ts, runtime};
use engine::kv::{self, SnapshotRef, feed_state};
use proto::kvrpcpb::KeyRange;
use txn::mvcc::ReadOptions;

use super::read::region;
use super::{Result, Txn, breaks};
use crate::call::Call;

const BREAK_POLL_INTERVAL: Duration = Duration::from_millis(10);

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

    /// Waits for the range deletions and ingestions that may be dated before `ts`. The next increment assumes that this backup
    /// has their effect.
    async fn wait_for_breaks(&self, call: &Call, ts: Ts) -> Result<()> {
        let Some(stamper) = self.stamper() else { return Ok(()) };
        let is_earlier = |(of, below)| [call.ctx.region, feed_state::STORE].contains(&of) && below < ts;
        while stamper.in_flight().into_iter().any(is_earlier) {
            if runtime::now() >= call.deadline {
                let reason = "a range deletion or an ingestion is in progress";
                return Err(region(kv::Error::Busy { reason }));
            }
            runtime::sleep(BREAK_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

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
