//! `WATCH`: a token holds the stamp of a key, and `EXEC` compares it with the current one.
//!
//! A missing key has no stamp, so creating and deleting it would go unnoticed. `WATCH` therefore stores a placeholder, which any
//! write replaces.

use bytes::Bytes;

use super::{Context, Outcome};
use crate::layout::Stamp;
use crate::value::{Kind, Value};

/// A placeholder lasts at least this long after each `WATCH`, and at most twice as long. `EXEC` fails when it has expired.
const PLACEHOLDER_MS: u64 = 300_000;

/// The state of a key at the time of `WATCH`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watch {
    pub(crate) db: u8,
    pub(crate) name: Bytes,
    stamp: Stamp,
}

impl Context<'_> {
    pub fn watch(&mut self, name: &Bytes) -> Outcome<Watch> {
        let index = self.slot(name)?;
        let current = self.slots[index]
            .value
            .as_ref()
            .filter(|value| !value.is_expired(self.now_ms));
        let is_lasting =
            current.is_some_and(|value| value.kind != Kind::Placeholder || value.expires > self.now_ms + PLACEHOLDER_MS);
        let stamp = match current.map(|value| value.stamp) {
            Some(stamp) => stamp,
            None => self.new_stamp()?,
        };
        if !is_lasting {
            let placeholder = Value {
                stamp,
                expires: self.now_ms + 2 * PLACEHOLDER_MS,
                ..Value::new(Kind::Placeholder)
            };
            self.replace(index, Some(placeholder))?;
        }
        Ok(Watch {
            db: self.db,
            name: name.clone(),
            stamp,
        })
    }

    /// Returns true if the key was neither written nor has expired since `WATCH`.
    pub fn is_unchanged(&mut self, watch: &Watch) -> Outcome<bool> {
        let index = self.in_db(watch.db, |cx| cx.slot(&watch.name))?;
        let value = self.slots[index].value.as_ref();
        Ok(value.is_some_and(|value| value.stamp == watch.stamp && !value.is_expired(self.now_ms)))
    }
}
