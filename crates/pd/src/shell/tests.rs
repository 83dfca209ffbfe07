use std::collections::BTreeSet;
use std::path::Path;

use base::Ts;
use proto::metapb::{Peer, Region, RegionEpoch, Store};

use super::*;
use crate::machine::SNAPSHOT_EVERY;
use crate::raft::log::Stored;

const ME: MemberId = MemberId(8);

struct Nowhere;

impl Transport for Nowhere {
    fn send(&self, to: MemberId, _: &str, _: Vec<GroupMessage>) {
        panic!("a member that is alone sends to {to:?}");
    }
}

fn options() -> Options {
    testkit::reserve_core();
    Options {
        member: ME,
        name: "pd-1".to_owned(),
        cluster_id_if_new: 7,
        max_peer_count_if_new: 3,
        merge_after: Duration::ZERO,
        timings: base::Timings::DEFAULT,
        ..Options::default()
    }
}

fn founder() -> record::Member {
    record::Member {
        id: ME.0,
        name: "pd-1".to_owned(),
        ..record::Member::default()
    }
}

fn must_open(dir: &Path) -> Pd {
    let mut log = FileLog::open(dir, ME).unwrap();
    if log.is_new() {
        log.begin(Stored::founding(ME, vec![founder()])).unwrap();
    }
    let pd = Pd::start(
        Handle::not_started(ME),
        log,
        options(),
        Nowhere,
        3,
        Box::new(|e| panic!("{e}")),
    );
    let deadline = MonoTime::now() + Duration::from_secs(30);
    assert!(
        pd.handle()
            .wait_for(deadline, |status| status.cluster.is_some() && status.leads()),
        "a single member becomes the leader immediately"
    );
    pd
}

/// A member must neither acknowledge data nor lead on the basis of a write that failed.
#[cfg(target_os = "linux")]
#[test]
fn a_member_waits_on_a_full_disk_and_can_be_stopped() {
    let dir = tempfile::tempdir().unwrap();
    drop(must_open(dir.path()));
    let mut log = FileLog::open(dir.path(), ME).unwrap();
    log.fill_disk();
    let (sender, reasons) = mpsc::channel();
    let fatal = move |e: &log::Error| sender.send(base::log::chain(e).to_string()).unwrap();
    let pd = Pd::start(Handle::not_started(ME), log, options(), Nowhere, 3, Box::new(fatal));
    let leads = pd.handle().wait_for(MonoTime::now() + 5 * TICK, |status| status.leads());
    assert!(!leads, "its vote is not durable");
    let deadline = MonoTime::now() + Duration::from_secs(30);
    while pd.handle().log_latency() < 5 * TICK {
        assert!(MonoTime::now() < deadline, "the write that waits is not reported");
        std::thread::park_timeout(TICK);
    }
    assert_eq!(pd.handle().ask(Request::Tso { count: 1 }), Err(Error::NotLeader));
    drop(pd);
    assert_eq!(reasons.try_recv().ok(), None);
}

/// Otherwise it would name its old leader, or itself, for as long as its disk hangs.
#[cfg(target_os = "linux")]
#[test]
fn a_member_learns_of_new_leaders_while_its_write_waits() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = FileLog::open(dir.path(), ME).unwrap();
    let founders = [6, 7, ME.0].map(|id| record::Member { id, ..founder() });
    log.begin(Stored::founding(ME, founders.into())).unwrap();
    log.fill_disk();
    let group = log.stored().identity.group;
    let pd = Pd::start(
        Handle::not_started(ME),
        log,
        options(),
        Nowhere,
        3,
        Box::new(|e| panic!("{e}")),
    );
    let deadline = MonoTime::now() + Duration::from_secs(30);
    for leader in [6, 7] {
        let [from, to] = [leader, ME.0].map(|id| Some(Peer { id, ..Peer::default() }));
        let kind = raft::eraftpb::MessageType::MsgHeartbeat as u32;
        let raft = Some(raftstore::RaftMessage {
            from,
            to,
            kind,
            term: leader,
            ..Default::default()
        });
        let messages = vec![GroupMessage {
            raft,
            feature_level: base::ClusterLevel::NEWEST.into(),
            ..GroupMessage::default()
        }];
        assert!(pd.handle().deliver(GroupBatch {
            group,
            messages,
            ..GroupBatch::default()
        }));
        assert!(
            pd.handle()
                .wait_for(deadline, |status| status.leader == Some(MemberId(leader)))
        );
    }
}

fn must_tso(handle: &Handle, count: u32) -> Ts {
    match handle.ask(Request::Tso { count }) {
        Ok(Reply::Timestamps { last, .. }) => last,
        other => panic!("{other:?}"),
    }
}

#[test]
fn many_threads_get_different_timestamps_and_ids_over_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let mut timestamps = BTreeSet::new();
    let mut ids = BTreeSet::new();
    let mut highest = Ts(0);
    for _ in 0..3 {
        let pd = must_open(dir.path());
        assert_eq!(pd.handle().cluster(), ClusterId(7));
        let askers: Vec<_> = (0..4)
            .map(|asker| {
                let handle = pd.handle().clone();
                base::thread::spawn(&format!("asker-{asker}"), move || {
                    let timestamps: Vec<Ts> = (0..200).map(|_| must_tso(&handle, 1)).collect();
                    assert!(timestamps.is_sorted_by(|a, b| a < b), "one asker sees them rise");
                    let ids = (0..50).map(|_| match handle.ask(Request::AllocIds { count: 1 }) {
                        Ok(Reply::Ids { first, .. }) => first,
                        other => panic!("{other:?}"),
                    });
                    (timestamps, ids.collect::<Vec<_>>())
                })
            })
            .collect();
        let mut of_run = BTreeSet::new();
        for asker in askers {
            let (of_asker, ids_of_asker) = asker.join().unwrap();
            of_run.extend(of_asker);
            ids.extend(ids_of_asker);
        }
        assert!(*of_run.first().unwrap() > highest, "timestamps increase across a restart");
        highest = *of_run.last().unwrap();
        timestamps.extend(of_run);
    }
    assert_eq!((timestamps.len(), ids.len()), (3 * 4 * 200, 3 * 4 * 50));
}

fn bootstrap() -> Request {
    let peer = Peer {
        id: 3,
        store_id: 1,
        ..Peer::default()
    };
    let region = Region {
        id: 2,
        region_epoch: Some(RegionEpoch::default()),
        peers: vec![peer],
        ..Region::default()
    };
    let store = Store {
        id: 1,
        address: "127.0.0.1:20160".to_owned(),
        ..Store::default()
    };
    Request::Bootstrap {
        store,
        regions: vec![region],
    }
}

#[test]
fn acknowledged_commands_survive_restarts_and_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let last = Ts(SNAPSHOT_EVERY + 9);
    let advance = |target| Request::Gc(crate::GcRequest::AdvanceTxnSafePoint { scope: None, target });
    let is_stored = |pd: &Pd| {
        let again = pd.handle().ask(advance(last));
        matches!(again, Ok(Reply::Advanced(moved)) if moved.old == last)
    };
    {
        let pd = must_open(dir.path());
        pd.handle().ask(bootstrap()).unwrap();
        for round in 0..SNAPSHOT_EVERY + 10 {
            let ts = Ts(round);
            pd.handle().submit(advance(ts), Box::new(|outcome| assert!(outcome.is_ok())));
        }
        assert!(is_stored(&pd));
    }
    let log = FileLog::open(dir.path(), ME).unwrap();
    assert!(log.stored().snapshot.position.index > SNAPSHOT_EVERY, "a snapshot was taken");
    drop(log);
    let pd = must_open(dir.path());
    assert!(is_stored(&pd));
}

#[test]
fn requests_beyond_the_limit_are_rejected_and_the_rest_are_served() {
    let dir = tempfile::tempdir().unwrap();
    let pd = must_open(dir.path());
    let (sender, outcomes) = mpsc::channel();
    // A callback that blocks keeps the thread from taking more.
    let (open, gate) = mpsc::channel::<()>();
    pd.handle().submit(
        Request::IsBootstrapped,
        Box::new(move |_| assert!(gate.recv().is_err(), "it waits until the other end is dropped")),
    );
    for _ in 0..IN_FLIGHT_MAX + 100 {
        let sender = sender.clone();
        pd.handle().submit(
            Request::PutStore(Store::default()),
            Box::new(move |outcome| sender.send(outcome.map(|_| ())).unwrap()),
        );
    }
    let rejected: Vec<_> = outcomes.try_iter().collect();
    assert!((99..=101).contains(&rejected.len()) && rejected.iter().all(|outcome| *outcome == Err(Error::Busy)));
    drop(open);
    drop(sender);
    let answered = outcomes
        .iter()
        .inspect(|outcome| assert_eq!(*outcome, Err(Error::NotBootstrapped)));
    assert_eq!(answered.count(), IN_FLIGHT_MAX + 100 - rejected.len());
}

#[test]
fn requests_fail_before_the_start_and_after_the_stop() {
    let handle = Handle::not_started(ME);
    assert_eq!(handle.ask(Request::IsBootstrapped), Err(Error::NotLeader));
    let dir = tempfile::tempdir().unwrap();
    let pd = must_open(dir.path());
    let handle = pd.handle().clone();
    assert_eq!(handle.ask(Request::IsBootstrapped), Ok(Reply::Bootstrapped(false)));
    drop(pd);
    assert_eq!(handle.ask(Request::IsBootstrapped), Err(Error::Stopped));
}

#[test]
fn cancelled_requests_are_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let pd = must_open(dir.path());
    let (sender, outcomes) = mpsc::channel();
    let submit = || {
        let sender = sender.clone();
        let callback = Box::new(move |outcome| sender.send(outcome).unwrap());
        pd.handle().submit_cancellable(Request::IsBootstrapped, callback)
    };
    let machine = pd.handle().inbox.driver.lock();
    drop(submit());
    let _waiting = submit();
    drop(machine);
    let outcomes: Vec<_> = outcomes.iter().take(2).collect();
    assert_eq!(outcomes, [Ok(Reply::Bootstrapped(false)), Err(Error::Busy)]);
}

/// The machine stays blocked for longer than the lease and the bound last.
#[test]
fn timestamps_do_not_wait_for_a_blocked_machine_or_its_full_queue() {
    let dir = tempfile::tempdir().unwrap();
    let pd = must_open(dir.path());
    let ask = |request: Request| {
        let (sender, outcome) = mpsc::channel();
        pd.handle()
            .submit(request, Box::new(move |outcome| drop(sender.send(outcome))));
        outcome
            .recv_timeout(Duration::from_secs(30))
            .expect("it does not wait for the machine")
    };
    let timestamp = |request| match ask(request) {
        Ok(Reply::Timestamps { last, .. }) => last,
        other => panic!("{other:?}"),
    };
    let first = must_tso(pd.handle(), 1);
    let machine = pd.handle().inbox.driver.lock();
    (0..IN_FLIGHT_MAX).for_each(|_| pd.handle().submit(Request::IsBootstrapped, Box::new(drop)));
    assert_eq!(ask(Request::IsBootstrapped), Err(Error::Busy));
    let mut last = first;
    while last.physical_ms() <= first.physical_ms() + crate::tso::BOUND_AHEAD_MS {
        std::thread::park_timeout(TICK);
        let previous = std::mem::replace(&mut last, timestamp(Request::Tso { count: 1 }));
        assert!(last > previous);
    }
    let above = Ts::compose(last.physical_ms() + 3_600_000, 0);
    let raised = timestamp(Request::RaiseTso { above });
    assert!(matches!(ask(Request::ClockMap), Ok(Reply::ClockMap(map)) if map.jumps().iter().any(|jump| jump.is_break())));
    assert!(matches!(ask(Request::Members), Ok(Reply::Members { leader: Some(ME), .. })));
    // The machine never applies those bounds.
    pd.handle().inbox.close();
    drop(machine);
    drop(pd);
    assert!(raised > above && must_tso(must_open(dir.path()).handle(), 1) > raised);
}
