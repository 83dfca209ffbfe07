//! [`Script`] describes what a transaction does, and [`Mode`] selects the protocol variants that it uses.

use base::Ts;
use bytes::Bytes;
use history::check::bank::{BALANCE, balance};
use history::check::number;
use history::{Read, Txn, Write};
use txn::Key;
use txn::command::{AssertionLevel, Wait};
use txn::mvcc::Isolation;

/// The padding character of values. No script writes it.
const PADDING: char = '~';

/// A transaction that reads keys, and then writes values derived from them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    pub reads: Vec<String>,
    pub plan: Plan,
    /// Locks the read keys, so that they cannot change before the commit. A pessimistic transaction locks them as it reads, and
    /// an optimistic one in the prewrite.
    pub lock_reads: bool,
    /// Reads the latest version instead of a snapshot. Allowed only for a single key and without writes.
    pub latest: bool,
    /// Only a script that does not write may use read committed.
    pub isolation: Isolation,
}

/// What a script writes. Each `tag` makes the written values unique.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    Read,
    /// Returns all keys to their state of a moment ago. The stores compute the writes.
    Flashback,
    /// Transfers from the first key's account to the second's, if the balance is sufficient.
    Transfer {
        amount: i64,
        tag: u64,
    },
    /// Appends to lists. Each entry has the key's index in `reads` and the element.
    Append(Vec<(usize, u64)>),
    /// Adds one to the first key's counter.
    Increment {
        tag: u64,
    },
    /// Claims the first key if none of the read keys is claimed.
    Claim {
        tag: u64,
    },
    /// A blind write.
    Put {
        key: String,
        tag: u64,
    },
    /// Changes the first key's row and its secondary index, as SQL does. The row's value starts with the position of its entry in
    /// `index`. Index keys are never read or locked: the row's lock protects them.
    Row {
        change: RowChange,
        index: [String; 2],
        tag: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowChange {
    /// Does not read the row. The store checks that it does not exist.
    Insert,
    /// Moves an existing row's entry to the other index key.
    Update,
    Delete,
}

impl Script {
    /// Returns the history record of the invocation, which has only the keys to read.
    pub fn invocation(&self) -> Txn {
        let read = |key: &String| Read {
            key: key.clone(),
            ..Read::default()
        };
        Txn {
            reads: self.reads.iter().map(read).collect(),
            ..Txn::default()
        }
    }

    pub fn is_insert(&self) -> bool {
        matches!(self.plan, Plan::Row { change, .. } if change == RowChange::Insert)
    }

    /// Returns true if the script writes nothing unless its key exists.
    pub fn needs_existing_key(&self) -> bool {
        matches!(self.plan, Plan::Row { change, .. } if change != RowChange::Insert)
    }

    pub fn is_index(&self, key: &String) -> bool {
        matches!(&self.plan, Plan::Row { index, .. } if index.contains(key))
    }

    /// Returns true if the script never writes the key at this position of `reads`.
    pub fn only_reads(&self, at: usize) -> bool {
        match &self.plan {
            Plan::Append(appends) => appends.iter().all(|(written, _)| *written != at),
            Plan::Claim { .. } => at > 0,
            _ => false,
        }
    }

    /// Returns the writes that follow from these reads.
    pub fn writes(&self, reads: &[Read]) -> Vec<Write> {
        let found = |at: usize| reads[at].value.as_deref();
        let write = |at: usize, value: Option<String>| Write {
            key: reads[at].key.clone(),
            value,
        };
        let account = |at: usize, balance: i64, tag: u64| {
            // The initial balance is stored as a missing key, so that the workload includes deletes.
            write(at, (balance != BALANCE).then(|| format!("{balance} #{tag}.{at}")))
        };
        match &self.plan {
            Plan::Read | Plan::Flashback => Vec::new(),
            &Plan::Transfer { amount, tag } => match (balance(found(0)), balance(found(1))) {
                (Some(from), Some(to)) if from >= amount => {
                    vec![account(0, from - amount, tag), account(1, to + amount, tag)]
                }
                _ => Vec::new(),
            },
            Plan::Append(appends) => {
                let append = |&(at, element): &(usize, u64)| {
                    let before = found(at).map_or(String::new(), |list| format!("{list},"));
                    write(at, Some(format!("{before}{element}")))
                };
                appends.iter().map(append).collect()
            }
            Plan::Increment { tag } => {
                let count = found(0).and_then(number).unwrap_or(0) + 1;
                vec![write(0, Some(format!("{count} #{tag}")))]
            }
            Plan::Claim { tag } => {
                let free = reads.iter().all(|read| read.value.is_none());
                free.then(|| write(0, Some(format!("taken #{tag}")))).into_iter().collect()
            }
            Plan::Put { key, tag } => vec![Write {
                key: key.clone(),
                value: Some(format!("set #{tag}")),
            }],
            Plan::Row { change, index, tag } => {
                let old = found(0).and_then(number).map(|position| position as usize);
                let new = match (change, old) {
                    (RowChange::Insert, _) => Some(*tag as usize % 2),
                    (RowChange::Update | RowChange::Delete, None) => return Vec::new(),
                    (RowChange::Update, Some(old)) => Some(1 - old),
                    (RowChange::Delete, Some(_)) => None,
                };
                let entry = |position: usize, value| Write {
                    key: index[position].clone(),
                    value,
                };
                let row = write(0, new.map(|new| format!("{new} #{tag}")));
                let (removed, added) = (
                    old.map(|old| entry(old, None)),
                    new.map(|new| entry(new, Some(format!("#{tag}")))),
                );
                [row].into_iter().chain(removed).chain(added).collect()
            }
        }
    }
}

/// The protocol variants that a transaction uses.
#[derive(Clone, Debug)]
pub struct Mode {
    pub pessimistic: bool,
    pub async_commit: bool,
    pub one_phase: bool,
    /// Prewrites the primary before the other keys instead of concurrently with them.
    pub primary_first: bool,
    pub ttl_ms: u64,
    pub heartbeat: bool,
    /// For async commit and 1PC: gets a new timestamp before the prewrite, so that commit timestamps follow real-time order.
    pub linearizable: bool,
    /// For async commit and 1PC: the maximum commit timestamp, in milliseconds after `start_ts`. Zero means no limit.
    pub commit_within_ms: u64,
    /// Pessimistic: acquires a lock despite newer commits (force-lock).
    pub allow_conflict: bool,
    pub wait: Wait,
    /// Mean pause between two steps.
    pub pause: std::time::Duration,
    /// Reads past the lock of a finished transaction without waiting until it is resolved.
    pub pass_locks: bool,
    /// Optimistic: flushes provisional values, and replaces them before the commit.
    pub pipelined: bool,
    /// Pessimistic: takes shared locks on the keys that it only reads.
    pub shared_locks: bool,
    /// Pessimistic: does not lock a missing row that it would update or delete.
    pub lock_only_if_exists: bool,
    /// Pessimistic: rolls each lock back once and takes it again, as after a failed statement.
    pub retries_statement: bool,
    /// Pessimistic: loses a lock before the prewrite, and is slow to roll back.
    pub loses_lock: bool,
    /// Gets ask for the commit timestamp.
    pub needs_commit_ts: bool,
    pub assertion_level: AssertionLevel,
    pub key_prefix: &'static [u8],
    pub value_padding: usize,
}

/// A stored value as the history records it.
pub fn unpadded(value: &[u8]) -> String {
    String::from_utf8_lossy(value).trim_end_matches(PADDING).to_owned()
}

impl Mode {
    /// The stored form of a script's key.
    pub fn key(&self, name: &str) -> Key {
        Key::from_user(&[self.key_prefix, name.as_bytes()].concat())
    }

    /// The stored form of a script's value.
    pub fn value(&self, text: &str) -> Bytes {
        let padded: String = text.chars().chain(std::iter::repeat_n(PADDING, self.value_padding)).collect();
        padded.into()
    }

    /// Returns the maximum commit timestamp, or zero for no limit.
    pub fn commit_bound(&self, start_ts: Ts) -> Ts {
        match self.commit_within_ms {
            0 => Ts(0),
            within => Ts(start_ts.0 + (within << Ts::LOGICAL_BITS)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn script(reads: &[&str], plan: Plan) -> Script {
        Script {
            reads: reads.iter().map(|key| (*key).into()).collect(),
            plan,
            lock_reads: false,
            latest: false,
            isolation: Isolation::Snapshot,
        }
    }

    fn written(script: &Script, found: &[Option<&str>]) -> Vec<(String, Option<String>)> {
        let mut reads = script.invocation().reads;
        for (read, found) in reads.iter_mut().zip(found) {
            read.value = found.map(String::from);
        }
        let pairs = script.writes(&reads).into_iter().map(|write| (write.key, write.value));
        pairs.collect()
    }

    #[test]
    fn transfers_keep_the_sum() {
        let transfer = script(&["am0", "bm0"], Plan::Transfer { amount: 3, tag: 5 });
        let pair = |key: &str, value: Option<&str>| (key.to_owned(), value.map(String::from));
        assert_eq!(
            written(&transfer, &[None, Some("7 #1.0")]),
            [pair("am0", Some("7 #5.0")), pair("bm0", None)]
        );
        assert_eq!(written(&transfer, &[Some("2 #1.0"), None]), []);
    }

    #[test]
    fn a_row_has_exactly_one_index_entry() {
        let changed = |change, found| {
            let index = ["bi0", "ci0"].map(String::from);
            let writes = written(&script(&["ao0"], Plan::Row { change, index, tag: 4 }), &[found]);
            let text = |(key, value): (String, Option<String>)| format!("{key}={}", value.unwrap_or_default());
            writes.into_iter().map(text).collect::<Vec<_>>()
        };
        assert_eq!(changed(RowChange::Insert, None), ["ao0=0 #4", "bi0=#4"]);
        assert_eq!(changed(RowChange::Update, Some("0 #2")), ["ao0=1 #4", "bi0=", "ci0=#4"]);
        assert_eq!(changed(RowChange::Delete, Some("1 #2")), ["ao0=", "ci0="]);
        assert!(changed(RowChange::Update, None).is_empty());
    }

    #[test]
    fn values_follow_from_what_was_read() {
        let first = |script: &Script, found: &[Option<&str>]| written(script, found)[0].1.clone().unwrap();
        let append = script(&["at0"], Plan::Append(vec![(0, 9)]));
        assert_eq!(first(&append, &[None]), "9");
        assert_eq!(first(&append, &[Some("1,2")]), "1,2,9");
        let increment = script(&["an0"], Plan::Increment { tag: 3 });
        assert_eq!(first(&increment, &[None]), "1 #3");
        assert_eq!(first(&increment, &[Some("41 #2")]), "42 #3");
        let claim = script(&["aw0", "bw0"], Plan::Claim { tag: 3 });
        assert_eq!(first(&claim, &[None, None]), "taken #3");
        assert_eq!(written(&claim, &[None, Some("taken #1")]), []);
    }
}
