//! Checks that the Raft timings of the stores are compatible.
//!
//! No store's leader lease may be longer than the time for which another store's peers wait before they elect a new leader. The
//! timings need not be equal, so they can be changed one store at a time.

use std::time::Duration;

use proto::metapb::{Store, StoreLabel};

use crate::Error;

/// The store label `TAKEN/ALLOWED`, in milliseconds: the lease of the store's leaders, and the longest lease that its peers
/// respect.
pub(crate) const LABEL: &str = "raft-lease-ms";

/// Returns the label with which a store registers its timings.
pub fn lease_label(taken: Duration, allowed: Duration) -> StoreLabel {
    StoreLabel {
        key: LABEL.to_owned(),
        value: format!("{}/{}", taken.as_millis(), allowed.as_millis()),
    }
}

fn of(store: &Store) -> Option<(u64, u64)> {
    let label = store.labels.iter().find(|label| label.key == LABEL)?;
    let (taken, allowed) = label.value.split_once('/')?;
    Some((taken.parse().ok()?, allowed.parse().ok()?))
}

/// Rejects `new` if its timings and those of `other` could allow stale reads. A store without the label is always compatible.
pub(crate) fn check(new: &Store, other: &Store) -> Result<(), Error> {
    let Some(((taken, allowed), (other_taken, other_allowed))) = of(new).zip(of(other)) else {
        return Ok(());
    };
    let reason = if taken > other_allowed {
        format!(
            "raft.lease = {taken}ms, but the election timeout of store {} allows only {other_allowed}ms, so reads could be stale: shorten it, or first raise raft.election-ticks on all stores",
            other.id
        )
    } else if other_taken > allowed {
        format!(
            "(raft.election-ticks - 2) * raft.tick = {allowed}ms, but store {} has a lease of {other_taken}ms, so reads could be stale: \
             raise it, or first shorten raft.lease on all stores",
            other.id
        )
    } else {
        return Ok(());
    };
    Err(Error::Invalid { reason })
}
