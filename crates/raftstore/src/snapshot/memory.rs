//! In-memory Raft snapshots, for the simulator and tests. Like synced files, they survive a crash of their store.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use base::RegionId;
use bytes::Bytes;
use engine::Engine;
use engine::bulk::LoadId;
use parking_lot::Mutex;
use proto::metapb::Region;

use super::loading::{Loading, Loads};
use super::{Generate, Generated, Head, Key, Part, Snapshots};
use crate::log::LogPosition;
use crate::{Error, Result};

type Place = (u64, u64, u64);

fn place(key: Key) -> Place {
    (key.region.0, key.position.index, key.position.term)
}

#[derive(Debug, Default)]
pub struct MemSnapshots {
    made: Mutex<BTreeMap<Place, Bytes>>,
    received: Mutex<BTreeMap<Place, Bytes>>,
    loads: Loads,
}

impl Clone for MemSnapshots {
    fn clone(&self) -> MemSnapshots {
        MemSnapshots {
            made: Mutex::new(self.made.lock().clone()),
            received: Mutex::new(self.received.lock().clone()),
            loads: Loads::default(),
        }
    }
}

impl MemSnapshots {
    /// Returns the contents of a generated snapshot, for delivery to another store.
    pub fn made(&self, key: Key) -> Option<Bytes> {
        self.made.lock().get(&place(key)).cloned()
    }

    /// Returns the header and the parts of a received snapshot.
    fn open(&self, key: Key) -> Result<(Head, Bytes)> {
        let broken = |source| Error::Snapshot {
            act: "read",
            region: key.region,
            source,
        };
        let bytes = self.received.lock().get(&place(key)).cloned();
        let bytes = bytes.ok_or_else(|| broken(io::ErrorKind::NotFound.into()))?;
        let mut rest = &bytes[..];
        let head = Head::read(&mut rest).map_err(broken)?;
        let parts = bytes.slice(bytes.len() - rest.len()..);
        Ok((head, parts))
    }

    /// Stores a snapshot that another store generated.
    pub fn receive(&self, key: Key, bytes: Bytes) {
        let replaced = self.received.lock().insert(place(key), bytes);
        self.loads.release(replaced.as_ref().and_then(load_of));
    }

    /// As [`MemSnapshots::receive`], with a bulk load where the engine can write one. Returns true if it has.
    pub fn receive_as_load(&self, key: Key, bytes: Bytes) -> bool {
        let mut parts = &bytes[..];
        let loading = Head::read(&mut parts).ok().and_then(|head| self.loads.begin(&head.region));
        let file = loading.and_then(|loading| write_load(loading, parts).ok()).unwrap_or(bytes);
        let has_load = load_of(&file).is_some();
        self.receive(key, file);
        has_load
    }
}

fn load_of(file: &Bytes) -> Option<LoadId> {
    Head::read(&mut &file[..]).ok()?.load
}

/// Returns the file that remains.
fn write_load(mut loading: Loading, mut parts: &[u8]) -> io::Result<Bytes> {
    while !parts.is_empty() {
        loading.add(&Part::from_wire(super::read_part(&mut parts)?.into_compressed_wire())?)?;
    }
    let (remainder, mut file) = (loading.finish()?, Vec::new());
    remainder.head.write(&mut file)?;
    remainder.write_parts(&mut file)?;
    Ok(file.into())
}

impl Snapshots for MemSnapshots {
    fn attach(&self, engine: &Arc<dyn Engine>) {
        let named: Vec<_> = self.received.lock().values().filter_map(load_of).collect();
        let found = self.loads.attach(engine);
        self.loads.release(found.into_iter().filter(|id| !named.contains(id)));
    }

    fn generate(&self, job: &Generate) -> Result<Generated> {
        let mut bytes = Vec::new();
        Head::without_load(&job.region)
            .write(&mut bytes)
            .and_then(|()| super::write_parts(&*job.data, &job.region, &mut |part| super::write_part(&part, &mut bytes)))
            .map_err(|source| Error::Snapshot {
                act: "make",
                region: job.key.region,
                source,
            })?;
        let mut made = self.made.lock();
        made.retain(|&(region, ..), _| region != job.key.region.0);
        made.insert(place(job.key), bytes.into());
        Ok(Generated {
            key: job.key,
            region: job.region.clone(),
            data: Arc::new(()),
        })
    }

    fn region(&self, key: Key) -> Result<Region> {
        Ok(self.open(key)?.0.region)
    }

    fn load(&self, key: Key, engine: &dyn Engine) -> Result<()> {
        let (head, parts) = self.open(key)?;
        head.install(key, engine, &mut &parts[..])
    }

    fn contains(&self, key: Key) -> bool {
        self.received.lock().contains_key(&place(key))
    }

    fn received(&self) -> io::Result<Vec<Key>> {
        let key = |&(region, index, term): &Place| Key {
            region: RegionId(region),
            position: LogPosition { index, term },
        };
        Ok(self.received.lock().keys().map(key).collect())
    }

    fn remove(&self, key: Key) {
        let removed = self.received.lock().remove(&place(key));
        self.loads.release(removed.as_ref().and_then(load_of));
    }
}
