//! Paginated scans across regions.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use proto::kvrpcpb;
use tokio::task::{JoinError, JoinSet};

use crate::cache::Region;
use crate::call::Call;
use crate::keys::{KeyRange, Pair, min_end};
use crate::request::Request;
use crate::route::Router;
use crate::{Error, Hint};

/// Scan settings. The default returns all pairs in ascending order.
#[derive(Clone, Copy, Debug)]
pub struct ScanOptions {
    /// The maximum number of pairs.
    pub limit: usize,
    /// Scans in descending order.
    pub reverse: bool,
    /// Leaves the values empty.
    pub keys_only: bool,
}

impl Default for ScanOptions {
    fn default() -> ScanOptions {
        ScanOptions {
            limit: usize::MAX,
            reverse: false,
            keys_only: false,
        }
    }
}

/// A source of scan pages.
pub(crate) trait Pages<T = Pair>: Send + Sync + 'static {
    /// Reads the page at the cursor and advances the cursor.
    fn next_page(&self, cursor: &mut Cursor) -> impl Future<Output = Result<Vec<T>, Error>> + Send;
}

/// Streams a scan, and reads each page on demand. A separate task reads the page, so a consumer that stops polling neither blocks
/// other callers nor makes the page miss its deadline.
///
/// A retryable error does not end the stream. The next poll continues at the same key, with smaller pages.
pub(crate) fn pairs<T: Send + 'static>(pages: impl Pages<T>, cursor: Cursor) -> BoxStream<'static, Result<T, Error>> {
    let read = stream::unfold((Arc::new(pages), cursor), |(pages, cursor)| async move {
        if cursor.is_done() {
            return None;
        }
        let (reader, mut ahead) = (pages.clone(), cursor.clone());
        let read = async move { read_page(&*reader, &mut ahead).await.map(|page| (page, ahead)) };
        match run_as_task(read).await {
            Ok(Ok((page, ahead))) => Some((Ok(stream::iter(page.into_iter().map(Ok))), (pages, ahead))),
            Ok(Err(error)) => {
                let done = cursor.done || error.hint() != Hint::Retry;
                let page_bytes = PAGE_BYTES_MIN.max(cursor.page_bytes / 4);
                let cursor = Cursor {
                    done,
                    page_bytes,
                    ..cursor
                };
                Some((Err(error), (pages, cursor)))
            }
            Err(ended) if ended.is_panic() => std::panic::resume_unwind(ended.into_panic()),
            Err(_cancelled) => {
                let message = "the scan cannot continue because its runtime has shut down";
                Some((Err(Error::invalid(message)), (pages, Cursor { done: true, ..cursor })))
            }
        }
    });
    read.try_flatten().boxed()
}

/// Runs `work` in a task that ends when the future is dropped. The simulator has no such tasks, and always keeps polling.
async fn run_as_task<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Result<T, JoinError> {
    if base::runtime::is_simulated() {
        return Ok(Box::pin(work).await);
    }
    let mut tasks = JoinSet::new();
    tasks.spawn(work);
    tasks.join_next().await.expect("a task was spawned")
}

/// Reads a page, and retries with fewer pairs if the response may have exceeded the store's size limit.
async fn read_page<T>(pages: &impl Pages<T>, cursor: &mut Cursor) -> Result<Vec<T>, Error> {
    loop {
        match pages.next_page(cursor).await {
            Err(error) if may_be_too_large(&error) && cursor.shrink() => {}
            outcome => return outcome,
        }
    }
}

fn may_be_too_large(error: &Error) -> bool {
    matches!(error, Error::Refused { .. } | Error::Aborted { .. } | Error::Rpc { .. })
}

/// Pairs in the first page of a scan. Later pages are sized by the pairs seen, because TiKV ignores the limit in bytes.
const PAGE_FIRST: usize = 256;
const PAGE_BYTES: usize = 1 << 20;
const PAGE_BYTES_MIN: usize = 16 << 10;
const PAGE_MAX: usize = 4096;

/// Greater than any valid key. TiKV treats an empty start key of a reverse scan as the lowest key, not as unbounded.
const ABOVE_ALL: &[u8] = &[0xff; (8 << 10) + 1];

/// The position of a scan. `range` is the remaining range, in wire form.
#[derive(Clone)]
pub(crate) struct Cursor {
    range: KeyRange,
    left: usize,
    page: usize,
    /// A store ends a page with the pair that reaches this size.
    page_bytes: usize,
    options: ScanOptions,
    done: bool,
    /// The scan has left its first region, so it loads routes ahead. Most scans never do.
    is_long: bool,
}

/// The parameters of one scan request. In a reverse scan, `start_key` is the upper bound.
pub(crate) struct Page {
    pub start_key: Bytes,
    pub end_key: Bytes,
    pub limit: usize,
    pub bytes: u32,
    pub options: ScanOptions,
}

impl Cursor {
    /// Creates a cursor at the start of a wire range.
    pub fn new(range: KeyRange, options: ScanOptions) -> Cursor {
        Cursor {
            range,
            left: options.limit,
            page: PAGE_FIRST,
            page_bytes: PAGE_BYTES,
            options,
            done: false,
            is_long: false,
        }
    }

    pub fn is_done(&self) -> bool {
        self.done || self.left == 0
    }

    /// Returns true if all remaining keys are in a wire range.
    pub fn is_within(&self, range: &KeyRange) -> bool {
        self.range.is_empty() || self.range.hull(range) == *range
    }

    /// Divides the page size by 16. Returns false if it was already one pair.
    fn shrink(&mut self) -> bool {
        let before = self.limit();
        self.page = before.div_ceil(16);
        before > 1
    }

    fn limit(&self) -> usize {
        self.page.min(self.left)
    }

    /// Requests the next page, with retries. Returns the requested range and the response, or `None` if the scan is complete.
    pub async fn ask<R: Request>(
        &mut self,
        router: &Router,
        call: &mut Call,
        make: impl Fn(Page) -> R,
    ) -> Result<Option<(KeyRange, R::Response)>, Error> {
        while !is_empty(&self.range) {
            let (region, part) = self.next_part(router, call).await?;
            if let Some(response) = router.one_try(call, &region, make(self.page(&part))).await? {
                return Ok(Some((part, response)));
            }
        }
        self.done = true;
        Ok(None)
    }

    /// Returns the next region and the part of the range that it contains.
    async fn next_part(&self, router: &Router, call: &mut Call) -> Result<(Arc<Region>, KeyRange), Error> {
        let form = &router.form;
        if self.is_long && self.options.reverse {
            router.load_towards_end(call, &form.boundaries(&self.range)).await?;
        }
        let mut region = if self.is_long && !self.options.reverse {
            router.first_region(call, &form.boundaries(&self.range)).await?
        } else if !self.options.reverse {
            router.region(call, &form.boundary(&self.range.start)).await?
        } else if self.range.end.is_empty() {
            router.region_before(call, &Bytes::new()).await?
        } else {
            router.region_before(call, &form.boundary(&self.range.end)).await?
        };
        // A region between two raw boundaries may hold no transactional key below the end.
        while self.options.reverse && !self.range.end.is_empty() && router.wire_of_boundary(region.start())? >= self.range.end {
            region = router.region_before(call, region.start()).await?;
        }
        let start = router.wire_of_boundary(region.start())?.max(self.range.start.clone());
        let end = min_end(&self.range.end, &router.wire_of_boundary(region.end())?);
        Ok((region, KeyRange { start, end }))
    }

    fn page(&self, part: &KeyRange) -> Page {
        let (start_key, end_key) = if !self.options.reverse {
            (part.start.clone(), part.end.clone())
        } else if part.end.is_empty() {
            (Bytes::from_static(ABOVE_ALL), part.start.clone())
        } else {
            (part.end.clone(), part.start.clone())
        };
        Page {
            start_key,
            end_key,
            limit: self.limit(),
            bytes: self.page_bytes as u32,
            options: self.options,
        }
    }

    /// Advances past the last pair. Advances past all of `part` if the response is `complete` and below both limits.
    pub fn advance(&mut self, part: KeyRange, pairs: &[kvrpcpb::KvPair], complete: bool) {
        let bytes: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
        let whole = complete && pairs.len() < self.limit() && bytes < self.page_bytes;
        self.is_long |= whole;
        match (self.options.reverse, pairs.last().map(|pair| pair.key.clone())) {
            (_, None) if !whole => {}
            (false, Some(last)) if !whole => self.range.start = after(&last),
            (true, Some(last)) if !whole => {
                // An empty end key would be unbounded.
                self.done = last == self.range.start;
                self.range.end = last;
            }
            (false, _) => {
                self.done = part.end == self.range.end;
                self.range.start = part.end;
            }
            (true, _) => {
                self.done = part.start == self.range.start;
                self.range.end = part.start;
            }
        }
        self.left -= pairs.len().min(self.left);
        if !pairs.is_empty() {
            self.page = (self.page_bytes * pairs.len() / bytes.max(1)).clamp(1, PAGE_MAX);
        }
    }
}

pub(crate) fn is_empty(range: &KeyRange) -> bool {
    !range.end.is_empty() && range.start >= range.end
}

/// The first key after `key`.
pub(crate) fn after(key: &Bytes) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    /// Returns one pair per page: `0`, `1` and so on. Every second call fails after it has advanced the cursor.
    #[derive(Default)]
    struct Flaky(AtomicUsize);

    impl Pages for Flaky {
        async fn next_page(&self, cursor: &mut Cursor) -> Result<Vec<Pair>, Error> {
            let at = cursor.options.limit - cursor.left;
            cursor.left -= 1;
            match self.0.fetch_add(1, Ordering::Relaxed) % 2 {
                0 => Err(Error::DeadlineExceeded {
                    deadline: Duration::ZERO,
                    attempts: 1,
                    last: None,
                }),
                _ => Ok(vec![(at.to_string().into(), Bytes::new())]),
            }
        }
    }

    #[test]
    fn scan_fails_after_runtime_shutdown() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let handle = runtime.handle().clone();
        drop(runtime);
        let scan = pairs(Flaky::default(), Cursor::new(KeyRange::default(), ScanOptions::default()));
        let seen: Vec<_> = handle.block_on(scan.collect());
        assert!(matches!(seen[..], [Err(Error::Refused { .. })]), "{seen:?}");
    }

    #[tokio::test]
    async fn scan_resumes_after_an_error() {
        let options = ScanOptions {
            limit: 3,
            ..Default::default()
        };
        let scan = pairs(Flaky::default(), Cursor::new(KeyRange::default(), options));
        let seen: Vec<_> = scan.map(|read| read.ok().map(|(key, _)| key)).collect().await;
        let read = |key: &'static str| Some(Bytes::from(key));
        assert_eq!(seen, [None, read("0"), None, read("1"), None, read("2")]);
    }
}
