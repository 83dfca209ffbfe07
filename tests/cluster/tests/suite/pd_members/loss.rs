//! Tests PD members with a full disk, a lost disk, and a crash right after a removal.

use proto::etcdserverpb::PutRequest;
use proto::etcdserverpb::kv_client::KvClient;
use test_cluster::SmallDisk;

use super::*;

/// The disk is large enough for a member to start, and small enough to fill quickly.
const DISK_MIB: u32 = 96;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for elections, or for stores to count as down"]
async fn a_leader_whose_disk_is_full_is_replaced_and_resumes_later() {
    let mut cluster = Cluster::six(&[]);
    let full = must_lead(&cluster, &[0, 1, 2]).await;
    let rest: Vec<usize> = (0..3).filter(|&node| node != full).collect();
    cluster.nodes[full].kill();
    let Some(disk) = SmallDisk::under(cluster.nodes[full].data_dir(), DISK_MIB) else {
        return;
    };
    cluster.nodes[full].start();
    cluster.nodes[full].must_be_ready();
    let name = format!("pd-{}", full + 1);
    let leads = cluster.ctl(&["member", "transfer-leader", &name, "--timeout", "20s"]);
    assert!(leads.status.success(), "{}", String::from_utf8_lossy(&leads.stderr));

    let load = Load::start(&connect(&cluster).await);
    load.must_make_progress(50).await;
    disk.fill(0);
    // The value is larger than the space that the member can free by releasing its ballast file.
    let mut etcd = KvClient::connect(format!("http://{}", cluster.nodes[full].pd_addr))
        .await
        .expect("connect");
    let put = PutRequest {
        key: b"large".to_vec().into(),
        value: vec![1; 1200 << 10].into(),
        ..PutRequest::default()
    };
    assert!(etcd.put(put).await.is_err(), "it acknowledges what it cannot keep");
    must_lead(&cluster, &rest).await;
    load.must_make_progress(50).await;

    disk.free();
    must_vote(&cluster, &name);
    load.must_make_progress(50).await;
    load.stop().await;
    cluster.nodes[full].kill();
}

/// Waits until the member is a voter, by retrying a leadership transfer to it.
fn must_vote(cluster: &Cluster, name: &str) {
    let deadline = MonoTime::now() + TIMEOUT;
    while !cluster.ctl(&["member", "transfer-leader", name]).status.success() {
        assert!(MonoTime::now() < deadline, "{name} never led:\n{}", cluster.logs());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for elections, or for stores to count as down"]
async fn survivor_of_two_members_recovers_from_removal_or_disk_loss() {
    let mut cluster = Cluster::one(&[]);
    let client = connect(&cluster).await;
    client.put("kept", "yes").await.expect("a write");
    let first = names(&cluster);

    // Remove the second member, and kill both processes as soon as the removal is acknowledged.
    cluster.add_pd().must_be_ready();
    let second = format!("pd-{}", cluster.nodes[1].pd_addr);
    must_vote(&cluster, &second);
    let removed = cluster.ctl(&["member", "remove", &second, "--yes", "--timeout", "20s"]);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    assert!(removed.status.success(), "{}", String::from_utf8_lossy(&removed.stderr));
    cluster.nodes[1].wipe();
    cluster.nodes[0].start();
    cluster.nodes[0].must_be_ready();
    assert_eq!(names(&cluster), first);

    // The second member loses its disk without being removed, so the group loses its quorum.
    cluster.add_pd().must_be_ready();
    must_vote(&cluster, &format!("pd-{}", cluster.nodes[2].pd_addr));
    let before = client.pd().timestamp().await.expect("a timestamp");
    cluster.nodes[2].kill();
    cluster.nodes[2].wipe();
    let deadline = MonoTime::now() + TIMEOUT;
    loop {
        // The survivor briefly still reports the dead member as the leader.
        let reported = cluster.ctl(&["member", "--timeout", "2s"]);
        let reported = String::from_utf8_lossy(&reported.stderr);
        if reported.contains("a majority of its members must be up") {
            break;
        }
        assert!(MonoTime::now() < deadline, "{reported}");
    }
    while cluster.nodes[0].metric("ferrite_pd_leader_known") != 0.0 {
        assert!(MonoTime::now() < deadline, "it still reports a leader");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }

    let data = cluster.nodes[0].data_dir().display().to_string();
    let recover = ["offline", "unsafe-recover-pd", &data, "--yes"];
    let running = cluster.ctl(&recover);
    assert!(!running.status.success(), "its process runs");
    cluster.nodes[0].kill();
    let looked = cluster.ctl(&recover[..3]);
    assert!(
        String::from_utf8_lossy(&looked.stderr).contains("nothing was changed"),
        "{looked:?}"
    );
    let done = cluster.ctl(&recover);
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    cluster.nodes[0].start();
    cluster.nodes[0].must_be_ready();
    assert_eq!(names(&cluster), first);
    assert!(client.pd().timestamp().await.expect("a timestamp") > before);
    assert_eq!(client.get("kept").await.expect("a read").as_deref(), Some(&b"yes"[..]));
    cluster.add_pd().must_be_ready();
    assert_eq!(names(&cluster).len(), 2);

    // The member keeps its name when it is restarted with different flags.
    let other = cluster.endpoints().pop().expect("two members");
    cluster.restart_with(0, &["--role", "all", "--join", &other]);
    assert!(names(&cluster).contains(&first[0]), "{:?}", names(&cluster));
}
