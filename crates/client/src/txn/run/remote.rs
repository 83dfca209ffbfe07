//! [`RemoteRun`]: the turns and the locks in advance of a run whose function is in another process.
//!
//! A caller of the HTTP API reads at a timestamp, and sends its writes with the ranges that it has read. It names its run in both
//! kinds of request, and the node waits for it where a [`Run`] would: before the first read, before the first commit, and after a
//! conflict. None of that state is needed for a correct result, so a request that reaches another node only loses its place.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::{Ts, runtime};
use bytes::Bytes;

use super::{Run, RunOptions};
use crate::txn::apply::Hold;
use crate::txn::turns::{Seat, Subjects, subject_of_scan};
use crate::{Applied, Check, CommitToken, Error, Hint, KeyRange, Mutation, TxnClient};

/// A hold has at most this many keys.
const HELD_KEYS_MAX: usize = 256;

/// For Ferrite's HTTP API. Dropping it passes its turn on, and releases its locks.
#[doc(hidden)]
pub struct RemoteRun {
    run: Run,
    seat: Arc<Seat>,
    hold: Option<Hold>,
}

/// The commit of one attempt.
#[doc(hidden)]
pub struct RemoteCommit<'a> {
    pub checks: Vec<Check>,
    pub mutations: Vec<Mutation>,
    pub read_ts: Ts,
    pub reads: Vec<KeyRange>,
    /// The ranges of reverse scans, by the index of the part that was read.
    pub reversed: Vec<(usize, KeyRange)>,
    pub token: Option<&'a CommitToken>,
    /// How long the function has taken.
    pub took: Duration,
}

impl RemoteRun {
    pub fn new(client: &TxnClient) -> RemoteRun {
        let run = client.start_run(RunOptions::default());
        let seat = run.seat.clone().expect("an optimistic run takes turns");
        seat.backdate_attempt(runtime::now());
        RemoteRun { run, seat, hold: None }
    }

    /// Returns false if it need not be kept for the run's next request.
    pub fn has_state(&self) -> bool {
        !self.seat.is_unused()
    }

    pub fn has_turn(&self) -> bool {
        self.seat.has_turn()
    }

    /// Returns the token that the next commit must have, while keys are locked for it.
    pub fn hold(&self) -> Option<&CommitToken> {
        self.hold.as_ref().map(|hold| &hold.token)
    }

    /// Precedes the first read. The wait takes at most half of the time that is `left`.
    pub async fn before_get(&self, keys: &[Bytes], left: Duration) {
        let subjects = Vec::from_iter(keys.iter().take(Subjects::MAX).map(|key| self.wire(key)));
        self.seat.before_first_read(&subjects, left).await;
    }

    /// Like [`RemoteRun::before_get`].
    pub async fn before_scan(&self, range: &KeyRange, is_reverse: bool, left: Duration) {
        self.before_get(&[subject_of_scan(range, is_reverse)], left).await;
    }

    /// Like [`TxnClient::apply_with`], within the deadline of `client`. It returns a conflict when the next attempt should begin.
    pub async fn commit(&mut self, client: &TxnClient, commit: RemoteCommit<'_>) -> Result<Applied, Error> {
        let (call, hold) = (client.call(), self.hold.take());
        self.seat.backdate_attempt(runtime::now() - commit.took);
        let written = BTreeSet::from_iter(commit.mutations.iter().map(|mutation| self.wire(&mutation.key)));
        let (subjects, term) = (self.subjects(&commit, &written), self.seat.term());
        if !self.seat.before_commit(&subjects, call.left()).await {
            return Err(Error::RolledBack {
                start_ts: commit.read_ts,
            });
        }
        let (client, reads) = (client.with_deadline(call.left()), Some((commit.read_ts, commit.reads)));
        let result = match hold.filter(|hold| Some(&hold.token) == commit.token) {
            Some(hold) => Box::pin(client.apply_held(commit.checks, commit.mutations, reads, hold)).await,
            None => client.apply_with(commit.checks, commit.mutations, reads, commit.token).await,
        };
        if let Err(error) = &result
            && error.hint() == Hint::RetryTransaction
        {
            self.run
                .on_conflict(error, &subjects, self.run.locks_soon().then_some(written));
            self.seat.before_attempt(call.left()).await;
            let client = client.with_deadline(call.left() / 2);
            self.hold = runtime::timeout(call.left() / 2, Box::pin(self.lock_in_advance(client, term)))
                .await
                .ok()
                .flatten();
        }
        result
    }

    /// Ends a run whose last attempt has no commit.
    pub async fn end(self) {
        self.seat.leave().await;
    }

    /// The commit validates its reads anyway, so the attempt can do without locks.
    async fn lock_in_advance(&mut self, client: TxnClient, term: Duration) -> Option<Hold> {
        if self.run.conflicts < self.run.options.lock_after {
            return None;
        }
        loop {
            self.run.skip_leases().await.ok()?;
            let keys = self.run.advance.keys().into_iter().take(HELD_KEYS_MAX);
            let keys = Vec::from_iter(keys.filter_map(|key| client.core.router.form.user(&key)));
            if keys.is_empty() {
                return None;
            }
            match client.hold(&keys, term).await {
                // A lease may have been acquired during the wait.
                Ok(hold) if !self.run.skip_leases().await.ok()? => return Some(hold),
                Ok(_) => {}
                Err(error) if error.hint() == Hint::Refused && self.run.advance.skip_read_keys() => {}
                Err(_) => return None,
            }
        }
    }

    /// Like [`Transaction::subjects`](crate::Transaction). `written` has wire keys.
    fn subjects(&self, commit: &RemoteCommit<'_>, written: &BTreeSet<Bytes>) -> Subjects {
        let (form, mut subjects) = (&self.run.client.core.router.form, Subjects::default());
        for (index, range) in commit.reads.iter().enumerate() {
            let part = form.wire_range(range.clone());
            if !written
                .range::<Bytes, _>(&part.start..)
                .next()
                .is_some_and(|key| part.contains(key))
            {
                continue;
            }
            let reversed = commit.reversed.binary_search_by_key(&index, |(index, _)| *index);
            if reversed.is_err() && *range == KeyRange::key(range.start.clone()) {
                if subjects.updated.len() < Subjects::MAX {
                    subjects.updated.push(part.start);
                }
            } else if subjects.scans.len() < Subjects::MAX {
                let whole = reversed.map_or(range, |at| &commit.reversed[at].1);
                subjects
                    .scans
                    .push((form.wire(subject_of_scan(whole, reversed.is_ok())), part));
            }
        }
        subjects.updated.sort();
        let others = written.iter().filter(|key| !subjects.updated.contains(key));
        subjects.blind = others.take(Subjects::MAX - subjects.updated.len()).cloned().collect();
        subjects
    }

    fn wire(&self, key: &Bytes) -> Bytes {
        self.run.client.core.router.form.wire(key.clone())
    }
}
