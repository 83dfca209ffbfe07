//! Tests of the scheduler on an in-memory store, driven step by step.

mod apply;
mod flow;
mod groups;
mod late;
mod one_step;
mod shared;
mod sizes;
mod stripes;
mod waiting;

use base::Ts;

use super::*;
use crate::command::*;
use crate::driver::*;
use crate::error::Error;
use crate::key::Key;
use crate::lock::Lock;

fn driver() -> Driver {
    Driver::new(Config::default())
}

fn lock_of(driver: &Driver, user: &str) -> Option<Lock> {
    let bytes = driver
        .view()
        .get(engine::Cf::Lock, key(user).encoded())
        .expect("memory reads");
    bytes.map(|bytes| Lock::decode(&bytes).expect("own encoding"))
}

fn in_memory(driver: &Driver) -> Vec<Key> {
    let locks = driver.scheduler.memory_locks(RegionId(1), b"", b"");
    locks.valid_for(&*driver.view()).into_keys().collect()
}

fn granted(result: Option<Result<Output>>) -> LockResult {
    match result.expect("answered").expect("granted") {
        Output::PessimisticLocked(mut results) => results.remove(0),
        other => panic!("{other:?}"),
    }
}

fn pessimistic(lock: PessimisticLock) -> Command {
    Command::PessimisticLock(lock)
}
