//! Administrative operations that bypass regions and use the engine directly: destroying a range that is no longer in use, and
//! finding leftover locks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{Ts, runtime};
use engine::kv::claims::Target;
use engine::kv::{self, Range, RegionView, breaks};
use engine::{Cf, Engine, keys as engine_keys};
use limits::ResponseQuota;
use proto::ferrite_raft::Cause;
use proto::kvrpcpb::LockInfo;
use proto::metapb::Region;
use txn::Error as TxnError;
use txn::mvcc::Locks;

use super::keys::encode_boundary;
use super::read::{collect_locks, region, run_blocking_read};
use super::{Error, Result, Txn};
use crate::ApiVersion;

const STAMP_TIMEOUT: Duration = Duration::from_secs(10);

impl Txn {
    /// Deletes all data in `[start, end)` on this store only, with immediate effect for all readers. Regions are unchanged. It
    /// syncs before it returns, so that replaying the Raft log cannot restore the data.
    ///
    /// In API V1 the bounds are transactional keys, and raw data stays. In API V2 their prefix selects the kind of data.
    pub async fn destroy_range(&self, start: &[u8], end: &[u8]) -> Result<()> {
        if start.is_empty() || end.is_empty() {
            return Err(Error::Txn(TxnError::Invalid {
                reason: "UnsafeDestroyRange requires a non-empty start_key and end_key",
            }));
        }
        if start > end {
            return Err(Error::InvertedRange);
        }
        let range = Range::from(encode_boundary(start)..encode_boundary(end));
        for raw in [false, true].into_iter().filter(|raw| !raw || self.api != ApiVersion::V1) {
            let target = Target {
                raw,
                range: range.clone(),
            };
            self.tap()
                .map_or(Ok(()), |tap| tap.check_store_write(&target))
                .map_err(region)?;
        }
        self.destroy(breaks::cause_of_destruction(&range), range).await
    }

    /// Like [`Txn::destroy_range`], for the keys of a deleted keyspace. Backups and flashbacks of earlier times do not need them.
    pub async fn destroy_deleted_keyspace(&self, start: &[u8], end: &[u8]) -> Result<()> {
        let range = Range::from(encode_boundary(start)..encode_boundary(end));
        self.destroy(Cause::Drop, range).await
    }

    async fn destroy(&self, cause: Cause, Range { start, end }: Range) -> Result<()> {
        let families: &[Cf] = match self.api {
            ApiVersion::V1 => &Cf::TXN,
            ApiVersion::V1Ttl | ApiVersion::V2 => &Cf::DATA,
        };
        let stamp = match self.stamper() {
            Some(stamper) => Some(stamper.stamp_store(runtime::now() + STAMP_TIMEOUT).await.map_err(region)?),
            None => None,
        };
        self.on_engine(move |engine| {
            let destroy = || {
                let (from, to) = (engine_keys::data_key(&start), engine_keys::data_key(&end));
                families.iter().try_for_each(|cf| engine.delete_range(*cf, &from, &to))?;
                engine.sync()
            };
            let includes_raw = families.contains(&Cf::RawDefault);
            let destroyed = match stamp.filter(|_| start < end) {
                Some(stamp) => stamp.record_destruction(engine, cause, &Range::new(&start, &end), includes_raw, destroy),
                None => destroy(),
            };
            Ok(destroyed.map_err(TxnError::from)?)
        })
        .await
    }

    /// Returns the locks from `start` on whose transactions began at or before `max_ts`, in all replicas on this store, including
    /// followers.
    pub async fn physical_scan_locks(&self, start: &[u8], max_ts: Ts, limit: usize) -> Result<Vec<LockInfo>> {
        let start = encode_boundary(start);
        let engine = self.engine.clone();
        run_blocking_read(move || {
            let whole = RegionView::new(engine.snapshot(), Arc::new(Region::default()), 0);
            let no_memory_locks = BTreeMap::new();
            let locks = Locks::open(&whole, &no_memory_locks, &start, b"")?;
            collect_locks(locks, limit, ResponseQuota::default(), |locked| {
                locked.lock.start_ts <= max_ts
            })
        })
        .await
    }

    /// Runs `work` on a thread that may block.
    async fn on_engine<T: Send + 'static>(&self, work: impl FnOnce(&dyn Engine) -> Result<T> + Send + 'static) -> Result<T> {
        let engine = self.engine.clone();
        let done = runtime::unblock(move || work(&*engine)).await;
        // The runtime is shutting down.
        done.unwrap_or(Err(Error::Txn(TxnError::Region {
            proposed: true,
            source: kv::Error::Shutdown,
        })))
    }
}
