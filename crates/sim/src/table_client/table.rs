//! [`Table`]: a range of numbered rows, and their keys under each API version.

use std::ops::Range;

use base::codec;
use bytes::Bytes;
use storage::ApiVersion;

/// The first letters of tables. They follow those of the other workloads, whose scans therefore never reach a table.
pub const NAMES: [u8; 4] = *b"efgh";
/// Ends every second key, so that the key before it is its prefix.
const SUFFIX: &str = "/index";

/// The API through which a table is accessed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Raw,
    Txn,
}

/// Rows are numbered in key order.
#[derive(Clone, Debug)]
pub struct Table {
    pub api: ApiVersion,
    pub kind: Kind,
    pub name: char,
    pub rows: usize,
    prefix: Vec<u8>,
}

impl Table {
    /// The table at `index` of [`NAMES`]. Transactional and raw tables alternate. On API V2, each pair has its own keyspace.
    pub fn new(api: ApiVersion, index: usize, rows: usize) -> Table {
        assert!(rows < 2_000, "{rows} rows do not fit into keys of three digits");
        let (kind, mode) = [(Kind::Txn, b'x'), (Kind::Raw, b'r')][index % 2];
        let mut prefix = match api {
            ApiVersion::V1 | ApiVersion::V1Ttl => Vec::new(),
            ApiVersion::V2 => vec![mode, 0, 0, 1 + index as u8 / 2],
        };
        prefix.push(NAMES[index]);
        Table {
            api,
            kind,
            name: NAMES[index].into(),
            rows,
            prefix,
        }
    }

    pub fn has_ttl(&self) -> bool {
        self.kind == Kind::Raw && storage::raw::api::has_ttl(self.api)
    }

    /// The key as a client sends it.
    pub fn key(&self, row: usize) -> Bytes {
        let name = format!("{:03}{}", row / 2, ["", SUFFIX][row % 2]);
        [&self.prefix, name.as_bytes()].concat().into()
    }

    /// The inverse of [`Table::key`].
    pub fn row(&self, key: &[u8]) -> Option<usize> {
        let (digits, suffix) = key.strip_prefix(&self.prefix[..])?.split_at_checked(3)?;
        let row = 2 * std::str::from_utf8(digits).ok()?.parse::<usize>().ok()? + usize::from(!suffix.is_empty());
        (self.key(row) == key).then_some(row)
    }

    /// The smallest key range that contains `rows`, which must not be empty. No region boundary separates its end from the last
    /// row.
    pub fn range(&self, rows: &Range<usize>) -> Range<Bytes> {
        self.key(rows.start)..[&self.key(rows.end - 1)[..], &[0]].concat().into()
    }

    /// The key as it compares with region boundaries.
    pub fn region_key(&self, row: usize) -> Bytes {
        match (self.kind, self.api) {
            (Kind::Raw, ApiVersion::V1 | ApiVersion::V1Ttl) => self.key(row),
            _ => codec::encode_bytes(&self.key(row)).into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_ascend_and_map_back_to_their_rows() {
        for (api, index) in [
            (ApiVersion::V1, 0),
            (ApiVersion::V1, 1),
            (ApiVersion::V2, 2),
            (ApiVersion::V2, 3),
        ] {
            let table = Table::new(api, index, 300);
            assert!((0..300).map(|row| table.region_key(row)).is_sorted_by(|a, b| a < b));
            assert!((0..300).all(|row| table.row(&table.key(row)) == Some(row)));
            let range = table.range(&(4..7));
            assert!((0..300).filter(|&row| range.contains(&table.key(row))).eq(4..7));
            assert_eq!(table.row(&range.end), None);
        }
    }
}
