//! Snapshot reads at one timestamp.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use proto::kvrpcpb::{self, KvPair, LockInfo};

use super::key_error::{KeyFailure, locked, yielded};
use super::resolve::Purpose;
use super::{Core, RecoveryPoint};
use crate::Error;
use crate::call::Call;
use crate::keys::{KeyRange, Pair};
use crate::options::ReadFrom;
use crate::retry::Cause;
use crate::route::Router;
use crate::scan::{self, Cursor, Page, Pages, ScanOptions};

/// A read-only view of the data committed at or before a timestamp. Clones share cached lock status.
///
/// Reads resolve the locks of finished transactions. For a running transaction, they push its commit timestamp forward or
/// wait up to the deadline.
#[derive(Clone)]
pub struct Snapshot {
    core: Arc<Core>,
    ts: Ts,
    deadline: Duration,
    from: ReadFrom,
    /// True if a program has chosen the timestamp.
    may_be_ahead: bool,
    /// True if it has no timestamp, and the store takes one for each request.
    takes_ts: bool,
    /// Set for a reader of stale data. Its keys are in wire form.
    point: Option<Arc<RecoveryPoint>>,
    /// Whether batch gets and scans ask for commit timestamps.
    needs_commit_ts: bool,
    /// The transaction whose commit these reads validate. They bypass its locks, and push no other transaction.
    validated: Option<Ts>,
    /// Unless this is zero, reads also fail after a break in history since then.
    history_ts: Ts,
    /// Unless this is zero, scans return nothing, and fail with a write conflict if their range has changed since then.
    changed_since: Ts,
    /// Transactions whose locks reads bypass, because they will commit later. At [`Ts::MAX`], this holds for one call only.
    passed: Arc<Mutex<BTreeSet<u64>>>,
}

/// The maximum number of bypassed transactions. The oldest are evicted, and checked again if necessary.
const BYPASSED_MAX: usize = 256;

impl Snapshot {
    pub(crate) fn new(core: Arc<Core>, ts: Ts, deadline: Duration) -> Snapshot {
        Snapshot {
            core,
            ts,
            deadline,
            from: ReadFrom::Leader,
            may_be_ahead: false,
            takes_ts: false,
            point: None,
            needs_commit_ts: false,
            validated: None,
            history_ts: Ts(0),
            changed_since: Ts(0),
            passed: Arc::default(),
        }
    }

    /// Selects the replicas that serve reads. Stale reads do not help at [`Ts::MAX`], which the resolved timestamp never
    /// reaches.
    pub fn read_from(mut self, from: ReadFrom) -> Snapshot {
        self.from = from;
        self
    }

    /// Returns the read timestamp. [`Ts::MAX`] reads the latest version of each key, which is not consistent across keys.
    pub fn ts(&self) -> Ts {
        self.ts
    }

    /// For the [recovery point](super::TxnClient::recovery_point) of a standby or a fenced cluster, returns when the primary had
    /// this state, in Unix milliseconds.
    pub fn stale_time_ms(&self) -> Option<u64> {
        self.point.as_ref()?.stale_time_ms
    }

    /// Returns a snapshot that only builds the request of a [first read](super::start).
    pub(super) fn without_ts(core: Arc<Core>, needs_commit_ts: bool) -> Snapshot {
        Snapshot {
            takes_ts: true,
            needs_commit_ts,
            ..Snapshot::new(core, Ts(0), Duration::ZERO)
        }
    }

    pub(super) fn chosen_by_program(self) -> Snapshot {
        Snapshot {
            may_be_ahead: true,
            ..self
        }
    }

    pub(super) fn at_recovery_point(self, point: RecoveryPoint) -> Snapshot {
        let keys = self.core.router.form.wire_range(point.keys);
        let point = Some(Arc::new(RecoveryPoint { keys, ..point }));
        Snapshot { point, ..self }
    }

    /// Fails if this is a recovery point whose wire range does not satisfy `covers`.
    fn check_keys(&self, covers: impl FnOnce(&KeyRange) -> bool) -> Result<(), Error> {
        if self.point.as_ref().is_none_or(|point| covers(&point.keys)) {
            return Ok(());
        }
        let message = "a stale snapshot reads only the keys that it was created for: create one for all keys that you read";
        Err(Error::invalid(message))
    }

    async fn check_ts(&self, call: &mut Call) -> Result<(), Error> {
        if self.may_be_ahead {
            Box::pin(self.core.router.pd.check_past(call, self.ts)).await?;
        }
        Ok(())
    }

    /// Returns the value of `key`, or `None` if it does not exist.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        let pair = self
            .get_wire(&mut self.begin(), self.core.router.form.wire(key.into()))
            .await?;
        Ok(pair.map(|pair| pair.value))
    }

    pub(crate) async fn get_wire(&self, call: &mut Call, key: Bytes) -> Result<Option<KvPair>, Error> {
        self.check_keys(|range| range.contains(&key))?;
        self.check_ts(call).await?;
        loop {
            let response = self.core.router.single(call, &key, self.get_request(&key)).await?;
            match response.error {
                None => return Ok(pair_of(key, response)),
                Some(error) => {
                    let lock = self.lock(*error)?;
                    self.on_locks(call, vec![lock]).await?;
                }
            }
        }
    }

    pub(super) fn get_request(&self, key: &Bytes) -> kvrpcpb::GetRequest {
        kvrpcpb::GetRequest {
            context: Some(self.context().into()),
            key: key.clone(),
            version: self.ts.0,
            need_commit_ts: self.needs_commit_ts,
        }
    }

    pub(super) fn batch_get_request(&self, keys: Vec<Bytes>) -> kvrpcpb::BatchGetRequest {
        kvrpcpb::BatchGetRequest {
            context: Some(self.context().into()),
            keys,
            version: self.ts.0,
            need_commit_ts: self.needs_commit_ts,
        }
    }

    pub(super) fn scan_request(&self, page: Page) -> kvrpcpb::ScanRequest {
        kvrpcpb::ScanRequest {
            context: Some(self.context().into()),
            start_key: page.start_key,
            end_key: page.end_key,
            limit: page.limit as u32,
            version: self.ts.0,
            key_only: page.options.keys_only,
            reverse: page.options.reverse,
            ferrite_need_commit_ts: self.needs_commit_ts,
            ferrite_changed_since: self.changed_since.0,
            ferrite_page_bytes: page.bytes,
            ..Default::default()
        }
    }

    /// Returns the pairs that exist, in key order.
    pub async fn batch_get(&self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<Vec<Pair>, Error> {
        let keys = keys.into_iter().map(|key| self.core.router.form.wire(key.into())).collect();
        self.core
            .router
            .user_pairs(self.batch_get_wire(&mut self.begin(), keys).await?)
    }

    pub(crate) async fn batch_get_wire(&self, call: &mut Call, mut keys: BTreeSet<Bytes>) -> Result<Vec<KvPair>, Error> {
        self.check_keys(|range| keys.iter().all(|key| range.contains(key)))?;
        self.check_ts(call).await?;
        let mut found = Vec::new();
        while !keys.is_empty() {
            let make = |keys: &[Bytes]| self.batch_get_request(keys.to_vec());
            let asked = keys.into_iter().collect();
            let responses = self.core.router.many(call, asked, |key| (key, key.len()), make).await?;
            (keys, found) = self.process_responses(call, responses, found).await?;
        }
        found.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(found)
    }

    /// Adds the values to `found` and resolves the reported locks. Returns the keys to read again.
    async fn process_responses(
        &self,
        call: &mut Call,
        responses: Vec<(Vec<Bytes>, kvrpcpb::BatchGetResponse)>,
        mut found: Vec<KvPair>,
    ) -> Result<(BTreeSet<Bytes>, Vec<KvPair>), Error> {
        let (mut again, mut locks) = (BTreeSet::new(), Vec::new());
        for (asked, response) in responses {
            if let Some(error) = response.error {
                locks.push(self.lock(*error)?);
                again.extend(asked);
                continue;
            }
            for mut pair in response.pairs {
                match pair.error.take() {
                    None => found.push(pair),
                    Some(error) => {
                        let lock = self.lock(*error)?;
                        again.insert(lock.key.clone());
                        locks.push(lock);
                    }
                }
            }
        }
        if !locks.is_empty() {
            self.on_locks(call, locks).await?;
        }
        Ok((again, found))
    }

    /// Streams the pairs of a range in order, as of this snapshot.
    pub fn scan(&self, range: impl Into<KeyRange>, options: ScanOptions) -> BoxStream<'static, Result<Pair, Error>> {
        let cursor = Cursor::new(self.core.router.form.wire_range(range.into()), options);
        scan::pairs(self.clone(), cursor)
    }

    pub(super) fn with_commit_ts(&self, needs_commit_ts: bool) -> Snapshot {
        Snapshot {
            needs_commit_ts,
            ..self.clone()
        }
    }

    pub(super) fn validating(mut self, start_ts: Ts) -> Snapshot {
        self.passed.lock().insert(start_ts.0);
        (self.validated, self.needs_commit_ts) = (Some(start_ts), true);
        self
    }

    pub(super) fn with_history_since(self, history_ts: Ts) -> Snapshot {
        Snapshot { history_ts, ..self }
    }

    pub(super) fn rejecting_changes_since(&self, changed_since: Ts) -> Snapshot {
        Snapshot {
            changed_since,
            ..self.clone()
        }
    }

    pub(super) fn router(&self) -> &Router {
        &self.core.router
    }

    pub(super) fn begin(&self) -> Call {
        // A transaction that an earlier call bypassed may have committed since, and is then visible at `Ts::MAX`.
        if self.ts == Ts::MAX {
            self.passed.lock().clear();
        }
        Call::begin(self.deadline, &self.core.router.jitter)
    }

    fn context(&self) -> kvrpcpb::Context {
        kvrpcpb::Context {
            resolved_locks: self.passed.lock().iter().copied().collect(),
            ferrite_history_ts: self.history_ts.0,
            ferrite_reads_recovery_point: self.stale_time_ms().is_some(),
            ferrite_takes_ts: self.takes_ts,
            ..self.from.context()
        }
    }

    /// Returns the lock that blocked a read. Any other key error fails the read.
    fn lock(&self, error: kvrpcpb::KeyError) -> Result<LockInfo, Error> {
        match KeyFailure::of(error) {
            KeyFailure::Locked(lock) => Ok(*lock),
            failure => Err(failure.into_error(self.validated.unwrap_or(self.ts), &self.core.router.form)),
        }
    }

    /// Resolves `locks`, and returns when the read should be retried.
    async fn on_locks(&self, call: &mut Call, locks: Vec<LockInfo>) -> Result<(), Error> {
        let last = locked(&locks[0], &self.core.router.form);
        let purpose = if self.validated.is_some() {
            Purpose::Write
        } else {
            Purpose::Read(self.ts)
        };
        let resolved = self.core.resolve(call, locks, purpose).await?;
        if let (Some(start_ts), Some(lock)) = (self.validated, &resolved.waiting)
            && lock.lock_version < start_ts.0
        {
            return Err(yielded(start_ts, lock));
        }
        if !resolved.pushed.is_empty() {
            let mut passed = self.passed.lock();
            // Evict before inserting, so that the currently blocking transactions stay even if they are the oldest.
            while passed.len() + resolved.pushed.len() > BYPASSED_MAX && passed.pop_first().is_some() {}
            passed.extend(resolved.pushed.iter().map(|ts| ts.0));
        }
        match resolved.waiting {
            Some(lock) => call.pause(Cause::Locked, 0, locked(&lock, &self.core.router.form)).await,
            None => call.again(last).await,
        }
    }
}

impl Pages for Snapshot {
    async fn next_page(&self, cursor: &mut Cursor) -> Result<Vec<Pair>, Error> {
        let pairs = self.page_wire(&mut self.begin(), cursor).await?;
        self.core.router.user_pairs(pairs)
    }
}

impl Snapshot {
    /// Reads the page at the cursor and advances the cursor.
    pub(super) async fn page_wire(&self, call: &mut Call, cursor: &mut Cursor) -> Result<Vec<KvPair>, Error> {
        self.check_keys(|range| cursor.is_within(range))?;
        self.check_ts(call).await?;
        let router = &self.core.router;
        loop {
            let Some((part, mut response)) = cursor.ask(router, call, |page| self.scan_request(page)).await? else {
                return Ok(Vec::new());
            };
            let mut errors: Vec<_> = response.error.take().into_iter().collect();
            let readable = response.pairs.iter().take_while(|pair| pair.error.is_none()).count();
            errors.extend(response.pairs.split_off(readable).into_iter().filter_map(|pair| pair.error));
            if errors.is_empty() {
                cursor.advance(part, &response.pairs, true);
                return Ok(response.pairs);
            }
            let locks: Result<Vec<_>, _> = errors.into_iter().map(|error| self.lock(*error)).collect();
            self.on_locks(call, locks?).await?;
            if !response.pairs.is_empty() {
                cursor.advance(part, &response.pairs, false);
                return Ok(response.pairs);
            }
        }
    }
}

/// Converts a response that has no error.
pub(super) fn pair_of(key: Bytes, response: kvrpcpb::GetResponse) -> Option<KvPair> {
    (!response.not_found).then(|| KvPair {
        key,
        value: response.value,
        commit_ts: response.commit_ts,
        ferrite_expires_at: response.ferrite_expires_at,
        ferrite_expires_at_ms: response.ferrite_expires_at_ms,
        ..KvPair::default()
    })
}
