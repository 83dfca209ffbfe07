//! Random identifiers for clusters, members and leases.

/// Returns a random ID or seed from the operating system. State machines receive theirs from the caller.
pub fn random_id() -> u64 {
    let drawn = base::runtime::random();
    // Zero means unknown. The highest bit stays clear for clients that read a signed number.
    (drawn >> 1).max(1)
}
