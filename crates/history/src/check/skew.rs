//! Detects write skew. At most one key of a group may be taken, and each transaction reads the group before it takes one.
//!
//! Snapshot isolation allows two concurrent transactions to take different keys. Locking reads must prevent that.

use std::collections::BTreeMap;

use super::{Violation, group_of, is_ok, kind_of, txns};
use crate::Operation;

/// The second letter of the keys of groups that are read without locks.
pub const UNLOCKED: u8 = b'w';
/// The second letter of the keys of groups that are read with locks.
pub const LOCKED: u8 = b'x';

/// Checks the groups with locking reads. Returns the number of other groups that show write skew.
pub fn check(operations: &[Operation]) -> Result<u64, Violation> {
    if let Some((group, taken)) = skewed(operations, LOCKED).into_iter().next() {
        return Err(Violation::WriteSkew { group, taken });
    }
    Ok(skewed(operations, UNLOCKED).len() as u64)
}

/// Returns the groups in which several keys were taken, with those keys.
fn skewed(operations: &[Operation], kind: u8) -> BTreeMap<String, Vec<String>> {
    let mut taken: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (_, txn) in txns(operations, kind).filter(|(operation, _)| is_ok(operation)) {
        let seen = txn.reads.iter().filter(|read| read.value.is_some()).map(|read| &read.key);
        let keys = seen.chain(txn.writes.iter().map(|write| &write.key));
        for key in keys.filter(|key| kind_of(key) == kind) {
            let group = taken.entry(group_of(key).to_owned()).or_default();
            if !group.contains(key) {
                group.push(key.clone());
            }
        }
    }
    taken.retain(|_, keys| keys.len() > 1);
    taken
}

#[cfg(test)]
mod tests {
    use super::super::testing::{concurrent, txn};
    use super::*;

    fn both(kind: char) -> Vec<Operation> {
        let (a, b) = (format!("a{kind}0"), format!("b{kind}0"));
        let claim = |own: &str, other: &str| txn(&[(own, "", 1), (other, "", 1)], &[(own, "taken")], 1, 2);
        concurrent(vec![claim(&a, &b), claim(&b, &a)])
    }

    #[test]
    fn write_skew_is_a_violation_only_with_locking_reads() {
        assert_eq!(check(&both('w')), Ok(1));
        assert!(matches!(check(&both('x')), Err(Violation::WriteSkew { .. })));
        assert_eq!(check(&both('x')[..1]), Ok(0));
        let seen = concurrent(vec![txn(&[("ax0", "t1", 1), ("bx0", "t2", 1)], &[], 1, 0)]);
        assert!(matches!(check(&seen), Err(Violation::WriteSkew { .. })), "a read saw both");
    }
}
