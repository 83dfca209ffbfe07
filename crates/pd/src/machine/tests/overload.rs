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
