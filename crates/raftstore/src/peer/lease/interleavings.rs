//! Models of a reader that checks the lease while the leader changes it.

use sync::atomic::Ordering::Relaxed;
use sync::model::{self, spawn};

use super::*;

const NOW: MonoTime = MonoTime(1);

fn new_term() -> Lease {
    let mut lease = Lease::new(Duration::from_secs(1));
    lease.begin();
    lease
}

/// Runs `leader`, which sets a flag when it applies an entry. Returns false if a concurrent local read misses that entry.
fn is_read_fresh(mut lease: Lease, leader: fn(&mut Lease, &AtomicBool)) -> bool {
    let (end, is_applied) = (lease.end().clone(), Arc::new(AtomicBool::new(false)));
    let for_leader = is_applied.clone();
    let leader = spawn(move || leader(&mut lease, &for_leader));
    let is_stale = end.holds(NOW) && end.is_current() && !is_applied.load(Relaxed);
    leader.join();
    !is_stale
}

#[test]
fn a_read_sees_the_entry_that_the_leader_had_to_catch_up_with() {
    model::must_hold_unless_relaxed("peer/lease.rs", || {
        let mut lease = new_term();
        lease.renew(NOW);
        lease.end().set_behind(true);
        is_read_fresh(lease, |lease, is_applied| {
            is_applied.store(true, Relaxed);
            lease.end().set_behind(false);
        })
    });
}

#[test]
fn a_read_under_a_new_lease_sees_that_the_leader_is_behind() {
    model::must_hold_unless_relaxed("peer/lease.rs", || {
        is_read_fresh(new_term(), |lease, _| {
            lease.end().set_behind(true);
            lease.renew(NOW);
        })
    });
}
