//! [`Batch`]: changes in memory, without an allocation for each.

use base::Ts;
use base::expiry::Expiry;
use txn::mvcc::Version;

use super::ROW_BYTES;

#[derive(Default)]
pub struct Batch {
    /// Each key, followed by its value.
    data: Vec<u8>,
    rows: Vec<Row>,
}

/// The lengths fit, because a change comes from one block of a data file.
struct Row {
    offset: usize,
    key_len: u32,
    value_len: Option<u32>,
    start_ts: Ts,
    commit_ts: Ts,
    expires_at: Expiry,
}

impl Batch {
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub fn weight(&self) -> u64 {
        self.data.len() as u64 + self.rows.len() as u64 * ROW_BYTES
    }

    pub fn clear(&mut self) {
        self.data.clear();
        self.rows.clear();
    }

    pub fn push(&mut self, change: Version) {
        self.rows.push(Row {
            offset: self.data.len(),
            key_len: change.key.len() as u32,
            value_len: change.value.map(|value| value.len() as u32),
            start_ts: change.start_ts,
            commit_ts: change.commit_ts,
            expires_at: change.expires_at,
        });
        self.data.extend_from_slice(change.key);
        self.data.extend_from_slice(change.value.unwrap_or_default());
    }

    #[inline]
    pub fn get(&self, row: usize) -> Version<'_> {
        let row = &self.rows[row];
        let (key, rest) = self.data[row.offset..].split_at(row.key_len as usize);
        Version {
            key,
            value: row.value_len.map(|len| &rest[..len as usize]),
            start_ts: row.start_ts,
            commit_ts: row.commit_ts,
            expires_at: row.expires_at,
        }
    }

    /// Sorts by key, and keeps the latest change of each. The one that was pushed later wins a tie.
    pub fn keep_latest(&mut self) {
        let data = &self.data;
        let key = |row: &Row| &data[row.offset..][..row.key_len as usize];
        // The stable sort only has to merge, because each input is sorted.
        self.rows.sort_by(|a, b| key(a).cmp(key(b)));
        self.rows.dedup_by(|later, kept| {
            let is_same = key(later) == key(kept);
            if is_same && later.commit_ts >= kept.commit_ts {
                std::mem::swap(later, kept);
            }
            is_same
        });
    }
}
