//! Clusters and members that start at new addresses.

use std::process::Command;

use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{GetMembersRequest, GetStoreRequest, PutStoreRequest, RequestHeader};
use test_cluster::{Cluster, Host, Node, Part};

use crate::pd_members::tikv_commands::{eventually, retry_ctl};

/// A stopped cluster on new ports, with a copy of the data of the stopped `original`.
fn copy_of(original: &Cluster, parts: &[Part]) -> Cluster {
    let copy = Cluster::stopped(Host::on_loopback(parts.len()), parts, &[]);
    for (from, to) in original.nodes.iter().zip(&copy.nodes) {
        assert!(
            Command::new("cp")
                .arg("-R")
                .args([from.data_dir(), to.data_dir()])
                .status()
                .unwrap()
                .success()
        );
    }
    copy
}

fn stopped_with_data(parts: &[Part]) -> Cluster {
    let mut cluster = Cluster::start(parts, &[]);
    cluster.must_be_replicated();
    retry_ctl(&cluster, "put --raw k before");
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster
}

fn store_addresses(cluster: &Cluster) -> Vec<String> {
    let rows = retry_ctl(cluster, "store --json");
    rows.lines()
        .map(|row| {
            serde_json::from_str::<serde_json::Value>(row).unwrap()["address"]
                .as_str()
                .unwrap()
                .to_owned()
        })
        .collect()
}

/// The last store of the copy stays down, so the others would reach its original if they knew the old address.
fn check_copy_is_independent(parts: &[Part]) -> Cluster {
    let mut original = stopped_with_data(parts);
    let mut copy = copy_of(&original, parts);
    original.start_all();
    let addresses = store_addresses(&original);
    let started = &mut copy.nodes[..parts.len() - 1];
    started.iter_mut().for_each(Node::start);
    started.iter_mut().for_each(Node::must_be_ready);
    assert!(store_addresses(&copy).iter().all(|address| !addresses.contains(address)));
    assert_eq!(retry_ctl(&copy, "get --raw k"), "before");
    retry_ctl(&copy, "put --raw k copy");
    assert_eq!(retry_ctl(&original, "get --raw k"), "before");
    retry_ctl(&original, "put --raw k original");
    assert_eq!(retry_ctl(&copy, "get --raw k"), "copy");
    assert_eq!(store_addresses(&original), addresses);
    copy
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_wait_for_a_store_that_has_not_started_at_its_new_address() {
    let parts = [Part::Pd, Part::Store];
    let mut copy = copy_of(&stopped_with_data(&parts), &parts);
    copy.nodes[0].start();
    copy.nodes[0].must_be_ready();
    assert_eq!(store_addresses(&copy), [""]);

    let address = copy.endpoints().remove(0);
    let mut pd = PdClient::connect(format!("http://{address}")).await.unwrap();
    let header = pd
        .get_members(GetMembersRequest::default())
        .await
        .unwrap()
        .into_inner()
        .header;
    let header = Some(RequestHeader {
        cluster_id: header.unwrap().cluster_id,
        ..RequestHeader::default()
    });
    let request = GetStoreRequest { header, store_id: 1 };
    let error = pd.get_store(request.clone()).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::Unavailable, "{error}");

    let client = crate::pd_members::connect(&copy).await;
    let read = tokio::spawn(async move { client.get("k").await });
    copy.nodes[1].start();
    assert_eq!(read.await.unwrap().unwrap().as_deref(), Some(&b"before"[..]));
    let store = pd.get_store(request).await.unwrap().into_inner().store.unwrap();
    assert!(store.address.starts_with("127.0.0.1:"), "{store:?}");
}

#[test]
fn a_copy_with_one_pd_member_runs_beside_its_original() {
    check_copy_is_independent(&[Part::Both, Part::Store, Part::Store]);
}

#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn a_copy_with_three_pd_members_runs_beside_its_original() {
    let mut copy = check_copy_is_independent(&[Part::Both, Part::Both, Part::Pd, Part::Store]);
    eventually(&copy, "all members vote", || {
        let members = retry_ctl(&copy, "member --json");
        (members.lines().count() == 3 && members.contains("leader") && !members.contains("learner")).then_some(())
    });
    copy.nodes[..3].iter_mut().for_each(Node::kill);
    copy.start_all();
    retry_ctl(&copy, "placement scheduler location-labels zone");
    copy.nodes[0].kill();
    assert_eq!(retry_ctl(&copy, "get --raw k"), "copy");
}

#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn a_copied_node_replaces_its_original_only_once_that_has_stopped() {
    let parts = [Part::Pd, Part::Pd, Part::Pd, Part::Store];
    let mut original = stopped_with_data(&parts);
    let mut copy = copy_of(&original, &parts);
    original.start_all();
    let join = original.endpoints().join(",");
    for (index, role) in [(0, "pd"), (3, "store")] {
        let node = &mut copy.nodes[index];
        let flags = format!(
            "--role {role} --join {join} --addr 127.0.0.1:0 --pd-addr {} --status-addr {}",
            node.pd_addr, node.status
        );
        node.set_command(test_cluster::ferrite(), &format!("server {flags}"));
        node.start();
        assert_eq!(node.must_exit().code(), Some(2));
        assert!(node.log().contains("is still running at"), "{}", node.log());

        original.nodes[index].kill();
        std::fs::remove_dir_all(node.data_dir()).unwrap();
        std::fs::rename(original.nodes[index].data_dir(), node.data_dir()).unwrap();
        node.start();
        node.must_be_ready();
        assert_eq!(retry_ctl(&original, "get --raw k"), "before");
    }
}

/// The original does not respond while the copy starts, so the copy is admitted as a moved store.
#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn a_running_store_stops_once_its_copy_has_replaced_it() {
    let parts = [Part::Pd, Part::Store];
    let mut original = Cluster::start(&parts, &[]);
    retry_ctl(&original, "put --raw k before");
    original.nodes.iter().for_each(Node::pause);
    let mut copy = copy_of(&original, &parts);
    original.nodes[0].resume();
    let (join, store) = (original.endpoints().join(","), &mut copy.nodes[1]);
    let flags = format!("server --join {join} --addr {} --status-addr {}", store.addr, store.status);
    store.set_command(test_cluster::ferrite(), &flags);
    store.start();
    store.must_be_ready();

    let replaced = &mut original.nodes[1];
    replaced.resume();
    assert_eq!(replaced.must_exit().code(), Some(2));
    let log = replaced.log();
    assert!(log.contains("a copy of this store has started"), "{log}");
    assert_eq!(retry_ctl(&original, "get --raw k"), "before");
}

/// The leader sends the wrong address only to that address, so the member's own state still has the right one.
#[test]
fn a_member_corrects_its_address_after_one_start_at_a_wrong_one() {
    let mut cluster = Cluster::start(&[Part::Both, Part::Pd, Part::Pd], &[]);
    let (right, wrong) = (cluster.nodes[2].pd_addr, test_cluster::free_ports(1)[0]);
    for advertised in [wrong, right] {
        let node = &mut cluster.nodes[2];
        node.stop();
        let flags = format!(
            "--pd-addr {right} --advertise-pd-addr {advertised} --status-addr {}",
            node.status
        );
        node.set_command(test_cluster::ferrite(), &format!("server --role pd {flags}"));
        node.start();
        eventually(&cluster, "PD has the advertised address", || {
            retry_ctl(&cluster, "member --json")
                .contains(&advertised.to_string())
                .then_some(())
        });
    }
    cluster.nodes[2].must_be_ready();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_corrects_its_address_after_a_late_registration_of_an_earlier_run() {
    let cluster = Cluster::one_short(&[]);
    let (addresses, client) = (store_addresses(&cluster), crate::pd_members::connect(&cluster).await);
    let mut store = client.pd().stores(true).await.unwrap().remove(0);
    store.address = test_cluster::free_ports(1)[0].to_string();
    store.start_timestamp -= 1;
    let header = Some(RequestHeader {
        cluster_id: client.pd().cluster_id(),
        ..RequestHeader::default()
    });
    let mut pd = PdClient::connect(client.pd().leader_url()).await.unwrap();
    let response = pd
        .put_store(PutStoreRequest {
            header,
            store: Some(store),
        })
        .await
        .unwrap();
    assert_eq!(response.into_inner().header.unwrap().error, None);
    eventually(&cluster, "the store has its address", || {
        (store_addresses(&cluster) == addresses).then_some(())
    });
    retry_ctl(&cluster, "put --raw k after");
}
