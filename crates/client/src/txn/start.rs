//! Takes the timestamp of a transaction or a [`Present`](super::Present) lazily.
//!
//! A *first read* that one request can carry has the store take the timestamp, which saves a round trip to PD (RFC 52). Anything
//! else asks PD. If several calls do either at once, the first response decides, and the others read again at its timestamp.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::level::gates;
use base::{MonoTime, Ts, runtime};
use bytes::Bytes;
use proto::kvrpcpb::KvPair;

use super::reads::Reads;
use super::snapshot::pair_of;
use super::{Core, Snapshot};
use crate::Error;
use crate::call::Call;
use crate::keys::Pair;
use crate::route::{PART_BYTES_MAX, PART_ITEMS_MAX};
use crate::scan::{Cursor, Pages};

/// The start timestamp, which the first read, lock or commit takes. Clones share it.
#[derive(Clone)]
pub(crate) struct Start {
    pub core: Arc<Core>,
    deadline: Duration,
    /// An earlier timestamp to use instead of a new one. The snapshot is still a new one.
    pub reserved: Option<Ts>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    begun: OnceLock<Begun>,
    has_sent_first_read: AtomicBool,
}

/// The state of a transaction that has a start timestamp.
pub(crate) struct Begun {
    pub start_ts: Ts,
    /// At `start_ts`, except with [`Start::reserved`] or after [`Start::reading_at`].
    pub snapshot: Snapshot,
    /// The time of the timestamp request. Lock TTLs count from it.
    pub at: MonoTime,
}

impl Start {
    pub fn new(core: Arc<Core>, deadline: Duration) -> Start {
        Start {
            core,
            deadline,
            reserved: None,
            shared: Arc::default(),
        }
    }

    /// Returns `None` if no call has needed the timestamp yet.
    pub fn begun(&self) -> Option<&Begun> {
        self.shared.begun.get()
    }

    /// Returns the same start with a snapshot at the later timestamp `ts`.
    pub fn reading_at(&self, ts: Ts) -> Start {
        let Begun { start_ts, at, .. } = *self.begun().expect("the transaction has a start timestamp");
        let snapshot = Snapshot::new(self.core.clone(), ts, self.deadline);
        let shared = Shared {
            begun: OnceLock::from(Begun { start_ts, snapshot, at }),
            ..Shared::default()
        };
        Start {
            shared: Arc::new(shared),
            ..self.clone()
        }
    }

    /// Takes the start timestamp if there is none yet.
    pub async fn take(&self, call: &mut Call) -> Result<&Begun, Error> {
        if let Some(begun) = self.begun() {
            return Ok(begun);
        }
        // Hold no lock across the await, because a caller that stops polling would block the others. The first response wins.
        let at = runtime::now();
        let ts = self.core.router.pd.timestamp_within(call).await?;
        Ok(self.begin_at(ts, at))
    }

    pub fn call(&self) -> Call {
        Call::begin(self.deadline, &self.core.router.jitter)
    }

    /// Reads a wire key in the snapshot, and returns the snapshot's timestamp too.
    pub async fn get(&self, call: &mut Call, key: Bytes) -> Result<(Ts, Option<KvPair>), Error> {
        if let Some((first, at)) = self.first_read(false) {
            let response = self.core.router.single(call, &key, first.get_request(&key)).await?;
            if let Some(ts) = self.adopt(response.ferrite_read_ts, at).filter(|_| response.error.is_none()) {
                return Ok((ts, pair_of(key, response)));
            }
        }
        let snapshot = &self.take(call).await?.snapshot;
        Ok((snapshot.ts(), snapshot.get_wire(call, key).await?))
    }

    /// Like [`Start::get`]. Returns the pairs that exist, in key order.
    pub async fn batch_get(
        &self,
        call: &mut Call,
        keys: BTreeSet<Bytes>,
        needs_commit_ts: bool,
    ) -> Result<(Ts, Vec<KvPair>), Error> {
        let router = &self.core.router;
        // A store answers gets without a task, and several from one snapshot.
        if let Some(key) = keys.first().filter(|_| keys.len() == 1)
            && let Some((first, at)) = self.first_read(needs_commit_ts)
        {
            let response = router.single(call, key, first.get_request(key)).await?;
            if let Some(ts) = self.adopt(response.ferrite_read_ts, at).filter(|_| response.error.is_none()) {
                return Ok((ts, Vec::from_iter(pair_of(key.clone(), response))));
            }
        } else if keys.len() <= PART_ITEMS_MAX
            && let Some((first, at)) = self.first_read(needs_commit_ts)
            && let (Some(lowest), Some(highest)) = (keys.first(), keys.last())
            && keys.iter().map(Bytes::len).sum::<usize>() <= PART_BYTES_MAX
        {
            let region = router.region(call, &router.form.boundary(lowest)).await?;
            if region.contains(&router.form.boundary(highest))
                && let Some(response) = router
                    .one_try(call, &region, first.batch_get_request(keys.iter().cloned().collect()))
                    .await?
                && let Some(ts) = self.adopt(response.ferrite_read_ts, at)
                && response.error.is_none()
                && has_no_lock(&response.pairs)
            {
                return Ok((ts, response.pairs));
            }
        }
        let snapshot = self.take(call).await?.snapshot.with_commit_ts(needs_commit_ts);
        Ok((snapshot.ts(), snapshot.batch_get_wire(call, keys).await?))
    }

    /// Like [`Start::get`], for the page at the cursor.
    pub async fn page(&self, cursor: &mut Cursor, needs_commit_ts: bool) -> Result<(Ts, Vec<KvPair>), Error> {
        let call = &mut self.call();
        if let Some((first, at)) = self.first_read(needs_commit_ts)
            && let Some((part, response)) = cursor.ask(&self.core.router, call, |page| first.scan_request(page)).await?
            && let Some(ts) = self.adopt(response.ferrite_read_ts, at)
            && response.error.is_none()
            && has_no_lock(&response.pairs)
        {
            cursor.advance(part, &response.pairs, true);
            return Ok((ts, response.pairs));
        }
        let snapshot = self.take(call).await?.snapshot.with_commit_ts(needs_commit_ts);
        Ok((snapshot.ts(), snapshot.page_wire(call, cursor).await?))
    }

    /// Returns what builds the request of a first read, and the time, unless it is too late for one.
    fn first_read(&self, needs_commit_ts: bool) -> Option<(Snapshot, MonoTime)> {
        let is_first = self.begun().is_none()
            && self.core.router.pd.has(gates::STORE_TIMESTAMPS)
            && !self.shared.has_sent_first_read.swap(true, Ordering::Relaxed);
        is_first.then(|| (Snapshot::without_ts(self.core.clone(), needs_commit_ts), runtime::now()))
    }

    /// Returns the timestamp of a first read if it has become that of the snapshot.
    fn adopt(&self, read_ts: u64, at: MonoTime) -> Option<Ts> {
        let ts = Some(Ts(read_ts)).filter(|ts| ts.is_some())?;
        self.core.router.pd.on_issued(ts);
        (self.begin_at(ts, at).snapshot.ts() == ts).then_some(ts)
    }

    /// `ts` was requested at `at`.
    fn begin_at(&self, ts: Ts, at: MonoTime) -> &Begun {
        let start_ts = self.reserved.unwrap_or(ts);
        let at = at - Duration::from_millis(ts.physical_ms().saturating_sub(start_ts.physical_ms()));
        self.shared.begun.get_or_init(|| Begun {
            start_ts,
            snapshot: Snapshot::new(self.core.clone(), ts, self.deadline),
            at,
        })
    }
}

/// The pages of a transaction's snapshot.
pub(super) struct StoredPages {
    pub start: Start,
    /// Learns of the values that expire.
    pub reads: Option<Reads>,
}

impl Pages for StoredPages {
    async fn next_page(&self, cursor: &mut Cursor) -> Result<Vec<Pair>, Error> {
        let (ts, pairs) = self.start.page(cursor, false).await?;
        if let Some(reads) = &self.reads {
            reads.on_pairs(&pairs, ts);
        }
        self.start.core.router.user_pairs(pairs)
    }
}

fn has_no_lock(pairs: &[KvPair]) -> bool {
    pairs.iter().all(|pair| pair.error.is_none())
}
