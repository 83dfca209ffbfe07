//! What systemd, container engines, TiUP and tidb-operator expect of a process.

use std::os::unix::net::UnixDatagram;

use test_cluster::{self, Cluster};

use super::*;

#[test]
fn systemd_is_notified_once_the_node_serves() {
    let dir = tempfile::tempdir().unwrap();
    let socket = UnixDatagram::bind(dir.path().join("notify")).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let pd_addr = format!("127.0.0.1:{}", testkit::free_port());
    let mut command = ferrite(&["server", "--addr", "127.0.0.1:0", "--status-addr", "", "--pd-addr", &pd_addr]);
    command.arg("--data-dir").arg(dir.path().join("data"));
    command.env("NOTIFY_SOCKET", dir.path().join("notify"));
    let _server = testkit::Process::spawn("ferrite", &mut command).unwrap();
    let mut message = [0; 64];
    let received = socket.recv(&mut message);
    let ready = test_cluster::get(pd_addr.parse().unwrap(), "/pd/api/v2/ready", &[]);
    assert_eq!(&message[..received.unwrap()], b"READY=1\n");
    assert_eq!(ready.unwrap().1, "ready\n");
}

#[test]
fn the_image_listens_on_all_addresses_only_with_permission() {
    let config = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/container.toml");
    let check = |allow_insecure| {
        let mut command = ferrite(&["server", "--check-config", "--config", config]);
        command.env("FERRITE_ALLOW_INSECURE", allow_insecure).output().unwrap()
    };
    let rejected = check("0");
    assert_eq!(stderr(&rejected).matches("FERRITE_ALLOW_INSECURE").count(), 4, "{rejected:?}");
    assert!(check("1").status.success());
}

#[test]
fn deployment_tools_find_their_routes_and_the_leader_count() {
    let cluster = Cluster::one(&[]);
    assert!(cluster.ctl(&["put", "key", "value"]).status.success());
    let node = &cluster.nodes[0];
    for path in ["/pd/ping", "/pd/api/v2/ready", "/metrics"] {
        let (status, _) = test_cluster::get(node.pd_addr, path, &[]).unwrap();
        assert_eq!(status, 200, "{path}");
    }
    let leaders = format!(r#"tikv_raftstore_region_count{{store="{}",type="leader"}}"#, node.store_id());
    assert_eq!(node.metric(&leaders), 1.0);
}
