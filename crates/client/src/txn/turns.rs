//! Lets the runs that compete for a key, or for the head of a range, take turns (RFC 46).
//!
//! **Problem.** Of the optimistic transactions that overlap on a key, one commits. The winner starts its next transaction while the
//! losers back off, so it wins again. A lock on the key does not help at the head of a queue, where each round has another key.
//!
//! **Rule.** A *subject* is a key that a transaction writes, or the point from which it scans, if it writes within the result.
//! Transactions with a common subject conflict if they overlap, so they lose nothing by running one after the other. After a
//! conflict, a run waits for its subject's *turn*. If that was taken, the subject is *hot*, and the client's next runs wait without
//! a conflict.
//!
//! Clients queue in the `store`. The runs of one client queue here, and share one place in the store's queue: when the client has
//! the turn, it serves a *round* of those that were waiting. `seat` decides when a run waits, from what `heat` remembers.
//!
//! **Why it is safe.** A turn protects nothing, and every commit is checked as without it. So a run can always continue without
//! its turn: after an error, a long wait, or the end of the holder's *term*.
//!
//! **Example.** Runs 1 and 2 of client A and run 3 of client B wait for `jobs/`. A gets the turn, and serves 1 and 2. Meanwhile,
//! the first worker has started run 4. That waits for A's next round, which follows run 3.

mod heat;
mod seat;
mod store;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::{Ts, runtime};
use bytes::Bytes;
use tokio::sync::oneshot;

use self::heat::Heat;
pub(super) use self::seat::{Seat, Subjects, subject_of_scan};
use super::Core;
use crate::call::Call;

const TERM_MIN: Duration = Duration::from_secs(1);
const TERM_MAX: Duration = Duration::from_secs(10);
/// A round serves no further run after this time, so that it ends within its term.
const ROUND_MAX: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a finished run waits for the release of its turn.
const RELEASE_WAIT_MAX: Duration = Duration::from_millis(200);

/// The turns of one client. Subjects are wire keys.
#[derive(Default)]
pub(super) struct Turns {
    /// Each has a task, which removes it once it is empty.
    queues: BTreeMap<Bytes, Queue>,
    heat: Heat,
}

#[derive(Default)]
struct Queue {
    waiters: VecDeque<Waiter>,
    is_held: bool,
}

struct Waiter {
    term: Duration,
    is_behind_others: bool,
    grant: oneshot::Sender<Turn>,
}

/// Dropping it passes it on.
struct Turn {
    subject: Bytes,
    /// True if another run had the turn first.
    has_waited: bool,
    /// Closed at the end of the term.
    end: oneshot::Sender<Receipt>,
}

/// Dropped once a turn has been passed on.
type Receipt = oneshot::Sender<()>;

/// The client's use of one turn in the store.
#[derive(Default)]
struct Round {
    ticket: Option<Ts>,
    has_waited: bool,
    runs: usize,
}

impl Turn {
    /// Waits for the release, because a process that exits without it would stall the others for its term.
    async fn end(self) {
        let (receipt, passed_on) = oneshot::channel();
        drop(self.end.send(receipt));
        let _in_time = runtime::timeout(RELEASE_WAIT_MAX, passed_on).await;
    }
}

impl Turns {
    fn queue(&mut self, subject: &Bytes) -> &mut Queue {
        self.queues.get_mut(subject).expect("only its task removes a queue")
    }
}

impl Core {
    /// Dropping the result leaves the queue. The client still learns whether the subject is hot.
    fn queue_for_turn(self: &Arc<Self>, subject: &Bytes, term: Duration) -> oneshot::Receiver<Turn> {
        let (grant, granted) = oneshot::channel();
        let mut turns = self.turns.lock();
        let is_new = !turns.queues.contains_key(subject);
        let queue = turns.queues.entry(subject.clone()).or_default();
        let is_behind_others = queue.is_held || queue.waiters.iter().any(|waiter| !waiter.grant.is_closed());
        queue.waiters.push_back(Waiter {
            term,
            is_behind_others,
            grant,
        });
        if is_behind_others {
            turns.heat.on_wait(subject, runtime::now());
        }
        drop(turns);
        if is_new {
            runtime::spawn(self.clone().serve_queue(subject.clone()));
        }
        granted
    }

    async fn serve_queue(self: Arc<Self>, subject: Bytes) {
        loop {
            let round = self.begin_round(&subject).await;
            let (end, mut receipt) = (runtime::now() + ROUND_MAX, None);
            for _ in 0..round.runs {
                drop(receipt);
                receipt = self.serve_next(&subject, round.has_waited).await;
                if runtime::now() >= end {
                    break;
                }
            }
            let mut call = Call::begin(REQUEST_TIMEOUT, &self.router.jitter);
            if let Some(ticket) = round.ticket
                && let Err(error) = self.end_turn(&mut call, &subject, ticket).await
            {
                tracing::debug!(error = %base::log::chain(&error), "end a turn, which now expires");
            }
            let mut turns = self.turns.lock();
            if turns.queue(&subject).waiters.is_empty() {
                turns.queues.remove(&subject);
                return;
            }
        }
    }

    /// Waits for the store's turn, while a run needs it. After an error, the client's runs only take turns with each other.
    async fn begin_round(&self, subject: &Bytes) -> Round {
        let mut round = Round::default();
        loop {
            let term = {
                let mut turns = self.turns.lock();
                let waiters = &mut turns.queue(subject).waiters;
                waiters.retain(|waiter| !waiter.grant.is_closed());
                round.runs = waiters.len();
                // Without a waiter this is a probe. Its result must not wait, because the client's runs keep winning until then.
                waiters.iter().map(|waiter| waiter.term).max().unwrap_or_default()
            };
            if round.has_waited && round.runs == 0 {
                return round;
            }
            let mut call = Call::begin(REQUEST_TIMEOUT, &self.router.jitter);
            let reply = match self.request_turn(&mut call, subject, round.ticket, term).await {
                Ok(reply) => reply,
                Err(error) => {
                    tracing::debug!(error = %base::log::chain(&error), "request a turn");
                    return round;
                }
            };
            (round.ticket, round.has_waited) = (Some(reply.ticket), reply.has_waited);
            if reply.has_waited {
                self.turns.lock().heat.on_wait(subject, runtime::now());
            }
            if reply.is_granted {
                return round;
            }
        }
    }

    /// Gives the turn to the first waiter, until that ends it or its term has passed.
    async fn serve_next(&self, subject: &Bytes, has_client_waited: bool) -> Option<Receipt> {
        let waiter = self.turns.lock().queue(subject).waiters.pop_front()?;
        self.turns.lock().queue(subject).is_held = true;
        let (end, ended) = oneshot::channel();
        let has_waited = has_client_waited || waiter.is_behind_others;
        drop(waiter.grant.send(Turn {
            subject: subject.clone(),
            has_waited,
            end,
        }));
        let receipt = runtime::timeout(waiter.term, ended).await;
        let mut turns = self.turns.lock();
        turns.queue(subject).is_held = false;
        if has_waited {
            turns.heat.on_wait(subject, runtime::now());
        }
        receipt.ok()?.ok()
    }
}
