//! Schedules the transactions and crashes of transactional clients, and records them in the history.

mod audit;
mod replay;

use std::collections::VecDeque;
use std::time::Duration;

use history::{Kind, Op, Txn};
use txn::Output;
use txn::command::{AssertionLevel, Wait};
use txn::error::ConflictReason;

use self::audit::LockAudit;
use super::clients::PROGRESS_THINK_MAX;
use super::{Event, Failure, World};
use crate::client::Timeouts;
use crate::message::{Message, TxnReply};
use crate::network::Node;
use crate::options::TxnOptions;
use crate::rng::Rng;
use crate::txn_client::client::{Ended, Out, TxnClient};
use crate::txn_client::script::{Mode, Plan, Script};
use crate::workload::LETTERS;

/// The share of transactions before which a client's region cache is reset to the state before the initial split.
const STALE_CACHE_SHARE: f64 = 0.02;
/// The maximum number of steps before a scheduled client crash. Most transactions take fewer.
const STEPS_MAX: u64 = 25;

pub(super) struct TxnSlot {
    client: TxnClient,
    rng: Rng,
    process: u64,
    think: Duration,
    goal: Goal,
    /// The current script, so that [`Goal::Read`] can retry it after a failure.
    current: Option<Script>,
    /// A bit for each key letter on which a transaction has succeeded since the last [`World::expect_progress`].
    progress: u32,
    audit: LockAudit,
}

enum Goal {
    /// Run generated transactions.
    Work,
    Stop,
    /// Run these scripts, and retry each until it succeeds.
    Read(VecDeque<Script>),
}

impl World {
    pub(super) fn add_txn_clients(&mut self) {
        for id in 0..self.options.clients {
            let mut rng = Rng::stream(self.seed, &format!("client{id}"));
            let attempt = Duration::from_millis(*rng.pick(&[200, 500, 1000, 3000]));
            let timeouts = Timeouts {
                attempt,
                operation: attempt + Duration::from_secs(4),
                sticky: rng.chance(self.options.sticky_clients),
            };
            let draws = Rng::stream(self.seed, &format!("client{id} draws"));
            let client = TxnClient::new(draws, timeouts, std::slice::from_ref(&self.unsplit_region), self.pins.clone());
            let slot = TxnSlot {
                client,
                think: self.options.think.mul_f64(0.2 + 2.0 * rng.unit()),
                rng,
                process: self.new_process(),
                goal: Goal::Work,
                current: None,
                progress: 0,
                audit: LockAudit::default(),
            };
            self.txn_clients.push(slot);
            self.queue.push(self.queue.now(), Event::ClientNext { client: id });
        }
        self.schedule_collection();
    }

    fn schedule_collection(&mut self) {
        if let Some(every) = self.options.txn.gc_interval {
            let after = self.rng_faults.exponential(every);
            self.queue.push(self.queue.now() + after, Event::Collect);
        }
    }

    /// Makes a random client start a GC round, unless it has stopped working.
    pub(super) fn collect(&mut self) -> Result<(), Failure> {
        self.schedule_collection();
        let id = self.rng_faults.below(self.txn_clients.len());
        let slot = &mut self.txn_clients[id];
        if !matches!(slot.goal, Goal::Work) {
            return Ok(());
        }
        let (now, mut out) = (self.queue.now(), Out::default());
        slot.client.collect(now, self.stores.keys().copied().collect(), &mut out);
        self.apply_txn_client_effects(id as u64, out)
    }

    pub(super) fn begin_transaction(&mut self, id: u64) -> Result<(), Failure> {
        let slot = &mut self.txn_clients[id as usize];
        if slot.client.is_running() {
            return Ok(());
        }
        let script = match &mut slot.goal {
            Goal::Stop => return Ok(()),
            Goal::Work => {
                let flashback = (id == 0 && self.chaos).then(|| self.txn_generator.maybe_flashback(&mut slot.rng));
                flashback.flatten().unwrap_or_else(|| self.txn_generator.next(&mut slot.rng))
            }
            Goal::Read(left) => match left.front() {
                None => return Ok(()),
                Some(script) => script.clone(),
            },
        };
        let works = matches!(slot.goal, Goal::Work);
        if works && slot.rng.chance(STALE_CACHE_SHARE) {
            slot.client.set_cached_regions(std::slice::from_ref(&self.unsplit_region));
            self.counts.add("request_with_stale_route");
        }
        let mode = draw_mode(&self.options.txn, &script, &mut slot.rng);
        let will_crash =
            self.chaos && works && slot.rng.chance(self.options.txn.client_crashes) && script.plan != Plan::Flashback;
        let crashes_after = will_crash.then(|| slot.rng.between(0, STEPS_MAX));
        slot.current = Some(script.clone());
        let process = slot.process;
        let op = Op::Txn(script.invocation());
        self.record(process, Kind::Invoke, op, String::new(), String::new());
        self.trace
            .print_line(self.queue.now(), format_args!("client{id} begins {script:?} {mode:?}"));
        let (now, mut out) = (self.queue.now(), Out::default());
        let client = &mut self.txn_clients[id as usize].client;
        client.begin(now, mode, script, crashes_after, &mut out);
        self.apply_txn_client_effects(id, out)
    }

    pub(super) fn wake_txn_client(&mut self, id: u64, number: u64) -> Result<(), Failure> {
        let (now, mut out) = (self.queue.now(), Out::default());
        self.txn_clients[id as usize].client.on_wake(now, number, &mut out);
        self.apply_txn_client_effects(id, out)
    }

    pub(super) fn txn_client_message(&mut self, id: u64, message: Message) -> Result<(), Failure> {
        if let Message::TxnResponse(response) = &message {
            self.audit_response(id, response)?;
            match &response.result {
                Err(error) => self.counts.add(error_counter(error)),
                Ok(TxnReply::Flushed(_)) => self.counts.add("flush_read_back"),
                Ok(TxnReply::Output(Output::PessimisticLocked(results)))
                    if results.iter().any(|result| result.conflict_ts.is_some()) =>
                {
                    self.counts.add("fair_lock_over_conflict");
                }
                Ok(_) => {}
            }
        }
        let (now, mut out) = (self.queue.now(), Out::default());
        self.txn_clients[id as usize].client.on_message(now, message, &mut out);
        self.apply_txn_client_effects(id, out)
    }

    fn apply_txn_client_effects(&mut self, id: u64, out: Out) -> Result<(), Failure> {
        if let Some(what) = out.violation {
            return Err(Failure::Guarantee { client: id, what });
        }
        for (to, message) in out.send {
            match (to, message) {
                (Node::Store(store), Message::TxnRequest(request)) => self.send_txn_request(id, store, request),
                (to, message) => self.send(Node::Client(id), to, message),
            }
        }
        for (after, number) in out.wake {
            self.queue
                .push(self.queue.now() + after, Event::ClientWake { client: id, number });
        }
        if let Some(ended) = out.ended {
            self.end_transaction(id, ended);
        }
        Ok(())
    }

    fn end_transaction(&mut self, id: u64, ended: Ended) {
        let Ended {
            kind,
            txn,
            reason,
            crashed,
        } = ended;
        self.counts.add(match kind {
            Kind::Ok => "operation_ok",
            Kind::Fail => "operation_failed",
            _ => "operation_unknown",
        });
        self.counts.add_many("client_crashed", u64::from(crashed));
        self.trace
            .note(self.queue.now(), format_args!("client{id} ends {kind:?} {txn:?} {reason}"));
        let letters = letters(&txn);
        let process = self.txn_clients[id as usize].process;
        self.record(process, kind, Op::Txn(txn), String::new(), reason);
        if kind == Kind::Info || crashed {
            self.txn_clients[id as usize].process = self.new_process();
        }
        let slot = &mut self.txn_clients[id as usize];
        if kind == Kind::Ok {
            slot.progress |= letters;
            if let Goal::Read(left) = &mut slot.goal
                && left.front() == slot.current.as_ref()
            {
                left.pop_front();
            }
        }
        let after = match slot.goal {
            Goal::Work => slot.rng.exponential(slot.think),
            // Delay the retry, because a failed read is usually blocked by another transaction's lock.
            Goal::Stop | Goal::Read(_) => Duration::from_millis(10),
        };
        self.queue.push(self.queue.now() + after, Event::ClientNext { client: id });
    }

    pub(super) fn forget_txn_progress(&mut self) {
        for slot in &mut self.txn_clients {
            (slot.progress, slot.think) = (0, slot.think.min(PROGRESS_THINK_MAX));
        }
    }

    /// Lists the clients that have completed no transaction since the reset, and the key letters that no client reached.
    pub(super) fn without_txn_progress(&self) -> Vec<String> {
        let idle = self.txn_clients.iter().enumerate().filter(|(_, slot)| slot.progress == 0);
        let mut missing: Vec<String> = idle.map(|(id, _)| format!("client{id}")).collect();
        let reached = self.txn_clients.iter().fold(0, |all, slot| all | slot.progress);
        let letters = LETTERS.iter().enumerate().filter(|(at, _)| reached & (1 << at) == 0);
        missing.extend(letters.map(|(_, letter)| format!("keys {letter}")));
        missing
    }

    pub(super) fn set_txn_goals(&mut self, work: bool) {
        for id in 0..self.txn_clients.len() {
            self.txn_clients[id].goal = if work { Goal::Work } else { Goal::Stop };
            self.queue.push(self.queue.now(), Event::ClientNext { client: id as u64 });
        }
    }

    pub(super) fn read_all_in_transactions(&mut self) {
        let scripts = self.txn_generator.final_reads();
        for id in 0..self.txn_clients.len() {
            let share = scripts.iter().skip(id).step_by(self.txn_clients.len());
            self.txn_clients[id].goal = Goal::Read(share.cloned().collect());
            self.queue.push(self.queue.now(), Event::ClientNext { client: id as u64 });
        }
    }

    pub(super) fn txn_clients_are_done(&self) -> bool {
        self.txn_clients.iter().all(|slot| {
            slot.client.is_idle()
                && match &slot.goal {
                    Goal::Work => false,
                    Goal::Stop => true,
                    Goal::Read(left) => left.is_empty(),
                }
        })
    }
}

/// Returns a bit mask of the key letters that a transaction accessed.
fn letters(txn: &Txn) -> u32 {
    let reads = txn.reads.iter().map(|read| &read.key);
    let keys = reads.chain(txn.writes.iter().map(|write| &write.key));
    let bit = |key: &String| {
        LETTERS
            .iter()
            .position(|&letter| key.starts_with(letter))
            .map_or(0, |at| 1 << at)
    };
    keys.fold(0, |all, key| all | bit(key))
}

fn draw_mode(options: &TxnOptions, script: &Script, rng: &mut Rng) -> Mode {
    // A script that reads without locks must be optimistic. A pessimistic lock on the written key would hide changes made since
    // the read.
    let reads_first = matches!(script.plan, Plan::Claim { .. }) && !script.lock_reads;
    let wait = match rng.below(3) {
        0 => Wait::No,
        1 => Wait::Default,
        _ => Wait::Millis(rng.between(10, 1_000)),
    };
    let pauses = rng.chance(0.5);
    let pessimistic = rng.chance(options.pessimistic) && !reads_first && script.plan != Plan::Read;
    let pipelined = rng.chance(options.pipelined) && !pessimistic;
    Mode {
        pessimistic,
        pipelined,
        async_commit: rng.chance(options.async_commit) && !pipelined,
        one_phase: rng.chance(options.one_phase) && !pipelined,
        primary_first: rng.chance(0.3),
        ttl_ms: options.ttl.as_millis() as u64,
        heartbeat: rng.chance(options.heartbeats),
        linearizable: rng.chance(options.linearizable),
        commit_within_ms: *rng.pick(&[0, 0, 0, 1, 100, 2_000]),
        allow_conflict: rng.chance(0.5),
        wait,
        pause: if pauses { options.pause } else { Duration::ZERO },
        pass_locks: rng.chance(0.5),
        shared_locks: rng.chance(options.shared_locks),
        lock_only_if_exists: rng.chance(0.5),
        retries_statement: rng.chance(0.05),
        loses_lock: pessimistic && rng.chance(0.05),
        needs_commit_ts: rng.chance(0.3),
        assertion_level: *rng.pick(&[AssertionLevel::Off, AssertionLevel::Fast, AssertionLevel::Strict]),
        key_prefix: options.key_prefix,
        value_padding: *rng.pick(&[0, options.value_padding]),
    }
}

/// Returns the counter name for a transaction error.
fn error_counter(error: &txn::Error) -> &'static str {
    use txn::Error;
    match error {
        Error::Locked(locked) if locked.lock.is_shared => "met_shared_lock",
        Error::Locked(_) => "met_lock",
        Error::AlreadyExists { .. } => "key_already_exists",
        Error::WriteConflict {
            reason: ConflictReason::RcCheckTs,
            ..
        } => "read_committed_conflict",
        Error::WriteConflict { .. } => "write_conflict",
        Error::Deadlock { .. } => "deadlock",
        Error::CommitTsExpired { .. } => "commit_ts_expired",
        Error::TxnNotFound { .. } => "txn_not_found",
        Error::TxnLockNotFound { .. } => "txn_lock_not_found",
        Error::PessimisticLockNotFound { .. } => "pessimistic_lock_not_found",
        Error::PessimisticLockRolledBack { .. } => "pessimistic_lock_rolled_back",
        Error::Committed { .. } => "rollback_of_committed",
        Error::Region { source, .. } => super::clients::error_counter(source),
        _ => "rejected_transaction_otherwise",
    }
}
