//! Checks with `porcupine-rs` that puts, deletes and gets are linearizable per key.
//!
//! Operations with an unknown outcome make the search expensive, because they never return. Every written value is unique,
//! which allows two reductions that do not change the result. An unknown put that no read saw is omitted, because it can always
//! be ordered last. One that was seen took effect before its first reader returned. Only unknown deletes stay open until the end.

use std::collections::BTreeMap;
use std::time::Duration;

use porcupine_rs::{CheckResult, Model};

use super::{Violation, by_key};
use crate::{Op, Operation, Outcome};

/// The time limit of the search for one key. A history with at most eight concurrent operations needs far less.
pub(super) const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Debug)]
struct Register;

#[derive(Clone, Debug)]
enum Step {
    /// `None` deletes.
    Write(Option<u32>),
    Read(Option<u32>),
}

impl Model for Register {
    /// The number of the current value, if there is one.
    type State = Option<u32>;
    type Op = Step;
    type Metadata = ();

    fn init() -> Option<u32> {
        None
    }

    fn step(state: &Option<u32>, op: &Step) -> (bool, Option<u32>) {
        match op {
            Step::Write(value) => (true, *value),
            Step::Read(value) => (value == state, *state),
        }
    }
}

/// Checks every register of a history, and returns the first violation.
pub fn check(operations: &[Operation]) -> Result<(), Violation> {
    by_key(operations)
        .into_iter()
        .try_for_each(|(key, operations)| check_key(key, &operations, SEARCH_TIMEOUT))
}

fn check_key(key: &str, operations: &[&Operation], timeout: Duration) -> Result<(), Violation> {
    let numbers = number_values(operations);
    let first_seen = first_readers(operations);
    if let Some(value) = first_seen.keys().find(|value| !numbers.contains_key(*value)) {
        return Err(Violation::NeverWritten {
            key: key.into(),
            value: (*value).into(),
        });
    }
    let history: Vec<_> = operations
        .iter()
        .filter_map(|operation| prepare(operation, &numbers, &first_seen))
        .collect();
    search_linearization::<Register>(key, &history, timeout)
}

/// Runs `porcupine-rs` on the history of one key.
pub(super) fn search_linearization<M: Model>(
    key: &str,
    history: &[porcupine_rs::Operation<M>],
    timeout: Duration,
) -> Result<(), Violation> {
    let (key, operations) = (key.into(), history.len());
    match porcupine_rs::check_operations_timeout::<M>(history, timeout) {
        CheckResult::Ok => Ok(()),
        CheckResult::Illegal => Err(Violation::NotLinearizable { key, operations }),
        CheckResult::Unknown => Err(Violation::Timeout { key, operations }),
    }
}

/// Builds an operation for `porcupine-rs`.
pub(super) fn to_porcupine<M: Model>(op: M::Op, called: u64, returned: u64) -> porcupine_rs::Operation<M> {
    let position = |at: u64| i64::try_from(at).unwrap_or(i64::MAX);
    porcupine_rs::Operation {
        client_id: None,
        call_time: position(called),
        return_time: position(returned),
        op,
        metadata: None,
    }
}

fn number_values<'a>(operations: &[&'a Operation]) -> BTreeMap<&'a str, u32> {
    let values = operations.iter().filter_map(|operation| match &operation.op {
        Op::Put { value, .. } => Some(value.as_str()),
        _ => None,
    });
    values.zip(0..).collect()
}

/// Returns, for each value that was read, the time at which its first reader returned.
fn first_readers<'a>(operations: &[&'a Operation]) -> BTreeMap<&'a str, u64> {
    let mut first = BTreeMap::new();
    for operation in operations.iter().filter(|operation| operation.outcome == Outcome::Ok) {
        if let Op::Get { value: Some(value), .. } = &operation.op {
            let returned = first.entry(value.as_str()).or_insert(operation.returned);
            *returned = operation.returned.min(*returned);
        }
    }
    first
}

/// Converts an operation to a step of the model. Returns `None` if the operation constrains nothing.
fn prepare(
    operation: &Operation,
    numbers: &BTreeMap<&str, u32>,
    first_seen: &BTreeMap<&str, u64>,
) -> Option<porcupine_rs::Operation<Register>> {
    let unknown = operation.outcome == Outcome::Unknown;
    let mut returned = operation.returned;
    let op = match &operation.op {
        Op::Put { value, .. } => {
            if unknown {
                returned = *first_seen.get(value.as_str())?;
            }
            Step::Write(Some(numbers[value.as_str()]))
        }
        Op::Delete { .. } => Step::Write(None),
        Op::Get { .. } if unknown => return None,
        Op::Get { value, .. } => Step::Read(value.as_ref().map(|value| numbers[value.as_str()])),
        Op::Append { .. } | Op::List { .. } | Op::Timestamp { .. } | Op::Txn(_) => return None,
    };
    // A value can be read before its put is invoked. The put must still return after its call, and the model then rejects the
    // read.
    Some(to_porcupine(op, operation.called, returned.max(operation.called)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{History, Kind, Record};

    /// Checks a script of comma-separated events, such as `1 put a`, `1 ok`, `2 get`, `2 ok a`, `3 delete` and `3 info`. `4 ok -`
    /// is a read of an absent key.
    fn check_script(script: &str) -> Result<(), Violation> {
        check(&parse(script))
    }

    fn parse(script: &str) -> Vec<Operation> {
        let mut history = History::new();
        let mut open: BTreeMap<u64, Op> = BTreeMap::new();
        let key = || "k".to_string();
        for (time, line) in script.split(',').enumerate() {
            let words: Vec<_> = line.split_whitespace().collect();
            let process = words[0].parse().unwrap();
            let value = words.get(2).filter(|&&word| word != "-").map(|word| word.to_string());
            let (kind, op) = match words[1] {
                "put" => (
                    Kind::Invoke,
                    Op::Put {
                        key: key(),
                        value: value.unwrap(),
                    },
                ),
                "delete" => (Kind::Invoke, Op::Delete { key: key() }),
                "get" => (Kind::Invoke, Op::Get { key: key(), value: None }),
                "info" => (Kind::Info, open[&process].clone()),
                "ok" => match open[&process].clone() {
                    Op::Get { key, .. } => (Kind::Ok, Op::Get { key, value }),
                    other => (Kind::Ok, other),
                },
                other => panic!("unknown word {other}"),
            };
            open.insert(process, op.clone());
            history.push(Record {
                process,
                kind,
                time_ns: time as u64,
                node: String::new(),
                op,
                reason: String::new(),
            });
        }
        history.operations().unwrap()
    }

    #[test]
    fn good_histories_pass() {
        for script in [
            "1 get,1 ok -,1 put a,1 ok,2 get,2 ok a",
            // A read that overlaps a put sees the old or the new value.
            "1 put a,1 ok,1 put b,2 get,2 ok a,1 ok,2 get,2 ok b",
            "1 put a,1 ok,1 put b,2 get,2 ok b,1 ok",
            // An unknown put may take effect late.
            "1 put a,1 info,2 put b,2 ok,3 get,3 ok b,3 get,3 ok a",
            // It may also never take effect.
            "1 put a,1 info,2 put b,2 ok,3 get,3 ok b,3 get,3 ok b",
            "1 put a,1 ok,2 delete,2 ok,3 get,3 ok -",
            "1 put a,1 ok,2 delete,2 info,3 get,3 ok a,3 get,3 ok -",
            // An operation that never ended has an unknown outcome.
            "1 put a,2 get,2 ok a",
        ] {
            assert_eq!(check_script(script), Ok(()), "{script}");
        }
    }

    #[test]
    fn bad_histories_are_caught() {
        for script in [
            // A stale read.
            "1 put a,1 ok,1 put b,1 ok,2 get,2 ok a",
            // A lost write.
            "1 put a,1 ok,2 get,2 ok -",
            // The old value returns after the new one.
            "1 put a,1 ok,1 put b,2 get,2 ok b,3 get,3 ok a,1 ok",
            // An unknown put takes effect twice.
            "1 put a,1 info,2 get,2 ok a,2 put b,2 ok,2 get,2 ok b,2 get,2 ok a",
            // A deleted value returns.
            "1 put a,1 ok,2 delete,2 ok,3 get,3 ok a",
            // A value is read before it is written.
            "1 get,1 ok a,2 put a,2 ok",
            "1 get,1 ok a,2 put a,2 info",
        ] {
            assert!(
                matches!(check_script(script), Err(Violation::NotLinearizable { .. })),
                "{script}"
            );
        }
        assert!(matches!(check_script("1 get,1 ok x"), Err(Violation::NeverWritten { .. })));
    }

    #[test]
    fn keys_are_checked_separately() {
        let mut operations = parse("1 put a,1 ok,2 get,2 ok a");
        let mut other = parse("5 put b,5 ok,6 get,6 ok -");
        for operation in &mut other {
            match &mut operation.op {
                Op::Put { key, .. } | Op::Get { key, .. } => *key = "other".into(),
                _ => unreachable!(),
            }
        }
        operations.extend(other);
        assert!(matches!(check(&operations), Err(Violation::NotLinearizable { key, operations: 2 }) if key == "other"));
    }

    /// The history has forty concurrent puts, and a read that no order of them explains.
    #[test]
    fn a_search_that_times_out_is_a_failure() {
        let puts = (1..=40).map(|client| format!("{client} put v{client}"));
        let mut script: Vec<String> = puts.chain((1..=40).map(|client| format!("{client} ok"))).collect();
        script.push("41 get,41 ok -".into());
        let operations = parse(&script.join(","));
        let result = check_key("k", &operations.iter().collect::<Vec<_>>(), Duration::from_millis(20));
        assert!(matches!(result, Err(Violation::Timeout { .. })), "{result:?}");
    }

    #[test]
    fn a_long_history_with_many_unknown_outcomes_does_not_time_out() {
        let mut script = Vec::new();
        for round in 0..500 {
            let lost = 10_000 + round;
            script.push(format!("{lost} put u{round}"));
            script.push(format!("{lost} info"));
            for client in 1..=7 {
                script.push(format!("{client} put v{round}-{client}"));
            }
            script.extend((1..=7).map(|client| format!("{client} ok")));
            script.push("8 get".into());
            script.push(format!("8 ok v{round}-{}", round % 7 + 1));
        }
        assert_eq!(check_script(&script.join(",")), Ok(()));
        script.push("9 get,9 ok v3-4".into());
        assert!(matches!(
            check_script(&script.join(",")),
            Err(Violation::NotLinearizable { .. })
        ));
    }
}
