//! [`LongValues`]: reads the values that a scan does not find in the commit records.

use base::{Ts, codec};
use bytes::Bytes;
use engine::kv::RegionSnapshot;
use engine::{Cf, Cursor};

use crate::error::{Error, Result};

/// Opening a cursor costs about this many point lookups.
const LOOKUPS_MAX: usize = 2;

/// A scan needs the values of a range in key order, so a cursor mostly reaches the next one in a single step.
pub struct LongValues {
    reverse: bool,
    lookups: usize,
    cursor: Option<Box<dyn Cursor>>,
    versioned: Vec<u8>,
}

impl LongValues {
    pub fn new(reverse: bool) -> LongValues {
        LongValues {
            reverse,
            lookups: 0,
            cursor: None,
            versioned: Vec::new(),
        }
    }

    /// Returns the value that the transaction `start_ts` wrote to the encoded `key`. All calls must pass the same snapshot.
    pub fn get(&mut self, snapshot: &dyn RegionSnapshot, key: &[u8], start_ts: Ts) -> Result<Bytes> {
        key.clone_into(&mut self.versioned);
        codec::encode_ts_desc(start_ts, &mut self.versioned);
        self.find(snapshot)?.ok_or(Error::Corrupt { what: "value" })
    }

    fn find(&mut self, snapshot: &dyn RegionSnapshot) -> engine::Result<Option<Bytes>> {
        let cursor = match &mut self.cursor {
            Some(cursor) => cursor,
            None if self.lookups < LOOKUPS_MAX => {
                self.lookups += 1;
                return snapshot.get(Cf::Default, &self.versioned);
            }
            none => none.insert(snapshot.cursor(Cf::Default, b"", b"")?),
        };
        let pair = if self.reverse {
            cursor.seek_for_prev(&self.versioned)?
        } else {
            cursor.seek(&self.versioned)?
        };
        Ok(pair.filter(|(key, _)| *key == self.versioned).map(|(_, value)| value))
    }
}
