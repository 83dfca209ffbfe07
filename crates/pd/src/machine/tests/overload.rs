//! Tests that a burst of requests leaves no backlog.

use super::*;

#[test]
fn waiting_id_requests_share_one_reservation() {
    let mut bench = Bench::bootstrapped();
    let applied = bench.machine.applied();
    let tokens: Vec<u64> = (0..1000).map(|_| bench.send(Request::AllocIds { count: 128 })).collect();
    bench.settle();
    let commits = bench.machine.applied() - applied;
    assert!(commits <= 3, "{commits} commits");
    let mut next = 0;
    for token in tokens {
        let Some(Ok(Reply::Ids { first, count: 128 })) = bench.take_reply(token) else {
            panic!("request {token} got no ids");
        };
        assert!(first >= next);
        next = first + 128;
    }
}

#[test]
fn bulk_split_requests_one_heartbeat_per_region() {
    let mut bench = Bench::bootstrapped();
    bench.heartbeat_requests.clear();
    let keys = (0..500).map(|at| Bytes::from(format!("a{at}"))).collect();
    bench.must_ask(ClusterRequest::SplitAt(keys));
    bench
        .heartbeat_requests
        .retain(|request| *request != HeartbeatRequest::AllRegions);
    assert_eq!(bench.heartbeat_requests, [HeartbeatRequest::Region(RegionId(10))]);
}

#[test]
fn a_timestamp_is_issued_although_every_bound_is_out_of_date_when_it_commits() {
    let (mut bench, mut before) = (Bench::bootstrapped(), Ts(0));
    for token in 100..103 {
        bench.replies.clear();
        bench.step(vec![Event::Request(token, Request::Tso { count: 1 })]);
        assert!(bench.replies.is_empty(), "no durable bound covers the timestamp");
        bench.wall.0 += 2 * tso::BOUND_AHEAD_MS;
        let committed = bench.log.poll();
        bench.step(committed.into_iter().map(Event::Log).collect());
        let [(_, Ok(Reply::Timestamps { last, .. }))] = bench.replies[..] else {
            panic!("{:?}", bench.replies)
        };
        assert!(last > before && last.physical_ms() < bench.machine.state().tso_bound_ms);
        before = last;
    }
}
