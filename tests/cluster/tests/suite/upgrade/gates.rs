//! At the previous cluster level, this build writes and sends nothing that the previous release does not know.

use std::time::Duration;

use client::{Applied, LeaseOptions, Mutation, TxnOptions};
use prost::Message;
use proto::ferrite_raft;

use super::forms::{CURRENT, Forms, added, released_forms};
use super::load::Load;
use super::tap::Tap;
use super::*;

/// Starts three nodes at the previous level, which advertise the addresses of `tap`.
async fn tapped_cluster(tap: &Tap) -> Cluster {
    let mut cluster = Cluster::stopped(Host::on_loopback(3), &[Part::Both; 3], &[]);
    let members = cluster.endpoints().into_iter().zip(1..);
    let members = Vec::from_iter(members.map(|(address, number)| format!("pd-{number}={address}"))).join(",");
    for node in &mut cluster.nodes {
        let server = format!("server --initial-cluster {members} --status-addr {}", node.status);
        node.set_command("env", &format!("{AT_PREVIOUS_LEVEL} ferrite {server}"));
        node.set_binary(ferrite());
        node.add_args(&["--config", fixture("small.toml").to_str().unwrap()]);
        for (flag, public) in [("addr", node.addr), ("pd-addr", node.pd_addr)] {
            let private = test_cluster::free_ports(1)[0];
            tap.listen(public, private).await;
            node.add_args(&[&format!("--{flag}={private}"), &format!("--advertise-{flag}={public}")]);
        }
    }
    cluster.start_all();
    cluster
}

/// Uses what [`Load`] does not. A feature with a gated form belongs here, whether it falls back or is rejected.
async fn use_features(cluster: &Cluster) {
    let (raw, txn) = connect(cluster).await;
    let hour = Duration::from_secs(3600);
    let run = |args: &[&str]| ctl(ferrite(), cluster, args, "");
    raw.put("blob", "0".repeat(16 << 10)).await.unwrap();
    raw.delete_range("c".."d").await.unwrap();
    // The first batch is in one region, and the second in two.
    for counter in ["counter", "visits"] {
        let batch = vec![Mutation::put("b", "1").with_ttl(hour), Mutation::add(counter, 1)];
        assert!(matches!(
            txn.try_apply(vec![], batch).await.unwrap(),
            Applied::Committed { .. }
        ));
    }
    let kept = vec![Mutation::put("b", "2").keep_ttl()];
    let applied = txn.try_apply(vec![client::Check::at_least("counter", 1)], kept).await;
    assert!(matches!(applied, Ok(Applied::Committed { .. })), "{applied:?}");
    let exact = txn
        .try_apply(vec![], vec![Mutation::put("b", "3").with_ttl(Duration::from_millis(1))])
        .await;
    assert!(matches!(exact, Ok(Applied::Committed { .. })), "{exact:?}");
    let serializable = txn.with_isolation(client::Isolation::Serializable);
    serializable.run(async |txn| txn.put("b", "3").await).await.unwrap();
    let before = txn.timestamp().await.unwrap().0.to_string();
    let mut transaction = txn.begin(TxnOptions::default());
    transaction.get("b").await.unwrap();
    for key in ["login", "session"] {
        transaction.put_with_ttl(key, "1", hour).await.unwrap();
    }
    transaction.commit().await.unwrap();
    let holder = txn.lock("lock", LeaseOptions::new(hour)).await.unwrap();
    let (next, released) = tokio::join!(txn.lock("lock", LeaseOptions::new(hour)), holder.release());
    assert!(released.unwrap() && next.unwrap().release().await.unwrap());
    assert!(txn.get_entry("login").await.unwrap().is_some());
    txn.settled().await;

    let backups = tempfile::tempdir().unwrap();
    let rows = backups.path().join("rows.csv");
    std::fs::write(&rows, format!("key,value\nimported,{}\n", "0".repeat(300 << 10))).unwrap();
    run(&["data", "import", rows.to_str().unwrap(), "--txn"]);
    run(&["scan", "--raw", "--limit", "5"]);
    run(&["scan", "--txn", "--limit", "5"]);
    run(&["flashback", "--prefix", "session", "--to-time", &before, "--yes"]);
    run(&["backup", "create", "--to", backups.path().join("full").to_str().unwrap()]);
    run(&["job"]);
    run(&["backup", "schedule", "create", "daily", "--to", "far", "--every", "1d"]);
    let rehearsed = "backup schedule create weekly --to far --every 7d --rehearse-every 1d";
    must_exit(cluster, &Vec::from_iter(rehearsed.split(' ')), 2, "upgrade finish");
    let full = backups.path().join("full");
    let next = backups.path().join("next");
    run(&[
        "backup",
        "create",
        "--to",
        next.to_str().unwrap(),
        "--base",
        full.to_str().unwrap(),
    ]);
    run(&["restore", "--from", full.to_str().unwrap(), "--skip=expiry", "--dry-run"]);
    let revocations = [proto::ferrite_tenant::Revocation::of_name("app", 1)];
    let revoked = ::recovery::access::copy(&::recovery::Connections::new(txn.pd()), &revocations).await;
    revoked.unwrap();
    run(&["data", "compact"]);
    run(&["member", "transfer-leader", "pd-2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_newer_is_sent_or_written_at_the_previous_level() {
    assert_eq!(level_of(PREVIOUS), old_level());
    let tap = Tap::default();
    let mut cluster = tapped_cluster(&tap).await;
    assert_eq!(level(&cluster), old_level());
    let mut load = Load::start(&cluster).await;
    load.run(20).await;
    load.finish(&cluster).await;
    use_features(&cluster).await;
    cluster.nodes[0].stop();
    cluster.nodes.iter_mut().for_each(Node::kill);

    let mut forms = tap.forms().await;
    // Each kind of traffic must have passed the tap.
    for form in [
        ".kvrpcpb.PrewriteRequest:2",
        ".ferrite_raft.SnapshotPart:1",
        ".ferrite_pd.GroupMessage:1",
        "/pdpb.PD/StoreHeartbeat",
        "lock-tag:c",
        "entry:frame",
        "write-tag:d",
    ] {
        assert!(forms.contains(form), "{form} was not sent");
    }
    cluster.nodes.iter().for_each(|node| forms.add_directory(node.data_dir()));
    assert!(forms.contains("local:rm") && forms.contains("engine:6"));
    forms.must_be_released();
}

/// This also covers responses, and the requests that no test sends.
#[test]
fn every_new_protobuf_form_is_declared_gated_or_ignorable() {
    let known = &released_forms() | &(&added("gated") | &added("ignorable"));
    let undeclared = Vec::from_iter(CURRENT.keys().filter(|form| !known.contains(*form)));
    assert!(undeclared.is_empty(), "add {undeclared:?} to tests/releases/additions.txt");
}

#[test]
fn a_new_field_and_a_new_tag_are_found_inside_a_raft_entry() {
    let change = ferrite_raft::Change {
        cf: engine::Cf::Write as u32,
        value: "P\0\0\0\0\0\0\0\x05v\x01vz".into(),
        ..Default::default()
    };
    let command = ferrite_raft::Command {
        changes: vec![change],
        ..Default::default()
    };
    let mut data = command.encode_to_vec();
    prost::encoding::bool::encode(999, &true, &mut data);
    let entry = ferrite_raft::Entry {
        data: data.into(),
        ..Default::default()
    };
    let mut forms = Forms::default();
    forms.add_message(".ferrite_raft.Entry", &entry.encode_to_vec());
    assert_eq!(
        Vec::from_iter(forms.unreleased()),
        [".ferrite_raft.Command:999", "write-tag:z"]
    );
}
