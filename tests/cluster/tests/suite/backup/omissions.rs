//! A command fails if it would leave keys out, or if it may return the data of another cluster.

use backup::ownership::{self, Ownership};
use proto::kvrpcpb::{Context, RawPutRequest};
use proto::tikvpb::tikv_client::TikvClient;

use super::follower::*;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_switchover_leaves_no_other_kind_of_keys_behind() {
    let (source, target) = (Cluster::one_short(&[]), Cluster::one_short(&[]));
    let (primary, standby) = (Clients::of(&source).await, Clients::of(&target).await);
    primary.put_both("key", "1").await;
    let _txn = follow_source(&target, &source, &["--txn"]);
    must_catch_up(STANDBY, &standby, &primary).await;
    let from = source.endpoints().join(",");
    let switch_over = ["standby", "switch-over", "--from", &from, "--yes"];
    must_fail(&target, &switch_over, 2, "follow them with --raw");

    primary.put_both("key", "2").await;
    let _raw = follow_source(&target, &source, &["--raw"]);
    wait_until("the switchover", async || target.ctl(&switch_over).status.success()).await;
    standby.must_both_be(&[("key", "2")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_copy_of_raw_keys_fails_beside_the_other_column_families() {
    let (source, target) = (Cluster::one(&[]), Cluster::one(&[]));
    let clients = Clients::of(&source).await;
    clients.put_both("a", "1").await;
    let mut store = TikvClient::connect(format!("http://{}", source.nodes[0].addr)).await.unwrap();
    wait_until("the write", async || {
        let found = clients.raw.pd().region(bytes("b")).await.unwrap();
        let region = found.region.unwrap();
        let context = Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: found.leader,
            ..Context::default()
        };
        let request = RawPutRequest {
            context: Some(context.into()),
            key: bytes("b"),
            value: bytes("1"),
            cf: "write".into(),
            ..RawPutRequest::default()
        };
        let response = store.raw_put(request).await.unwrap().into_inner();
        response.region_error.is_none() && response.error.is_empty()
    })
    .await;

    let from = source.endpoints().join(",");
    for command in [migrate(&from, &[]), vec!["standby", "follow", "--from", &from, "--raw"]] {
        must_fail(&target, &command, 2, "column families");
    }
    must_succeed(&target, &migrate(&from, &["--raw", "--prefix", "a"]));
    must_succeed(&target, &migrate(&from, &["--txn"]));
    Clients::of(&target).await.must_both_be(&[("a", "1")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_log_that_is_narrower_than_its_backup_or_disputed_needs_consent() {
    let (cluster, dir) = (Cluster::one_short(&[]), Backups::new());
    let (clients, all) = (Clients::of(&cluster).await, dir.at("all"));
    clients.put_both("a", "1").await;
    clients.put_both("b", "1").await;
    let follower = follow_log(&cluster, &all, &["--prefix", "a"]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    must_stop(follower);
    must_succeed(&cluster, &["backup", "create", "--to", &dir.at("all/whole")]);
    clients.put_both("a", "2").await;

    let restore = ["restore", "--from", &all, "--to-time", "latest", "--yes"];
    must_fail(&cluster, &restore, 2, "has more");
    let of_log = [&restore[..], &["--prefix", "a"]].concat();
    let owner = dir.0.path().join("all").join(ownership::DIRECTORY);
    let names = std::fs::read_dir(&owner).unwrap().map(|file| file.unwrap().file_name());
    let term = Ownership::parse(&Vec::from_iter(names.map(|name| name.into_string().unwrap()))).term();
    std::fs::write(owner.join(term.unwrap().dispute_marker()), "").unwrap();
    must_fail(&cluster, &of_log, 2, "--allow disputed");
    clients.must_both_be(&[("a", "2"), ("b", "1")]).await;

    must_succeed(&cluster, &[&of_log[..], &["--allow", "disputed"]].concat());
    clients.must_both_be(&[("a", "1"), ("b", "1")]).await;
}
