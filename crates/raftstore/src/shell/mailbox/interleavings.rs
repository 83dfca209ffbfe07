//! Models of senders and pollers of one mailbox. A lost wake-up is a deadlock.
//!
//! The queue's lock orders all that matters here, so these models also hold with relaxed atomics.

use sync::model::{self, Thread, spawn};

use super::*;

const REGION: RegionId = RegionId(1);

/// It records its events.
type Machine = Vec<u8>;

fn spawn_poller(ready: Ready<Machine, u8>) -> Thread<Ready<Machine, u8>> {
    spawn(move || {
        drop(ready.poll(&mut Machine::extend));
        ready
    })
}

#[test]
fn an_event_that_arrives_during_a_poll_wakes_the_pool_again() {
    model::must_hold(|| {
        let (router, ready) = Router::<Machine, u8>::new(8, |_| 0);
        let mailbox = router.insert(REGION, Machine::new());
        let sender = spawn(move || mailbox.send(1).is_ok() && mailbox.send(2).is_ok());
        let mut handled = Vec::new();
        while handled.len() < 2 && ready.wait() {
            drop(ready.poll(&mut |_, events| handled.extend(events)));
        }
        sender.join() && handled == [1, 2]
    });
}

#[test]
fn a_claim_and_the_pool_handle_each_event_once_and_in_order() {
    model::must_hold(|| {
        let (router, ready) = Router::<Machine, u8>::new(8, |_| 0);
        let mailbox = router.insert(REGION, Machine::new());
        assert!(mailbox.send(1).is_ok());
        let poller = spawn_poller(ready);
        if let Some(claim) = mailbox.send_and_claim(2).and_then(|claim| claim.keep_if(|_| true)) {
            drop(claim.poll(&mut Machine::extend));
        }
        drop(poller.join().poll(&mut Machine::extend));
        router.remove(REGION) == Some((vec![1, 2], VecDeque::new()))
    });
}

#[test]
fn a_removal_returns_each_accepted_event_that_was_not_handled() {
    model::must_hold(|| {
        let (router, ready) = Router::<Machine, u8>::new(8, |_| 0);
        let mailbox = router.insert(REGION, Machine::new());
        assert!(mailbox.send(1).is_ok());
        let (poller, sender) = (spawn_poller(ready), spawn(move || mailbox.send(2).is_ok()));
        let (mut events, left) = router.remove(REGION).expect("the region exists");
        events.extend(left);
        poller.join();
        events == if sender.join() { &[1, 2][..] } else { &[1] }
    });
}
