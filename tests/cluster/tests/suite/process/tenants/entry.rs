//! An entry port relays a request with the rights of its caller, and not with those of its own node.

use client::{Api, ClientOptions, RawClient};
use test_cluster::{Part, free_ports};

use super::{NAMES, Secure, assert_refused, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_roles_and_the_audit_log_apply_to_the_original_caller() {
    let mut secure = Secure::start(&[Part::Pd, Part::Store], "v1", |_| NAMES.to_owned());
    let entry = free_ports(1)[0].to_string();
    secure.cluster.restart_with(0, &["--entry-addr", &entry]);
    secure.admin("grant a write --prefix a/");
    for batch_commands in [true, false] {
        let options = ClientOptions {
            batch_commands,
            ..secure.options("a", Api::V1)
        };
        let client = RawClient::connect(&[&entry], options).await.expect("connect");
        client.put("a/1", "own").await.expect("put");
        assert_refused(client.put("b/1", "foreign").await, "permission denied");
    }
    wait_until("the store logs the caller and the entry node", async || {
        let log = secure.cluster.nodes[1].log();
        let mut denials = log.lines().filter(|line| line.contains("denied request"));
        denials.any(|line| line.contains("a@") && line.contains("db@"))
    })
    .await;

    let compact = |name| secure.ctl(name, &format!("compact --pd-addr {entry}"));
    assert!(compact("ops").status.success());
    assert!(crate::process::stderr(&compact("a")).contains("admin-allowed-cn"));
}
