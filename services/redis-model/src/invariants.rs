//! The invariants of commits, gaps and the executor. They are checked in release builds too, before anything is written.
//!
//! They hold for any command and any stored record. A record that does not decode is an error reply.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::gaps::{GAPS_MAX, Gaps};
use crate::layout::{Layout, Stamp};

/// Panics unless a head may be written with these properties.
///
/// Transactions conflict only on heads, so a write that the commit does not check could be lost. The sweeper finds a key only
/// through an entry in the expiry index that is not too late.
pub(crate) fn check_written_head(is_checked: bool, indexed: u64, expires: u64) {
    assert!(is_checked, "the commit must check every head that it writes");
    assert!(
        indexed <= expires && (indexed == 0) == (expires == 0),
        "a key that expires at {expires} is indexed at {indexed}"
    );
}

/// Panics unless each element among the `written` records belongs to one of the `owners`, the collections whose heads the commit
/// writes. Otherwise no other transaction would conflict with that write. It visits every record, so only debug builds call it.
pub(crate) fn check_written_elements<'a>(layout: &Layout, written: impl Iterator<Item = &'a Bytes>, owners: &BTreeSet<Stamp>) {
    for id in written.filter_map(|key| layout.collection_of(key)) {
        assert!(owners.contains(&id), "an element was written without the head of its key");
    }
}

/// Runs `change`, which may make way for the element `inserted`. Panics unless the gaps stay sorted, disjoint and few, and none
/// contains that element. Gaps that were malformed in the stored record are not checked.
pub(crate) fn change_gaps(gaps: &mut Gaps, inserted: Option<&[u8]>, change: impl FnOnce(&mut Gaps)) {
    let is_well_formed = |gaps: &Gaps| {
        let spans = gaps.spans();
        spans.len() <= GAPS_MAX && spans.iter().all(|gap| !gap.is_empty()) && spans.is_sorted_by(|a, b| a.end <= b.start)
    };
    let was_well_formed = is_well_formed(gaps);
    change(gaps);
    if was_well_formed {
        assert!(is_well_formed(gaps), "the gaps must be sorted, disjoint and few");
        assert!(
            inserted.is_none_or(|subkey| gaps.spans().iter().all(|gap| !gap.contains(subkey))),
            "a gap must never contain an element"
        );
    }
}

/// Panics unless the busy keys are those of the running batches. `running` has the number of keys of each. A leaked key
/// would block its clients forever.
pub(crate) fn check_busy_keys(busy: usize, running: impl Iterator<Item = usize>) {
    assert_eq!(
        busy,
        running.sum::<usize>(),
        "the busy keys must be those of the running batches"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Span;

    #[test]
    #[should_panic(expected = "a gap must never contain an element")]
    fn an_insert_must_split_its_gap() {
        change_gaps(&mut Gaps::from_spans(vec![Span::new("a", "c")]), Some(b"b"), |_| {});
    }

    #[test]
    fn malformed_stored_gaps_do_not_panic() {
        let mut gaps = Gaps::from_spans(vec![Span::new("a", "c"), Span::new("a", "d"), Span::new("z", "y")]);
        change_gaps(&mut gaps, Some(b"b"), |gaps| gaps.on_insert(b"b"));
        assert_eq!(gaps.spans().len(), 4);
    }

    #[test]
    #[should_panic(expected = "without the head of its key")]
    fn an_element_needs_its_head() {
        let layout = Layout::new("pool".into());
        let written = [layout.head(0, b"key"), layout.element(Stamp::new(1, 2), b"field")];
        check_written_elements(&layout, written.iter(), &[Stamp::new(1, 1)].into());
    }
}
