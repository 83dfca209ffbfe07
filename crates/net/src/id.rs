//! Random identifiers for clusters, members and leases.

use rand::TryRngCore;
use rand::rngs::OsRng;

/// A number that nobody else draws, from the system's source. Ids and seeds of a process; machines get theirs from it.
pub fn random_id() -> u64 {
    let drawn = OsRng.try_next_u64().expect("the system gives randomness");
    // Zero stands for unknown, and the highest bit is left free for clients that read a signed number.
    (drawn >> 1).max(1)
}
