//! Two-phase commit, async commit and one-phase commit.

use base::Ts;
use bytes::Bytes;
use txn::command::{Commit, Mutation, PessimisticCheck, Prewrite, Prewritten};
use txn::{Command, Error, Key, Output};

use super::{HeartbeatState, Stop, Transaction, output, unknown};
use crate::injected_bugs::Bug;
use crate::message::TxnAction;
use crate::txn_client::session::{CallError, Session};

/// How this transaction commits.
#[derive(Clone, Copy)]
pub(super) struct CommitMode {
    async_commit: bool,
    one_phase: bool,
    min_commit_ts: Ts,
}

impl Transaction {
    pub(super) async fn commit(&mut self) -> Result<(), Stop> {
        let keys: Vec<Key> = self.mutations.keys().cloned().collect();
        let primary = match &self.primary {
            Some(primary) => primary.clone(),
            None => self.session.draw(|rng| rng.pick(&keys).clone()),
        };
        self.primary = Some(primary.clone());
        let commit_mode = self.commit_mode(&keys).await?;
        self.progress.borrow_mut().may_commit = commit_mode.async_commit || commit_mode.one_phase;
        if self.locked.is_empty() {
            self.begin_heartbeats(primary.clone());
        }
        let answers = if self.mode.pipelined {
            self.flush_all(commit_mode).await?
        } else {
            self.prewrite_all(commit_mode).await?
        };
        let one_phase = answers
            .iter()
            .map(|answer| answer.one_phase_commit_ts)
            .max()
            .unwrap_or_default();
        if one_phase.is_some() {
            self.progress.borrow_mut().txn.commit_ts = Some(one_phase.0);
            return Ok(());
        }
        if commit_mode.async_commit && answers.iter().all(|answer| answer.min_commit_ts.is_some()) {
            return self.finish_async(keys, &answers);
        }
        self.session.pause(self.mode.pause).await;
        if Bug::SecondaryBeforePrimary.is_injected() {
            self.commit_secondaries_first(primary, keys).await
        } else {
            self.commit_primary(primary, keys).await
        }
    }

    async fn commit_mode(&self, keys: &[Key]) -> Result<CommitMode, Stop> {
        let (async_commit, one_phase) = (
            self.mode.async_commit,
            self.mode.one_phase && self.session.is_one_region(keys),
        );
        let mut min_commit_ts = self.start_ts.max(self.for_update_ts);
        if self.mode.linearizable && (async_commit || one_phase) {
            min_commit_ts = self.session.timestamp().await?;
        }
        Ok(CommitMode {
            async_commit,
            one_phase,
            min_commit_ts: Ts(min_commit_ts.0 + 1),
        })
    }

    pub(super) async fn prewrite_all(&self, commit_mode: CommitMode) -> Result<Vec<Prewritten>, Stop> {
        let goes_first = |key: &Key| self.mode.primary_first && !commit_mode.one_phase && self.primary.as_ref() == Some(key);
        let (first, others) = self.mutations.keys().cloned().partition(goes_first);
        let mut answers = self.prewrite(first, commit_mode).await?;
        answers.extend(self.prewrite(others, commit_mode).await?);
        Ok(answers)
    }

    /// Prewrites these keys, and returns each region's response.
    async fn prewrite(&self, keys: Vec<Key>, commit_mode: CommitMode) -> Result<Vec<Prewritten>, Stop> {
        let (mut left, mut done, mut failures) = (keys, Vec::new(), 0);
        let all = left.len();
        while !left.is_empty() {
            let action = |keys: &[Key], is_retry: bool| {
                let one_phase = commit_mode.one_phase && keys.len() == all;
                let is_retry = is_retry || failures > 0;
                TxnAction::Command(Command::Prewrite(self.prewrite_command(
                    keys,
                    commit_mode,
                    one_phase,
                    is_retry,
                )))
            };
            let answers = self.session.call_all(std::mem::take(&mut left), action).await;
            let (mut conflicts, mut failure) = (Vec::new(), None);
            for response in answers.map_err(|call_error| self.stop_prewrite(call_error))? {
                let reply = match response.result {
                    Ok(reply) => reply,
                    Err(error) => {
                        failure = Some(self.fail(&error, self.start_ts).await);
                        continue;
                    }
                };
                let Output::Prewritten(prewritten) = output(reply) else {
                    panic!("a prewrite returned a response of another type");
                };
                if prewritten.locked.is_empty() {
                    if self.primary.as_ref().is_some_and(|primary| response.keys.contains(primary)) {
                        self.is_primary_prewritten.set(true);
                    }
                    done.push(prewritten);
                } else {
                    left.extend(response.keys);
                    conflicts.extend(prewritten.locked);
                }
            }
            if let Some(failure) = failure {
                return Err(failure);
            }
            for locked in conflicts {
                failures += 1;
                self.heartbeat_state.set(HeartbeatState::Paused);
                let cleared = self.clear(&locked, failures).await;
                cleared.map_err(|call_error| self.stop_prewrite(call_error))?;
            }
        }
        self.heartbeat_state.set(HeartbeatState::Running);
        Ok(done)
    }

    /// Converts a prewrite error. If the prewrites alone can commit the transaction, giving up leaves the outcome unknown.
    fn stop_prewrite(&self, call_error: CallError) -> Stop {
        match Stop::from(call_error) {
            Stop::Failed(reason) if self.progress.borrow().may_commit => Stop::Unknown(reason),
            stop => stop,
        }
    }

    fn prewrite_command(&self, keys: &[Key], commit_mode: CommitMode, one_phase: bool, is_retry: bool) -> Prewrite {
        let primary = self.primary.as_ref().expect("chosen before the first prewrite");
        let user = |key: &Key| key.user().expect("encoded here");
        let mutation = |key: &Key| Mutation {
            key: key.clone(),
            op: self.mutations[key].clone(),
            assertion: self.assertions.get(key).copied().unwrap_or_default(),
            check: if self.locked.contains(key) {
                PessimisticCheck::Locked
            } else {
                PessimisticCheck::Skip
            },
            expected_for_update_ts: self.fair_locks.get(key).copied(),
            ttl: base::expiry::Ttl::Never,
            read_ts: Ts(0),
        };
        let others = || {
            self.mutations
                .keys()
                .filter(|key| *key != primary)
                .map(user)
                .collect::<Vec<Bytes>>()
        };
        let secondaries = if keys.contains(primary) { others() } else { Vec::new() };
        let bounded = commit_mode.async_commit || one_phase;
        Prewrite {
            mutations: keys.iter().map(mutation).collect(),
            primary: user(primary),
            start_ts: self.start_ts,
            ttl_ms: self.ttl_from_start(),
            txn_size: self.mutations.len() as u64,
            for_update_ts: self.for_update_ts,
            min_commit_ts: commit_mode.min_commit_ts,
            max_commit_ts: if bounded {
                self.mode.commit_bound(self.start_ts)
            } else {
                Ts(0)
            },
            secondaries: commit_mode.async_commit.then_some(secondaries),
            one_phase,
            skip_constraint_check: false,
            assertion_level: self.mode.assertion_level,
            generation: self.generation,
            txn_source: 0,
            is_retry,
            reads: None,
            conflicts_after: Ts(0),
        }
    }

    /// Completes an async commit, which is decided once all keys are prewritten. The keys are committed in the background.
    fn finish_async(&self, keys: Vec<Key>, answers: &[Prewritten]) -> Result<(), Stop> {
        let commit_ts = answers
            .iter()
            .map(|answer| answer.min_commit_ts)
            .max()
            .expect("no prewrite without keys");
        self.progress.borrow_mut().txn.commit_ts = Some(commit_ts.0);
        self.commit_in_background(keys, commit_ts);
        Ok(())
    }

    async fn commit_primary(&self, primary: Key, keys: Vec<Key>) -> Result<(), Stop> {
        loop {
            let commit_ts = self.session.timestamp().await?;
            self.progress.borrow_mut().may_commit = true;
            match commit(&self.session, vec![primary.clone()], self.start_ts, commit_ts).await {
                Ok(commit_ts) => {
                    self.progress.borrow_mut().txn.commit_ts = Some(commit_ts.0);
                    let secondaries = keys.into_iter().filter(|key| *key != primary).collect();
                    self.commit_in_background(secondaries, commit_ts);
                    return Ok(());
                }
                Err(CallError::Rejected(error)) => match *error {
                    Error::CommitTsExpired { .. } => {}
                    _ => return Err(unknown(CallError::Rejected(error))),
                },
                Err(call_error) => return Err(unknown(call_error)),
            }
        }
    }

    /// The injected bug: commits the secondary keys before the primary.
    async fn commit_secondaries_first(&self, primary: Key, keys: Vec<Key>) -> Result<(), Stop> {
        let commit_ts = self.session.timestamp().await?;
        self.progress.borrow_mut().may_commit = true;
        let secondaries: Vec<Key> = keys.into_iter().filter(|key| *key != primary).collect();
        for keys in [secondaries, vec![primary]] {
            commit(&self.session, keys, self.start_ts, commit_ts).await.map_err(unknown)?;
        }
        self.progress.borrow_mut().txn.commit_ts = Some(commit_ts.0);
        Ok(())
    }

    /// Commits keys of an already committed transaction in the background.
    fn commit_in_background(&self, keys: Vec<Key>, commit_ts: Ts) {
        if keys.is_empty() {
            return;
        }
        let (session, start_ts) = (self.session.with_new_deadline(), self.start_ts);
        self.session.port.spawn(async move {
            if let Err(CallError::Rejected(error)) = commit(&session, keys, start_ts, commit_ts).await {
                session
                    .port
                    .report_violation(format!("failed to commit a key of a committed transaction: {error}"));
            }
        });
    }

    /// Returns the TTL for a lock taken now, in milliseconds since `start_ts`.
    pub(super) fn ttl_from_start(&self) -> u64 {
        let since = self.session.port.now().since(self.began);
        self.mode.ttl_ms + since.as_millis() as u64
    }
}

/// Commits keys and returns the actual commit timestamp. It differs from `commit_ts` if a 1PC attempt succeeded but its response
/// was lost.
async fn commit(session: &Session, keys: Vec<Key>, start_ts: Ts, commit_ts: Ts) -> Result<Ts, CallError> {
    let action = |keys: &[Key], _| {
        let keys = keys.to_vec();
        TxnAction::Command(Command::Commit(Commit {
            keys,
            start_ts,
            commit_ts,
        }))
    };
    let mut at = commit_ts;
    for response in session.call_all(keys, action).await? {
        let reply = response.result.map_err(CallError::Rejected)?;
        let Output::Committed { commit_ts } = output(reply) else {
            panic!("a commit returned a response of another type");
        };
        at = commit_ts;
    }
    Ok(at)
}
