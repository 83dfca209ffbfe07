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
use tokio_util::sync::CancellationToken;

use super::{ANSWER_MAX, Conflict, Error, Fetched, Id, OwnedId, Purge, Relay, Terms, Tiers};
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

/// A fetch in flight.
pub(super) struct Fetch {
    id: OwnedId,
    pub progress: watch::Sender<Progress>,
    pub purged: CancellationToken,
}

pub(super) type Flights = BTreeMap<Key, Arc<Fetch>>;

impl Fetch {
    /// Waits for a tier, until a purge stops the fetch.
    pub async fn unless_purged<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        self.purged.run_until_cancelled(request).await.unwrap_or(Err(Error::Purged))
    }
}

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

    /// Stops the fetches in flight that could still store what was purged, and waits until they have ended.
    pub(super) async fn stop_fetches(&self, what: Purge<'_>) {
        let is_covered = |fetch: &&Arc<Fetch>| what.covers(fetch.id.as_id());
        let covered: Vec<Arc<Fetch>> = self.flights.lock().values().filter(is_covered).cloned().collect();
        covered.iter().for_each(|fetch| fetch.purged.cancel());
        for fetch in covered {
            outcome(fetch.progress.subscribe()).await;
        }
    }

    /// Returns the fetch in flight for a blob, or starts one. Returns `None` if there is no tier, or too many fetches.
    fn join_fetch(self: &Arc<Self>, cache: &Cache, id: Id<'_>) -> Option<watch::Receiver<Progress>> {
        let mut flights = self.flights.lock();
        if let Some(fetch) = flights.get(&id.key) {
            return Some(fetch.progress.subscribe());
        }
        if self.lanes.is_empty() || flights.len() >= FLIGHTS_MAX {
            return None;
        }
        let (progress, flight) = watch::channel(Progress::Asking);
        let fetch = Arc::new(Fetch {
            id: id.to_owned(),
            progress,
            purged: CancellationToken::new(),
        });
        flights.insert(id.key, fetch.clone());
        // Use a separate task, because the first caller may disconnect while others wait.
        let (tiers, cache) = (self.clone(), cache.clone());
        tokio::spawn(async move {
            let fetched = tiers.fetch_once(&cache, fetch.id.as_id(), &fetch).await;
            tiers.flights.lock().remove(&fetch.id.key);
            fetch.progress.send_replace(Progress::Done(fetched));
        });
        Some(flight)
    }

    async fn fetch_once(&self, cache: &Cache, id: Id<'_>, fetch: &Fetch) -> Fetched {
        // The copy counts as received now, so that a purge during the fetch keeps it out of the nearer tiers.
        let terms = Terms::now(Conflict::Keep);
        for (at, lane) in self.lanes.iter().enumerate() {
            let fetched = lane.fetch(cache, id, fetch).await;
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
