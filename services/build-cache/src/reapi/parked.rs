//! Keeps interrupted uploads for a while, so that their clients can resume them.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{MonoTime, TimeSpan};
use parking_lot::Mutex;

use crate::cache::Incoming;

/// The maximum number of parked uploads; the oldest is dropped first. Each keeps its resources.
const PARKED_MAX: usize = 32;

/// The caller's name and the resource name, which contains a client-generated UUID.
pub type Name = (String, String);

/// Interrupted uploads by name.
#[derive(Clone)]
pub struct Parked {
    all: Arc<Mutex<BTreeMap<Name, Entry>>>,
    ttl: TimeSpan,
}

struct Entry {
    incoming: Incoming,
    since: MonoTime,
}

impl Parked {
    /// Uploads are dropped after `ttl`.
    pub fn new(ttl: TimeSpan) -> Parked {
        Parked {
            all: Arc::default(),
            ttl,
        }
    }

    /// Returns the number of bytes received before the interruption.
    pub fn received(&self, name: &Name) -> Option<u64> {
        self.all.lock().get(name).map(|entry| entry.incoming.received())
    }

    /// Removes an upload in order to resume it.
    pub fn take(&self, name: &Name) -> Option<Incoming> {
        self.all.lock().remove(name).map(|entry| entry.incoming)
    }

    fn park(&self, name: Name, incoming: Incoming) {
        let since = MonoTime::now();
        let mut removed = Vec::new();
        {
            let mut all = self.all.lock();
            let oldest = || all.iter().min_by_key(|(_, entry)| entry.since).map(|(name, _)| name.clone());
            if all.len() >= PARKED_MAX
                && let Some(oldest) = oldest()
            {
                removed.extend(all.remove(&oldest));
            }
            removed.extend(all.insert(name.clone(), Entry { incoming, since }));
        }
        drop(removed);
        let (all, ttl) = (self.all.clone(), self.ttl);
        tokio::spawn(async move {
            tokio::time::sleep(ttl.0).await;
            let mut all = all.lock();
            let is_same = all.get(&name).is_some_and(|entry| entry.since == since);
            let removed = if is_same { all.remove(&name) } else { None };
            drop(all);
            drop(removed);
        });
    }
}

/// An active upload. It is parked if it is dropped unfinished, as happens when the connection breaks.
pub struct Running {
    parked: Parked,
    name: Name,
    incoming: Option<Incoming>,
}

impl Running {
    pub fn new(parked: &Parked, name: Name, incoming: Incoming) -> Running {
        Running {
            parked: parked.clone(),
            name,
            incoming: Some(incoming),
        }
    }

    pub fn get(&mut self) -> &mut Incoming {
        self.incoming.as_mut().expect("taken only at the end")
    }

    /// Returns the upload without parking it.
    pub fn finish(mut self) -> Incoming {
        self.incoming.take().expect("taken only at the end")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let Some(incoming) = self.incoming.take() else { return };
        if incoming.is_resumable() && incoming.received() > 0 {
            self.parked.park(std::mem::take(&mut self.name), incoming);
        }
    }
}
