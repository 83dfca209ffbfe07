//! Merges a snapshot scan with a transaction's own writes.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::pin::Pin;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream, Peekable};

use super::Snapshot;
use crate::keys::Pair;
use crate::scan::ScanOptions;
use crate::{Error, Hint};

/// The values that override the snapshot, by user key. `None` hides the key.
pub(super) type Own = BTreeMap<Bytes, Option<Bytes>>;

/// Merges two sorted sequences of pairs. The transaction's own pairs hide the stored ones.
pub(super) struct Merge {
    own: Own,
    /// Keys that are locked but not written, and the snapshot with their latest values. They are read into `own` before the first
    /// pair.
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

    /// Returns the next pair. The scan resumes after a retryable error, and ends after any other.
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
