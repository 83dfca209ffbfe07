//! [`Model`]: what a table must contain, and the checker that compares reads with it.
//!
//! The model keeps every version, because GC must be invisible to reads at or above the safe point. A raw row has one version, at
//! timestamp zero.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use base::Ts;
use bytes::Bytes;

/// The bytes of a value that an error message shows. They identify the write.
const LABEL_BYTES: usize = 8;

#[derive(Default)]
pub struct Model {
    /// The versions of each row. `None` is a delete.
    rows: BTreeMap<usize, BTreeMap<Ts, Option<Value>>>,
}

#[derive(Clone, Debug)]
pub struct Value {
    pub bytes: Bytes,
    /// The second at which it expires. The store read its clock at an unknown moment of the write, so this is a range.
    pub expiry: Option<RangeInclusive<u64>>,
}

/// One response.
pub struct Read {
    /// The rows that it covers, in the order in which it must return them.
    pub rows: Vec<usize>,
    pub ts: Ts,
    /// The seconds during which it was in flight.
    pub during: RangeInclusive<u64>,
    pub key_only: bool,
    pub found: Vec<(usize, Bytes)>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("row {row} is lost: expected value {expected}")]
    Lost { row: usize, expected: String },
    #[error("row {row} was deleted or has expired, but has value {found}")]
    Revived { row: usize, found: String },
    #[error("row {row} has value {found}, expected {expected}")]
    Wrong { row: usize, found: String, expected: String },
    #[error("row {row} is out of order or outside the requested range")]
    Misplaced { row: usize },
}

impl Model {
    pub fn write(&mut self, row: usize, ts: Ts, value: Option<Value>) {
        self.rows.entry(row).or_default().insert(ts, value);
    }

    /// Removes all versions.
    pub fn delete_range(&mut self, rows: Range<usize>) {
        self.rows.retain(|row, _| !rows.contains(row));
    }

    /// Returns true if a version at `ts` has a defined effect. Under a delete it has none: GC may have removed that delete
    /// already.
    pub fn can_ingest(&self, row: usize, ts: Ts) -> bool {
        let mut newer = self.rows.get(&row).into_iter().flat_map(|versions| versions.range(ts..));
        newer.all(|(at, value)| *at != ts && value.is_some())
    }

    /// The timestamp of a row's newest version.
    pub fn newest(&self, row: usize) -> Option<Ts> {
        self.rows.get(&row)?.keys().next_back().copied()
    }

    /// Returns the number of values that the read rightly omitted because they have expired.
    pub fn check(&self, read: &Read) -> Result<usize, Violation> {
        let mut requested = read.rows.iter();
        if let Some(&(row, _)) = read.found.iter().find(|(row, _)| !requested.any(|other| other == row)) {
            return Err(Violation::Misplaced { row });
        }
        let (mut found, mut expired) = (read.found.iter().peekable(), 0);
        for &row in &read.rows {
            let found = found.next_if(|(at, _)| *at == row).map(|(_, bytes)| bytes);
            let value = self.visible(row, read.ts);
            let expiry = value.and_then(|value| value.expiry.as_ref());
            let may_have_expired = expiry.is_some_and(|expiry| expiry.start() <= read.during.end());
            let has_expired = expiry.is_some_and(|expiry| expiry.end() <= read.during.start());
            match (value.filter(|_| !has_expired), found) {
                (None, None) => expired += usize::from(has_expired),
                (Some(_), None) if may_have_expired => {}
                (Some(value), None) => {
                    let expected = label(&value.bytes);
                    return Err(Violation::Lost { row, expected });
                }
                (None, Some(found)) => {
                    let found = label(found);
                    return Err(Violation::Revived { row, found });
                }
                (Some(value), Some(found)) if read.key_only || value.bytes == found => {}
                (Some(value), Some(found)) => {
                    let (found, expected) = (label(found), label(&value.bytes));
                    return Err(Violation::Wrong { row, found, expected });
                }
            }
        }
        Ok(expired)
    }

    fn visible(&self, row: usize, ts: Ts) -> Option<&Value> {
        self.rows.get(&row)?.range(..=ts).next_back()?.1.as_ref()
    }
}

fn label(value: &[u8]) -> String {
    format!(
        "{} of {} bytes",
        value[..value.len().min(LABEL_BYTES)].escape_ascii(),
        value.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(bytes: &'static str, expiry: Option<RangeInclusive<u64>>) -> Option<Value> {
        let bytes = bytes.into();
        Some(Value { bytes, expiry })
    }

    fn read(ts: u64, during: RangeInclusive<u64>, found: &[(usize, &'static str)]) -> Read {
        Read {
            rows: vec![1, 2, 3],
            ts: Ts(ts),
            during,
            key_only: false,
            found: found.iter().map(|&(row, value)| (row, value.into())).collect(),
        }
    }

    fn model() -> Model {
        let mut model = Model::default();
        model.write(1, Ts(10), value("old", None));
        model.write(1, Ts(20), value("new", None));
        model.write(2, Ts(10), value("gone", None));
        model.write(2, Ts(20), None);
        model
    }

    #[test]
    fn reads_see_the_newest_version_at_their_timestamp() {
        assert_eq!(model().check(&read(15, 0..=0, &[(1, "old"), (2, "gone")])), Ok(0));
        assert_eq!(model().check(&read(20, 0..=0, &[(1, "new")])), Ok(0));
    }

    #[test]
    fn lost_revived_wrong_and_misplaced_rows_are_violations() {
        let check = |ts, found| model().check(&read(ts, 0..=0, found));
        assert!(matches!(check(20, &[]), Err(Violation::Lost { row: 1, .. })));
        assert!(matches!(check(20, &[(1, "old")]), Err(Violation::Wrong { row: 1, .. })));
        let revived = check(20, &[(1, "new"), (2, "gone")]);
        assert!(matches!(revived, Err(Violation::Revived { row: 2, .. })));
        assert_eq!(check(15, &[(2, "gone"), (1, "old")]), Err(Violation::Misplaced { row: 1 }));
        assert_eq!(check(20, &[(1, "new"), (4, "other")]), Err(Violation::Misplaced { row: 4 }));
    }

    #[test]
    fn a_value_may_expire_only_within_its_range() {
        let mut model = Model::default();
        model.write(1, Ts(0), value("v", Some(5..=6)));
        let allowed = |during: RangeInclusive<u64>| {
            [&[(1, "v")][..], &[]].map(|found| model.check(&read(0, during.clone(), found)).is_ok())
        };
        assert_eq!(allowed(3..=4), [true, false]);
        assert_eq!(allowed(4..=5), [true, true]);
        assert_eq!(allowed(5..=7), [true, true]);
        assert_eq!(allowed(6..=6), [false, true]);
    }

    #[test]
    fn ingestion_is_undefined_under_a_delete_and_over_a_version() {
        let mut model = model();
        let allowed = [(1, 15), (1, 20), (2, 15), (2, 25)].map(|(row, ts)| model.can_ingest(row, Ts(ts)));
        assert_eq!(allowed, [true, false, false, true]);
        model.delete_range(2..3);
        assert!(model.can_ingest(2, Ts(15)));
    }
}
