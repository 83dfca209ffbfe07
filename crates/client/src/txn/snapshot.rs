//! [`Snapshot`]: reads as of one time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use proto::kvrpcpb::{self, KvPair, LockInfo};

use super::Core;
use super::fault::{Fault, locked};
use super::options::ReadFrom;
use super::resolve::Purpose;
use crate::Error;
use crate::call::Call;
use crate::keys::KeyRange;
use crate::retry::Cause;
use crate::scan::{self, Cursor, Page, Pages, Pair, ScanOptions};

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
    /// Transactions whose locks are passed, as they will commit later. At [`Ts::MAX`] that holds for one call only.
    passed: Arc<Mutex<BTreeSet<u64>>>,
}

/// Transactions that a snapshot remembers to pass; the oldest are asked again when met again.
const PASSED_MAX: usize = 256;

impl Snapshot {
    pub(crate) fn new(core: Arc<Core>, ts: Ts, deadline: Duration) -> Snapshot {
        Snapshot {
            core,
            ts,
            deadline,
            from: ReadFrom::Leader,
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

    /// Returns the value of `key`, or `None` if it does not exist.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        self.get_wire(&mut self.begin(), self.core.router.form.wire(key.into())).await
    }

    pub(crate) async fn get_wire(&self, call: &mut Call, key: Bytes) -> Result<Option<Bytes>, Error> {
        loop {
            let request = kvrpcpb::GetRequest {
                context: Some(self.context().into()),
                key: key.clone(),
                version: self.ts.0,
                ..Default::default()
            };
            let answer = self.core.router.single(call, &key, request).await?;
            match answer.error {
                None => return Ok((!answer.not_found).then_some(answer.value)),
                Some(error) => {
                    let lock = self.lock(*error)?;
                    self.on_locks(call, vec![lock]).await?;
                }
            }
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
        let mut found = Vec::new();
        while !keys.is_empty() {
            let make = |keys: &[Bytes]| kvrpcpb::BatchGetRequest {
                context: Some(self.context().into()),
                keys: keys.to_vec(),
                version: self.ts.0,
                ..Default::default()
            };
            let asked = keys.into_iter().collect();
            let answers = self.core.router.many(call, asked, |key| (key, key.len()), make).await?;
            (keys, found) = self.sort_out(call, answers, found).await?;
        }
        found.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(found)
    }

    /// Adds to `found` what was read and returns the keys to be asked for again, once their locks are out of the way.
    async fn sort_out(
        &self,
        call: &mut Call,
        answers: Vec<(Vec<Bytes>, kvrpcpb::BatchGetResponse)>,
        mut found: Vec<KvPair>,
    ) -> Result<(BTreeSet<Bytes>, Vec<KvPair>), Error> {
        let (mut again, mut locks) = (BTreeSet::new(), Vec::new());
        for (asked, answer) in answers {
            if let Some(error) = answer.error {
                locks.push(self.lock(*error)?);
                again.extend(asked);
                continue;
            }
            for mut pair in answer.pairs {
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

    fn begin(&self) -> Call {
        // Whoever was passed in an earlier call may have committed since, and at no timestamp above this one.
        if self.ts == Ts::MAX {
            self.passed.lock().clear();
        }
        Call::begin(self.deadline, &self.core.router.jitter)
    }

    fn context(&self) -> kvrpcpb::Context {
        kvrpcpb::Context {
            resolved_locks: self.passed.lock().iter().copied().collect(),
            ..self.from.context()
        }
    }

    /// The lock that kept a read from its key; any other fault is the read's.
    fn lock(&self, error: kvrpcpb::KeyError) -> Result<LockInfo, Error> {
        match Fault::of(error) {
            Fault::Locked(lock) => Ok(*lock),
            fault => Err(fault.into_error(self.ts, &self.core.router.form)),
        }
    }

    /// Returns when the read is worth another try.
    async fn on_locks(&self, call: &mut Call, locks: Vec<LockInfo>) -> Result<(), Error> {
        let last = locked(&locks[0], &self.core.router.form);
        let resolved = self.core.resolve(call, locks, Purpose::Read(self.ts)).await?;
        if !resolved.pushed.is_empty() {
            let mut passed = self.passed.lock();
            // Not those that are in the way now, however old.
            while passed.len() + resolved.pushed.len() > PASSED_MAX && passed.pop_first().is_some() {}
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
        self.page(&mut self.begin(), cursor).await
    }
}

impl Snapshot {
    /// The pairs where the cursor stands, which goes behind them.
    pub(crate) async fn page(&self, call: &mut Call, cursor: &mut Cursor) -> Result<Vec<Pair>, Error> {
        let router = &self.core.router;
        loop {
            let make = |page: Page| kvrpcpb::ScanRequest {
                context: Some(self.context().into()),
                start_key: page.start_key,
                end_key: page.end_key,
                limit: page.limit as u32,
                version: self.ts.0,
                key_only: page.options.keys_only,
                reverse: page.options.reverse,
                ..Default::default()
            };
            let Some((part, mut answer)) = cursor.ask(router, call, make).await? else {
                return Ok(Vec::new());
            };
            let mut errors: Vec<_> = answer.error.take().into_iter().collect();
            let readable = answer.pairs.iter().take_while(|pair| pair.error.is_none()).count();
            errors.extend(answer.pairs.split_off(readable).into_iter().filter_map(|pair| pair.error));
            if errors.is_empty() {
                cursor.advance(part, &answer.pairs, true);
                return router.user_pairs(answer.pairs);
            }
            let locks: Result<Vec<_>, _> = errors.into_iter().map(|error| self.lock(*error)).collect();
            self.on_locks(call, locks?).await?;
            if !answer.pairs.is_empty() {
                cursor.advance(part, &answer.pairs, false);
                return router.user_pairs(answer.pairs);
            }
        }
    }
}
