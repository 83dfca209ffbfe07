//! [`Merge`]: a scan as its transaction sees it.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::pin::Pin;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream, Peekable};

use super::Snapshot;
use crate::scan::{Pair, ScanOptions};
use crate::{Error, Hint};

/// What a transaction sees in place of its snapshot, by keys as users see them; `None`: nothing.
pub(super) type Own = BTreeMap<Bytes, Option<Bytes>>;

/// Two ordered sequences of pairs as one; the transaction's own hide the stored ones.
pub(super) struct Merge {
    own: Own,
    /// Keys that are locked and not written, and where their latest values are read, which join `own` before the first pair.
    locked: Option<(Vec<Bytes>, Snapshot)>,
    stored: Peekable<BoxStream<'static, Result<Pair, Error>>>,
    options: ScanOptions,
}

impl Merge {
    pub fn new(
        own: Own,
        locked: Option<(Vec<Bytes>, Snapshot)>,
        stored: BoxStream<'static, Result<Pair, Error>>,
        options: ScanOptions,
    ) -> Merge {
        let stored = stored.peekable();
        Merge {
            own,
            locked,
            stored,
            options,
        }
    }

    /// After a failure that may pass it goes on there; after another one it has ended.
    pub async fn next(&mut self) -> Option<Result<Pair, Error>> {
        let next = self.try_next().await.transpose()?;
        if next.as_ref().is_err_and(|error| error.hint() != Hint::Retry) {
            *self = Merge::new(Own::new(), None, stream::empty().boxed(), self.options);
        }
        Some(next)
    }

    async fn try_next(&mut self) -> Result<Option<Pair>, Error> {
        if let Some((keys, latest)) = &self.locked {
            let found = Box::pin(latest.batch_get(keys.clone())).await?;
            self.own.extend(keys.iter().map(|key| (key.clone(), None)));
            self.own.extend(found.into_iter().map(|(key, value)| (key, Some(value))));
            self.locked = None;
        }
        let ScanOptions { reverse, keys_only, .. } = self.options;
        loop {
            let stored = match Pin::new(&mut self.stored).peek().await {
                Some(Ok((key, _))) => Some(key),
                Some(Err(_)) => return self.stored.next().await.transpose(),
                None => None,
            };
            let own = if reverse {
                self.own.last_key_value()
            } else {
                self.own.first_key_value()
            };
            let order = match (own, stored) {
                (None, _) => Ordering::Greater,
                (Some(_), None) => Ordering::Less,
                (Some((own, _)), Some(stored)) if reverse => stored.cmp(own),
                (Some((own, _)), Some(stored)) => own.cmp(stored),
            };
            match order {
                Ordering::Greater => return self.stored.next().await.transpose(),
                Ordering::Equal => drop(self.stored.next().await),
                Ordering::Less => {}
            }
            if let Some((key, Some(value))) = if reverse { self.own.pop_last() } else { self.own.pop_first() } {
                return Ok(Some((key, if keys_only { Bytes::new() } else { value })));
            }
        }
    }
}
