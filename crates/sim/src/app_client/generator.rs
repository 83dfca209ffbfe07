//! Draws the jobs of applications. They use a few hot keys, between those of the scripts.

use std::time::Duration;

use base::apply::{Condition, CounterOp};
use client::{RunOptions, TxnOptions};

use super::job::{Job, Work};
use super::model::{Effect, Intent};
use crate::rng::Rng;
use crate::txn_client::script::{Plan, Script};

/// Counters to which jobs only add. The first two usually share a region.
const COUNTERS: [&str; 3] = ["aq0", "aq1", "cq0"];
/// A counter for min and max.
const GAUGE: &str = "aq2";
/// A counter that expires, as that of a rate limit does.
const WINDOW: &str = "cq1";
/// Values that may expire, around a region boundary.
pub const SESSIONS: [&str; 4] = ["az0", "az1", "b!0", "b!1"];
/// Contains the sessions, and no other key.
pub const SESSION_RANGE: [&str; 2] = ["az", "b#"];

/// The deadlines of single calls. A short one often ends before a lost response is noticed.
const DEADLINES_MS: [u64; 3] = [200, 1_000, 1_500];
/// Long enough for GC to pass a transaction.
const LATE_OUTCOME: Duration = Duration::from_secs(10);

/// Returns the keys that [`super::model`] checks.
pub fn keys() -> Vec<&'static str> {
    [&COUNTERS[..], &[GAUGE, WINDOW], &SESSIONS].concat()
}

/// Generates the jobs of all applications.
#[derive(Default)]
pub struct Generator {
    /// Makes each value and each amount unique.
    tag: i64,
}

impl Generator {
    /// Returns a job on the keys of the model.
    pub fn next(&mut self, rng: &mut Rng) -> Job {
        self.tag += 1;
        let add = (*rng.pick(&COUNTERS), Effect::Counter(CounterOp::Add(self.tag), None));
        let (session, ttl) = (
            *rng.pick(&SESSIONS),
            rng.span(Duration::from_millis(1), Duration::from_millis(1_500)),
        );
        let put = (
            session,
            Effect::Put(self.tag.to_string().into(), rng.chance(0.7).then_some(ttl)),
        );
        let operand = rng.between(0, 100) as i64;
        let work = match rng.below(14) {
            0..=2 => Work::Apply(Intent::of([(COUNTERS[0], add.1)])),
            3 => Work::Apply(Intent::of([add, put])),
            4 => {
                let op = *rng.pick(&[CounterOp::Min(operand), CounterOp::Max(operand)]);
                Work::Apply(Intent::of([(GAUGE, Effect::Counter(op, None))]))
            }
            5 => {
                let count = (WINDOW, Effect::Counter(CounterOp::Add(self.tag), Some(ttl)));
                Work::Apply(Intent::of([count].into_iter().chain(rng.chance(0.3).then_some(add))))
            }
            6 => Work::Apply(Intent::of([put]).only_if(session, Condition::Absent)),
            7 => Work::Apply(Intent::of([add]).only_if(session, rng.pick(&[Condition::Exists, Condition::Absent]).clone())),
            8 => Work::Run(Intent::of([add])),
            9 => Work::Run(Intent::of([add, put])),
            10 => Work::Commit(Intent::of([add, put])),
            11 if rng.chance(0.3) => Work::DeleteRange,
            _ => Work::Read {
                after: *rng.pick(&[Duration::ZERO, Duration::from_millis(300)]),
            },
        };
        job(rng, work)
    }
}

/// Returns a job that runs the script of another workload.
pub fn of_script(rng: &mut Rng, script: Script) -> Job {
    let (is_batch, lock_reads) = (script.plan != Plan::Read && rng.chance(0.4), script.lock_reads);
    let mut job = job(rng, Work::Script { script, is_batch });
    // A pessimistic write would hide the changes since an unlocked read.
    job.options.txn.pessimistic &= lock_reads;
    job
}

pub fn final_read(rng: &mut Rng) -> Job {
    Job {
        deadline: Duration::from_secs(5),
        ..job(rng, Work::FinalRead)
    }
}

fn job(rng: &mut Rng, work: Work) -> Job {
    let txn = TxnOptions {
        pessimistic: rng.chance(0.25),
        async_commit: rng.chance(0.6),
        one_phase: rng.chance(0.6),
        ..TxnOptions::default()
    };
    Job {
        work,
        deadline: Duration::from_millis(*rng.pick(&DEADLINES_MS)),
        options: RunOptions {
            txn,
            deadline: Duration::from_secs(3),
            lock_after: *rng.pick(&[1, 1, 3]),
        },
        outcome_after: if rng.chance(0.1) { LATE_OUTCOME } else { Duration::ZERO },
    }
}
