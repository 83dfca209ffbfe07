//! [`ReadStats`]: how much a request has read, for its execution details.

use std::ops::AddAssign;

use crate::key::Key;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadStats {
    /// The values that were read.
    pub keys: u64,
    /// The size of those values and of their encoded keys.
    pub bytes: u64,
    /// The commit and rollback records that were examined.
    pub records: u64,
}

impl ReadStats {
    pub const RECORD: ReadStats = ReadStats {
        keys: 0,
        bytes: 0,
        records: 1,
    };

    pub fn of_value(key: &Key, value: &[u8]) -> ReadStats {
        ReadStats {
            keys: 1,
            bytes: (key.encoded().len() + value.len()) as u64,
            records: 0,
        }
    }
}

impl AddAssign for ReadStats {
    fn add_assign(&mut self, other: ReadStats) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.records += other.records;
    }
}
