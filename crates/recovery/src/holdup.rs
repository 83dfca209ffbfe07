//! [`Holdup`]: names the lock that keeps a change feed from advancing.
//!
//! A feed pushes the locks of live transactions past its checkpoint, and resolves those of dead ones. It can do neither with a lock
//! that has a long TTL and no `min_commit_ts`, so one client can stall the log and the standby of all tenants.

use std::time::Duration;

use backup::stored::keyspace_name;
use backup::{Coverage, Result, span};
use base::{MonoTime, Timings, Ts, codec, runtime};
use client::{GcPolicy, KeyRange};
use parking_lot::Mutex;
use proto::ferrite_backup::Span;
use proto::kvrpcpb::{LockInfo, Op};

use crate::Cluster;
use crate::tenants::Tenants;
use crate::text::excerpt;

/// A lock that holds a checkpoint back has started before it, or this much later.
const MARGIN_MS: u64 = 1000;

/// Follows the checkpoint of one feed.
pub(crate) struct Holdup {
    checkpoint: Ts,
    search_at: MonoTime,
    cause: Option<String>,
}

/// Finds the oldest lock in `scanned`, and resolves none.
struct Search {
    scanned: Vec<Span>,
    oldest: Mutex<Option<LockInfo>>,
}

impl Holdup {
    pub fn new() -> Holdup {
        Holdup {
            checkpoint: Ts(0),
            search_at: runtime::now(),
            cause: None,
        }
    }

    /// Call it regularly. Once the checkpoint has stood still for a while, it returns what `search` has last found.
    pub async fn update(
        &mut self,
        checkpoint: Ts,
        timings: Timings,
        search: impl AsyncFnOnce() -> Result<Option<String>>,
    ) -> Option<String> {
        let patience: Duration = 2 * timings.job_lease;
        if checkpoint != self.checkpoint || checkpoint == Ts(0) {
            (self.checkpoint, self.search_at, self.cause) = (checkpoint, runtime::now() + patience, None);
        } else if runtime::now() >= self.search_at {
            // Whatever keeps the search from working has a report of its own.
            self.cause = runtime::timeout(patience, Box::pin(search()))
                .await
                .ok()
                .and_then(Result::ok)
                .flatten();
            self.search_at = runtime::now() + patience;
        }
        self.cause.clone()
    }
}

/// Describes the oldest lock in `keys` that is as old as `checkpoint`. Its key is the only text in double quotes.
pub(crate) async fn find_lock(cluster: &Cluster, keys: &Span, checkpoint: Ts) -> Result<Option<String>> {
    let search = Search {
        scanned: cluster.possibly_locked(std::slice::from_ref(keys)).await?,
        oldest: Mutex::default(),
    };
    cluster.resolve_selected_locks(&search).await?;
    let oldest = search.oldest.into_inner();
    let Some(lock) = oldest.filter(|lock| Ts(lock.lock_version).physical_ms() <= checkpoint.physical_ms() + MARGIN_MS) else {
        return Ok(None);
    };
    let own = span::of_client(None, &KeyRange::new(&lock.key, &[&lock.key[..], b"\0"].concat().into()), true);
    let Coverage { keyspace_id, range, .. } = Coverage::of_any(cluster.api, &own);
    let known = Tenants::read(cluster).await?.keyspaces;
    let tenant = keyspace_id.map(|id| format!(" of keyspace `{}`", keyspace_name(&known, id)));
    Ok(Some(format!(
        "transaction {} has locked the key {}{}, and holds the changes back; stop its client, or see `ferrite ctl debug locks`",
        lock.lock_version,
        excerpt(range.start),
        tenant.unwrap_or_default(),
    )))
}

impl GcPolicy for Search {
    fn safe_point(&self, _: &[u8]) -> Ts {
        Ts::MAX
    }

    fn may_skip(&self, _: Ts, _: &client::Error) -> bool {
        true
    }

    fn selects(&self, _: &LockInfo) -> bool {
        false
    }

    /// A pessimistic lock has no value yet, and holds nothing back.
    fn on_lock(&self, lock: &LockInfo) {
        let (key, mut oldest) = (codec::encode_bytes(&lock.key), self.oldest.lock());
        let start = |lock: &LockInfo| lock.lock_version.max(lock.min_commit_ts);
        if lock.lock_type() != Op::PessimisticLock
            && self.scanned.iter().any(|span| span::contains(span, &key))
            && oldest.as_ref().is_none_or(|known| start(lock) < start(known))
        {
            *oldest = Some(lock.clone());
        }
    }

    fn ranges(&self) -> Vec<KeyRange> {
        Vec::from_iter(self.scanned.iter().map(|span| KeyRange::new(&span.start, &span.end)))
    }
}
