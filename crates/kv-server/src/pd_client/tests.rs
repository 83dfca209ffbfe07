use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use pd::{Lookup, RegionInfo};
use test_pd::{TestPd, must_bootstrap, peer, region, store};
use tokio::sync::mpsc;

use super::*;

mod routes;

fn soon() -> MonoTime {
    MonoTime::now() + Duration::from_secs(20)
}

fn pd_events() -> (PdEventHandler, mpsc::UnboundedReceiver<PdEvent>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (Arc::new(move |pd_events| drop(sender.send(pd_events))), receiver)
}

fn heartbeat(region: Region) -> RegionInfo {
    RegionInfo {
        leader: region.peers[0],
        region,
        term: 6,
        ..RegionInfo::default()
    }
}

async fn must_receive(pd_events: &mut mpsc::UnboundedReceiver<PdEvent>) -> PdEvent {
    tokio::time::timeout(Duration::from_secs(20), pd_events.recv())
        .await
        .expect("the event arrives in time")
        .expect("the link lives")
}

/// Returns an in-process client and a gRPC client of the same PD.
async fn links(pd: &TestPd) -> Vec<(StorePd, mpsc::UnboundedReceiver<PdEvent>)> {
    let (on_pd_event, local_news) = pd_events();
    let local = StorePd::local(pd.pd.handle().clone(), on_pd_event);
    let (on_pd_event, mut remote_news) = pd_events();
    let remote = StorePd::connect(&[pd.address.to_string()], &tls::Dialer::plain(), on_pd_event, soon())
        .await
        .unwrap();
    assert_eq!(must_receive(&mut remote_news).await, PdEvent::ReportAllRegions);
    vec![(local, local_news), (remote, remote_news)]
}

#[tokio::test]
async fn a_store_bootstraps_with_a_local_or_remote_client() {
    for kind in 0..2 {
        let pd = TestPd::start().await;
        let (link, _news) = links(&pd).await.swap_remove(kind);
        assert!(!link.is_bootstrapped(soon()).await.unwrap());
        assert_eq!(link.put_store(store(1), soon()).await, Err(Error::NotBootstrapped));
        let first = link.alloc_ids(3, soon()).await.unwrap();
        assert_eq!(link.alloc_ids(1, soon()).await, Ok(first + 3));
        let regions = vec![region(10, b"", b"g", 1), region(11, b"g", b"m", 1), region(12, b"m", b"", 1)];
        link.bootstrap(store(1), regions.clone(), soon()).await.unwrap();
        assert_eq!(
            link.bootstrap(store(1), regions, soon()).await,
            Err(Error::AlreadyBootstrapped)
        );
        assert!(link.is_bootstrapped(soon()).await.unwrap());
        link.put_store(store(2), soon()).await.unwrap();
        link.store_heartbeat(
            StoreStats {
                store_id: 2,
                ..StoreStats::default()
            },
            soon(),
        )
        .await
        .unwrap();
        assert_eq!(link.store(StoreId(2), soon()).await.unwrap().address, store(2).address);
        let unknown = link.store(StoreId(9), soon()).await.unwrap_err();
        assert_eq!(
            unknown,
            Error::Rejected {
                reason: "invalid store ID 9, not found".to_owned()
            }
        );
        let found = test_pd::ask_pd(
            pd.pd.handle(),
            ClusterRequest::Regions(vec![Lookup::Key(bytes::Bytes::from_static(b"h"))]),
        )
        .await;
        assert!(matches!(found, Ok(Reply::Regions(found)) if found[0].as_ref().unwrap().id() == RegionId(11)));
        let wanted = async |store, leader| {
            link.wanted_regions(StoreId(store), vec![StoreId(leader)], soon())
                .await
                .unwrap()
        };
        assert_eq!(wanted(1, 1).await, [RegionId(11)]);
        assert!(wanted(1, 2).await.is_empty() && wanted(2, 1).await.is_empty());
    }
}

#[tokio::test]
async fn addresses_are_cached_until_invalidated() {
    let pd = TestPd::start().await;
    must_bootstrap(&mut pd.client().await).await;
    for (link, _news) in links(&pd).await {
        link.put_store(store(2), soon()).await.unwrap();
        assert_eq!(link.store(StoreId(2), soon()).await.unwrap().address, store(2).address);
        let moved = Store {
            address: "127.0.0.1:1".to_owned(),
            ..store(2)
        };
        link.put_store(moved.clone(), soon()).await.unwrap();
        assert_eq!(link.store(StoreId(2), soon()).await.unwrap().address, store(2).address);
        link.forget_store(StoreId(2));
        assert_eq!(link.store(StoreId(2), soon()).await.unwrap().address, moved.address);
    }
}

#[tokio::test]
async fn heartbeat_responses_carry_operators() {
    for kind in 0..2 {
        let pd = TestPd::start().await;
        must_bootstrap(&mut pd.client().await).await;
        let (link, mut pd_events) = links(&pd).await.swap_remove(kind);
        link.put_store(store(2), soon()).await.unwrap();
        assert_eq!(
            must_receive(&mut pd_events).await,
            PdEvent::ReportAllRegions,
            "leaders are asked when a store joins"
        );
        let stats = StoreStats {
            store_id: 2,
            ..StoreStats::default()
        };
        link.store_heartbeat(stats, soon()).await.unwrap();
        link.region_heartbeat(heartbeat(region(11, b"m", b"", 2)));
        let PdEvent::Operator {
            region,
            leader,
            operator: Operator::AddLearner(learner),
            ..
        } = must_receive(&mut pd_events).await
        else {
            panic!("expected a learner");
        };
        assert_eq!((region, leader, learner.store_id), (RegionId(11), peer(111, 1), 2));
    }
}

#[tokio::test]
async fn client_reconnects_after_a_pd_restart_and_requests_all_heartbeats() {
    let pd = TestPd::start().await;
    must_bootstrap(&mut pd.client().await).await;
    let (on_pd_event, mut pd_events) = pd_events();
    let link = StorePd::connect(&[pd.address.to_string()], &tls::Dialer::plain(), on_pd_event, soon())
        .await
        .unwrap();
    assert_eq!(must_receive(&mut pd_events).await, PdEvent::ReportAllRegions);
    link.region_heartbeat(heartbeat(region(11, b"m", b"", 2)));
    let (dir, address) = pd.stop().await;
    let short = MonoTime::now() + Duration::from_millis(200);
    assert!(
        matches!(link.alloc_ids(1, short).await, Err(Error::Unreachable { .. })),
        "a deadline is kept"
    );
    let pd = TestPd::start_in(dir, address).await;
    link.alloc_ids(1, soon()).await.unwrap();
    assert_eq!(must_receive(&mut pd_events).await, PdEvent::ReportAllRegions);
    link.region_heartbeat(heartbeat(region(12, b"q", b"", 3)));
    loop {
        let found = test_pd::ask_pd(pd.pd.handle(), ClusterRequest::Regions(vec![Lookup::Id(RegionId(12))])).await;
        if matches!(found, Ok(Reply::Regions(found)) if found[0].is_some()) {
            break;
        }
        assert!(MonoTime::now() < short + Duration::from_secs(20), "the heartbeat arrives");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn connecting_to_an_unreachable_pd_fails_by_the_deadline() {
    let (on_pd_event, _news) = pd_events();
    let unreachable = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let deadline = MonoTime::now() + Duration::from_millis(300);
    let outcome = StorePd::connect(&[unreachable.to_string()], &tls::Dialer::plain(), on_pd_event, deadline)
        .await
        .map(drop);
    let error = outcome.unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with(&format!("no placement driver responds at http://{unreachable}")),
        "{error}"
    );
}

#[tokio::test]
async fn a_client_that_ignores_deadlines_waits_for_a_pd_restart() {
    let pd = TestPd::start().await;
    let (link, _news) = links(&pd).await.swap_remove(1);
    link.set_ignores_deadlines(true);
    let (dir, address) = pd.stop().await;
    let mut request = link.put_store(store(1), MonoTime::now());
    assert!(tokio::time::timeout(BACKOFF_MIN, &mut request).await.is_err());
    let _pd = TestPd::start_in(dir, address).await;
    assert_eq!(request.await, Err(Error::NotBootstrapped), "a rejection ends the wait");
}

#[tokio::test]
async fn a_silent_member_is_a_delay_even_if_another_is_down() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints = [silent.local_addr().unwrap().port(), testkit::free_port()].map(|port| format!("127.0.0.1:{port}"));
    let deadline = MonoTime::now() + Duration::from_secs(1);
    let outcome = StorePd::connect(&endpoints, &tls::Dialer::plain(), pd_events().0, deadline).await;
    let error = outcome.map(drop).unwrap_err();
    assert!(error.is_delay(), "{error}");
}

#[tokio::test]
async fn a_retried_usage_report_skips_a_sequence_number() {
    let pd = TestPd::start().await;
    let (link, _news) = links(&pd).await.swap_remove(1);
    let mut report = SyncRequest {
        cluster_id: link.cluster().0,
        sequence: 7,
        ..SyncRequest::default()
    };
    let _stopped = pd.stop().await;
    link.set_ignores_deadlines(true);
    // The first attempt has no time, so it has failed when the request is polled for the last time.
    let mut request = link.sync_tenants(&mut report, MonoTime::now());
    assert!(futures::poll!(&mut request).is_pending());
    assert!(tokio::time::timeout(BACKOFF_MIN, request).await.is_err());
    assert!(report.sequence > 7 && report.sequence % 2 == 1, "{}", report.sequence);
}
