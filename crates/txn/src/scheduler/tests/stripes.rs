//! Two stripes of one store: their common budgets, and keys that move between them.

use base::priority::Priority;

use super::*;

/// Returns a driver for each of two stripes. They share the data, so a key is in the regions of both.
fn stripes(config: Config) -> [Driver; 2] {
    let mut drivers = [driver(), driver()];
    let (concurrency, kv) = (drivers[0].concurrency.clone(), drivers[0].kv.clone());
    let schedulers = Scheduler::stripes(&Config { stripes: 2, ..config }, &concurrency);
    for (driver, scheduler) in drivers.iter_mut().zip(schedulers) {
        (driver.scheduler, driver.concurrency, driver.kv) = (scheduler, concurrency.clone(), kv.clone());
    }
    drivers
}

fn deliver(from: &mut Driver, to: &mut Driver) {
    for (stripe, event) in from.messages.drain(..) {
        assert_eq!(stripe, to.scheduler.index);
        to.step(event);
    }
}

fn put(user: &str) -> Command {
    Command::Prewrite(prewrite(10, &[user]))
}

fn one_command_at_a_time() -> [Driver; 2] {
    stripes(Config {
        commands_max: 1,
        queue_max: 2,
        ..Config::default()
    })
}

#[test]
fn regions_spread_evenly_over_stripes() {
    for stride in [1, 2, 4, 6, 64] {
        let mut regions = [0; 64];
        (0..6400).for_each(|at| regions[stripe_of(RegionId(2 + at * stride), 64)] += 1);
        assert!(regions.iter().all(|count| (50..200).contains(count)), "{stride}: {regions:?}");
    }
}

#[test]
fn commands_of_all_stripes_are_admitted_in_order_of_arrival() {
    let [mut left, mut right] = one_command_at_a_time();
    (left.hold_writes, right.hold_writes) = (true, true);
    left.submit(put("a"));
    let second = right.submit(put("b"));
    let third = left.submit(put("c"));
    assert!(
        matches!(right.try_run(put("d")), Err(Error::Region { .. })),
        "the queue is full"
    );
    left.release_write();
    assert!(left.held.is_empty() && right.held.is_empty());
    deliver(&mut left, &mut right);
    right.release_write();
    deliver(&mut right, &mut left);
    left.release_write();
    assert!(right.response(second).unwrap().is_ok() && left.response(third).unwrap().is_ok());
    assert!(left.scheduler.shared.admission.is_idle());
}

#[test]
fn a_queued_command_of_high_priority_overtakes_one_of_low_priority() {
    let [mut left, mut right] = one_command_at_a_time();
    (left.hold_writes, left.priority, right.priority) = (true, Priority::Low, Priority::High);
    left.submit(put("a"));
    let low = left.submit(put("b"));
    let high = right.submit(put("c"));
    left.release_write();
    deliver(&mut left, &mut right);
    assert!(right.response(high).unwrap().is_ok() && left.is_pending(low));
    deliver(&mut right, &mut left);
    left.release_write();
    assert!(left.response(low).unwrap().is_ok());
}

#[test]
fn quota_for_a_command_that_has_timed_out_goes_to_the_next() {
    let [mut left, mut right] = one_command_at_a_time();
    left.hold_writes = true;
    left.submit(put("a"));
    let late = right.submit(put("b"));
    left.release_write();
    right.advance(500);
    assert!(matches!(right.response(late), Some(Err(Error::Region { .. }))));
    let next = right.submit(put("c"));
    assert!(right.is_pending(next));
    deliver(&mut left, &mut right);
    assert!(right.response(next).unwrap().is_ok());
    assert!(left.scheduler.shared.admission.is_idle());
}

#[test]
fn the_limit_on_lock_waiters_covers_all_stripes() {
    let [mut left, mut right] = stripes(Config {
        lock_waiters_max: 1,
        ..Config::default()
    });
    right.must(put("b"));
    left.must(put("a"));
    let waiter = left.submit(pessimistic(lock(20, &["a"])));
    let rejected = right.submit(pessimistic(lock(20, &["b"])));
    assert!(left.is_pending(waiter));
    assert_eq!(holder(right.response(rejected)), Ts(10));
}

#[test]
fn a_rollback_rejects_a_late_lock_in_another_stripe() {
    let [mut left, mut right] = stripes(Config::default());
    left.must(unlock(10, &["a"]));
    let late = right.try_run(pessimistic(lock(10, &["a"])));
    assert!(matches!(late, Err(Error::WriteConflict { .. })), "{late:?}");
}

#[test]
fn waiters_get_a_region_error_when_their_key_moves_to_another_stripe() {
    let [mut left, mut right] = stripes(Config::default());
    left.must(Command::Prewrite(prewrite(10, &["a", "z"])));
    let [stays, moves] = ["a", "z"].map(|user| left.submit(pessimistic(lock(20, &[user]))));
    right.kv.set_regions(vec![kv::memory::region(1, key("m").encoded(), b"")]);
    right.must(commit(10, 30, &["z"]));
    left.kv.fail_next([kv::Error::EpochNotMatch { current: Vec::new() }]);
    deliver(&mut right, &mut left);
    assert!(matches!(left.response(moves), Some(Err(Error::Region { .. }))));
    assert!(left.is_pending(stays));
    right.must(put("y"));
    assert!(right.messages.is_empty(), "a range is announced once");
}
