//! SSTs without files, for tests of trees that are larger than the disk. Their keys are big-endian numbers.

use std::cell::Cell;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::run::Extent;
use super::sst::{Files, Sst};
use crate::disk::Disk;
use crate::span::Span;

pub struct MadeUp {
    files: Files,
    next_id: Cell<u64>,
}

impl MadeUp {
    pub fn new() -> MadeUp {
        let dir = Path::new("made-up");
        MadeUp {
            files: Files::new(&Disk::new(dir), dir, 1 << 20),
            next_id: Cell::new(0),
        }
    }

    pub fn sst(&self, span: Span, bytes: u64) -> Arc<Sst> {
        self.with_tombstones(span, bytes, 0)
    }

    /// An entry takes 100 bytes.
    pub fn with_tombstones(&self, span: Span, bytes: u64, tombstones: u64) -> Arc<Sst> {
        let mut sst = self.files.made_up(self.next_id.replace(self.next_id.get() + 1), span, bytes);
        (sst.entries, sst.tombstones) = (bytes / 100, tombstones);
        Arc::new(sst)
    }

    /// Spreads `bytes` evenly over `keys`, in files of at most `table_bytes`.
    pub fn spread(&self, keys: Range<u64>, bytes: u64, table_bytes: u64) -> Vec<Arc<Sst>> {
        let key_at =
            |offset: u64| keys.start + (u128::from(keys.end - keys.start) * u128::from(offset) / u128::from(bytes)) as u64;
        let file = |start: u64| {
            let end = bytes.min(start + table_bytes);
            (key_at(start) < key_at(end)).then(|| self.sst(span(key_at(start)..key_at(end)), end - start))
        };
        (0..bytes).step_by(table_bytes as usize).filter_map(file).collect()
    }

    pub fn extents(&self, keys: Range<u64>, bytes: u64, table_bytes: u64) -> impl Iterator<Item = Extent> + use<> {
        self.spread(keys, bytes, table_bytes).into_iter().map(Extent::whole)
    }
}

pub fn span(keys: Range<u64>) -> Span {
    Span::new(&keys.start.to_be_bytes(), &keys.end.to_be_bytes())
}

pub fn keys(span: &Span) -> Range<u64> {
    let number = |key: &[u8]| u64::from_be_bytes(key.try_into().expect("made-up keys have eight bytes"));
    number(&span.start)..number(&span.end)
}
