//! Ends the transactions whose outcome depends on keys that a restore is about to delete.
//!
//! A lock is resolved by the record of its primary key, or in an async commit by the records of all keys. Once those are deleted,
//! the next reader would roll the lock back, although its transaction has committed.
//!
//! The range is closed, so no transaction gets a new lock in it. The first pass resolves its locks, which decides every transaction
//! that uses it. A committed one has all its locks by then, so the second pass finds those that are left elsewhere.

use backup::remote::retry;
use backup::{Result, span};
use base::{Ts, codec};
use client::{GcPolicy, KeyRange};
use proto::ferrite_backup::{Family, Span};
use proto::kvrpcpb::LockInfo;

use crate::Cluster;

/// Selects the locks in `scanned` that need a record in `deleted`.
struct Dependents<'a> {
    deleted: &'a Span,
    scanned: Vec<Span>,
}

/// Call it after `spans` are closed, and before they are cleared.
pub(super) async fn run(cluster: &Cluster, spans: &[Span]) -> Result<()> {
    for deleted in spans.iter().filter(|span| span.family() == Family::Txn) {
        // A client's transactions stay within its keyspace.
        let reach = match span::keyspace_of(std::slice::from_ref(deleted)) {
            Some(id) => Vec::from(span::of_keyspace(id)),
            None => vec![Span::default()],
        };
        let others = reach.iter().filter(|all| all.family() == Family::Txn);
        let others = Vec::from_iter(others.flat_map(|all| span::without(all, deleted)));
        if others.is_empty() {
            continue;
        }
        resolve(cluster, deleted, vec![deleted.clone()]).await?;
        resolve(cluster, deleted, cluster.possibly_locked(&others).await?).await?;
    }
    Ok(())
}

async fn resolve(cluster: &Cluster, deleted: &Span, scanned: Vec<Span>) -> Result<()> {
    let policy = Dependents { deleted, scanned };
    retry(async || cluster.resolve_selected_locks(&policy).await).await
}

impl GcPolicy for Dependents<'_> {
    fn safe_point(&self, _: &[u8]) -> Ts {
        Ts::MAX
    }

    fn may_skip(&self, _: Ts, _: &client::Error) -> bool {
        false
    }

    fn selects(&self, lock: &LockInfo) -> bool {
        let mut keys = [&lock.key, &lock.primary_lock].into_iter().chain(&lock.secondaries);
        keys.any(|key| span::contains(self.deleted, &codec::encode_bytes(key)))
    }

    fn ranges(&self) -> Vec<KeyRange> {
        Vec::from_iter(self.scanned.iter().map(|span| KeyRange::new(&span.start, &span.end)))
    }
}
