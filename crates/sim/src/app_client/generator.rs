//! Draws the jobs of applications. They use a few hot keys, between those of the scripts.

use std::time::Duration;

use base::apply::{Condition, CounterOp};
use base::expiry::Ttl;
use client::{Isolation, RunOptions, TxnOptions};

use super::job::{Delivery, Job, Reading, Work};
use super::model::{Effect, Intent, LEASE};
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
pub const SESSIONS_BOUNDARY: &str = "b";
/// Contains the sessions, and no other key.
pub const SESSION_RANGE: [&str; 2] = ["az", "b#"];

/// One counter for each letter of the key space. Only probes use them, so they meet no conflict.
pub const PROBED: [&str; 4] = ["aq9", "bq9", "cq9", "dq9"];

/// The deadlines of single calls. A short one often ends before a lost response is noticed.
const DEADLINES_MS: [u64; 3] = [200, 1_000, 1_500];
/// Long enough for GC to pass a transaction.
const LATE_OUTCOME: Duration = Duration::from_secs(10);

/// Returns the keys that [`super::model`] checks.
pub fn keys() -> Vec<&'static str> {
    [&COUNTERS[..], &[GAUGE, WINDOW, LEASE], &SESSIONS].concat()
}

/// A write that must commit within a bound.
#[derive(Clone, Copy, Debug)]
pub enum Probe {
    Transaction(&'static str),
    Batch(&'static str),
}

/// Generates the jobs of all applications.
#[derive(Default)]
pub struct Generator {
    /// Makes each value and each amount unique.
    tag: i64,
}

impl Generator {
    /// Returns the job of one attempt.
    pub fn probe(&mut self, rng: &mut Rng, probe: Probe) -> Job {
        self.tag += 1;
        let add = |key| Intent::of([(key, Effect::Counter(CounterOp::Add(self.tag), Ttl::Never))]);
        let work = match probe {
            Probe::Transaction(key) => Work::Run(add(key)),
            Probe::Batch(key) => Work::Apply(add(key)),
        };
        Job {
            outcome_after: Duration::ZERO,
            delivery: Delivery::Direct,
            ..job(rng, work)
        }
    }

    /// Returns a job on the keys of the model.
    pub fn next(&mut self, rng: &mut Rng) -> Job {
        self.tag += 1;
        let add = (*rng.pick(&COUNTERS), Effect::Counter(CounterOp::Add(self.tag), Ttl::Never));
        let (session, value) = (*rng.pick(&SESSIONS), self.tag.to_string().into());
        let ttl_ms_max = *rng.pick(&[200, 1_500]);
        let ttl_ms = rng.between(1, ttl_ms_max);
        let ttl = Ttl::Exactly(ttl_ms);
        let put = match rng.below(6) {
            0 => (session, Effect::Put(value, Ttl::Never)),
            1 => (session, Effect::PutKeepingTtl(value)),
            _ => (session, Effect::Put(value, ttl)),
        };
        let count = (WINDOW, Effect::Counter(CounterOp::Add(self.tag), ttl));
        let (checked, condition) = match rng.below(4) {
            0 => (
                WINDOW,
                rng.pick(&[Condition::AtLeast(self.tag), Condition::AtMost(self.tag)]).clone(),
            ),
            _ => (
                *rng.pick(&SESSIONS),
                rng.pick(&[Condition::Exists, Condition::Absent]).clone(),
            ),
        };
        let operand = rng.between(0, 100) as i64;
        let work = match rng.below(31) {
            0..=2 => Work::Apply(Intent::of([(COUNTERS[0], add.1)])),
            3 | 22 => Work::Apply(Intent::of([put, add])),
            4 => {
                let op = *rng.pick(&[CounterOp::Min(operand), CounterOp::Max(operand)]);
                Work::Apply(Intent::of([(GAUGE, Effect::Counter(op, Ttl::Never))]))
            }
            5 => Work::Apply(Intent::of([count].into_iter().chain(rng.chance(0.3).then_some(add)))),
            6 | 19..=21 => Work::Apply(Intent::of([put]).only_if(session, Condition::Absent)),
            7 => Work::Apply(Intent::of([add]).only_if(checked, condition)),
            8 => Work::Run(Intent::of([add])),
            9 => Work::Run(Intent::of([add, put])),
            10 => Work::Commit(Intent::of([add, put])),
            11 if rng.chance(0.3) => Work::DeleteRange,
            12 if rng.chance(0.5) => Work::Apply(Intent::of([add, put, count]).only_if(checked, condition)),
            12 => Work::Apply(Intent::of([put]).only_if(checked, condition)),
            13 => Work::Run(Intent::of([put]).only_if(checked, condition)),
            17 => Work::ReadAndApply {
                is_scan: rng.chance(0.4),
                intent: Intent::of([put]),
            },
            14..=16 => Work::ReadAndRun(*rng.pick(&Reading::GENERAL), Intent::of([put])),
            23..=25 => {
                let is_upper = session >= SESSIONS_BOUNDARY;
                Work::ReadAndRun(Reading::Half { is_upper }, Intent::of([put]))
            }
            26 | 27 => Work::RaceLease(Intent::of([(SESSIONS[3], put.1)]).only_if(LEASE, Condition::Absent)),
            18 | 29 => Work::Leased {
                ttl: Duration::from_millis(100 + ttl_ms),
                intent: Intent::of([if rng.chance(0.5) { add } else { put }]),
                is_batch: rng.chance(0.5),
            },
            28 => Work::ReadNow {
                is_scan: rng.chance(0.5),
            },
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
    let is_serializable = match &work {
        Work::ReadAndRun(reading, _) => *reading != Reading::Lock,
        _ => rng.chance(0.3),
    };
    let delay = Duration::from_millis(*rng.pick(&[0, 3, 10, 30, 100]));
    let delivery = match rng.below(6) {
        0 => Delivery::Once,
        1 => Delivery::Twice(delay),
        2 => Delivery::Abandoned(delay),
        _ => Delivery::Direct,
    };
    Job {
        work,
        delivery,
        isolation: if is_serializable {
            Isolation::Serializable
        } else {
            Isolation::Snapshot
        },
        pause: Duration::from_millis(*rng.pick(&[0, 0, 30, 300])),
        deadline: Duration::from_millis(*rng.pick(&DEADLINES_MS)),
        options: RunOptions {
            txn,
            deadline: Duration::from_secs(3),
            lock_after: *rng.pick(&[1, 1, 3]),
        },
        outcome_after: if rng.chance(0.1) { LATE_OUTCOME } else { Duration::ZERO },
    }
}
