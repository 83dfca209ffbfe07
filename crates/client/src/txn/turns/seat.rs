//! Decides when one run waits for a turn. It holds at most one, and waits while it has no locks, so turns cannot deadlock.
//!
//! | The run waits | If | It has then wasted |
//! |---|---|---|
//! | Before its first read | That reads a hot subject, which it is likely to write | Nothing |
//! | Before its first commit | It has a hot subject | A call of its function |
//! | Before a further attempt | The last one had a conflict on a subject | Also a commit |

use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, runtime};
use bytes::Bytes;
use parking_lot::Mutex;

use super::{TERM_MAX, TERM_MIN, Turn};
use crate::keys::KeyRange;
use crate::txn::Core;

/// A term has time for this many attempts, because the first may lose to a client that has yet to notice the queue.
const ATTEMPTS_PER_TERM: u32 = 3;

/// The subjects of an attempt, in wire form.
#[derive(Default)]
pub(in crate::txn) struct Subjects {
    /// The subject of each scan, and the part that the attempt depends on.
    pub scans: Vec<(Bytes, KeyRange)>,
    /// The keys that it has read and written.
    pub updated: Vec<Bytes>,
    /// The keys that it has only written.
    pub blind: Vec<Bytes>,
}

/// Shared by a run and its current transaction.
pub(in crate::txn) struct Seat {
    core: Arc<Core>,
    /// Locked before [`Core::turns`].
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    turn: Option<Turn>,
    /// What the next attempt waits for.
    next: Option<Bytes>,
    first_read: Option<Bytes>,
    is_retry: bool,
    /// The keys that earlier attempts have only written, and have lost on.
    lost_on: Vec<Bytes>,
    attempt_began: MonoTime,
}

/// Returns the subject of a scan. A reverse scan begins at the end of its range, so it competes only with those that have the same
/// end. The subject still starts with the range's start, which the client has a grant for.
pub(in crate::txn) fn subject_of_scan(range: &KeyRange, is_reverse: bool) -> Bytes {
    if is_reverse {
        [&range.start[..], b"\0", &range.end[..]].concat().into()
    } else {
        range.start.clone()
    }
}

impl Subjects {
    /// The most scans, and the most keys, that count as subjects.
    pub const MAX: usize = 32;

    fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.scans
            .iter()
            .map(|(start, _)| start)
            .chain(&self.updated)
            .chain(&self.blind)
    }

    fn find(&self, subject: &Bytes) -> Option<&Bytes> {
        self.iter().find(|own| *own == subject)
    }

    fn of_conflict(&self, key: &Bytes) -> Option<&Bytes> {
        let scan = self.scans.iter().find(|(_, part)| part.contains(key));
        scan.map(|(start, _)| start).or_else(|| self.find(key))
    }
}

/// Each wait takes at most half of the time that is `left`.
impl Seat {
    pub fn new(core: Arc<Core>) -> Seat {
        Seat {
            core,
            state: Mutex::default(),
        }
    }

    pub async fn before_attempt(&self, left: Duration) {
        let next = self.state.lock().next.take();
        if let Some(subject) = next {
            Box::pin(self.wait(&subject, left)).await;
        }
        self.state.lock().attempt_began = runtime::now();
    }

    /// For an attempt that has begun elsewhere.
    pub fn backdate_attempt(&self, began: MonoTime) {
        self.state.lock().attempt_began = began;
    }

    pub fn has_turn(&self) -> bool {
        self.state.lock().turn.as_ref().is_some_and(|turn| !turn.end.is_closed())
    }

    /// Returns true if a new seat would do as well.
    pub fn is_unused(&self) -> bool {
        let state = self.state.lock();
        state.turn.is_none() && state.first_read.is_none() && !state.is_retry
    }

    /// Returns the term of a turn that is requested now.
    pub fn term(&self) -> Duration {
        TERM_MAX.min(TERM_MIN + runtime::now().since(self.state.lock().attempt_began) * ATTEMPTS_PER_TERM)
    }

    /// Precedes a read of keys, or a scan from a key, that takes the attempt's snapshot.
    pub async fn before_first_read(&self, keys: &[Bytes], left: Duration) {
        let predicted = {
            let mut state = self.state.lock();
            if state.is_retry || state.first_read.is_some() {
                return;
            }
            let (turns, now) = (self.core.turns.lock(), runtime::now());
            state.first_read = keys.iter().find(|key| turns.heat.is_hot(key, now)).cloned();
            state.first_read.clone().filter(|key| turns.heat.predicts_write(key, now))
        };
        if let Some(subject) = predicted {
            Box::pin(self.wait(&subject, left)).await;
        }
    }

    /// Returns false if the attempt has waited for other runs, so that its commit would conflict.
    pub async fn before_commit(&self, subjects: &Subjects, left: Duration) -> bool {
        if !self.on_function_end(subjects) || self.held(subjects).is_some() {
            return true;
        }
        if let Some(subject) = self.hot(subjects) {
            return !Box::pin(self.wait(subject, left)).await;
        }
        let began = self.state.lock().attempt_began;
        for subject in subjects.iter() {
            let is_probe_due = self.core.turns.lock().heat.on_commit(subject, began, runtime::now());
            if is_probe_due {
                drop(self.core.queue_for_turn(subject, TERM_MIN));
            }
        }
        true
    }

    /// Chooses the turn of the next attempt. `key` is that of the conflict, if it is known.
    pub fn on_conflict(&self, subjects: &Subjects, key: Option<&Bytes>) {
        let lost = key.and_then(|key| self.cause(subjects, key));
        let next = match self.held(subjects) {
            Some(held) => lost.or(Some(held)),
            None => self
                .hot(subjects)
                .or(lost)
                .or(subjects.iter().next().filter(|_| key.is_none())),
        };
        self.state.lock().next = next.cloned();
    }

    /// Passes the turn on, if the run has one.
    pub async fn leave(&self) {
        self.on_function_end(&Subjects::default());
        let turn = self.state.lock().turn.take();
        if let Some(turn) = turn {
            Box::pin(turn.end()).await;
        }
    }

    /// Returns the subject behind a conflict on `key`.
    ///
    /// A key that the attempt has only written is often derived from one that it has updated, such as a log entry under the next
    /// number of a counter. The next attempt then has another such key, so it is the subject only if it conflicts again.
    fn cause<'a>(&self, subjects: &'a Subjects, key: &Bytes) -> Option<&'a Bytes> {
        let (subject, lost_on) = (subjects.of_conflict(key)?, &mut self.state.lock().lost_on);
        if subjects.updated.is_empty() || !subjects.blind.contains(subject) || lost_on.contains(key) {
            return Some(subject);
        }
        let guess = &subjects.updated[lost_on.len() % subjects.updated.len()];
        lost_on.push(key.clone());
        let (turns, now) = (self.core.turns.lock(), runtime::now());
        Some(
            subjects
                .updated
                .iter()
                .find(|key| turns.heat.is_hot(key, now))
                .unwrap_or(guess),
        )
    }

    /// Returns true for the first attempt.
    fn on_function_end(&self, subjects: &Subjects) -> bool {
        let mut state = self.state.lock();
        if let Some(read) = state.first_read.take().filter(|read| subjects.find(read).is_none()) {
            self.core.turns.lock().heat.on_reader(&read, runtime::now());
        }
        !std::mem::replace(&mut state.is_retry, true)
    }

    fn held<'a>(&self, subjects: &'a Subjects) -> Option<&'a Bytes> {
        subjects.find(&self.state.lock().turn.as_ref()?.subject)
    }

    fn hot<'a>(&self, subjects: &'a Subjects) -> Option<&'a Bytes> {
        let (turns, now) = (self.core.turns.lock(), runtime::now());
        subjects.iter().find(|subject| turns.heat.is_hot(subject, now))
    }

    /// Returns true if the run gets the turn after another run.
    async fn wait(&self, subject: &Bytes, left: Duration) -> bool {
        {
            let mut state = self.state.lock();
            state.turn.take_if(|turn| turn.subject != *subject || turn.end.is_closed());
            if state.turn.is_some() {
                return false;
            }
        }
        let granted = runtime::timeout(left / 2, self.core.queue_for_turn(subject, self.term())).await;
        let mut state = self.state.lock();
        (state.turn, state.attempt_began) = (granted.ok().and_then(Result::ok), runtime::now());
        state.turn.as_ref().is_some_and(|turn| turn.has_waited)
    }
}
