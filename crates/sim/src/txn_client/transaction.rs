//! Runs one transaction: timestamps, reads, locks, prewrite, commit and cleanup.

mod commit;
mod flashback;
mod lock;
mod pipeline;
mod read;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, Ts};
use history::{Kind, Txn, Write};
use txn::command::{Assertion, CheckTxnStatus, Op};
use txn::mvcc::Isolation;
use txn::{Command, Error, Key, Output};

use super::script::{Mode, Plan, Script};
use super::session::{CallError, Session};
use crate::message::{TxnAction, TxnReply};

/// A transaction's progress so far, which is recorded if its client crashes.
#[derive(Debug, Default)]
pub struct Progress {
    pub txn: Txn,
    /// Whether a request was sent that lets the transaction commit without further action by its client.
    pub may_commit: bool,
}

/// The result of a transaction.
#[derive(Debug)]
pub struct Outcome {
    pub kind: Kind,
    pub reason: String,
}

/// Mean time that a client waits to let other transactions and late requests act on its keys.
const INTERLEAVE_MEAN: Duration = Duration::from_millis(200);

/// Why a transaction failed, or why its outcome is unknown.
#[derive(Debug)]
enum Stop {
    Failed(String),
    Unknown(String),
}

impl From<CallError> for Stop {
    /// A timeout is a definite failure as long as no request that could commit has been sent.
    fn from(call_error: CallError) -> Stop {
        match call_error {
            CallError::TimedOut(reason) => Stop::Failed(format!("gave up: {reason}")),
            CallError::Rejected(error) => Stop::Failed(error.to_string()),
        }
    }
}

struct Transaction {
    session: Session,
    mode: Mode,
    progress: Rc<RefCell<Progress>>,
    began: MonoTime,
    start_ts: Ts,
    /// The highest so far. Zero while no key is locked pessimistically.
    for_update_ts: Ts,
    primary: Option<Key>,
    /// The operation to commit on each key. A key that is only locked keeps its value.
    mutations: BTreeMap<Key, Op>,
    /// Whether the written keys exist, as far as the transaction knows.
    assertions: BTreeMap<Key, Assertion>,
    /// Keys for which a pessimistic lock was requested.
    locked: Vec<Key>,
    /// The `for_update_ts` that each fair lock must still have at prewrite.
    fair_locks: BTreeMap<Key, Ts>,
    /// The number of the current flush. Zero unless the transaction is pipelined.
    generation: u64,
    is_primary_prewritten: Cell<bool>,
    /// Transactions whose locks reads ignore, because they commit later or were rolled back.
    bypass: RefCell<BTreeSet<Ts>>,
    /// Committed transactions whose locked values reads return.
    access: RefCell<BTreeSet<Ts>>,
    heartbeat_state: Rc<Cell<HeartbeatState>>,
}

/// The state of the heartbeats that keep the primary lock alive.
#[derive(Clone, Copy)]
enum HeartbeatState {
    Running,
    /// Paused while a prewrite waits for another transaction's lock, as in the real client. The deadlock detector cannot see such
    /// waits, so a cycle is broken only when one of its locks expires.
    Paused,
    Ended,
}

/// Runs a script, and keeps `progress` up to date.
pub async fn run(session: Session, mode: Mode, script: Script, progress: Rc<RefCell<Progress>>) -> Outcome {
    let mut transaction = Transaction {
        session: session.with_new_deadline(),
        mode,
        progress,
        began: session.port.now(),
        start_ts: Ts(0),
        for_update_ts: Ts(0),
        primary: None,
        mutations: BTreeMap::new(),
        assertions: BTreeMap::new(),
        locked: Vec::new(),
        fair_locks: BTreeMap::new(),
        generation: 0,
        is_primary_prewritten: Cell::new(false),
        bypass: RefCell::default(),
        access: RefCell::default(),
        heartbeat_state: Rc::new(Cell::new(HeartbeatState::Running)),
    };
    let stop = transaction.attempt(&script).await.err();
    transaction.heartbeat_state.set(HeartbeatState::Ended);
    let (kind, reason) = match stop {
        None => (Kind::Ok, String::new()),
        Some(Stop::Failed(reason)) => (Kind::Fail, reason),
        Some(Stop::Unknown(reason)) => (Kind::Info, reason),
    };
    // If the outcome is unknown, the locks must stay. The primary may be committed, and then the secondaries must commit too.
    if kind == Kind::Fail {
        transaction.clean_up();
    }
    Outcome { kind, reason }
}

impl Transaction {
    async fn attempt(&mut self, script: &Script) -> Result<(), Stop> {
        if script.plan == Plan::Flashback {
            return self.flash_back(script).await;
        }
        if script.latest {
            return self.read_latest(&script.reads[0]).await;
        }
        self.start_ts = self.session.timestamp().await?;
        self.progress.borrow_mut().txn.start_ts = Some(self.start_ts.0);
        if script.isolation != Isolation::Snapshot {
            return self.read_committed(script).await;
        }
        self.session.hold(self.start_ts);
        if self.mode.pessimistic && script.lock_reads {
            self.read_locking(script).await?;
        } else if !script.is_insert() {
            self.read_snapshot(script).await?;
        }
        self.session.pause(self.mode.pause).await;
        let writes = script.writes(&self.progress.borrow().txn.reads);
        if writes.is_empty() {
            self.clean_up();
            return Ok(());
        }
        if self.mode.pessimistic {
            self.lock_for_writes(script, &writes).await?;
            self.maybe_lose_lock().await?;
        }
        self.note_writes(script, writes);
        self.commit().await?;
        if script.is_insert() {
            // The insert has succeeded, so the key did not exist. The checker verifies that like any other read.
            self.progress.borrow_mut().txn.reads[0].ts.get_or_insert(self.start_ts.0);
        }
        Ok(())
    }

    /// Fails the run.
    fn report_violation(&self, what: String) -> Stop {
        self.session.port.report_violation(what.clone());
        Stop::Failed(what)
    }

    /// Converts the error of a lock or prewrite at `ts`, and checks the errors that describe the data.
    async fn fail(&self, error: &Error, ts: Ts) -> Stop {
        match error {
            Error::AssertionFailed { key, .. } => self.report_violation(format!("{key:?} is consistent, but: {error}")),
            Error::AlreadyExists { key } if matches!(self.get(key.clone(), ts).await, Ok(None)) => {
                self.report_violation(format!("{key:?} does not exist at {ts}, but: {error}"))
            }
            _ => Stop::Failed(error.to_string()),
        }
    }

    fn note_writes(&mut self, script: &Script, writes: Vec<Write>) {
        let locked = self.locked.iter().cloned();
        let locks = script
            .reads
            .iter()
            .filter(|_| script.lock_reads)
            .map(|key| self.mode.key(key));
        self.mutations = locked.chain(locks).map(|key| (key, Op::Lock)).collect();
        for write in &writes {
            let (key, is_index) = (self.mode.key(&write.key), script.is_index(&write.key));
            let op = match &write.value {
                Some(value) if script.is_insert() && !is_index => Op::Insert(self.mode.value(value)),
                Some(value) => Op::Put(self.mode.value(value)),
                None => Op::Delete,
            };
            let progress = self.progress.borrow();
            let read = progress.txn.reads.iter().find(|read| read.key == write.key);
            // An optimistic insert has not seen the row, so it knows nothing about the index.
            let is_known_entry = is_index && (self.mode.pessimistic || !script.is_insert());
            let exists = read
                .map(|read| read.value.is_some())
                .or(is_known_entry.then_some(op == Op::Delete));
            if let Some(exists) = exists {
                let assertion = if exists { Assertion::Exists } else { Assertion::NotExists };
                self.assertions.insert(key.clone(), assertion);
            }
            self.mutations.insert(key, op);
        }
        self.progress.borrow_mut().txn.writes = writes;
    }

    /// Rolls back the transaction's locks in the background. The transaction must be known not to have committed.
    fn clean_up(&self) {
        let keys: Vec<Key> = if self.mutations.is_empty() {
            self.locked.clone()
        } else {
            self.mutations.keys().cloned().collect()
        };
        if keys.is_empty() {
            return;
        }
        let (session, start_ts) = (self.session.with_new_deadline(), self.start_ts);
        let has_only_locked = self.mutations.is_empty() && session.draw(|rng| rng.chance(0.5));
        let delay = if self.mode.loses_lock {
            INTERLEAVE_MEAN
        } else {
            Duration::ZERO
        };
        let prewritten_primary = self.primary.clone().filter(|_| self.is_primary_prewritten.get());
        self.session.port.spawn(async move {
            session.pause(delay).await;
            let action = |keys: &[Key], _| {
                let keys = keys.to_vec();
                TxnAction::Command(if has_only_locked {
                    pessimistic_rollback(keys, start_ts, Ts::MAX)
                } else {
                    Command::Rollback { keys, start_ts }
                })
            };
            let Ok(answers) = session.call_all(keys, action).await else {
                return;
            };
            for error in answers.into_iter().filter_map(|response| response.result.err()) {
                if matches!(*error, Error::Committed { .. }) {
                    session
                        .port
                        .report_violation(format!("a transaction that failed is committed: {error}"));
                }
            }
            if let Some(primary) = prewritten_primary {
                check_rollback_is_kept(&session, primary, start_ts).await;
            }
        });
    }

    /// Starts heartbeats that keep the primary lock alive until the transaction ends.
    fn begin_heartbeats(&self, primary: Key) {
        if !self.mode.heartbeat {
            return;
        }
        let (session, start_ts, ttl_ms, heartbeat_state) = (
            self.session.clone(),
            self.start_ts,
            self.mode.ttl_ms,
            self.heartbeat_state.clone(),
        );
        let began = session.port.now();
        self.session.port.spawn(async move {
            loop {
                session.port.sleep(Duration::from_millis(ttl_ms / 3 + 1)).await;
                match heartbeat_state.get() {
                    HeartbeatState::Running => {}
                    HeartbeatState::Paused => continue,
                    HeartbeatState::Ended => return,
                }
                let advise_ttl_ms = session.port.now().since(began).as_millis() as u64 + 2 * ttl_ms;
                let action = || {
                    TxnAction::Command(Command::HeartBeat {
                        primary: primary.clone(),
                        start_ts,
                        advise_ttl_ms,
                        min_commit_ts: Ts(0),
                        stops_pushes: false,
                    })
                };
                if session.call(&primary, action).await.is_err() {
                    return;
                }
            }
        });
    }
}

/// Resolvers would wait for the TTL of every secondary lock if the primary key no longer showed the rollback.
async fn check_rollback_is_kept(session: &Session, primary: Key, start_ts: Ts) {
    session.pause(INTERLEAVE_MEAN).await;
    let check = CheckTxnStatus {
        primary: primary.clone(),
        start_ts,
        caller_start_ts: Ts(0),
        current_ts: start_ts,
        rollback_if_not_exist: false,
        force_sync_commit: false,
        resolving_pessimistic_lock: false,
        verify_is_primary: true,
        conflicts_after: Ts(0),
    };
    let action = || TxnAction::Command(Command::CheckTxnStatus(check.clone()));
    if let Err(CallError::Rejected(error)) = session.call(&primary, action).await
        && matches!(*error, Error::TxnNotFound { .. })
    {
        session
            .port
            .report_violation(format!("the rollback on {primary:?} was erased: {error}"));
    }
}

fn pessimistic_rollback(keys: Vec<Key>, start_ts: Ts, for_update_ts: Ts) -> Command {
    Command::PessimisticRollback {
        keys,
        start_ts,
        for_update_ts,
        scan: None,
    }
}

/// Returns the output of a command. Panics on any other kind of reply.
fn output(reply: TxnReply) -> Output {
    match reply {
        TxnReply::Output(output) => output,
        other => panic!("a command returned {other:?}"),
    }
}

fn locked_error(error: &Arc<Error>) -> Option<&txn::lock::Locked> {
    match &**error {
        Error::Locked(locked) => Some(locked),
        _ => None,
    }
}

/// Converts an error that occurs after `may_commit` is set. A timeout then leaves the outcome unknown.
fn unknown(call_error: CallError) -> Stop {
    match call_error {
        CallError::TimedOut(reason) => Stop::Unknown(format!("gave up: {reason}")),
        CallError::Rejected(error) => Stop::Failed(error.to_string()),
    }
}
