//! Random identifiers for clusters, members and leases.

use rand::TryRngCore;
use rand::rngs::OsRng;

/// Returns a random ID or seed from the operating system. State machines receive theirs from the caller.
pub fn random_id() -> u64 {
    let drawn = OsRng.try_next_u64().expect("the operating system provides randomness");
    // Zero means unknown. The highest bit stays clear for clients that read a signed number.
    (drawn >> 1).max(1)
}
