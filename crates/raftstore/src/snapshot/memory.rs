//! In-memory Raft snapshots, for the simulator and tests. Like synced files, they survive a crash of their store.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use base::RegionId;
use bytes::Bytes;
use engine::Engine;
use parking_lot::Mutex;
use proto::metapb::Region;

use super::{Generate, Generated, Key, Snapshots};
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
}

impl Clone for MemSnapshots {
    fn clone(&self) -> MemSnapshots {
        MemSnapshots {
            made: Mutex::new(self.made.lock().clone()),
            received: Mutex::new(self.received.lock().clone()),
        }
    }
}

impl MemSnapshots {
    /// Returns the contents of a generated snapshot, for delivery to another store.
    pub fn made(&self, key: Key) -> Option<Bytes> {
        self.made.lock().get(&place(key)).cloned()
    }

    /// Returns the region and the parts of a received snapshot.
    fn open(&self, key: Key) -> Result<(Region, Bytes)> {
        let broken = |source| Error::Snapshot {
            act: "read",
            region: key.region,
            source,
        };
        let bytes = self.received.lock().get(&place(key)).cloned();
        let bytes = bytes.ok_or_else(|| broken(io::ErrorKind::NotFound.into()))?;
        let mut rest = &bytes[..];
        let region = super::read_head(&mut rest).map_err(broken)?;
        let parts = bytes.slice(bytes.len() - rest.len()..);
        Ok((region, parts))
    }

    /// Stores a snapshot that another store generated.
    pub fn receive(&self, key: Key, bytes: Bytes) {
        self.received.lock().insert(place(key), bytes);
    }
}

impl Snapshots for MemSnapshots {
    fn generate(&self, job: &Generate) -> Result<Generated> {
        let mut bytes = Vec::new();
        super::write_head(&job.region, &mut bytes)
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
        Ok(self.open(key)?.0)
    }

    fn load(&self, key: Key, engine: &dyn Engine) -> Result<()> {
        let (region, bytes) = self.open(key)?;
        let mut input = &bytes[..];
        super::load_parts(key, &region, engine, &mut || super::read_part(&mut input))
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
        self.received.lock().remove(&place(key));
    }
}
