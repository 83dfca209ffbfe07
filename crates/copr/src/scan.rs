//! The source of a job's data, and the buffer that holds one batch of it.

/// One visible row or index entry.
#[derive(Clone, Copy, Debug)]
pub struct Pair<'a> {
    /// The key as TiDB wrote it, without MVCC encoding.
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub commit_ts: u64,
}

/// How a job requires its key ranges to be read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// From the end of the last range to the start of the first.
    pub reverse: bool,
    /// Values are not used, and may be empty.
    pub key_only: bool,
    /// Commit timestamps are used, and must be known.
    pub commit_ts: bool,
}

/// The pairs of a request's key ranges, in the order that [`Access`] specifies.
pub trait Scan {
    type Error;

    /// Lends the next pairs to `visit` until it returns false. It may also return earlier, even without a pair.
    ///
    /// Returns false when no pairs remain.
    fn read(&mut self, visit: &mut dyn FnMut(Pair<'_>) -> bool) -> Result<bool, Self::Error>;
}

/// A batch of pairs in one buffer.
#[derive(Default)]
pub(crate) struct Pairs {
    bytes: Vec<u8>,
    entries: Vec<Entry>,
}

struct Entry {
    key_start: usize,
    value_start: usize,
    end: usize,
    commit_ts: u64,
}

impl Pairs {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the size of all keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub fn clear(&mut self) {
        self.bytes.clear();
        self.entries.clear();
    }

    #[inline]
    pub fn push(&mut self, pair: Pair) {
        let key_start = self.bytes.len();
        self.bytes.extend_from_slice(pair.key);
        self.bytes.extend_from_slice(pair.value);
        self.entries.push(Entry {
            key_start,
            value_start: key_start + pair.key.len(),
            end: self.bytes.len(),
            commit_ts: pair.commit_ts,
        });
    }

    #[inline]
    pub fn get(&self, index: usize) -> Pair<'_> {
        let entry = &self.entries[index];
        Pair {
            key: &self.bytes[entry.key_start..entry.value_start],
            value: &self.bytes[entry.value_start..entry.end],
            commit_ts: entry.commit_ts,
        }
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Pair<'_>> {
        (0..self.len()).map(|index| self.get(index))
    }
}
