//! Tests of mailboxes and their queues.

use super::*;

const ONE: RegionId = RegionId(1);

#[test]
fn events_arrive_in_order_with_one_notification() {
    let (router, ready) = Router::<Vec<u32>, u32>::new(10, |_| 0);
    router.insert(ONE, Vec::new());
    for event in 0..5 {
        assert!(router.send(ONE, event).is_ok());
    }
    assert_eq!(ready.waiting(), 1, "notified once for all events");
    let mut seen = Vec::new();
    let polled = ready.poll(&mut |machine, events| {
        machine.extend(events);
        seen = machine.clone();
    });
    assert_eq!(polled.0.len(), 1);
    drop(polled);
    assert_eq!(seen, [0, 1, 2, 3, 4]);
    assert!(ready.poll(&mut |_, _| panic!("idle")).is_empty());
    assert!(router.send(ONE, 5).is_ok());
    assert_eq!(ready.waiting(), 1);
}

#[test]
fn events_count_until_they_are_handled_or_removed() {
    let (router, ready) = Router::<(), u64>::new(2, |bytes| *bytes);
    router.insert(ONE, ());
    assert!(router.try_send(ONE, 1).is_ok() && router.try_send(ONE, 2).is_ok() && router.try_send(ONE, 4).is_err());
    drop(ready.poll(&mut |_, _| assert_eq!(router.queued_bytes(), 3)));
    assert!(router.send(ONE, 8).is_ok());
    assert_eq!(router.queued_bytes(), 8);
    assert!(router.remove(ONE).is_some() && router.send(ONE, 16).is_err());
    assert_eq!(router.queued_bytes(), 0);
}

#[test]
fn an_event_during_a_poll_notifies_again() {
    let (router, ready) = Router::<(), u32>::new(10, |_| 0);
    let mailbox = router.insert(ONE, ());
    assert!(mailbox.send(1).is_ok());
    let mut seen = Vec::new();
    let mut poll = || {
        ready.poll(&mut |(), events| {
            if seen.is_empty() {
                assert!(mailbox.send(2).is_ok());
            }
            seen.push(events);
        })
    };
    drop(poll());
    drop(poll());
    assert_eq!(seen, [[1], [2]]);
}

/// A machine's effects stay in order only if no other thread polls it while they are executed.
#[test]
fn a_machine_is_not_polled_again_before_its_batch_is_dropped() {
    let (router, ready) = Router::<(), u32>::new(10, |_| 0);
    let mailbox = router.insert(ONE, ());
    assert!(mailbox.send(1).is_ok());
    let batch = ready.poll(&mut |(), _| {});
    assert!(mailbox.send(2).is_ok());
    assert!(ready.poll(&mut |(), _| panic!("not yet")).is_empty());
    drop(batch);
    let mut seen = Vec::new();
    drop(ready.poll(&mut |(), events| seen.extend(events)));
    assert_eq!(seen, [2]);
}

#[test]
fn machines_with_slow_events_use_separate_queue() {
    let (router, ready) = Router::<RegionId, u32>::new(10, |_| 0);
    let (ready, long) = ready.part(|event| *event > 100);
    for region in (1..=3).map(RegionId) {
        router.insert(region, region);
        assert!(router.send(region, 1).is_ok());
    }
    assert!(router.send(RegionId(2), 200).is_ok());
    let poll = |ready: &Ready<RegionId, u32>| {
        let mut seen = Vec::new();
        drop(ready.poll(&mut |region, events| seen.push((region.0, Vec::from(events)))));
        seen
    };
    assert!(poll(&long).is_empty());
    assert_eq!(poll(&ready), [(1, vec![1]), (3, vec![1])]);
    assert!(router.send(RegionId(2), 2).is_ok(), "while it waits there");
    assert!(poll(&ready).is_empty());
    assert_eq!(poll(&long), [(2, vec![1, 200, 2])]);
    assert!(router.send(RegionId(2), 3).is_ok());
    assert_eq!(poll(&ready), [(2, vec![3])], "the machine returns to the normal queue");
}

#[test]
fn requests_are_bounded_and_the_stores_own_events_are_not() {
    let (router, _ready) = Router::<(), u32>::new(2, |_| 0);
    router.insert(ONE, ());
    assert!(router.try_send(ONE, 1).is_ok() && router.try_send(ONE, 2).is_ok());
    assert!(matches!(router.try_send(ONE, 3), Err(Rejected::Full(3))));
    assert!(router.send(ONE, 4).is_ok());
}

#[test]
fn all_mailboxes_share_one_limit_on_their_backlogs() {
    let (router, ready) = Router::<(), u32>::new(4096, |_| 0);
    let all: Vec<_> = (1..=20).map(|id| router.insert(RegionId(id), ())).collect();
    let fill = |mailbox: &Arc<Mailbox<(), u32>>| (0..5000).take_while(|event| mailbox.try_send(*event).is_ok()).count();
    for _ in 0..2 {
        drop(ready.poll(&mut |(), _| {}));
        assert_eq!(all.iter().map(fill).sum::<usize>(), BACKLOG_MAX + 20 * OWN_EVENTS);
        assert!(router.send(ONE, 0).is_ok());
    }
    assert!(router.remove(ONE).is_some());
    assert_eq!(fill(&all[19]), 4096 - OWN_EVENTS);
}

#[test]
fn periodic_events_do_not_pile_up() {
    let (router, _ready) = Router::<(), Option<u32>>::new(10, |_| 0);
    let all = [router.insert(ONE, ())];
    for number in 0..3 {
        router.broadcast(|| Some(number));
        send_all(&all, || None);
    }
    let ((), left) = router.remove(ONE).expect("it exists");
    assert_eq!(left, [Some(0), None, Some(1), None, Some(2)]);
}

#[test]
fn removed_machine_rejects_events() {
    let (router, ready) = Router::<(), u32>::new(2, |_| 0);
    let mailbox = router.insert(ONE, ());
    assert!(mailbox.send(1).is_ok());
    assert_eq!(router.remove(ONE).map(|((), left)| left), Some([1].into()));
    assert!(matches!(mailbox.send(2), Err(Rejected::Gone(2))));
    assert!(matches!(router.send(ONE, 3), Err(Rejected::Gone(3))));
    drop(ready.poll(&mut |(), _| panic!("it is gone")));
}

#[test]
fn remove_waits_for_current_batch() {
    let (router, ready) = Router::<(), u32>::new(2, |_| 0);
    assert!(router.insert(ONE, ()).send(1).is_ok());
    let batch = ready.poll(&mut |(), _| {});
    let is_over = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let remover = base::thread::spawn("remove", {
        let (router, is_over) = (router.clone(), is_over.clone());
        move || {
            assert!(router.remove(ONE).is_some());
            assert!(is_over.load(Ordering::Acquire), "while its batch is held");
        }
    });
    while router.get(ONE).is_some() {
        std::thread::yield_now();
    }
    is_over.store(true, Ordering::Release);
    drop(batch);
    remover.join().expect("no panic");
}

#[test]
fn broadcasts_distinguish_hibernated_machines() {
    let (router, ready) = Router::<u32, u32>::new(2, |_| 0);
    (1..=3).for_each(|region| drop(router.insert(RegionId(region), 0)));
    router.set_hibernates(RegionId(2), true);
    router.set_hibernates(RegionId(3), true);
    router.set_hibernates(RegionId(9), true);
    assert_eq!((router.count(), router.count_hibernating()), (3, 2));
    let received = || {
        let mut received = 0;
        while !ready
            .poll(&mut |_, events| received += events.into_iter().sum::<u32>())
            .is_empty()
        {}
        received
    };
    assert!(router.select_awake(|_| false).is_empty());
    send_all(&router.select_awake(|_| true), || 1);
    assert_eq!(received(), 1);
    router.broadcast_hibernating(0, 1, || 10);
    assert_eq!(received(), 20);
    (0..7).for_each(|share| router.broadcast_hibernating(share, 7, || 100));
    assert_eq!(received(), 200);
    router.broadcast(|| 1);
    assert_eq!(received(), 3);
    router.set_hibernates(RegionId(2), false);
    router.remove(RegionId(3));
    assert_eq!((router.count(), router.count_hibernating()), (2, 0));
}

#[test]
fn concurrent_polling_loses_no_events() {
    let (router, ready) = Router::<u64, u64>::new(usize::MAX, |_| 0);
    for region in 1..=8 {
        router.insert(RegionId(region), 0);
    }
    let done = Arc::new(std::sync::atomic::AtomicU64::new(0));
    let pollers: Vec<_> = (0..2)
        .map(|n| {
            let (router, ready, done) = (router.clone(), ready.clone(), done.clone());
            base::thread::spawn(&format!("poll-{n}"), move || {
                while done.load(Ordering::Acquire) < 8 * 3 * 1000 && ready.wait() {
                    drop(ready.poll(&mut |sum, events| {
                        done.fetch_add(events.len() as u64, Ordering::AcqRel);
                        *sum += events.into_iter().sum::<u64>();
                    }));
                }
                router.close();
            })
        })
        .collect();
    let senders: Vec<_> = (0..3)
        .map(|n| {
            let router = router.clone();
            base::thread::spawn(&format!("send-{n}"), move || {
                for i in 0..1000 {
                    for region in 1..=8 {
                        assert!(router.send(RegionId(region), i).is_ok());
                    }
                }
            })
        })
        .collect();
    for thread in senders.into_iter().chain(pollers) {
        thread.join().expect("no panic");
    }
    for region in 1..=8 {
        let mailbox = router.get(RegionId(region)).expect("there");
        assert_eq!(mailbox.machine.lock().machine.expect("machine"), 3 * (0..1000).sum::<u64>());
    }
}

#[test]
fn a_claim_gets_only_the_events_that_it_has_accepted() {
    let (router, ready) = Router::<(), u32>::new(10, |_| 0);
    let mailbox = router.insert(ONE, ());
    let claim = mailbox.clone().send_and_claim(1).expect("it is idle");
    let claim = claim.keep_if(|events| events.len() == 1).expect("accepted");
    assert!(mailbox.clone().send_and_claim(2).is_none());
    let mut seen = Vec::new();
    let polled = claim.poll(&mut |(), events| seen.push(Vec::from(events)));
    assert_eq!(ready.waiting(), 0);
    drop(polled);
    drop(ready.poll(&mut |(), events| seen.push(Vec::from(events))));
    let claim = mailbox.send_and_claim(3).expect("it is idle again");
    assert!(claim.keep_if(|_| false).is_none());
    drop(ready.poll(&mut |(), events| seen.push(Vec::from(events))));
    assert_eq!(seen, [[1], [2], [3]]);
}

#[test]
fn queued_events_wait_for_a_notification() {
    let (router, ready) = Router::<(), u32>::new(10, |_| 0);
    let (sender, wakes) = crossbeam_channel::unbounded();
    let ready = ready.with_waker(move |waiting| sender.send(waiting).expect("the test listens"));
    let mailbox = router.insert(ONE, ());
    mailbox.notify_if_pending();
    assert!(matches!((mailbox.try_queue(1), mailbox.try_queue(2)), (Ok(true), Ok(false))));
    assert!(wakes.is_empty());
    mailbox.notify_if_pending();
    assert_eq!((wakes.try_recv(), ready.waiting()), (Ok(1), 1));
}
