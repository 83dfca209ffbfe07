//! A transaction's reads: of its snapshot, of the latest version, and under read committed.

use base::Ts;
use bytes::Bytes;
use history::Read;
use txn::lock::Locked;
use txn::mvcc::{Found, Isolation, ReadOptions};
use txn::{Error, Key};

use super::{Stop, Transaction, locked_error};
use crate::message::{TxnAction, TxnReply};
use crate::txn_client::program::join_all;
use crate::txn_client::resolve::{OwnerStatus, check_owner, resolve_lock};
use crate::txn_client::script::{Script, unpadded};
use crate::txn_client::session::{CallError, CallResult};

/// The minimum number of keys for which a scan or a batch get may replace single gets.
const SCAN_KEYS_MIN: usize = 4;

impl Transaction {
    /// Reads the script's keys as of `start_ts`.
    pub(super) async fn read_snapshot(&self, script: &Script) -> Result<(), Stop> {
        let many = script.reads.len() >= SCAN_KEYS_MIN;
        let values = if many && self.session.draw(|rng| rng.chance(0.5)) {
            self.scan(&script.reads).await?
        } else if many && self.session.draw(|rng| rng.chance(0.3)) {
            self.batch_get(&script.reads).await?
        } else if self.mode.pause.is_zero() {
            let gets = script.reads.iter().map(|key| self.get(self.mode.key(key), self.start_ts));
            join_all(gets).await.into_iter().collect::<CallResult<Vec<_>>>()?
        } else {
            let mut values = Vec::new();
            for key in &script.reads {
                values.push(self.get(self.mode.key(key), self.start_ts).await?);
                self.session.pause(self.mode.pause).await;
            }
            values
        };
        for (read, value) in self.progress.borrow_mut().txn.reads.iter_mut().zip(values) {
            note(read, value.as_ref(), Some(self.start_ts));
        }
        Ok(())
    }

    /// Reads one key's latest version, without a timestamp.
    pub(super) async fn read_latest(&self, key: &str) -> Result<(), Stop> {
        let value = self.get(self.mode.key(key), Ts::MAX).await?;
        note(&mut self.progress.borrow_mut().txn.reads[0], value.as_ref(), None);
        Ok(())
    }

    /// Reads each key as a statement of a read committed transaction.
    ///
    /// `ReadCommittedCheckTs` first tries the previous transaction's timestamp, as TiDB does. It must fail if anything is newer.
    /// Plain `ReadCommitted` ignores locks, so it promises only a version that is committed at the timestamp which it reports.
    pub(super) async fn read_committed(&mut self, script: &Script) -> Result<(), Stop> {
        let isolation = script.isolation;
        let previous = self.session.previous_timestamp();
        let ts = previous
            .filter(|_| isolation == Isolation::ReadCommittedCheckTs)
            .unwrap_or(self.start_ts);
        self.session.hold(ts);
        let options = ReadOptions {
            isolation,
            ..ReadOptions::snapshot(ts)
        };
        for (at, name) in script.reads.iter().enumerate() {
            let key = self.mode.key(name);
            let (value, valid_at) = match self.get_version(&key, &options).await {
                Ok(found) if isolation == Isolation::ReadCommitted => found.map(|found| (found.value, found.commit_ts)).unzip(),
                Ok(found) => (found.map(|found| found.value), Some(ts)),
                Err(CallError::Rejected(error)) if matches!(*error, Error::WriteConflict { .. }) => {
                    (self.get(key, self.start_ts).await?, Some(self.start_ts))
                }
                Err(call_error) => return Err(call_error.into()),
            };
            note(&mut self.progress.borrow_mut().txn.reads[at], value.as_ref(), valid_at);
        }
        Ok(())
    }

    fn options(&self, ts: Ts) -> ReadOptions {
        ReadOptions {
            bypass_locks: self.bypass.borrow().clone(),
            access_locks: self.access.borrow().clone(),
            ..ReadOptions::snapshot(ts)
        }
    }

    pub(super) async fn get(&self, key: Key, ts: Ts) -> CallResult<Option<Bytes>> {
        let mut failures = 0;
        loop {
            let options = self.options(ts);
            let result = if self.mode.needs_commit_ts {
                self.get_version(&key, &options)
                    .await
                    .map(|found| found.map(|found| found.value))
            } else {
                self.get_value(&key, &options).await
            };
            match result {
                Ok(value) => return Ok(value),
                Err(call_error) => failures = self.handle_read_error(call_error, ts, failures).await?,
            }
        }
    }

    async fn get_value(&self, key: &Key, options: &ReadOptions) -> CallResult<Option<Bytes>> {
        let action = || TxnAction::Get {
            key: key.clone(),
            options: options.clone(),
        };
        match self.session.call(key, action).await? {
            TxnReply::Value(value) => Ok(value),
            other => panic!("a get returned {other:?}"),
        }
    }

    /// Also checks that the version has a commit timestamp within the snapshot.
    async fn get_version(&self, key: &Key, options: &ReadOptions) -> CallResult<Option<Found>> {
        let action = || TxnAction::GetVersion {
            key: key.clone(),
            options: options.clone(),
        };
        let found = match self.session.call(key, action).await? {
            TxnReply::Version(found) => found,
            other => panic!("a get returned {other:?}"),
        };
        if let Some(Found { commit_ts, .. }) = &found
            && !(Ts(1)..=options.ts).contains(commit_ts)
        {
            let what = format!(
                "a read of {key:?} at {} returned the commit timestamp {commit_ts}",
                options.ts
            );
            self.session.port.report_violation(what);
        }
        Ok(found)
    }

    /// Reads `keys` with a scan over their range, region by region.
    async fn scan(&self, keys: &[String]) -> CallResult<Vec<Option<Bytes>>> {
        let Some(last) = keys.iter().max() else {
            return Ok(Vec::new());
        };
        let end = self.mode.key(&format!("{last}\0"));
        let keys: Vec<Key> = keys.iter().map(|key| self.mode.key(key)).collect();
        let first = keys.iter().min().expect("as many as above");
        let (mut found, mut from, mut failures) = (Vec::new(), first.clone(), 0);
        while from < end {
            let options = self.options(self.start_ts);
            let action = || TxnAction::Scan {
                start: from.clone(),
                end: end.clone(),
                options: options.clone(),
            };
            match self.session.call_region(&from, action).await {
                Ok((TxnReply::Pairs(pairs), next)) => {
                    found.extend(pairs);
                    from = next.unwrap_or_else(|| end.clone());
                }
                Ok(other) => panic!("a scan returned {other:?}"),
                Err(call_error) => failures = self.handle_read_error(call_error, self.start_ts, failures).await?,
            }
        }
        if self.session.draw(|rng| rng.chance(0.1)) {
            self.scan_past_end(end, first).await?;
        }
        Ok(values_of(&keys, &found))
    }

    /// Scans from a key that is after the end of the range, as a client does that pages one step too far.
    async fn scan_past_end(&self, start: Key, end: &Key) -> CallResult<()> {
        let action = || TxnAction::Scan {
            start: start.clone(),
            end: end.clone(),
            options: self.options(self.start_ts),
        };
        match self.session.call(&start, action).await? {
            TxnReply::Pairs(pairs) if pairs.is_empty() => {}
            other => self
                .session
                .port
                .report_violation(format!("a scan that starts after its end returned {other:?}")),
        }
        Ok(())
    }

    /// Reads `keys` with one batch get per region.
    async fn batch_get(&self, keys: &[String]) -> CallResult<Vec<Option<Bytes>>> {
        let keys: Vec<Key> = keys.iter().map(|key| self.mode.key(key)).collect();
        let (mut found, mut left, mut failures) = (Vec::new(), keys.clone(), 0);
        while !left.is_empty() {
            let options = self.options(self.start_ts);
            let action = |keys: &[Key], _| TxnAction::BatchGet {
                keys: keys.to_vec(),
                options: options.clone(),
            };
            for response in self.session.call_all(std::mem::take(&mut left), action).await? {
                match response.result {
                    Ok(TxnReply::Pairs(pairs)) => found.extend(pairs),
                    Ok(other) => panic!("a batch get returned {other:?}"),
                    Err(error) => {
                        failures = self
                            .handle_read_error(CallError::Rejected(error), self.start_ts, failures)
                            .await?;
                        left.extend(response.keys);
                    }
                }
            }
        }
        Ok(values_of(&keys, &found))
    }

    /// Bypasses, resolves or waits for a lock that blocks a read, and returns the new failure count. Other errors are returned
    /// unchanged.
    async fn handle_read_error(&self, call_error: CallError, ts: Ts, failures: u32) -> CallResult<u32> {
        let CallError::Rejected(error) = &call_error else {
            return Err(call_error);
        };
        let Some(locked) = locked_error(error) else {
            return Err(call_error);
        };
        let owner = locked.lock.start_ts;
        let owner_status = check_owner(&self.session, locked, ts).await?;
        match owner_status {
            OwnerStatus::Running { can_bypass: true } => {
                self.bypass.borrow_mut().insert(owner);
            }
            OwnerStatus::Running { can_bypass: false } => {
                self.session.back_off(failures, "locked by a running transaction").await?;
            }
            OwnerStatus::Committed(_) | OwnerStatus::RolledBack if !self.mode.pass_locks => {
                resolve_lock(&self.session, locked, owner_status).await?
            }
            OwnerStatus::Committed(commit_ts) if commit_ts <= ts => {
                self.access.borrow_mut().insert(owner);
                self.resolve_in_background(locked.clone(), owner_status);
            }
            OwnerStatus::Committed(_) | OwnerStatus::RolledBack => {
                self.bypass.borrow_mut().insert(owner);
                self.resolve_in_background(locked.clone(), owner_status);
            }
        }
        Ok(failures + 1)
    }

    fn resolve_in_background(&self, locked: Locked, owner_status: OwnerStatus) {
        let session = self.session.with_new_deadline();
        self.session
            .port
            .spawn(async move { drop(resolve_lock(&session, &locked, owner_status).await) });
    }

    /// Resolves a lock that blocks a write, or backs off if its transaction is still running.
    pub(super) async fn clear(&self, locked: &Locked, failures: u32) -> CallResult<()> {
        match check_owner(&self.session, locked, Ts(0)).await? {
            OwnerStatus::Running { .. } => self.session.back_off(failures, "locked by a running transaction").await,
            owner_status => resolve_lock(&self.session, locked, owner_status).await,
        }
    }
}

fn values_of(keys: &[Key], found: &[(Key, Bytes)]) -> Vec<Option<Bytes>> {
    let value = |key: &Key| found.iter().find(|(at, _)| at == key).map(|(_, value)| value.clone());
    keys.iter().map(value).collect()
}

pub(super) fn note(read: &mut Read, value: Option<&Bytes>, ts: Option<Ts>) {
    read.value = value.map(|value| unpadded(value));
    read.ts = ts.map(|ts| ts.0);
}
