//! Detects long forks, in which two readers see two writes in opposite orders. Snapshot isolation forbids that.
//!
//! Each key of a group is written once, by its own transaction, and a reader reads the whole group. Of any two readers, one
//! must therefore see every key that the other sees.

use std::collections::{BTreeMap, BTreeSet};

use super::{Violation, group_of, is_ok, kind_of, txns};
use crate::Operation;

/// The second letter of the keys of a group.
pub const KIND: u8 = b'f';

pub fn check(operations: &[Operation]) -> Result<(), Violation> {
    let mut groups: BTreeMap<&str, BTreeSet<BTreeSet<&str>>> = BTreeMap::new();
    for (_, txn) in txns(operations, KIND).filter(|(operation, txn)| is_ok(operation) && txn.writes.is_empty()) {
        let mut views: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for read in txn.reads.iter().filter(|read| kind_of(&read.key) == KIND) {
            let view = views.entry(group_of(&read.key)).or_default();
            view.extend(read.value.is_some().then_some(read.key.as_str()));
        }
        for (group, view) in views {
            groups.entry(group).or_default().insert(view);
        }
    }
    groups.into_iter().try_for_each(|(group, views)| check_group(group, views))
}

fn check_group(group: &str, views: BTreeSet<BTreeSet<&str>>) -> Result<(), Violation> {
    let mut views: Vec<_> = views.into_iter().collect();
    views.sort_by_key(BTreeSet::len);
    for pair in views.windows(2) {
        if !pair[0].is_subset(&pair[1]) {
            let list = |view: &BTreeSet<&str>| view.iter().map(|key| (*key).to_owned()).collect();
            return Err(Violation::LongFork {
                group: group.into(),
                first: list(&pair[0]),
                second: list(&pair[1]),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::testing::{concurrent, txn};
    use super::*;

    fn reader(a: &str, b: &str) -> crate::Txn {
        txn(&[("af0", a, 1), ("bf0", b, 1)], &[], 1, 0)
    }

    #[test]
    fn readers_agree_on_an_order() {
        let good = vec![reader("", ""), reader("x", ""), reader("x", "y"), reader("x", "")];
        assert_eq!(check(&concurrent(good)), Ok(()));
    }

    #[test]
    fn a_fork_is_caught() {
        let fork = vec![reader("", ""), reader("x", ""), reader("", "y")];
        assert!(matches!(check(&concurrent(fork)), Err(Violation::LongFork { .. })));
    }
}
