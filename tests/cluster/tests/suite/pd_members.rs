//! Tests PD groups of real processes, whose members are killed, wiped, added and removed under load.

mod load;
mod loss;
mod placement;
mod recovery;
mod relocate;
pub mod tikv_commands;
mod unsafe_recovery;

use std::time::Duration;

use base::MonoTime;
use client::{ClientOptions, RawClient};
use load::Load;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{GetMembersRequest, GetMembersResponse, GetRegionRequest, RequestHeader};
use test_cluster::{Cluster, Part, TIMEOUT};

/// How often the leader is killed.
const KILLS: usize = 10;

async fn members_at(address: &str) -> Option<GetMembersResponse> {
    let mut client = PdClient::connect(format!("http://{address}")).await.ok()?;
    Some(client.get_members(GetMembersRequest::default()).await.ok()?.into_inner())
}

/// Returns the leader's node if all running members agree on it.
async fn leader(cluster: &Cluster, running: &[usize]) -> Option<usize> {
    let mut named = Vec::new();
    for &node in running {
        let members = members_at(&cluster.nodes[node].pd_addr.to_string()).await?;
        named.push(members.leader?.client_urls.into_iter().next()?);
    }
    let leads = |node: &usize| {
        named
            .iter()
            .all(|url| *url == format!("http://{}", cluster.nodes[*node].pd_addr))
    };
    running.iter().copied().find(leads)
}

async fn must_lead(cluster: &Cluster, running: &[usize]) -> usize {
    let deadline = MonoTime::now() + TIMEOUT;
    loop {
        if let Some(leader) = leader(cluster, running).await {
            return leader;
        }
        assert!(MonoTime::now() < deadline, "there is no leader:\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn connect(cluster: &Cluster) -> RawClient {
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    RawClient::connect(&cluster.endpoints(), options).await.expect("connect")
}

/// Returns the sorted member names from `ferrite ctl member`.
fn names(cluster: &Cluster) -> Vec<String> {
    let reported = String::from_utf8(cluster.ctl(&["member", "list", "--json"]).stdout).expect("text");
    let name = |line: &str| {
        Some(
            serde_json::from_str::<serde_json::Value>(line).ok()?["name"]
                .as_str()?
                .to_owned(),
        )
    };
    let mut names: Vec<String> = reported.lines().filter_map(name).collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for elections, or for stores to count as down"]
async fn leader_kills_fail_no_request_and_timestamps_stay_monotonic() {
    let mut cluster = Cluster::six(&[]);
    cluster.must_be_replicated();
    let load = Load::start(&connect(&cluster).await);
    for kill in 0..KILLS {
        let leads = must_lead(&cluster, &[0, 1, 2]).await;
        load.must_make_progress(50).await;
        cluster.nodes[leads].kill();
        let left: Vec<usize> = (0..3).filter(|&node| node != leads).collect();
        let next = must_lead(&cluster, &left).await;
        assert_ne!(next, leads, "kill {kill}");
        load.must_make_progress(50).await;
        cluster.nodes[leads].start();
        cluster.nodes[leads].must_be_ready();
    }
    let (timestamps, writes) = load.stop().await;
    println!(
        "{KILLS} leaders killed: {} timestamps, longest gap {:?}; {} writes, longest gap {:?}; none failed",
        timestamps.count, timestamps.longest, writes.count, writes.longest
    );
    // The limit on a dedicated machine is 3 s, but other tests run concurrently here.
    assert!(timestamps.longest < Duration::from_secs(10), "{:?}", timestamps.longest);
}

/// Waits until every store leads at least two regions. PD would move leaders to a store with fewer, and a store without leaders
/// would have nothing to transfer.
async fn must_lead_evenly(cluster: &Cluster) {
    let deadline = MonoTime::now() + 2 * TIMEOUT;
    while cluster.nodes.iter().any(|node| node.leaders() < 2) {
        assert!(MonoTime::now() < deadline, "leaders are not even:\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn the_first_regions_have_the_split_keys_of_a_separate_pd_and_of_the_store() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = Cluster::stopped(test_cluster::Host::on_loopback(2), &[Part::Pd, Part::Store], &[]);
    let settings = [
        "pd = { split-keys = ['b', 'c'], split-txn-keys = ['t'] }",
        "pd.split-keys = ['c', 'd']",
    ];
    for (number, settings) in settings.into_iter().enumerate() {
        let config = dir.path().join(format!("{number}.toml"));
        std::fs::write(&config, settings).expect("write a configuration");
        cluster.nodes[number].add_args(&["--config", config.to_str().expect("a path of text")]);
    }
    cluster.start_all();
    let client = connect(&cluster).await;
    for key in [b"b".to_vec(), b"c".to_vec(), b"d".to_vec(), base::codec::encode_bytes(b"t")] {
        let found = client.pd().region(key.clone().into()).await.expect("PD responds");
        assert_eq!(found.region.expect("a region").start_key, key);
    }
}

/// In a rolling restart, each process transfers its leadership before it stops and does not get it back, so no request waits for
/// an election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_shutdown_transfers_leadership() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let config = dir.path().join("nine-regions.toml");
    let keys = ["0-2", "0-4", "0-6", "0-8", "1-2", "1-4", "1-6", "1-8"];
    std::fs::write(&config, format!("[pd]\nsplit-keys = {keys:?}\n")).expect("write a configuration");
    let mut cluster = Cluster::start(&[Part::Both; 3], &["--config", config.to_str().expect("a path of text")]);
    cluster.must_be_replicated();
    let load = Load::start(&connect(&cluster).await);
    let mut logs = String::new();
    for node in 0..3 {
        must_lead_evenly(&cluster).await;
        load.must_make_progress(50).await;
        cluster.nodes[node].stop();
        logs += &cluster.nodes[node].log();
        cluster.nodes[node].start();
        cluster.nodes[node].must_be_ready();
    }
    let (timestamps, writes) = load.stop().await;
    println!(
        "3 processes restarted: timestamps, longest gap {:?}; writes, longest gap {:?}; none failed",
        timestamps.longest, writes.longest
    );
    assert_eq!(
        logs.matches("store is stopping leaders=0").count(),
        3,
        "regions were left to an election:\n{logs}"
    );
    assert!(logs.contains("transferred PD leadership"), "its leadership was not:\n{logs}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_reports_the_leader_rejects_requests_and_forwards() {
    let cluster = Cluster::six(&[]);
    // Once the region is replicated, it has reported its leader to PD.
    cluster.must_be_replicated();
    let leads = must_lead(&cluster, &[0, 1, 2]).await;
    let follower = cluster.nodes[(leads + 1) % 3].pd_addr;
    let members = members_at(&follower.to_string()).await.expect("a follower answers");
    assert_eq!(members.members.len(), 3);
    let cluster_id = members.header.expect("a header").cluster_id;
    assert_ne!(cluster_id, 0);
    let mut client = PdClient::connect(format!("http://{follower}")).await.expect("connect");
    let request = || GetRegionRequest {
        header: Some(RequestHeader {
            cluster_id,
            ..RequestHeader::default()
        }),
        ..GetRegionRequest::default()
    };
    let refused = client
        .get_region(request())
        .await
        .expect_err("a follower rejects the request");
    assert_eq!(refused.code(), tonic::Code::Unavailable);
    assert!(refused.message().contains("not leader"), "{refused}");
    let mut forwarded = tonic::Request::new(request());
    let host = members.leader.expect("a leader").client_urls[0].parse().expect("ascii");
    forwarded.metadata_mut().insert("pd-forwarded-host", host);
    let answer = client.get_region(forwarded).await.expect("the leader answers").into_inner();
    assert!(answer.region.is_some() && answer.leader.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_added_wiped_and_removed_under_load() {
    let mut cluster = Cluster::one(&[]);
    let load = Load::start(&connect(&cluster).await);
    for _ in 0..2 {
        cluster.add_pd().must_be_ready();
    }
    assert_eq!(names(&cluster).len(), 3);
    let [joined, other] = [1, 2].map(|node| format!("pd-{}", cluster.nodes[node].pd_addr));
    let deadline = MonoTime::now() + TIMEOUT;
    // Learners become voters once they have caught up. Only voters can lead, and a member may lose its disk only if two other
    // voters remain. The final leader is a member whose address the first joiner was never given.
    for next in [&joined, &other] {
        while !cluster.ctl(&["member", "transfer-leader", next]).status.success() {
            assert!(MonoTime::now() < deadline, "{next} never led:\n{}", cluster.logs());
        }
    }
    load.must_make_progress(50).await;

    // One member loses its disk. It rejoins under the same name and replaces its old entry.
    let before = names(&cluster);
    cluster.nodes[1].kill();
    cluster.nodes[1].wipe();
    cluster.nodes[1].start();
    cluster.nodes[1].must_be_ready();
    assert_eq!(names(&cluster), before);
    load.must_make_progress(50).await;

    let removed = cluster.ctl(&["member", "remove", &joined, "--yes", "--timeout", "20s"]);
    assert!(removed.status.success(), "{}", String::from_utf8_lossy(&removed.stderr));
    assert_eq!(names(&cluster).len(), 2);
    load.must_make_progress(50).await;
    load.stop().await;
}

/// After one half is removed, a restarted process must neither wait forever for PD nor exit because its store is a tombstone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for elections, or for stores to count as down"]
async fn combined_process_restarts_after_its_member_or_store_is_removed() {
    let mut cluster = Cluster::start(&[Part::Both; 3], &[]);
    // Otherwise a store without a replica is drained immediately, and the remaining store may not have a replica yet.
    cluster.must_be_replicated();
    cluster.add_store().must_be_ready();
    let drained = cluster.nodes[1].store_id().to_string();
    let [member, store] = [
        cluster.ctl(&["member", "remove", "pd-3", "--yes", "--timeout", "20s"]),
        cluster.ctl(&["store", "drain", &drained]),
    ];
    assert!(member.status.success() && store.status.success(), "{member:?} {store:?}");
    let deadline = MonoTime::now() + 2 * TIMEOUT;
    let is_removed = |store: &serde_json::Value| store["state"] == "removed";
    while !cluster.ctl_json(&["store", &drained]).iter().any(is_removed) {
        assert!(MonoTime::now() < deadline, "it is not drained:\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for node in [1, 2] {
        cluster.nodes[node].stop();
        cluster.nodes[node].start();
        cluster.nodes[node].must_be_ready();
    }
    must_lead(&cluster, &[0, 1]).await;
    assert_eq!(names(&cluster), ["pd-1", "pd-2"]);
    assert!(cluster.nodes[2].regions() > 0, "its store still has its replica");
}
