//! Tests of the client with scripted store responses.

use std::sync::Arc;

use base::Ts;
use bytes::Bytes;
use proto::metapb::{Peer, RegionEpoch};
use txn::command::{AssertionLevel, Prewritten, TxnStatus, Wait};
use txn::lock::{Lock, LockKind, Locked};
use txn::mvcc::Isolation;
use txn::{Command, Error, Key, Output};

use super::*;
use crate::message::{TxnAction, TxnReply, TxnResponse, TxnResult};
use crate::txn_client::gc::Pins;
use crate::txn_client::script::Plan;

fn region(id: u64, start: &'static str, end: &'static str) -> Region {
    Region {
        id,
        start_key: start.into(),
        end_key: end.into(),
        region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peers: vec![Peer {
            id,
            store_id: id,
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn mode() -> Mode {
    Mode {
        pessimistic: false,
        async_commit: false,
        one_phase: false,
        primary_first: true,
        ttl_ms: 1000,
        heartbeat: false,
        linearizable: false,
        commit_within_ms: 0,
        allow_conflict: false,
        wait: Wait::No,
        pause: Duration::ZERO,
        pass_locks: false,
        pipelined: false,
        shared_locks: false,
        lock_only_if_exists: false,
        retries_statement: false,
        loses_lock: false,
        needs_commit_ts: false,
        assertion_level: AssertionLevel::Off,
        key_prefix: b"",
        value_padding: 0,
    }
}

fn script(reads: &[&str], plan: Plan) -> Script {
    Script {
        reads: reads.iter().map(|key| (*key).into()).collect(),
        plan,
        lock_reads: true,
        latest: false,
        isolation: Isolation::Snapshot,
    }
}

/// A client with a fake cluster: two regions split at `m`, and a timestamp counter.
struct Bench {
    client: TxnClient,
    ended: Option<Ended>,
    ts: u64,
    /// Requests that await a response.
    open: Vec<(u64, TxnAction)>,
    now: MonoTime,
}

impl Bench {
    fn new() -> Bench {
        let timeouts = Timeouts {
            attempt: Duration::from_secs(1),
            operation: Duration::from_secs(3),
            sticky: true,
        };
        let cached_regions = [region(1, "", "m"), region(2, "m", "")];
        Bench {
            client: TxnClient::new(Rng::stream(1, "client"), timeouts, &cached_regions, Pins::default()),
            ended: None,
            ts: 100,
            open: Vec::new(),
            now: MonoTime(0),
        }
    }

    fn begin(&mut self, mode: Mode, script: Script, crashes_after: Option<u64>) {
        let mut out = Out::default();
        self.client.begin(self.now, mode, script, crashes_after, &mut out);
        self.take(out);
    }

    /// Handles the client's output. Answers timestamp requests immediately, and queues the other requests.
    fn take(&mut self, mut out: Out) {
        assert_eq!(out.violation, None);
        self.ended = out.ended.take().or(self.ended.take());
        for (_, message) in out.send {
            match message {
                Message::TxnRequest(request) => self.open.push((request.id, request.action)),
                Message::AskTimestamp { id } => {
                    self.ts += 10;
                    let ts = Ts(self.ts);
                    self.message(Message::Timestamp { id, ts });
                }
                other => panic!("{} is not expected", other.name()),
            }
        }
    }

    fn message(&mut self, message: Message) {
        let mut out = Out::default();
        self.client.on_message(self.now, message, &mut out);
        self.take(out);
    }

    /// Returns the only pending request.
    fn asked(&self) -> &TxnAction {
        assert_eq!(self.open.len(), 1, "{:?}", self.open);
        &self.open[0].1
    }

    fn answer(&mut self, result: TxnResult) {
        let (id, _) = self.open.remove(0);
        self.message(Message::TxnResponse(TxnResponse { id, result }));
    }

    fn answer_output(&mut self, output: Output) {
        self.answer(Ok(TxnReply::Output(output)));
    }

    /// Responds to the oldest request as if there were no conflicts.
    fn respond_ok(&mut self) {
        match &self.open[0].1 {
            TxnAction::Get { .. } => self.answer(Ok(TxnReply::Value(None))),
            TxnAction::Command(Command::Prewrite(_)) => self.answer_output(Output::Prewritten(Prewritten::default())),
            TxnAction::Command(Command::Commit(commit)) => {
                let commit_ts = commit.commit_ts;
                self.answer_output(Output::Committed { commit_ts });
            }
            TxnAction::Command(Command::Rollback { .. } | Command::ResolveLock(_)) => self.answer_output(Output::Done),
            other => panic!("no usual answer to {other:?}"),
        }
    }
}

fn key(key: &str) -> Key {
    Key::from_user(key.as_bytes())
}

fn commit(action: &TxnAction) -> (Vec<Key>, Ts) {
    match action {
        TxnAction::Command(Command::Commit(commit)) => (commit.keys.clone(), commit.commit_ts),
        other => panic!("expected a commit, got {other:?}"),
    }
}

fn primary(action: &TxnAction) -> Bytes {
    match action {
        TxnAction::Command(Command::Prewrite(prewrite)) => prewrite.primary.clone(),
        other => panic!("expected a prewrite, got {other:?}"),
    }
}

#[test]
fn two_phase_commit_is_decided_by_the_primary() {
    let mut bench = Bench::new();
    let plan = Plan::Transfer { amount: 1, tag: 1 };
    bench.begin(mode(), script(&["am0", "zm0"], plan), None);
    assert_eq!(bench.open.len(), 2, "reads of both regions at once");
    (0..2).for_each(|_| bench.respond_ok());
    let primary = primary(bench.asked());
    bench.respond_ok();
    bench.respond_ok();
    assert!(bench.ended.is_none());
    let (keys, commit_ts) = commit(bench.asked());
    assert_eq!(keys, [Key::from_user(&primary)], "the primary alone");
    bench.respond_ok();
    let ended = bench.ended.take().expect("committed with its primary");
    assert_eq!((ended.kind, ended.txn.commit_ts), (Kind::Ok, Some(commit_ts.0)));
    assert_eq!(ended.txn.writes.len(), 2);
    assert_ne!(commit(bench.asked()).0, keys, "the secondary follows");
    assert!(!bench.client.is_idle());
    bench.respond_ok();
    assert!(bench.client.is_idle());
}

#[test]
fn async_commit_completes_with_the_last_prewrite() {
    let mut bench = Bench::new();
    let mode = Mode {
        async_commit: true,
        ..mode()
    };
    bench.begin(mode, script(&["am0", "zm0"], Plan::Transfer { amount: 1, tag: 1 }), None);
    (0..2).for_each(|_| bench.respond_ok());
    for min_commit_ts in [Ts(500), Ts(700)] {
        let prewritten = Prewritten {
            min_commit_ts,
            ..Prewritten::default()
        };
        bench.answer_output(Output::Prewritten(prewritten));
    }
    let ended = bench.ended.take().expect("committed with the last prewrite");
    assert_eq!((ended.kind, ended.txn.commit_ts), (Kind::Ok, Some(700)));
    assert_eq!(bench.open.len(), 2, "both keys are committed in the background");
}

#[test]
fn a_conflict_fails_and_is_cleaned_up() {
    let mut bench = Bench::new();
    bench.begin(mode(), script(&["an0"], Plan::Increment { tag: 1 }), None);
    bench.respond_ok();
    let conflict = Error::PessimisticLockNotFound {
        start_ts: Ts(1),
        key: key("an0"),
    };
    bench.answer(Err(Arc::new(conflict)));
    assert_eq!(bench.ended.take().map(|ended| ended.kind), Some(Kind::Fail));
    assert!(matches!(bench.asked(), TxnAction::Command(Command::Rollback { keys, .. }) if keys[..] == [key("an0")]));
}

#[test]
fn a_reader_resolves_the_lock_it_meets() {
    let mut bench = Bench::new();
    bench.begin(mode(), script(&["an0"], Plan::Read), None);
    let lock = Lock::new(LockKind::Put, "zn0".into(), Ts(50), 0);
    let locked = Locked::new(key("an0"), lock);
    bench.answer(Err(Arc::new(Error::Locked(Box::new(locked)))));
    assert!(matches!(bench.asked(), TxnAction::Command(Command::CheckTxnStatus(check)) if check.primary == key("zn0")));
    bench.answer_output(Output::Status(TxnStatus::Committed { commit_ts: Ts(60) }));
    let resolves = |action: &TxnAction| matches!(action, TxnAction::Command(Command::ResolveLock(_)));
    assert!(resolves(bench.asked()));
    bench.respond_ok();
    bench.answer(Ok(TxnReply::Value(Some("7 #1".into()))));
    let ended = bench.ended.take().expect("read");
    assert_eq!(ended.txn.reads[0].value.as_deref(), Some("7 #1"));
    assert_eq!(ended.txn.reads[0].ts, ended.txn.start_ts);
}

#[test]
fn a_crash_is_a_failure_until_the_commit_is_sent() {
    let outcome = |crashes_after| {
        let mut bench = Bench::new();
        bench.begin(mode(), script(&["an0"], Plan::Increment { tag: 1 }), Some(crashes_after));
        while bench.ended.is_none() {
            bench.respond_ok();
        }
        let ended = bench.ended.take().expect("just seen");
        assert!(bench.client.is_idle() || !ended.crashed);
        (ended.kind, ended.crashed)
    };
    // Steps: begin, timestamp, read, prewrite, timestamp, commit.
    assert_eq!(outcome(1), (Kind::Fail, true));
    assert_eq!(outcome(3), (Kind::Fail, true));
    assert_eq!(outcome(5), (Kind::Info, true));
    assert_eq!(outcome(6), (Kind::Ok, false));
}
