//! A random transaction, and the writes that its commit must have.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use rand::RngExt;
use rand::rngs::SmallRng;

use super::{AT_ONCE, PREFIX};
use crate::protocol::Line;

pub(super) const PAUSE_MAX: Duration = Duration::from_millis(30);
/// The short deadline expires during lock waits and restarts. The long one lets transactions commit on a busy machine.
const DEADLINES_MS: [u64; 4] = [100, 3000, 3000, 3000];
/// The last wait is limited only by the deadline.
const LOCK_WAITS_MS: [u64; 3] = [0, 10, 60_000];
/// The keys that a language's transactions contend for. Each round has its own, so that abandoned locks do not block the next.
const CONTENDED_KEYS: usize = 3;

/// Values by key.
pub(super) type Writes = BTreeMap<String, String>;

pub(super) struct Plan {
    /// Each value of the transaction is this name, a dot and the number of its step.
    pub name: String,
    is_pessimistic: bool,
    deadline_ms: u64,
    lock_wait_ms: u64,
    steps: Vec<Step>,
}

struct Step {
    idiom: &'static str,
    operation: &'static str,
    key: String,
    pause_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Committed,
    Failed,
    Unknown,
}

fn pick<T: Copy>(random: &mut SmallRng, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())]
}

impl Step {
    fn control(idiom: &'static str, operation: &'static str) -> Step {
        Step {
            idiom,
            operation,
            key: "-".into(),
            pause_ms: 0,
        }
    }
}

impl Plan {
    pub fn random(random: &mut SmallRng, language: &str, number: usize) -> Plan {
        let name = format!("{language}/{number}");
        let pause = |random: &mut SmallRng| pick(random, &[0, 0, 1, 5, PAUSE_MAX.as_millis() as u64]);
        // Each transaction mixes only a few idioms, so that many still commit.
        let special = ["together", "together", "ignore", "ignore", "cancel", "timeout", "interrupt"];
        let idioms = ["wait", pick(random, &special), pick(random, &special)];
        let (mut steps, mut has_savepoint) = (Vec::new(), false);
        for _ in 0..random.random_range(2..8) {
            let operation = pick(
                random,
                &["put", "put", "put", "put", "put", "insert", "lock", "savepoint", "undo"],
            );
            if operation == "savepoint" || operation == "undo" {
                steps.push(Step::control("wait", if has_savepoint { operation } else { "savepoint" }));
                has_savepoint = true;
                continue;
            }
            // Its own keys are few too, so that the order of its writes matters.
            let key = if random.random_ratio(1, 3) {
                let (round, key) = (number / AT_ONCE, random.random_range(0..CONTENDED_KEYS));
                format!("{PREFIX}contended/{language}/{round}/{key}")
            } else {
                format!("{PREFIX}own/{name}/{}", random.random_range(0..3))
            };
            steps.push(Step {
                idiom: pick(random, &idioms),
                operation,
                key,
                pause_ms: pause(random),
            });
        }
        if random.random_ratio(2, 3) {
            steps.push(Step::control("wait", "join"));
        }
        let stops = random.random_ratio(1, 6);
        let idiom = if stops {
            pick(random, &["cancel", "timeout", "interrupt"])
        } else {
            "wait"
        };
        steps.push(Step {
            pause_ms: if stops { pause(random) } else { 0 },
            ..Step::control(idiom, "commit")
        });
        Plan {
            name,
            is_pessimistic: random.random_ratio(3, 4),
            deadline_ms: pick(random, &DEADLINES_MS),
            lock_wait_ms: pick(random, &LOCK_WAITS_MS),
            steps,
        }
    }

    pub fn request(&self) -> Line {
        let text = |(at, step): (usize, &Step)| {
            let value = self.value(at);
            format!("{}:{}:{}:{value}:{}", step.idiom, step.operation, step.key, step.pause_ms)
        };
        Line::new(0, "txn")
            .with("deadline", self.deadline_ms.to_string())
            .with("lock_wait", self.lock_wait_ms.to_string())
            .with("pessimistic", u8::from(self.is_pessimistic).to_string())
            .with("steps", Vec::from_iter(self.steps.iter().enumerate().map(text)).join(","))
    }

    /// Checks the writes that were `committed` against the outcomes that the program reported.
    pub fn check(&self, outcomes: &str, committed: &Writes) -> Result<Verdict> {
        let outcomes: Vec<&str> = outcomes.split(',').collect();
        ensure!(outcomes.len() == self.steps.len(), "expected one outcome per step");
        ensure!(!outcomes.contains(&"internal"), "a call failed inside the library");
        let verdict = match outcomes[outcomes.len() - 1] {
            "ok" => Verdict::Committed,
            "undetermined" | "cancelled" => Verdict::Unknown,
            _ => Verdict::Failed,
        };
        if verdict == Verdict::Failed {
            ensure!(committed.is_empty(), "the commit failed, but wrote {committed:?}");
        } else if verdict == Verdict::Committed || !committed.is_empty() {
            let expected = self.expected();
            ensure!(*committed == expected, "committed {committed:?}, expected {expected:?}");
        }
        Ok(verdict)
    }

    /// Applies the writes in the order of their starts. Only an undo may omit one.
    fn expected(&self) -> Writes {
        let (mut writes, mut saved) = (Writes::new(), Writes::new());
        for (at, step) in self.steps.iter().enumerate() {
            match step.operation {
                "put" | "insert" => drop(writes.insert(step.key.clone(), self.value(at))),
                "savepoint" => saved.clone_from(&writes),
                "undo" => writes.clone_from(&saved),
                _ => {}
            }
        }
        writes
    }

    fn value(&self, step: usize) -> String {
        format!("{}.{step}", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_outcome_excuses_a_missing_write() {
        let put = |key: &str| Step {
            key: key.into(),
            ..Step::control("wait", "put")
        };
        let plan = Plan {
            name: "t".into(),
            is_pessimistic: true,
            deadline_ms: 0,
            lock_wait_ms: 0,
            steps: vec![put("a"), put("b"), Step::control("wait", "commit")],
        };
        let half = Writes::from([("a".into(), "t.0".into())]);
        for outcomes in [
            "ok,locked,ok",
            "ok,-,ok",
            "ok,deadline,ok",
            "ok,ok,undetermined",
            "ok,locked,aborted",
        ] {
            assert!(plan.check(outcomes, &half).is_err(), "{outcomes}");
        }
        assert!(plan.check("ok,ok,ok", &Writes::new()).is_err());
        assert_eq!(plan.check("ok,ok,cancelled", &Writes::new()).ok(), Some(Verdict::Unknown));
    }
}
