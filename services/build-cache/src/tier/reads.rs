//! Reads from the tiers, nearest first, and limits how long a client waits for them.
//!
//! A miss on a named entry costs one build step, so a client waits only [`ANSWER_MAX`] for a tier to find it. The read continues
//! in the background, where it fills the local store or counts against the tier. A miss on content can fail a build, so its
//! download waits for each tier's own timeout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blob_store::{Content, Key};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{ANSWER_MAX, Conflict, Fetched, Id, OwnedId, Purge, Relay, Terms, Tiers};
use crate::cache::Cache;

/// The maximum number of running or waiting fetches over all tiers. Further fetches are misses.
const FLIGHTS_MAX: usize = 4096;
/// The time limit for looking up content, well below Bazel's default timeout of 60 s. The client uploads what was not found.
const CONTENT_LOOKUP_MAX: Duration = Duration::from_secs(20);

/// The state of a fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Asking,
    /// A tier has the blob.
    Receiving,
    Done(Fetched),
}

pub(super) type Flights = BTreeMap<Key, (OwnedId, watch::Receiver<Progress>)>;

impl Tiers {
    /// Copies a blob from the first tier that has it.
    pub async fn fetch(self: &Arc<Self>, cache: &Cache, id: Id<'_>) -> Fetched {
        let Some(mut flight) = self.join_fetch(cache, id) else {
            return Fetched::Missing;
        };
        if id.content == Content::Named {
            let answer = flight.wait_for(|progress| *progress != Progress::Asking);
            let is_late = timeout(ANSWER_MAX, answer).await.is_err();
            if is_late {
                return Fetched::Missing;
            }
        }
        outcome(flight).await
    }

    /// Starts reading a blob of at most `len_max` bytes from the first tier that has it, without storing it.
    pub async fn relay(self: &Arc<Self>, id: Id<'_>, len_max: u64) -> Option<Relay> {
        if id.content != Content::Named {
            return self.relay_once(id, len_max).await;
        }
        let (tiers, id) = (self.clone(), id.to_owned());
        let relay = tokio::spawn(async move { tiers.relay_once(id.as_id(), len_max).await });
        timeout(ANSWER_MAX, relay).await.ok()?.expect("a panic ends the process")
    }

    /// Returns the length of each blob that some tier reports in time.
    pub async fn has(&self, ids: &[Id<'_>]) -> Vec<Option<u64>> {
        let is_named = ids.iter().any(|id| id.content == Content::Named);
        let wait_max = if is_named { ANSWER_MAX } else { CONTENT_LOOKUP_MAX };
        let mut found = vec![None; ids.len()];
        let _in_time = timeout(wait_max, self.look_up(ids, &mut found)).await;
        found
    }

    /// Waits for the fetches in flight that could still store what was purged.
    pub(super) async fn wait_for_fetches(&self, what: Purge<'_>) {
        let covered: Vec<watch::Receiver<Progress>> = {
            let flights = self.flights.lock();
            let covered = flights.values().filter(|(id, _)| what.covers(id.as_id()));
            covered.map(|(_, flight)| flight.clone()).collect()
        };
        for flight in covered {
            outcome(flight).await;
        }
    }

    /// Returns the fetch in flight for a blob, or starts one. Returns `None` if there is no tier, or too many fetches.
    fn join_fetch(self: &Arc<Self>, cache: &Cache, id: Id<'_>) -> Option<watch::Receiver<Progress>> {
        let mut flights = self.flights.lock();
        if let Some((_, flight)) = flights.get(&id.key) {
            return Some(flight.clone());
        }
        if self.lanes.is_empty() || flights.len() >= FLIGHTS_MAX {
            return None;
        }
        let (progress, flight) = watch::channel(Progress::Asking);
        flights.insert(id.key, (id.to_owned(), flight.clone()));
        // Use a separate task, because the first caller may disconnect while others wait.
        let (tiers, cache, id) = (self.clone(), cache.clone(), id.to_owned());
        tokio::spawn(async move {
            let fetched = tiers.fetch_once(&cache, id.as_id(), &progress).await;
            tiers.flights.lock().remove(&id.key);
            progress.send_replace(Progress::Done(fetched));
        });
        Some(flight)
    }

    async fn fetch_once(&self, cache: &Cache, id: Id<'_>, progress: &watch::Sender<Progress>) -> Fetched {
        // The copy counts as received now, so that a purge during the fetch keeps it out of the nearer tiers.
        let terms = Terms::now(Conflict::Keep);
        for (at, lane) in self.lanes.iter().enumerate() {
            let fetched = lane.fetch(cache, id, progress).await;
            if fetched == Fetched::Stored {
                self.lanes[..at].iter().for_each(|nearer| nearer.queue(id, terms));
            }
            if fetched != Fetched::Missing {
                return fetched;
            }
        }
        Fetched::Missing
    }

    async fn relay_once(&self, id: Id<'_>, len_max: u64) -> Option<Relay> {
        for lane in &self.lanes {
            if let Some(relay) = lane.relay(id, len_max).await {
                return Some(relay);
            }
        }
        None
    }

    /// Fills in `found`, one tier at a time.
    async fn look_up(&self, ids: &[Id<'_>], found: &mut [Option<u64>]) {
        for lane in &self.lanes {
            let missing: Vec<usize> = (0..ids.len()).filter(|at| found[*at].is_none()).collect();
            if missing.is_empty() {
                break;
            }
            let missing_ids: Vec<Id<'_>> = missing.iter().map(|at| ids[*at]).collect();
            let lens = lane.has(&missing_ids).await;
            for (at, len) in missing.into_iter().zip(lens) {
                found[at] = len;
            }
        }
    }
}

/// Waits for the end of a fetch.
async fn outcome(mut flight: watch::Receiver<Progress>) -> Fetched {
    let done = flight.wait_for(|progress| matches!(progress, Progress::Done(_))).await;
    match done.as_deref() {
        Ok(Progress::Done(fetched)) => *fetched,
        _ => Fetched::Missing,
    }
}
