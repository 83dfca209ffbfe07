//! [`Scan`]: the incremental scan, which reads every change of a subscription that its snapshot holds.

use std::sync::Arc;

use base::codec;
use bytes::Bytes;
use engine::kv::{RegionSnapshot, RegionView, journal};
use engine::{Cf, Cursor, Snapshot};
use proto::cdcpb::event::Row;
use proto::metapb::Region;
use txn::{Key, Write};

use crate::injected_bugs::{self, Bug};
use crate::{Error, RawFormat, Registration, metrics, rows};

/// A chunk ends when it has this size, or after this many records. The second limit bounds the time without a change.
const CHUNK_BYTES: usize = 512 << 10;
const CHUNK_RECORDS: u64 = 64 << 10;

pub struct Scan {
    subscribed: Arc<Registration>,
    snapshot: Arc<dyn Snapshot>,
    view: RegionView,
    raw_format: RawFormat,
    /// Opened by the first chunk, because many scans can wait.
    cursor: Option<Box<dyn Cursor>>,
    /// The key of the last row. Only the injected bug `FeedScanSkipsVersions` uses it.
    last_key: Option<Bytes>,
}

/// Consecutive rows of a scan.
#[derive(Debug, Default)]
pub struct Chunk {
    pub(crate) rows: Vec<Row>,
    pub bytes: usize,
    pub is_last: bool,
}

impl Scan {
    pub(crate) fn new(
        subscribed: Arc<Registration>,
        snapshot: Arc<dyn Snapshot>,
        region: Arc<Region>,
        raw_format: RawFormat,
    ) -> Scan {
        Scan {
            subscribed,
            view: RegionView::new(snapshot.clone(), region, 0),
            snapshot,
            raw_format,
            cursor: None,
            last_key: None,
        }
    }

    /// Reads the next rows. It may block on the disk.
    pub fn next_chunk(&mut self) -> Result<Chunk, Error> {
        let mut cursor = self.cursor.take().map_or_else(|| self.open(), Ok)?;
        let (mut chunk, mut records) = (Chunk::default(), 0);
        while chunk.bytes < CHUNK_BYTES && records < CHUNK_RECORDS {
            let Some((key, value)) = cursor.next()? else {
                chunk.is_last = true;
                break;
            };
            records += 1;
            if let Some(row) = self.row_of(&key, &value)? {
                if injected_bugs::on(Bug::FeedScanSkipsVersions)
                    && self.last_key.replace(row.key.clone()).as_ref() == Some(&row.key)
                {
                    continue;
                }
                chunk.bytes += rows::memory_of(&row);
                chunk.rows.push(row);
            }
        }
        metrics::SCANNED.inc_by(records);
        self.cursor = Some(cursor);
        Ok(chunk)
    }

    fn open(&self) -> engine::Result<Box<dyn Cursor>> {
        let range = &self.subscribed.range;
        let mut cursor = if self.subscribed.is_raw {
            let (start, end) = journal::engine_range(range);
            self.snapshot.cursor(journal::CF, &start, &end)?
        } else {
            // A boundary among raw keys may lie between a key and its versions.
            let [start, end] =
                [&range.start, &range.end].map(|bound| codec::round_up_boundary(bound).unwrap_or_else(|| bound.to_vec()));
            self.view.cursor(Cf::Write, &start, &end)?
        };
        cursor.skip_versions_up_to(self.subscribed.checkpoint.0);
        Ok(cursor)
    }

    fn row_of(&self, versioned: &Bytes, value: &Bytes) -> Result<Option<Row>, Error> {
        let (key, ts) = Key::split(versioned)?;
        if !self.subscribed.covers(ts) {
            return Ok(None);
        }
        if self.subscribed.is_raw {
            return rows::of_journal(&self.raw_format, journal::Entry::decode(versioned, value)?).map(Some);
        }
        let write = Write::decode(value)?;
        if !write.is_version() || !self.subscribed.accepts_source(write.txn_source) {
            return Ok(None);
        }
        let row = rows::of_commit(&self.view, &key, ts, &write)?;
        if self.subscribed.needs_old_values {
            return rows::with_old_value(&self.view, &key, row).map(Some);
        }
        Ok(Some(row))
    }
}
