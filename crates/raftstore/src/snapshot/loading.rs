//! Writes the data of an incoming Raft snapshot straight to the engine, as a [bulk load](engine::bulk).
//!
//! An SST costs several syncs, so a column family stays in memory until it is large enough for one. What is still there at the end
//! goes into the snapshot's file. A region with 90 MiB of values and three locks thus becomes a load with the values, and a file
//! with the locks and the load's ID. An empty region needs no load.

use std::io::{self, Write};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use engine::bulk::{BulkWriter, LoadId};
use engine::kv::{journal, region_range};
use engine::{Cf, Engine, keys};
use parking_lot::Mutex;
use proto::metapb::Region;

use super::{Head, JOURNAL, Part, bad};

/// The engine that holds the loads of a store's snapshots. There is none before the store's recovery, or after its end.
#[derive(Debug, Default)]
pub(super) struct Loads(Mutex<Option<Weak<dyn Engine>>>);

/// A snapshot whose parts are arriving. Dropping it deletes what it has written.
pub(super) struct Loading {
    region: Region,
    writer: Box<dyn BulkWriter>,
    /// In the order of their arrival.
    families: Vec<Family>,
    feed_state: Option<Bytes>,
}

struct Family {
    cf: Cf,
    is_in_load: bool,
    /// The pairs that are not in the load, encoded as in a chunk.
    pairs: Vec<u8>,
    last_key: Option<Vec<u8>>,
}

/// The contents of the file of a snapshot whose load is durable.
pub(super) struct Remainder {
    pub head: Head,
    parts: Vec<Part>,
}

impl Loads {
    /// Starts to use `engine`, and returns the loads that it has.
    pub fn attach(&self, engine: &Arc<dyn Engine>) -> Vec<LoadId> {
        *self.0.lock() = Some(Arc::downgrade(engine));
        engine.bulk_loader().map_or_else(Vec::new, |loader| loader.loads())
    }

    /// Returns `None` if the whole snapshot must go into its file, because no engine with bulk loads is attached.
    pub fn begin(&self, region: &Region) -> Option<Loading> {
        let engine = self.engine()?;
        Some(Loading {
            region: region.clone(),
            writer: engine.bulk_loader()?.begin(),
            families: Vec::new(),
            feed_state: None,
        })
    }

    /// No file may name these loads, not even after a power cut.
    pub fn release(&self, ids: impl IntoIterator<Item = LoadId>) {
        if let Some(loader) = self.engine().as_deref().and_then(Engine::bulk_loader) {
            ids.into_iter().for_each(|id| loader.release(id));
        }
    }

    fn engine(&self) -> Option<Arc<dyn Engine>> {
        self.0.lock().as_ref()?.upgrade()
    }
}

impl Loading {
    /// Takes the next part, which a [`Checker`](super::Checker) has accepted.
    pub fn add(&mut self, part: &Part) -> io::Result<()> {
        match part {
            Part::Chunk { cf, pairs, .. } => return self.add_chunk(*cf, pairs),
            Part::FeedState(state) => self.feed_state = Some(state.clone()),
            Part::Tail { .. } => {}
        }
        Ok(())
    }

    /// The space that the pairs so far take once they are installed.
    pub fn stored_bytes(&self) -> u64 {
        self.writer.stored_bytes() + self.families.iter().map(|family| family.pairs.len() as u64).sum::<u64>()
    }

    /// Makes the load durable. The caller must release it in the end.
    pub fn finish(self) -> io::Result<Remainder> {
        let bytes = self.families.iter().map(|family| family.pairs.len() as u64).sum();
        // A family in the load keeps an empty chunk, because a snapshot without a raw one has format 1.
        let chunks = self
            .families
            .into_iter()
            .map(|family| Part::chunk(family.cf, family.pairs.into()));
        let mut parts: Vec<_> = chunks.chain(self.feed_state.map(Part::FeedState)).collect();
        let chunks = parts.len() as u64;
        parts.push(Part::Tail { chunks, bytes });
        let head = Head {
            region: self.region,
            load: self.writer.finish().map_err(to_io)?,
        };
        Ok(Remainder { head, parts })
    }

    fn add_chunk(&mut self, cf: Cf, chunk: &[u8]) -> io::Result<()> {
        if self.families.iter().all(|family| family.cf != cf) {
            self.families.push(Family {
                cf,
                is_in_load: false,
                pairs: Vec::new(),
                last_key: None,
            });
        }
        let family = self.families.last_mut().filter(|family| family.cf == cf);
        let family = family.ok_or_else(|| bad("the chunks of a column family are not adjacent"))?;
        let pairs = split_pairs(chunk)?;
        family.check_keys(&pairs, &self.region)?;
        let (stored_cf, prefix) = match cf {
            JOURNAL => (journal::CF, Bytes::new()),
            _ => (cf, keys::data_key(b"")),
        };
        if !family.is_in_load {
            if ((family.pairs.len() + chunk.len()) as u64) < self.writer.run_bytes_min() {
                family.pairs.extend_from_slice(chunk);
                return Ok(());
            }
            family.is_in_load = true;
            self.writer.start_run(stored_cf).map_err(to_io)?;
            let earlier = std::mem::take(&mut family.pairs);
            self.writer.add(&prefix, &split_pairs(&earlier)?).map_err(to_io)?;
        }
        self.writer.add(&prefix, &pairs).map_err(to_io)
    }
}

impl Family {
    /// A load replaces the whole range of its keys, so a stray key would destroy the data of other regions.
    fn check_keys(&mut self, pairs: &[(&[u8], &[u8])], region: &Region) -> io::Result<()> {
        let Some(((first, _), (last, _))) = pairs.first().zip(pairs.last()) else {
            return Ok(());
        };
        if self.last_key.as_deref() >= Some(*first) || !pairs.is_sorted_by(|a, b| a.0 < b.0) {
            return Err(bad("the keys do not ascend"));
        }
        let (start, end) = match self.cf {
            JOURNAL => journal::engine_range(&region_range(region)),
            _ => (region.start_key.clone(), region.end_key.clone()),
        };
        if **first < *start || (!end.is_empty() && **last >= *end) {
            return Err(bad("a key is outside the region"));
        }
        self.last_key = Some(last.to_vec());
        Ok(())
    }
}

impl Remainder {
    pub fn write_parts(&self, out: &mut dyn Write) -> io::Result<()> {
        self.parts.iter().try_for_each(|part| super::write_part(part, out))
    }
}

fn split_pairs(mut chunk: &[u8]) -> io::Result<Vec<(&[u8], &[u8])>> {
    let mut pairs = Vec::new();
    while !chunk.is_empty() {
        pairs.push(super::take_pair(&mut chunk)?);
    }
    Ok(pairs)
}

fn to_io(error: engine::Error) -> io::Error {
    let kind = match error {
        engine::Error::DiskFull { .. } => io::ErrorKind::StorageFull,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, base::log::chain(&error).to_string())
}
