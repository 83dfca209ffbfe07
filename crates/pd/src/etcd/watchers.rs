//! Pending watch requests.
//!
//! A watcher requests the changes from a revision on, and gets one response as soon as there are any. It then sends a new request
//! from the next revision. No change is missed or repeated, and a slow watcher holds only its position.

use std::collections::BTreeMap;

use super::{Changes, Error, Etcd, EtcdRange, EtcdResponse};

/// The most pending watches. Each one examines every change.
pub const WATCHERS_MAX: usize = 10_000;

/// A watched range and its start revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Watch {
    /// The id for [`EtcdRequest::Flush`](super::EtcdRequest::Flush). It must be unique among pending watches.
    pub id: u64,
    pub range: EtcdRange,
    /// The first revision to report.
    pub from: i64,
    pub puts: bool,
    pub deletes: bool,
    /// Also report the previous pair, unless it is compacted.
    pub prev_kv: bool,
}

impl Watch {
    pub fn matches(&self, key: &[u8], is_put: bool) -> bool {
        (if is_put { self.puts } else { self.deletes }) && self.range.contains(key)
    }
}

/// The pending watches. `T` identifies the caller.
pub struct Watchers<T> {
    waiting: BTreeMap<u64, (T, Watch)>,
}

impl<T> Default for Watchers<T> {
    fn default() -> Watchers<T> {
        Watchers {
            waiting: BTreeMap::new(),
        }
    }
}

impl<T> Watchers<T> {
    /// Returns the response if there are changes already. Otherwise registers the watch.
    pub fn wait(&mut self, etcd: &Etcd, token: T, mut watch: Watch) -> Option<(T, Result<EtcdResponse, Error>)> {
        if let Some(changes) = etcd.changes(&watch) {
            return Some((token, Ok(EtcdResponse::Changes(changes))));
        }
        if self.waiting.len() >= WATCHERS_MAX {
            return Some((token, Err(Error::TooManyWatchers)));
        }
        watch.from = watch.from.max(etcd.revision() + 1);
        self.waiting.insert(watch.id, (token, watch));
        None
    }

    /// Completes a pending watch with a response that has only its position.
    pub fn flush(&mut self, etcd: &Etcd, id: u64) -> Option<(T, EtcdResponse)> {
        let (token, watch) = self.waiting.remove(&id)?;
        let changes = Changes {
            next: watch.from,
            revision: etcd.revision(),
            ..Changes::default()
        };
        Some((token, EtcdResponse::Changes(changes)))
    }

    /// Completes the watches that have changes to report. Call it after the store has changed.
    pub fn on_change(&mut self, etcd: &Etcd) -> Vec<(T, EtcdResponse)> {
        let mut ready = Vec::new();
        for (id, (_, watch)) in &mut self.waiting {
            match etcd.changes(watch) {
                Some(changes) => ready.push((*id, changes)),
                None => watch.from = watch.from.max(etcd.revision() + 1),
            }
        }
        let answer = |(id, changes)| {
            let (token, _) = self.waiting.remove(&id).expect("the entry was just found");
            (token, EtcdResponse::Changes(changes))
        };
        ready.into_iter().map(answer).collect()
    }

    /// Removes all pending watches, and returns their callers.
    pub fn take_all(&mut self) -> impl Iterator<Item = T> {
        std::mem::take(&mut self.waiting).into_values().map(|(token, _)| token)
    }
}
