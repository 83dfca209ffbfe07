//! A restarted PD learns the routes over gRPC, from the PD clients of mock stores.

use futures::future::join_all;
use tokio::runtime::Runtime;

use super::*;

const POLL: Duration = Duration::from_millis(20);
/// Clients that look up keys at the same time.
const PROBES: u64 = 50;

fn boundary(at: u64) -> Bytes {
    format!("a-table-with-a-long-name/{at:011}").into()
}

fn info(at: u64, regions: u64, stores: u64) -> RegionInfo {
    // Splits leave the IDs in another order than the keys.
    let id = 1000 + 4 * (at * 7919 % regions);
    let bound = |at: u64| {
        if at.is_multiple_of(regions) {
            Bytes::new()
        } else {
            boundary(at)
        }
    };
    let region = Region {
        start_key: bound(at),
        end_key: bound(at + 1),
        peers: (0..3).map(|nth| peer(id + 1 + nth, (at + nth) % stores + 1)).collect(),
        ..region(id, b"", b"", 2)
    };
    RegionInfo {
        approximate_bytes: 96 << 20,
        ..heartbeat(region)
    }
}

async fn connect_stores(pd: &TestPd, stores: u64) -> Vec<StorePd> {
    must_bootstrap(&mut pd.client().await).await;
    let (endpoints, dialer, mut links) = ([pd.address.to_string()], Dialer::plain(), Vec::new());
    for id in 1..=stores {
        let link = StorePd::connect(&endpoints, &dialer, Arc::new(|_| {}), soon()).await.unwrap();
        link.put_store(store(id), soon()).await.unwrap();
        links.push(link);
    }
    links
}

async fn known_regions(pd: &TestPd) -> u64 {
    match test_pd::ask_pd(pd.pd.handle(), ClusterRequest::AllStores).await {
        Ok(Reply::Stores(views)) => views.iter().map(|view| view.load.leaders).sum(),
        other => panic!("{other:?}"),
    }
}

/// Returns the time from PD's election until every probe has its region.
fn time_to_routes(stores: u64, regions: u64) -> Duration {
    let [before, after, clients] = [(); 3].map(|()| Runtime::new().unwrap());
    let pd = before.block_on(TestPd::start());
    let links = clients.block_on(connect_stores(&pd, stores));
    let (dir, address) = before.block_on(pd.stop());
    drop(before);
    let failed = join_all(links.iter().map(|link| link.is_bootstrapped(MonoTime::now() + 10 * POLL)));
    assert!(clients.block_on(failed).iter().all(Result::is_err));
    // Real stores build their heartbeats on their own machines, so that is not measured.
    for at in 0..regions {
        links[(at % stores) as usize].region_heartbeat(info(at, regions, stores));
    }
    let pd = after.block_on(TestPd::start_in(dir, address));
    let elected = MonoTime::now();
    let elapsed = || MonoTime::now().since(elected);
    let pause = async || {
        assert!(elapsed() < Duration::from_secs(120), "PD does not learn the regions");
        tokio::time::sleep(POLL).await;
    };
    let probe = async |nth: u64| {
        let at = regions - 1 - nth * (regions / PROBES - 1);
        let expected = Some(info(at, regions, stores).region);
        let request = proto::pdpb::GetRegionRequest {
            header: test_pd::header(),
            region_key: boundary(at),
            ..Default::default()
        };
        let mut client = pd.client().await;
        while client.get_region(request.clone()).await.unwrap().into_inner().region != expected {
            pause().await;
        }
    };
    let probes = async {
        join_all((0..PROBES).map(&probe)).await;
        (elapsed(), known_regions(&pd).await)
    };
    let learning = async {
        while known_regions(&pd).await != regions {
            pause().await;
        }
        elapsed()
    };
    let ((answered, known), learned) = clients.block_on(futures::future::join(probes, learning));
    println!("{PROBES} keys answered after {answered:.2?}, with {known} regions known; all {regions} known after {learned:.2?}");
    answered
}

#[test]
fn a_restarted_pd_receives_every_batch_of_a_backlog() {
    time_to_routes(3, 3_000);
}

#[test]
#[ignore = "a benchmark: it needs an optimized build, idle cores and 2 GiB"]
fn a_new_leader_routes_a_million_regions_within_three_seconds() {
    assert!(time_to_routes(100, 1_000_000) < Duration::from_secs(3));
}
