//! The reads of a transaction. Each combines its own writes, the latest values of its locked keys, and its snapshot.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Poll;

use base::Ts;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use proto::kvrpcpb::KvPair;

use super::Transaction;
use crate::keys::{KeyRange, Pair};
use crate::scan::{self, Cursor, ScanOptions};
use crate::txn::Snapshot;
use crate::txn::merge::{Merge, Own};
use crate::txn::reads::{Seen, find};
use crate::txn::start::StoredPages;
use crate::txn::turns::{Seat, Subjects, subject_of_scan};
use crate::{Entry, Error};

impl Transaction {
    /// Returns the value of `key`, or `None` if it does not exist.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        let key = self.wire(key);
        match self.buffer.get(&key) {
            Some(own) => Ok(own),
            None => self
                .stored_value(key)
                .await
                .inspect_err(|error| self.losses.end.on_error(error)),
        }
    }

    /// Like [`Transaction::get`], with the commit timestamp and the expiry. The transaction's own write has a zero commit
    /// timestamp, and an expiry only if that does not depend on the commit.
    pub async fn get_entry(&self, key: impl Into<Bytes>) -> Result<Option<Entry>, Error> {
        let key: Bytes = key.into();
        let wire = self.wire(key.clone());
        if let Some(own) = self.buffer.get(&wire) {
            let expiry = self.buffer.ttl(&wire).fixed().unwrap_or_default();
            return Ok(own.map(|value| Entry {
                key,
                value,
                commit_ts: Ts(0),
                expires_at: expiry.time(),
            }));
        }
        let entries = self.stored_entries([wire].into()).await;
        Ok(entries.inspect_err(|error| self.losses.end.on_error(error))?.pop())
    }

    /// Whether `key` has a value.
    pub async fn exists(&self, key: impl Into<Bytes>) -> Result<bool, Error> {
        Ok(self.get(key).await?.is_some())
    }

    /// Returns a snapshot at `for_update_ts`. It has the latest values of the locked keys, because no other transaction can write
    /// them.
    fn under_locks(&self) -> Snapshot {
        Snapshot::new(self.core.clone(), self.locks.for_update_ts, self.deadline)
    }

    /// Returns the pairs that exist, in key order.
    pub async fn batch_get(&self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<Vec<Pair>, Error> {
        let (mut own, mut others) = (Vec::new(), BTreeSet::new());
        for key in keys {
            let key = self.wire(key);
            match self.buffer.get(&key) {
                Some(value) => own.extend(value.map(|value| (key, value))),
                None => drop(others.insert(key)),
            }
        }
        let stored = self.stored(others, false).await;
        let stored = stored.inspect_err(|error| self.losses.end.on_error(error))?;
        own.extend(stored.into_iter().map(|pair| (pair.key, pair.value)));
        own.sort();
        own.dedup();
        Ok(own
            .into_iter()
            .filter_map(|(key, value)| Some((self.form().user(&key)?, value)))
            .collect())
    }

    fn seat_before_snapshot(&self) -> Option<&Arc<Seat>> {
        self.seat.as_ref().filter(|_| self.start.begun().is_none())
    }

    async fn stored_value(&self, key: Bytes) -> Result<Option<Bytes>, Error> {
        let mut call = self.begin();
        if let Some(seat) = self.seat_before_snapshot() {
            seat.before_first_read(std::slice::from_ref(&key), call.left()).await;
        }
        let is_locked = self.locks.keys.contains(&key);
        let (ts, pair) = if is_locked {
            let latest = self.under_locks();
            (latest.ts(), Box::pin(latest.get_wire(&mut call, key.clone())).await?)
        } else {
            self.start.get(&mut call, key.clone()).await?
        };
        self.reads.on_pairs(pair.as_slice(), ts);
        if !is_locked {
            self.reads.on_key(&key, Seen::of(pair.as_ref()));
        }
        Ok(pair.map(|pair| pair.value))
    }

    /// Reads wire keys without the transaction's own writes.
    pub(in crate::txn) async fn stored_entries(&self, keys: BTreeSet<Bytes>) -> Result<Vec<Entry>, Error> {
        self.core.router.user_entries(self.stored(keys, true).await?)
    }

    pub(super) async fn stored(&self, keys: BTreeSet<Bytes>, needs_commit_ts: bool) -> Result<Vec<KvPair>, Error> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let mut call = self.begin();
        if let Some(seat) = self.seat_before_snapshot() {
            let first = Vec::from_iter(keys.iter().take(Subjects::MAX).cloned());
            seat.before_first_read(&first, call.left()).await;
        }
        let (locked, others): (BTreeSet<Bytes>, _) = keys.into_iter().partition(|key| self.locks.keys.contains(key));
        let noted = (self.reads.is_serializable || self.seat.is_some()).then(|| others.clone());
        let (ts, mut pairs) = self.start.batch_get(&mut call, others, needs_commit_ts).await?;
        self.reads.on_pairs(&pairs, ts);
        for key in noted.iter().flatten() {
            self.reads.on_key(key, Seen::of(find(&pairs, key)));
        }
        if !locked.is_empty() {
            let snapshot = self.under_locks().with_commit_ts(needs_commit_ts);
            let latest = snapshot.batch_get_wire(&mut call, locked).await?;
            self.reads.on_pairs(&latest, snapshot.ts());
            pairs.extend(latest);
        }
        Ok(pairs)
    }

    /// Streams the pairs of a range in order. Includes the transaction's writes so far and the latest values of the keys it
    /// has locked.
    pub fn scan(&self, range: impl Into<KeyRange>, options: ScanOptions) -> BoxStream<'static, Result<Pair, Error>> {
        self.scan_range(range.into(), options, true)
    }

    /// Without `relies_on_values`, their expiry does not keep the transaction from writing the keys.
    pub(super) fn scan_range(
        &self,
        range: KeyRange,
        options: ScanOptions,
        relies_on_values: bool,
    ) -> BoxStream<'static, Result<Pair, Error>> {
        let form = self.form();
        let whole = form.wire_range(range.clone());
        let wire_range = self.buffer.skip_gaps(whole.clone(), options.reverse);
        let own = self.buffer.range(&wire_range).into_iter();
        let own: Own = own.filter_map(|(key, value)| Some((form.user(&key)?, value))).collect();
        let is_within = |key: &&Bytes| wire_range.end.is_empty() || **key < wire_range.end;
        let locked = self.locks.keys.range::<Bytes, _>(&wire_range.start..).take_while(is_within);
        // An optimistic transaction has taken its snapshot after its locks.
        let locked = locked.filter(|key| self.options.pessimistic && self.buffer.get(key).is_none());
        if relies_on_values {
            locked.clone().for_each(|key| self.rely_on_locked(key));
        }
        let locked: Vec<Bytes> = locked.filter_map(|key| form.user(key)).collect();
        // Stored pairs that turn out to be deleted must not count towards the limit.
        let may_be_deleted = own.values().filter(|value| value.is_none()).count() + locked.len();
        let limit = options.limit.saturating_add(may_be_deleted);
        let mut on_first = (may_be_deleted > 0).then(|| self.buffer.gaps().on_scan(whole.clone(), options.reverse));
        let subject = subject_of_scan(&range, options.reverse);
        // A bound that has moved is that of a gap, which is a key or its successor.
        let user = |bound: &Bytes, wire: &Bytes, user: Bytes| form.user(bound).filter(|_| bound != wire).unwrap_or(user);
        let rest = KeyRange {
            start: user(&wire_range.start, &whole.start, range.start),
            end: user(&wire_range.end, &whole.end, range.end),
        };
        let stored = self.scan_snapshot(subject, rest, ScanOptions { limit, ..options }, relies_on_values);
        let locked = (!locked.is_empty()).then(|| (locked, self.under_locks()));
        let merge = Merge::new(own, locked, stored, options);
        let (end, core) = (self.losses.end.clone(), self.core.clone());
        // An error does not count towards the limit, because the scan can resume.
        stream::unfold((merge, options.limit), |(mut merge, left)| async move {
            let pair = if left > 0 { merge.next().await? } else { return None };
            let left = left - usize::from(pair.is_ok());
            Some((pair, (merge, left)))
        })
        .inspect_ok(move |(key, _)| {
            if let Some(on_first) = on_first.take() {
                on_first(core.router.form.wire(key.clone()));
            }
        })
        .inspect_err(move |error| end.on_error(error))
        .boxed()
    }

    fn scan_snapshot(
        &self,
        subject: Bytes,
        range: KeyRange,
        options: ScanOptions,
        relies_on_values: bool,
    ) -> BoxStream<'static, Result<Pair, Error>> {
        let pages = StoredPages {
            start: self.start.clone(),
            reads: relies_on_values.then(|| self.reads.clone()),
        };
        let mut pairs = scan::pairs(pages, Cursor::new(self.form().wire_range(range.clone()), options));
        if let Some(seat) = self.seat_before_snapshot().cloned() {
            let (start, deadline) = (self.wire(subject.clone()), self.deadline);
            let after_wait = async move {
                seat.before_first_read(&[start], deadline).await;
                pairs
            };
            pairs = stream::once(after_wait).flatten().boxed();
        }
        if !self.reads.is_serializable {
            let mut unnoted = self.seat.is_some().then(|| (self.reads.clone(), subject));
            return Box::pin(pairs.inspect_ok(move |pair: &Pair| {
                if let Some((reads, start)) = unnoted.take() {
                    reads.on_head(start, &pair.0);
                }
            }));
        }
        let on_next = self.reads.on_scan(subject, range, options);
        Box::pin(stream::poll_fn(move |context| {
            let next = pairs.poll_next_unpin(context);
            match &next {
                Poll::Ready(Some(Ok((key, _)))) => on_next(Some(key)),
                Poll::Ready(None) => on_next(None),
                Poll::Ready(Some(Err(_))) | Poll::Pending => {}
            }
            next
        }))
    }
}
