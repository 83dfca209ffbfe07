//! Compares the memory for which a command is admitted with what it really allocates.

use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::{Config as Runs, RngSeed};

use super::*;

const WRITE_BYTES_MAX: u64 = 256 << 10;
/// What any command may take without being counted.
const UNCOUNTED_BYTES: u64 = 32 << 10;

#[derive(Clone, Copy, Debug)]
enum Step {
    Prewrite,
    AsyncPrewrite,
    OnePhase,
    Lock,
    LockWithValues,
    SharedLock,
    Commit,
    Rollback,
    CheckSecondaries,
    Resolve,
}

#[derive(Clone, Debug)]
struct Shape {
    keys: usize,
    /// The number of different keys.
    distinct: usize,
    key_bytes: usize,
    primary_bytes: usize,
    value_bytes: usize,
}

impl Shape {
    fn command(&self, step: Step, start_ts: u64) -> Command {
        let name = |number: usize| match number % self.distinct {
            0 => "p".repeat(self.primary_bytes),
            number => format!("{number:0width$}", width = self.key_bytes),
        };
        let names = Vec::from_iter((0..self.keys).map(name));
        let users = Vec::from_iter(names.iter().map(String::as_str));
        let (keys, ts) = (Vec::from_iter(users.iter().map(|user| key(user))), Ts(start_ts));
        match step {
            Step::Prewrite | Step::AsyncPrewrite | Step::OnePhase => {
                let mut prewrite = prewrite(start_ts, &users);
                let value = Bytes::from(vec![1; self.value_bytes]);
                prewrite.mutations.iter_mut().for_each(|it| it.op = Op::Put(value.clone()));
                let secondaries = || names.iter().skip(1).cloned().map(Bytes::from).collect();
                prewrite.secondaries = matches!(step, Step::AsyncPrewrite).then(secondaries);
                prewrite.one_phase = matches!(step, Step::OnePhase);
                Command::Prewrite(prewrite)
            }
            Step::Lock | Step::LockWithValues | Step::SharedLock => {
                let mut lock = lock(start_ts, &users);
                (lock.wait, lock.return_values) = (Wait::No, matches!(step, Step::LockWithValues));
                lock.keys
                    .iter_mut()
                    .for_each(|it| it.is_shared = matches!(step, Step::SharedLock));
                Command::PessimisticLock(lock)
            }
            Step::Commit => commit(start_ts, start_ts + 5, &users),
            Step::Rollback => Command::Rollback { keys, start_ts: ts },
            Step::CheckSecondaries => Command::CheckSecondaryLocks {
                keys,
                start_ts: ts,
                conflicts_after: Ts(0),
            },
            Step::Resolve => Command::ResolveLock(ResolveLock::Lite {
                start_ts: ts,
                commit_ts: Ts(start_ts + 5),
                keys,
            }),
        }
    }
}

fn shapes() -> impl Strategy<Value = Shape> {
    let pick = |sizes: &[usize]| proptest::sample::select(sizes.to_vec());
    let counts = (pick(&[1, 20, 300]), pick(&[1, 10, usize::MAX]));
    (counts, pick(&[4, 500]), pick(&[4, 600, 8000]), pick(&[0, 250, 20_000])).prop_map(
        |((keys, distinct), key_bytes, primary_bytes, value_bytes)| Shape {
            keys,
            distinct,
            key_bytes,
            primary_bytes,
            value_bytes,
        },
    )
}

fn steps() -> impl Strategy<Value = Step> {
    use Step::*;
    let all = [
        Prewrite,
        AsyncPrewrite,
        OnePhase,
        Lock,
        LockWithValues,
        SharedLock,
        Commit,
        Rollback,
        CheckSecondaries,
        Resolve,
    ];
    proptest::sample::select(all.to_vec())
}

fn limited_driver(bytes_max: u64) -> Driver {
    Driver::new(Config {
        bytes_max,
        write_bytes_max: WRITE_BYTES_MAX,
        ..Config::default()
    })
}

/// Runs a command up to its write. Returns the most that it was admitted with, and the most that it has allocated.
fn measure(driver: &mut Driver, command: Command) -> (u64, u64) {
    driver.hold_writes = true;
    driver.scheduler.shared.admission.take_peak_bytes();
    let allocated = allocation_counter::measure(|| _ = driver.submit(command)).bytes_max;
    driver.release_writes();
    (driver.scheduler.shared.admission.take_peak_bytes(), allocated)
}

proptest! {
    #![proptest_config(Runs { cases: 48, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Runs::default() })]

    #[test]
    fn a_command_is_admitted_with_its_real_peak(commands in proptest::collection::vec((shapes(), steps(), 1..3_u64), 6)) {
        let mut driver = limited_driver(1 << 30);
        // Creates the metrics.
        driver.must(Command::Prewrite(prewrite(1, &["warm"])));
        for (shape, step, transaction) in commands {
            let (admitted, allocated) = measure(&mut driver, shape.command(step, 10 * transaction));
            prop_assert!(allocated <= admitted + UNCOUNTED_BYTES, "{step:?} of {shape:?}: {allocated} of {admitted} bytes");
            prop_assert!(driver.scheduler.shared.admission.is_idle());
        }
    }
}

#[test]
fn a_command_that_cannot_fit_one_write_stops_early() {
    let shape = Shape {
        keys: 2000,
        distinct: usize::MAX,
        key_bytes: 4,
        primary_bytes: 8000,
        value_bytes: 0,
    };
    for step in [Step::Prewrite, Step::Lock] {
        let (mut driver, command, mut outcome) = (limited_driver(1 << 30), shape.command(step, 10), None);
        let allocated = allocation_counter::measure(|| outcome = Some(driver.try_run(command))).bytes_max;
        let is_too_large = |source: &kv::Error| matches!(source, kv::Error::EntryTooLarge { .. });
        assert!(matches!(&outcome, Some(Err(Error::Region { source, .. })) if is_too_large(source)));
        assert!(allocated < 2000 * 8000 / 8, "{step:?} has allocated {allocated} bytes");
    }
}

#[test]
fn only_one_command_at_a_time_grows_beyond_the_budget() {
    let mut driver = limited_driver(64 << 10);
    driver.scheduler.config.in_memory_pessimistic = false;
    for user in ["a", "b"] {
        let mut put = prewrite(1, &[user]);
        (put.mutations[0].op, put.one_phase) = (Op::Put(vec![1; 200 << 10].into()), true);
        driver.must(Command::Prewrite(put));
    }
    let read = |user| PessimisticLock {
        return_values: true,
        ..lock(10, &[user])
    };
    driver.hold_writes = true;
    let calls = ["a", "b"].map(|user| driver.submit(Command::PessimisticLock(read(user))));
    assert_eq!(driver.held.len(), 1);
    driver.release_writes();
    driver.advance(100);
    for call in calls {
        assert_eq!(granted(driver.response(call)).value.map(|value| value.len()), Some(200 << 10));
    }
}
