//! Scans, page by page.

use std::sync::{Arc, OnceLock, Weak};

use client::{Entry, Error, Hint, KeyRange, Pair, ScanOptions};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use tokio::sync::Mutex;

use crate::local::Local;
use crate::{Failure, Outcome, Reply};

type Items<T> = BoxStream<'static, Result<T, Error>>;

/// The approximate size of a page.
const PAGE_BYTES: usize = 1 << 20;

/// The range and options of a scan.
#[derive(Clone, Debug)]
pub struct ScanRequest {
    pub range: KeyRange,
    pub options: ScanOptions,
}

impl ScanRequest {
    /// The half-open range from `start` to `end` (empty: no bound), at most `limit` pairs.
    pub fn new(start: crate::Bytes, end: crate::Bytes, limit: u64, reverse: bool, keys_only: bool) -> ScanRequest {
        ScanRequest {
            range: KeyRange { start, end },
            options: ScanOptions {
                limit: limit.try_into().unwrap_or(usize::MAX),
                reverse,
                keys_only,
            },
        }
    }
}

/// A scan in progress. Concurrent calls read their pages one after another.
#[derive(Clone)]
pub struct Scan {
    shared: Arc<Local<Shared>>,
    /// The transaction that it reads from, which may be freed first. A call for a page keeps it alive, like any other call.
    owner: Option<Weak<dyn Send + Sync>>,
    /// Counts the page reads of that transaction that are in flight.
    page_reads: Weak<()>,
}

struct Shared {
    /// Opens the stream at the first read, because the transaction may be busy when the scan is created. Each read tries until
    /// one succeeds, so that a cancelled read does not keep its place among the transaction's calls.
    open: Option<Open>,
    state: OnceLock<Mutex<Pages>>,
}

type Open = Box<dyn Fn() -> BoxFuture<'static, Result<Pages, Failure>> + Send + Sync>;

/// An open scan, by the type of its items.
pub(crate) enum Pages {
    Pairs(State<Pair>),
    Entries(State<Entry>),
}

pub(crate) struct State<T> {
    /// `None` after the end.
    items: Option<Items<T>>,
    size_of: fn(&T) -> usize,
    /// Items that were read but not returned, for example because the call was cancelled.
    kept: Vec<T>,
    /// A failure that followed `kept`, and is reported after it. The scan then resumes at that position.
    failed: Option<Failure>,
    /// The last item, if it was a permanent failure. If the stream ends there, every later read fails instead of ending normally.
    fatal: Option<Failure>,
}

impl Scan {
    pub(crate) fn ready(pairs: Items<Pair>) -> Scan {
        let state = Mutex::new(Pages::pairs(pairs)).into();
        Scan::of(Ok(Shared { open: None, state }))
    }

    pub(crate) fn unopened(open: impl Fn() -> BoxFuture<'static, Result<Pages, Failure>> + Send + Sync + 'static) -> Scan {
        Scan::of(Ok(Shared {
            open: Some(Box::new(open)),
            state: OnceLock::new(),
        }))
    }

    /// Creates a scan whose reads fail.
    pub(crate) fn failed(failure: Failure) -> Scan {
        Scan::of(Err(failure))
    }

    pub(crate) fn owned_by(self, owner: Weak<dyn Send + Sync>, page_reads: Weak<()>) -> Scan {
        let owner = Some(owner);
        Scan {
            owner,
            page_reads,
            ..self
        }
    }

    fn of(shared: Result<Shared, Failure>) -> Scan {
        let shared = Local::new(shared);
        Scan {
            shared,
            owner: None,
            page_reads: Weak::new(),
        }
    }

    /// Returns a [`Reply::Page`] of up to `pairs_max` pairs, or about 1 MiB if that is 0. The page is empty at the end. After a
    /// failure or cancellation, the next call resumes at the same position. A scan of entries returns [`Reply::Entries`].
    pub fn next(&self, pairs_max: usize) -> impl Future<Output = Outcome> + Send + use<> {
        let (shared, owner) = (self.shared.clone(), self.owner.as_ref().and_then(Weak::upgrade));
        let in_flight = self.page_reads.upgrade();
        // Call `open` now, so that the read is ordered with the transaction's other calls.
        let unopened = shared.get().ok().filter(|shared| shared.state.get().is_none());
        let opening = unopened.and_then(|shared| shared.open.as_ref()).map(|open| open());
        async move {
            let (shared, _owner, _in_flight) = (shared.get()?, owner, in_flight);
            if let Some(opening) = opening {
                let pages = opening.await?;
                shared.state.get_or_init(|| Mutex::new(pages));
            }
            let items_max = if pairs_max == 0 { usize::MAX } else { pairs_max };
            let mut pages = shared.state.get().expect("the scan is open").lock().await;
            match &mut *pages {
                Pages::Pairs(state) => state.next(items_max).await.map(Reply::Page),
                Pages::Entries(state) => state.next(items_max).await.map(Reply::Entries),
            }
        }
    }
}

impl Pages {
    pub fn pairs(pairs: Items<Pair>) -> Pages {
        Pages::Pairs(State::new(pairs, |pair: &Pair| pair.0.len() + pair.1.len()))
    }

    pub fn entries(entries: Items<Entry>) -> Pages {
        Pages::Entries(State::new(entries, |entry: &Entry| entry.key.len() + entry.value.len()))
    }
}

impl<T> State<T> {
    fn new(items: Items<T>, size_of: fn(&T) -> usize) -> State<T> {
        State {
            items: Some(items),
            size_of,
            kept: Vec::new(),
            failed: None,
            fatal: None,
        }
    }

    async fn next(&mut self, items_max: usize) -> Result<Vec<T>, Failure> {
        if self.kept.is_empty() && self.failed.is_none() {
            self.fill(items_max).await;
        }
        match self.failed.take_if(|_| self.kept.is_empty()) {
            Some(failure) => Err(failure),
            None => {
                let rest = self.kept.split_off(items_max.min(self.kept.len()));
                Ok(std::mem::replace(&mut self.kept, rest))
            }
        }
    }

    /// Waits for one item, and adds those that are available without waiting.
    async fn fill(&mut self, items_max: usize) {
        let Some(items) = &mut self.items else {
            return self.failed.clone_from(&self.fatal);
        };
        let mut bytes = 0;
        let mut next = items.next().await;
        loop {
            match next {
                Some(Ok(item)) => {
                    bytes += (self.size_of)(&item);
                    self.kept.push(item);
                    self.fatal = None;
                }
                Some(Err(error)) => {
                    let is_fatal = error.hint() != Hint::Retry;
                    self.failed = Some(error.into());
                    self.fatal = self.failed.clone().filter(|_| is_fatal);
                    return;
                }
                None => {
                    self.items = None;
                    return self.failed.clone_from(&self.fatal);
                }
            }
            if self.kept.len() >= items_max || bytes >= PAGE_BYTES {
                return;
            }
            next = match items.next().now_or_never() {
                Some(next) => next,
                None => return,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    fn pair(key: &'static str) -> Result<Pair, Error> {
        Ok((key.into(), "v".into()))
    }

    fn page(scan: &Scan, pairs_max: usize) -> Result<Vec<String>, Failure> {
        match crate::wait(scan.next(pairs_max))? {
            Reply::Page(pairs) => Ok(pairs
                .into_iter()
                .map(|(key, _)| String::from_utf8_lossy(&key).into_owned())
                .collect()),
            _ => panic!("not a page"),
        }
    }

    #[test]
    fn pages_are_bounded_and_end_with_an_empty_one() {
        let scan = Scan::ready(stream::iter(["a", "b", "c"].map(pair)).boxed());
        assert_eq!(page(&scan, 2).expect("read"), ["a", "b"]);
        assert_eq!(page(&scan, 0).expect("read"), ["c"]);
        assert!(page(&scan, 2).expect("read").is_empty());
        assert!(page(&scan, 2).expect("read").is_empty());
    }

    #[test]
    fn scan_that_failed_permanently_never_ends_normally() {
        let scan = Scan::ready(stream::iter([pair("a"), Err(Error::from_store("no"))]).boxed());
        assert_eq!(page(&scan, 0).expect("read"), ["a"]);
        assert!((0..3).all(|_| page(&scan, 0).is_err()));
    }

    #[test]
    fn failure_is_reported_in_order_and_scan_resumes() {
        let failed = || Err(Error::from_store("no"));
        let scan = Scan::ready(stream::iter([pair("a"), failed(), failed(), pair("b")]).boxed());
        assert_eq!(page(&scan, 0).expect("read"), ["a"]);
        assert!(page(&scan, 0).is_err());
        assert!(page(&scan, 0).is_err());
        assert_eq!(page(&scan, 0).expect("read"), ["b"]);
        assert!(page(&scan, 0).expect("ended").is_empty());
    }
}
