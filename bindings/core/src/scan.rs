//! Scans, page by page.

use std::sync::{Arc, Weak};

use client::{Error, KeyRange, Pair, ScanOptions};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use tokio::sync::Mutex;

use crate::{Failure, Outcome, Reply, options};

type Pairs = BoxStream<'static, Result<Pair, Error>>;

/// The approximate size of a page.
const PAGE_BYTES: usize = 1 << 20;

/// The range and options of a scan.
#[derive(Clone, Debug)]
pub struct ScanRequest {
    pub range: KeyRange,
    pub options: ScanOptions,
}

impl ScanRequest {
    /// The half-open range from `start` to `end` (empty: no bound), at most `limit` pairs (0: all).
    pub fn new(start: crate::Bytes, end: crate::Bytes, limit: u64, reverse: bool, keys_only: bool) -> ScanRequest {
        ScanRequest {
            range: KeyRange { start, end },
            options: options::scan(limit, reverse, keys_only),
        }
    }
}

/// A scan in progress. Concurrent calls read their pages one after another.
#[derive(Clone)]
pub struct Scan {
    state: Arc<Mutex<State>>,
    /// The transaction that it reads from, which may be freed first. A call for a page keeps it alive, like any other call.
    owner: Option<Weak<dyn Send + Sync>>,
}

struct State {
    source: Source,
    /// Pairs that were read but not returned, for example because the call was cancelled.
    kept: Vec<Pair>,
    /// A failure that followed `kept`, and is reported after it. The scan then resumes at that position.
    failed: Option<Failure>,
}

type Open = Box<dyn Fn() -> BoxFuture<'static, Result<Pairs, Failure>> + Send + Sync>;

enum Source {
    /// Opens the stream at the first read, because the transaction may be busy when the scan is created. Each call opens it
    /// again, so that a cancelled call does not stay queued for the transaction's lock.
    Unopened(Open),
    Open(Pairs),
    Ended,
}

impl Scan {
    pub(crate) fn ready(pairs: Pairs) -> Scan {
        Scan::of(Source::Open(pairs))
    }

    pub(crate) fn unopened(open: impl Fn() -> BoxFuture<'static, Result<Pairs, Failure>> + Send + Sync + 'static) -> Scan {
        Scan::of(Source::Unopened(Box::new(open)))
    }

    pub(crate) fn owned_by(self, owner: Weak<dyn Send + Sync>) -> Scan {
        let owner = Some(owner);
        Scan { owner, ..self }
    }

    fn of(source: Source) -> Scan {
        let state = Arc::new(Mutex::new(State {
            source,
            kept: Vec::new(),
            failed: None,
        }));
        Scan { state, owner: None }
    }

    /// Returns a [`Reply::Page`] of up to `pairs_max` pairs, or about 1 MiB if that is 0. The page is empty at the end. After a
    /// failure or cancellation, the next call resumes at the same position.
    pub fn next(&self, pairs_max: usize) -> impl Future<Output = Outcome> + Send + use<> {
        let (state, owner) = (self.state.clone(), self.owner.as_ref().and_then(Weak::upgrade));
        async move {
            let _owner = owner;
            state
                .lock()
                .await
                .next(if pairs_max == 0 { usize::MAX } else { pairs_max })
                .await
        }
    }
}

impl State {
    async fn next(&mut self, pairs_max: usize) -> Outcome {
        if let Source::Unopened(open) = &self.source {
            self.source = Source::Open(open().await?);
        }
        if self.kept.is_empty() && self.failed.is_none() {
            self.fill(pairs_max).await;
        }
        match self.failed.take_if(|_| self.kept.is_empty()) {
            Some(failure) => Err(failure),
            None => {
                let rest = self.kept.split_off(pairs_max.min(self.kept.len()));
                Ok(Reply::Page(std::mem::replace(&mut self.kept, rest)))
            }
        }
    }

    /// Waits for one pair, and adds those that are available without waiting.
    async fn fill(&mut self, pairs_max: usize) {
        let Source::Open(pairs) = &mut self.source else { return };
        let mut bytes = 0;
        let mut next = pairs.next().await;
        loop {
            match next {
                Some(Ok(pair)) => {
                    bytes += pair.0.len() + pair.1.len();
                    self.kept.push(pair);
                }
                Some(Err(error)) => {
                    self.failed = Some(error.into());
                    return;
                }
                None => {
                    self.source = Source::Ended;
                    return;
                }
            }
            if self.kept.len() >= pairs_max || bytes >= PAGE_BYTES {
                return;
            }
            next = match pairs.next().now_or_never() {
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
    fn failure_is_reported_in_order_and_scan_resumes() {
        let failed = || Err(Error::Refused { message: "no".into() });
        let scan = Scan::ready(stream::iter([pair("a"), failed(), failed(), pair("b")]).boxed());
        assert_eq!(page(&scan, 0).expect("read"), ["a"]);
        assert!(page(&scan, 0).is_err());
        assert!(page(&scan, 0).is_err());
        assert_eq!(page(&scan, 0).expect("read"), ["b"]);
        assert!(page(&scan, 0).expect("ended").is_empty());
    }
}
