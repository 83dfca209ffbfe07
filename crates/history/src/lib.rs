//! Histories of client operations, as JSON lines. An operation has one record for its invocation and one for its outcome.
//!
//! The simulator writes its own records, and tests of real processes use a [`Recorder`]. [`check`] verifies both. A history
//! must follow these rules:
//!
//! - A process runs one operation at a time.
//! - A timeout or a lost connection is [`Kind::Info`], never [`Kind::Fail`]. The write may have happened, or may happen
//!   later.
//! - After an unknown outcome, the client continues under a new process number.
//! - Every written value is unique, so that a read identifies the write that it saw.

pub mod check;
mod recorder;
pub mod timeline;

use std::collections::BTreeMap;
use std::io::BufRead;

use serde::{Deserialize, Serialize};

pub use recorder::{Call, CheckFailure, Recorder};

/// The arguments of an operation. In a record of kind `ok`, it also has the result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "f", rename_all = "kebab-case")]
pub enum Op {
    Put {
        key: String,
        value: String,
    },
    Delete {
        key: String,
    },
    /// `value` is the result, and is absent at invocation.
    Get {
        key: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        value: Option<String>,
    },
    /// Atomically adds `element` to the end of the list `key`.
    Append {
        key: String,
        element: String,
    },
    /// Requests a timestamp. `ts` is the result.
    Timestamp {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ts: Option<u64>,
    },
    /// Reads the list `key`. `elements` is empty at invocation.
    List {
        key: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        elements: Vec<String>,
    },
    /// A transaction over several keys.
    Txn(Txn),
}

/// The reads, writes and timestamps of a transaction. The invocation has only the keys to read. The record of any outcome has the
/// writes, unless the transaction ended before it computed them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    pub reads: Vec<Read>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub writes: Vec<Write>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_ts: Option<u64>,
    /// Present if the transaction wrote something and is known to have committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit_ts: Option<u64>,
    /// A flashback writes earlier values again, which only the checkers `snapshot` and `bank` support.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_flashback: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Read {
    pub key: String,
    /// Absent if the key did not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The timestamp of the read: that of the snapshot, or a later one for a locking read. It is absent before the read, and for
    /// a read of the latest version, whose timestamp is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ts: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    pub key: String,
    /// Unique within the history. `None` deletes the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

impl Txn {
    /// Returns the transaction's read of `key`, if it has one.
    pub fn read(&self, key: &str) -> Option<&Read> {
        self.reads.iter().find(|read| read.key == key)
    }
}

impl Op {
    /// Returns the key, or the empty string if the operation has no single key.
    pub fn key(&self) -> &str {
        match self {
            Op::Timestamp { .. } | Op::Txn(_) => "",
            Op::Put { key, .. } | Op::Delete { key } | Op::Get { key, .. } | Op::Append { key, .. } | Op::List { key, .. } => key,
        }
    }

    /// Returns true for a put, a delete or an append.
    pub fn is_write(&self) -> bool {
        matches!(self, Op::Put { .. } | Op::Delete { .. } | Op::Append { .. })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Invoke,
    /// The operation took effect, and the record has its result.
    Ok,
    /// The operation did not take effect and never will.
    Fail,
    /// The outcome is unknown.
    Info,
}

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub process: u64,
    pub kind: Kind,
    /// A monotonic time, which orders the records of all processes that share the clock.
    pub time_ns: u64,
    /// The node that received the request or responded. It is only for debugging.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
    #[serde(flatten)]
    pub op: Op,
    /// The reason for a failure or an unknown outcome.
    #[serde(rename = "why", default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Ok,
    Unknown,
    Failed,
}

/// An operation with its outcome. `called` and `returned` are positions in the history, which is sorted by time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    pub process: u64,
    pub op: Op,
    pub called: u64,
    /// [`u64::MAX`] if the outcome is unknown, because the operation may still take effect.
    pub returned: u64,
    pub outcome: Outcome,
}

/// A history cannot be read, or breaks the rules for recording.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("read line {line} of the history")]
    Read { line: usize, source: std::io::Error },
    #[error("line {line} of the history is not a record")]
    Parse { line: usize, source: serde_json::Error },
    #[error("process {process} begins an operation at record {record} while another is open")]
    Overlap { process: u64, record: usize },
    #[error("process {process} has an outcome without an invocation at record {record}")]
    NotInvoked { process: u64, record: usize },
    #[error("process {process} continues at record {record} after an unknown outcome")]
    Resumed { process: u64, record: usize },
    #[error("value {value} is written twice")]
    ValueReused { value: String },
}

/// A list of records.
#[derive(Clone, Debug, Default)]
pub struct History {
    records: Vec<Record>,
}

impl History {
    pub fn new() -> History {
        History::default()
    }

    pub fn push(&mut self, record: Record) {
        self.records.push(record);
    }

    pub fn records(&self) -> &[Record] {
        &self.records
    }

    /// Writes the records as JSON lines.
    pub fn write_to(&self, out: &mut dyn std::io::Write) -> std::io::Result<()> {
        for record in &self.records {
            serde_json::to_writer(&mut *out, record)?;
            out.write_all(b"\n")?;
        }
        Ok(())
    }

    /// Reads the format of [`write_to`](History::write_to).
    pub fn read_from(input: impl BufRead) -> Result<History, Error> {
        let mut history = History::new();
        for (number, line) in input.lines().enumerate() {
            let line = line.map_err(|source| Error::Read {
                line: number + 1,
                source,
            })?;
            let record = serde_json::from_str(&line).map_err(|source| Error::Parse {
                line: number + 1,
                source,
            })?;
            history.push(record);
        }
        Ok(history)
    }

    /// Pairs invocations with outcomes, in the order of invocation, and checks the rules for recording. Omits failed operations,
    /// because they had no effect.
    pub fn operations(&self) -> Result<Vec<Operation>, Error> {
        let mut operations = self.all_operations()?;
        operations.retain(|operation| operation.outcome != Outcome::Failed);
        Ok(operations)
    }

    /// Like [`operations`](History::operations), but includes the failed operations.
    pub fn all_operations(&self) -> Result<Vec<Operation>, Error> {
        let mut order: Vec<(usize, &Record)> = self.records.iter().enumerate().collect();
        order.sort_by_key(|(_, record)| record.time_ns);
        let mut pairing = Pairing::default();
        for (position, (record_number, record)) in order.into_iter().enumerate() {
            pairing.add(position as u64, record_number, record)?;
        }
        check_values_unique(&pairing.operations)?;
        Ok(pairing.operations)
    }
}

#[derive(Default)]
struct Pairing {
    operations: Vec<Operation>,
    /// The index of each process's open operation, or `None` after an unknown outcome.
    open: BTreeMap<u64, Option<usize>>,
}

impl Pairing {
    fn add(&mut self, position: u64, number: usize, record: &Record) -> Result<(), Error> {
        let process = record.process;
        let open = self.open.get(&process).copied();
        if open == Some(None) {
            return Err(Error::Resumed { process, record: number });
        }
        if record.kind == Kind::Invoke {
            if open.is_some() {
                return Err(Error::Overlap { process, record: number });
            }
            self.open.insert(process, Some(self.operations.len()));
            let op = record.op.clone();
            self.operations.push(Operation {
                process,
                op,
                called: position,
                returned: u64::MAX,
                outcome: Outcome::Unknown,
            });
            return Ok(());
        }
        let Some(Some(index)) = open else {
            return Err(Error::NotInvoked { process, record: number });
        };
        let operation = &mut self.operations[index];
        match record.kind {
            Kind::Ok => {
                (operation.op, operation.returned, operation.outcome) = (record.op.clone(), position, Outcome::Ok);
                self.open.remove(&process);
            }
            Kind::Fail => {
                (operation.op, operation.returned, operation.outcome) = (record.op.clone(), position, Outcome::Failed);
                self.open.remove(&process);
            }
            Kind::Info => {
                // The invocation did not have the writes of a transaction yet.
                operation.op = record.op.clone();
                self.open.insert(process, None);
            }
            Kind::Invoke => unreachable!("handled above"),
        }
        Ok(())
    }
}

fn check_values_unique(operations: &[Operation]) -> Result<(), Error> {
    let mut seen = std::collections::BTreeSet::new();
    let written = |operation: &'_ Operation| -> Vec<String> {
        match &operation.op {
            Op::Put { value, .. } | Op::Append { element: value, .. } => vec![value.clone()],
            Op::Txn(txn) if !txn.is_flashback => txn.writes.iter().filter_map(|write| write.value.clone()).collect(),
            _ => Vec::new(),
        }
    };
    for value in operations.iter().flat_map(written) {
        if !seen.insert(value.clone()) {
            return Err(Error::ValueReused { value });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(value: &str) -> Op {
        Op::Put {
            key: "k".into(),
            value: value.into(),
        }
    }

    fn get(value: Option<&str>) -> Op {
        Op::Get {
            key: "k".into(),
            value: value.map(String::from),
        }
    }

    fn history(records: &[(u64, Kind, Op)]) -> History {
        let mut history = History::new();
        for (time, (process, kind, op)) in records.iter().cloned().enumerate() {
            let record = Record {
                process,
                kind,
                time_ns: time as u64,
                node: String::new(),
                op,
                reason: String::new(),
            };
            history.push(record);
        }
        history
    }

    #[test]
    fn lines_round_trip() {
        let before = history(&[
            (1, Kind::Invoke, put("a")),
            (2, Kind::Invoke, get(None)),
            (2, Kind::Ok, get(Some("a"))),
            (1, Kind::Info, put("a")),
            (
                3,
                Kind::Ok,
                Op::List {
                    key: "l".into(),
                    elements: vec!["x".into()],
                },
            ),
        ]);
        let mut lines = Vec::new();
        before.write_to(&mut lines).unwrap();
        assert!(lines.starts_with(br#"{"process":1,"kind":"invoke","time_ns":0,"f":"put","key":"k","value":"a"}"#));
        let after = History::read_from(lines.as_slice()).unwrap();
        assert_eq!(after.records(), before.records());
        assert!(matches!(
            History::read_from(b"{}".as_slice()),
            Err(Error::Parse { line: 1, .. })
        ));
    }

    #[test]
    fn operations_pair_outcomes_and_omit_failures() {
        let operations = history(&[
            (1, Kind::Invoke, put("a")),
            (2, Kind::Invoke, put("b")),
            (3, Kind::Invoke, get(None)),
            (2, Kind::Fail, put("b")),
            (3, Kind::Ok, get(Some("a"))),
            (1, Kind::Info, put("a")),
            (2, Kind::Invoke, put("c")),
        ])
        .operations()
        .unwrap();
        let outcomes: Vec<_> = operations
            .iter()
            .map(|o| (o.process, o.called, o.returned, o.outcome))
            .collect();
        let end = u64::MAX;
        assert_eq!(
            outcomes,
            [
                (1, 0, end, Outcome::Unknown),
                (3, 2, 4, Outcome::Ok),
                (2, 6, end, Outcome::Unknown)
            ]
        );
        assert_eq!(operations[1].op, get(Some("a")));
    }

    #[test]
    fn broken_rules_are_errors() {
        let of = |records: &[(u64, Kind, Op)]| history(records).operations();
        assert!(matches!(of(&[(1, Kind::Ok, put("a"))]), Err(Error::NotInvoked { .. })));
        assert!(matches!(
            of(&[(1, Kind::Invoke, put("a")), (1, Kind::Invoke, put("b"))]),
            Err(Error::Overlap { .. })
        ));
        let resumed = [
            (1, Kind::Invoke, put("a")),
            (1, Kind::Info, put("a")),
            (1, Kind::Invoke, put("b")),
        ];
        assert!(matches!(of(&resumed), Err(Error::Resumed { .. })));
        assert!(matches!(
            of(&[(1, Kind::Invoke, put("a")), (2, Kind::Invoke, put("a"))]),
            Err(Error::ValueReused { .. })
        ));
    }
}
