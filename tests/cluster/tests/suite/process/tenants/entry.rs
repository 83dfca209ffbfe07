//! An entry port relays a request with the rights of its caller, and not with those of its own node. Its load balancer needs none.

use client::{Api, ClientOptions, RawClient};
use test_cluster::{Part, free_ports};

use super::{NAMES, Secure, assert_refused, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_roles_and_the_audit_log_apply_to_the_original_caller() {
    let mut secure = Secure::start(&[Part::Pd, Part::Store], "v1", |_| NAMES.to_owned());
    let entry = free_ports(1)[0].to_string();
    secure.cluster.restart_with(0, &["--entry-addr", &entry]);
    secure.admin("grants add a write --prefix a/");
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

    let compact = |name| secure.ctl(name, &format!("data compact --pd-addr {entry}"));
    assert!(compact("ops").status.success());
    assert!(crate::process::stderr(&compact("a")).contains("admin-allowed-cn"));
    only_probes_need_no_certificate(&secure, &entry).await;
}

async fn only_probes_need_no_certificate(secure: &Secure, entry: &str) {
    let only_ca = &super::flags(&secure.files("a"))[..2];
    let ask = |address: &str, target: &str| {
        let (method, path) = target.split_once(' ').expect("a method and a path");
        let request = test_cluster::Request::new(method, address, path).tls(only_ca);
        let response = request.headers(&[("Host", "balancer")]).send("").ok()?;
        Some(format!("{} {}", response.status, response.text()))
    };
    let status = secure.cluster.nodes[0].status.to_string();
    wait_until("the node is ready", async || {
        ask(&status, "GET /ready").as_deref() == Some("200 ready\n")
    })
    .await;
    // Without grants, nothing else would restrict such a connection.
    secure.admin("grants off --yes");
    assert_eq!(ask(&status, "GET /live").as_deref(), Some("200 live\n"));
    for target in ["GET /", "GET /metrics", "GET /config", "POST /config", "GET /ready/../status"] {
        let response = ask(&status, target);
        assert_eq!(
            response.as_deref(),
            Some("403 this page requires a client certificate\n"),
            "{target}"
        );
    }
    assert_eq!(ask(entry, "GET /ready"), None);
}
