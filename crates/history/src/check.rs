//! Consistency checkers. They use only what clients recorded, and know nothing of the system or the simulator.

pub mod append;
pub mod bank;
pub mod counter;
pub mod fork;
pub mod lists;
pub mod register;
pub mod skew;
pub mod snapshot;
pub mod timestamp;

use std::collections::BTreeMap;

use crate::{Op, Operation, Outcome, Txn};

/// An anomaly in a history.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("key {key} is not linearizable: no order of its {operations} operations explains the reads")]
    NotLinearizable { key: String, operations: usize },
    /// The linearizability search timed out. This counts as a failure, because it proved nothing.
    #[error("key {key}: the linearizability check of {operations} operations timed out")]
    Timeout { key: String, operations: usize },
    #[error("key {key}: read {value}, which was never written")]
    NeverWritten { key: String, value: String },
    #[error("list {key}: acknowledged element {element} is missing from a later read")]
    Lost { key: String, element: String },
    #[error("list {key}: element {element} appears twice")]
    Duplicate { key: String, element: String },
    #[error("list {key}: {first} was appended before {second}, but appears after it")]
    OutOfOrder { key: String, first: String, second: String },
    #[error("list {key}: two reads disagree about its order at position {position}")]
    Diverged { key: String, position: usize },
    #[error("list {key}: a read of {later} elements began after one of {earlier} had ended")]
    NonMonotonicRead { key: String, earlier: usize, later: usize },
    #[error("timestamp {later} was requested after {earlier} had been returned")]
    TimestampOrder { earlier: u64, later: u64 },
    #[error("key {key}: read {value} at {ts}, written by a transaction that failed")]
    AbortedRead { key: String, value: String, ts: u64 },
    #[error("key {key}: read {value} at {ts}, but {expected} was committed by then, at {commit_ts}")]
    StaleRead {
        key: String,
        value: String,
        ts: u64,
        expected: String,
        commit_ts: u64,
    },
    #[error("key {key}: read {value} at {ts}, which was not committed until {commit_ts}")]
    FutureRead {
        key: String,
        value: String,
        ts: u64,
        commit_ts: u64,
    },
    #[error("key {key}: written at {commit_ts} by a transaction that had read it at {ts}, though another wrote it at {between}")]
    LostUpdate {
        key: String,
        ts: u64,
        commit_ts: u64,
        between: u64,
    },
    #[error("key {key}: two transactions committed at {commit_ts}")]
    DuplicateCommitTs { key: String, commit_ts: u64 },
    #[error("transaction {start_ts} began after the commit at {commit_ts} was acknowledged")]
    StaleStartTs { start_ts: u64, commit_ts: u64 },
    #[error("transaction {start_ts} committed at {commit_ts}, not after its start")]
    CommitTsTooLow { start_ts: u64, commit_ts: u64 },
    #[error("bank: the snapshot at {ts:?} holds {total}, expected {expected}")]
    Total { ts: Option<u64>, total: i64, expected: i64 },
    #[error("bank: account {key} holds {value}, which is negative or not a number")]
    Balance { key: String, value: String },
    #[error("counter {key}: two increments wrote {count}")]
    DuplicateCount { key: String, count: i64 },
    #[error("counter {key}: {count} after {earlier} had been acknowledged")]
    CountTooLow { key: String, count: i64, earlier: i64 },
    #[error("counter {key}: {count}, but at most {started} increments had started")]
    CountTooHigh { key: String, count: i64, started: i64 },
    #[error("long fork of group {group}: one reader saw {first:?}, another {second:?}")]
    LongFork {
        group: String,
        first: Vec<String>,
        second: Vec<String>,
    },
    #[error("write skew in group {group}, though reads were locked: taken {taken:?}")]
    WriteSkew { group: String, taken: Vec<String> },
    #[error("isolation: {kind}: {reason}")]
    Isolation { kind: String, reason: String },
}

/// Groups operations by key, and keeps their order within each key.
fn by_key(operations: &[Operation]) -> BTreeMap<&str, Vec<&Operation>> {
    let mut keys: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in operations {
        keys.entry(operation.op.key()).or_default().push(operation);
    }
    keys
}

/// Returns the second letter of a key, which identifies its workload.
pub fn kind_of(key: &str) -> u8 {
    key.as_bytes().get(1).copied().unwrap_or_default()
}

/// Parses the number at the start of a value.
pub fn number(value: &str) -> Option<i64> {
    value.split(' ').next()?.parse().ok()
}

/// Returns the name of a key's group: the key without its first letter, which distinguishes the members.
fn group_of(key: &str) -> &str {
    key.get(1..).unwrap_or_default()
}

/// Yields the transactions that touch keys of this kind, each with its operation.
fn txns(operations: &[Operation], kind: u8) -> impl Iterator<Item = (&Operation, &Txn)> {
    let of_kind = move |txn: &Txn| {
        let reads = txn.reads.iter().map(|read| &read.key);
        let mut keys = reads.chain(txn.writes.iter().map(|write| &write.key));
        keys.any(|key| kind_of(key) == kind)
    };
    operations.iter().filter_map(move |operation| match &operation.op {
        Op::Txn(txn) if of_kind(txn) => Some((operation, txn)),
        _ => None,
    })
}

fn is_ok(operation: &Operation) -> bool {
    operation.outcome == Outcome::Ok
}

#[cfg(test)]
mod testing {
    use super::*;
    use crate::{Read, Write};

    /// Builds a transaction from reads `(key, value, ts)` and writes `(key, value)`. An empty value means an absent key.
    pub fn txn(r: &[(&str, &str, u64)], w: &[(&str, &str)], start_ts: u64, commit_ts: u64) -> Txn {
        let value = |value: &str| (!value.is_empty()).then(|| value.to_owned());
        let read = |&(key, found, ts): &(&str, &str, u64)| Read {
            key: key.into(),
            value: value(found),
            ts: Some(ts),
        };
        let write = |&(key, new): &(&str, &str)| Write {
            key: key.into(),
            value: value(new),
        };
        Txn {
            reads: r.iter().map(read).collect(),
            writes: w.iter().map(write).collect(),
            start_ts: Some(start_ts),
            commit_ts: (commit_ts != 0).then_some(commit_ts),
            is_flashback: false,
        }
    }

    pub fn operation(txn: Txn, called: u64, returned: u64, outcome: Outcome) -> Operation {
        Operation {
            process: called,
            op: Op::Txn(txn),
            called,
            returned: if outcome == Outcome::Unknown { u64::MAX } else { returned },
            outcome,
        }
    }

    /// Returns a history in which the transactions succeed one after another.
    pub fn sequential(txns: Vec<Txn>) -> Vec<Operation> {
        let turn = |(at, txn)| operation(txn, 10 * at as u64, 10 * at as u64 + 5, Outcome::Ok);
        txns.into_iter().enumerate().map(turn).collect()
    }

    /// Returns a history in which the transactions all overlap and succeed.
    pub fn concurrent(txns: Vec<Txn>) -> Vec<Operation> {
        let overlap = |(at, txn)| operation(txn, at as u64, 1000 + at as u64, Outcome::Ok);
        txns.into_iter().enumerate().map(overlap).collect()
    }
}
