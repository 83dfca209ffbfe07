//! Scans page by page across regions: how they are asked for, and where one stands.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use proto::kvrpcpb;
use tokio::task::JoinSet;

use crate::cache::Region;
use crate::call::Call;
use crate::keys::{KeyRange, min_end};
use crate::request::Request;
use crate::route::Router;
use crate::{Error, Hint};

/// A key and its value.
pub type Pair = (Bytes, Bytes);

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

/// Whose pairs are scanned.
pub(crate) trait Pages: Send + Sync + 'static {
    /// The pairs where the cursor stands, which goes behind them.
    fn next_page(&self, cursor: &mut Cursor) -> impl Future<Output = Result<Vec<Pair>, Error>> + Send;
}

/// Pairs of a scan, page by page as they are wanted. A page is read by a task of its own: who takes his time in the middle of it, or polls no
/// more for a while, keeps nobody waiting for what the reading holds, and finds the page rather than its deadline.
///
/// A failure that may pass is not the end: who asks on gets the page that failed, or its next failure.
pub(crate) fn pairs(pages: impl Pages, cursor: Cursor) -> BoxStream<'static, Result<Pair, Error>> {
    let read = stream::unfold((Arc::new(pages), cursor), |(pages, cursor)| async move {
        if cursor.is_done() {
            return None;
        }
        let (reader, mut ahead) = (pages.clone(), cursor.clone());
        let mut reading = JoinSet::new(); // ends it when dropped
        reading.spawn(async move { read_page(&*reader, &mut ahead).await.map(|page| (page, ahead)) });
        match reading.join_next().await.expect("a task was spawned") {
            Ok(Ok((page, ahead))) => Some((Ok(stream::iter(page.into_iter().map(Ok))), (pages, ahead))),
            Ok(Err(error)) => {
                let done = cursor.done || error.hint() != Hint::Retry;
                Some((Err(error), (pages, Cursor { done, ..cursor })))
            }
            Err(ended) if ended.is_panic() => std::panic::resume_unwind(ended.into_panic()),
            Err(_cancelled) => {
                let message = "the scan cannot continue because its runtime has shut down".into();
                Some((Err(Error::Refused { message }), (pages, Cursor { done: true, ..cursor })))
            }
        }
    });
    read.try_flatten().boxed()
}

/// Values may be larger than those before, and more than a store answers at once: then fewer are asked for.
async fn read_page(pages: &impl Pages, cursor: &mut Cursor) -> Result<Vec<Pair>, Error> {
    loop {
        match pages.next_page(cursor).await {
            Err(error) if may_be_too_much(&error) && cursor.shrink() => {}
            outcome => return outcome,
        }
    }
}

fn may_be_too_much(error: &Error) -> bool {
    matches!(error, Error::Refused { .. } | Error::Aborted { .. } | Error::Rpc { .. })
}

/// Pairs in the first page of a scan. Later pages are sized by the pairs seen, towards [`PAGE_BYTES`].
const PAGE_FIRST: usize = 256;
const PAGE_BYTES: usize = 1 << 20;
const PAGE_MAX: usize = 4096;

/// Greater than any key that a store takes. Where a scan in reverse begins, TiKV takes an empty key for the least of all.
const ABOVE_ALL: &[u8] = &[0xff; (8 << 10) + 1];

/// Where a scan stands. `range` is what is left of it, in wire form.
#[derive(Clone)]
pub(crate) struct Cursor {
    range: KeyRange,
    left: usize,
    page: usize,
    options: ScanOptions,
    done: bool,
}

/// What to ask a region for, in the wire's terms: in reverse its start is the upper end.
pub(crate) struct Page {
    pub start_key: Bytes,
    pub end_key: Bytes,
    pub limit: usize,
    pub options: ScanOptions,
}

impl Cursor {
    /// At the beginning of `range`, in wire form.
    pub fn new(range: KeyRange, options: ScanOptions) -> Cursor {
        Cursor {
            range,
            left: options.limit,
            page: PAGE_FIRST,
            options,
            done: false,
        }
    }

    pub fn is_done(&self) -> bool {
        self.done || self.left == 0
    }

    /// Asks for much less from now on; false if it asks for one pair already.
    fn shrink(&mut self) -> bool {
        let before = self.limit();
        self.page = before.div_ceil(16);
        before > 1
    }

    fn limit(&self) -> usize {
        self.page.min(self.left)
    }

    /// Asks the region where the scan stands, until it answers; also returns the part of the range that it was asked for.
    /// `None`, and the scan is done, if nothing is left of the range.
    pub async fn ask<R: Request>(
        &mut self,
        router: &Router,
        call: &mut Call,
        make: impl Fn(Page) -> R,
    ) -> Result<Option<(KeyRange, R::Answer)>, Error> {
        while !is_empty(&self.range) {
            let (region, part) = self.next_part(router, call).await?;
            if let Some(answer) = router.one_try(call, &region, make(self.page(&part))).await? {
                return Ok(Some((part, answer)));
            }
        }
        self.done = true;
        Ok(None)
    }

    /// The region to ask now, and what part of the range lies in it.
    async fn next_part(&self, router: &Router, call: &mut Call) -> Result<(Arc<Region>, KeyRange), Error> {
        let form = &router.form;
        let mut region = match self.options.reverse {
            false => router.region(call, &form.border(&self.range.start)).await?,
            true if self.range.end.is_empty() => router.region_before(call, &Bytes::new()).await?,
            true => router.region_before(call, &form.border(&self.range.end)).await?,
        };
        // A region between two raw boundaries may hold no transactional key below the end.
        while self.options.reverse && !self.range.end.is_empty() && router.wire_of_border(region.start())? >= self.range.end {
            region = router.region_before(call, region.start()).await?;
        }
        let start = router.wire_of_border(region.start())?.max(self.range.start.clone());
        let end = min_end(&self.range.end, &router.wire_of_border(region.end())?);
        Ok((region, KeyRange { start, end }))
    }

    fn page(&self, part: &KeyRange) -> Page {
        let (start_key, end_key) = match self.options.reverse {
            false => (part.start.clone(), part.end.clone()),
            true if part.end.is_empty() => (Bytes::from_static(ABOVE_ALL), part.start.clone()),
            true => (part.end.clone(), part.start.clone()),
        };
        Page {
            start_key,
            end_key,
            limit: self.limit(),
            options: self.options,
        }
    }

    /// Takes off the range what was given of `part`: all of it if `complete` and the pairs are fewer than were asked for, else
    /// up to the last pair.
    pub fn advance(&mut self, part: KeyRange, pairs: &[kvrpcpb::KvPair], complete: bool) {
        let whole = complete && pairs.len() < self.limit();
        match (self.options.reverse, pairs.last().map(|pair| pair.key.clone())) {
            (_, None) if !whole => {}
            (false, Some(last)) if !whole => self.range.start = after(&last),
            (true, Some(last)) if !whole => {
                // An end that is empty would be no bound.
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
        let bytes: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
        if !pairs.is_empty() {
            self.page = (PAGE_BYTES * pairs.len() / bytes.max(1)).clamp(1, PAGE_MAX);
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

    /// One pair a page, `0`, `1` and so on; every other call fails, with its cursor already moved.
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
    fn a_scan_whose_runtime_is_gone_does_not_pass_for_complete() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let handle = runtime.handle().clone();
        drop(runtime);
        let scan = pairs(Flaky::default(), Cursor::new(KeyRange::default(), ScanOptions::default()));
        let seen: Vec<_> = handle.block_on(scan.collect());
        assert!(matches!(seen[..], [Err(Error::Refused { .. })]), "{seen:?}");
    }

    #[tokio::test]
    async fn a_scan_goes_on_where_it_failed() {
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
