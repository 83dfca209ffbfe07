//! [`FileSet`]: the names of a track's files, in memory that follows the number of its segments.
//!
//! A segment of a divided log has hundreds of change files. Their names differ only in a number, so each takes one bit here.

use std::collections::{BTreeMap, BTreeSet};

use base::Ts;

use super::name::{self, SegmentName};

#[derive(Default)]
pub struct FileSet {
    changes: BTreeMap<Block, u128>,
    others: BTreeSet<String>,
}

/// The change files of one segment whose numbers share a bitmap.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Block {
    from: Ts,
    id: Box<str>,
    first: u32,
}

impl FileSet {
    pub fn contains(&self, file: &str) -> bool {
        match locate(file) {
            Some((block, bit)) => self.changes.get(&block).is_some_and(|bits| bits & bit != 0),
            None => self.others.contains(file),
        }
    }

    /// The change files, and then all others. Both ascend by time.
    pub fn names(&self) -> impl Iterator<Item = String> {
        let changes = self.changes.iter().flat_map(|(block, &bits)| {
            let offsets = (0..u128::BITS).filter(move |&offset| (bits >> offset) & 1 == 1);
            offsets.map(move |offset| name::change_file(block.from, &block.id, block.first + offset))
        });
        changes.chain(self.others.iter().cloned())
    }

    /// In ascending order of their ends, including those that lack a change file.
    pub fn segments(&self) -> impl DoubleEndedIterator<Item = SegmentName> {
        self.others.iter().filter_map(|file| SegmentName::parse(file))
    }

    /// The first change file of the segment that is not in the set.
    pub fn missing_file(&self, segment: &SegmentName) -> Option<String> {
        segment.change_files().find(|file| !self.contains(file))
    }

    /// Keeps the change files of the other segments too, so that a prune finds them.
    pub fn retain_segments(&mut self, is_kept: impl Fn(&SegmentName) -> bool) {
        self.others
            .retain(|file| SegmentName::parse(file).as_ref().is_none_or(&is_kept));
    }
}

impl Extend<String> for FileSet {
    fn extend<I: IntoIterator<Item = String>>(&mut self, files: I) {
        for file in files {
            match locate(&file) {
                Some((block, bit)) => *self.changes.entry(block).or_default() |= bit,
                None => _ = self.others.insert(file),
            }
        }
    }
}

impl FromIterator<String> for FileSet {
    fn from_iter<I: IntoIterator<Item = String>>(files: I) -> FileSet {
        let mut set = FileSet::default();
        set.extend(files);
        set
    }
}

/// Returns the block and the bit of a change file.
fn locate(file: &str) -> Option<(Block, u128)> {
    let (from, id, index) = name::parse_change_file(file)?;
    let offset = index % u128::BITS;
    let (id, first) = (id.into(), index - offset);
    Some((Block { from, id, first }, 1 << offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_files_take_one_bit_and_a_missing_one_is_found() {
        let segment = SegmentName::parse("00000000000000000030_10_25_ab_300.segment").unwrap();
        for index in [0, 127, 128, 299] {
            let mut names = segment.all_files();
            let lost = names.remove(index);
            let mut files = FileSet::from_iter(names.iter().rev().cloned());
            assert_eq!((files.changes.len(), files.others.len()), (3, 1));
            assert_eq!(Vec::from_iter(files.names()), names);
            assert_eq!(files.missing_file(&segment).as_ref(), Some(&lost));
            files.extend([lost]);
            assert_eq!(files.missing_file(&segment), None);
        }
    }

    #[test]
    fn a_similar_name_stays_as_it_is() {
        for end in ["01.changes", "+1.changes", "1.changes.partial-x", "4294967295.changes"] {
            let file = format!("00000000000000000010_ab_{end}");
            let files = FileSet::from_iter([file.clone()]);
            assert!(files.contains(&file) && !files.contains(&name::change_file(Ts(10), "ab", 1)));
            assert_eq!(Vec::from_iter(files.names()), [file]);
        }
    }
}
