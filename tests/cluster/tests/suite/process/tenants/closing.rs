//! Clusters that were open are closed without locking out their nodes, and only with the operator's consent.

use test_cluster::Launch;

use super::*;
use crate::upgrade::AT_PREVIOUS_LEVEL;

/// Starts an unfinished upgrade.
pub(super) fn at_previous_level(parts: &'static [Part]) -> impl FnOnce(&[&str]) -> Cluster {
    move |args| {
        let mut launch = Launch::for_tests(args);
        launch.wrapper.extend(["env".into(), AT_PREVIOUS_LEVEL.into()]);
        launch.has_short_timings = true;
        let mut cluster = launch.stopped(parts).unwrap();
        cluster.start_all();
        cluster
    }
}

fn may_read(secure: &Secure, name: &str) -> bool {
    let output = secure.ctl(name, "get --txn card");
    assert!(
        output.status.success() || stderr(&output).contains("permission denied"),
        "{output:?}"
    );
    output.status.success()
}

#[test]
fn finishing_an_upgrade_asks_about_each_name_and_keeps_the_roles_of_empty_lists() {
    let mut secure = Secure::start_with(at_previous_level(&[Part::Both; 3]), "v1", |_| String::new());
    // The third node gets a name of its own.
    let Files { cert, key, .. } = secure.files("b");
    secure.cluster.nodes[2].set_flag("--cert-path", &cert);
    secure.cluster.nodes[2].set_flag("--key-path", &key);
    secure.cluster.restart_with(2, &[]);
    secure.admin("put --txn card 4111");
    assert!(may_read(&secure, "a") && may_read(&secure, "reader"));

    secure.must_refuse("upgrade finish --yes", r#"a grant: "a", "reader". Pass"#);
    secure.must_refuse("upgrade finish --yes --grant a", r#"a grant: "reader". Pass"#);
    secure.new_ctl("ops").line("upgrade status").must_exit(1);
    assert!(may_read(&secure, "reader"));
    secure.admin("upgrade finish --yes --grant a --deny reader");
    for _ in 0..2 {
        assert!(may_read(&secure, "a") && !may_read(&secure, "reader"));
        assert!(stderr(&secure.ctl("a", "placement scheduler balance off")).contains("admin-allowed-cn"));
        secure.admin("placement scheduler balance on");
        // Each member must accept the others before it has heard from a leader.
        secure.cluster.nodes.iter_mut().for_each(test_cluster::Node::kill);
        secure.cluster.start_all();
    }
    secure.admin("upgrade finish --yes");
}

#[tokio::test]
async fn an_upgrade_that_has_only_raised_the_level_is_unfinished() {
    let secure = Secure::start_with(at_previous_level(&[Part::Both]), "v1", |_| NAMES.to_owned());
    let client = dashboard::Client::new(Dialer::new(Some(&secure.files("ops").client_options())).unwrap());
    let (leader, level) = (&secure.cluster.endpoints()[0], base::ClusterLevel::NEWEST);
    wait_until("the level rises", async || client.raise_level(leader, level).await.is_ok()).await;
    let is_pending = async || stderr(&secure.new_ctl("ops").line("upgrade").must_exit(1)).contains("still open");
    wait_until("the nodes have recorded the level", is_pending).await;
    secure.admin("upgrade finish --yes");
    secure.admin("upgrade");
}

#[test]
fn a_cluster_can_stay_open_and_be_closed_later() {
    let secure = Secure::start_with(at_previous_level(&[Part::Both]), "v1", |_| NAMES.to_owned());
    secure.admin("put --txn card 4111");
    assert!(may_read(&secure, "a"));
    secure.admin("upgrade finish --yes --stay-open");
    secure.admin("upgrade finish --yes");
    assert!(may_read(&secure, "a"));
    secure.admin("grants on");
    assert!(!may_read(&secure, "a"));
}

#[test]
fn finishing_an_upgrade_records_what_a_bundle_has_configured() {
    let config = |_: &std::path::Path| format!("[server]\nrequire-grants = true\n{NAMES}");
    let mut secure = Secure::start_with(at_previous_level(&[Part::Both]), "v1", config);
    secure.admin("put --txn card 4111");
    assert!(!may_read(&secure, "a"));
    secure.admin("upgrade finish --yes");
    std::fs::write(secure.config(), NAMES).unwrap();
    secure.cluster.restart_with(0, &[]);
    assert!(!may_read(&secure, "a"));
}

#[test]
fn a_cluster_that_gets_tls_later_is_closed() {
    let mut plain = Cluster::one(&[]);
    plain.must_run("put --txn card 4111");
    plain.nodes[0].stop();
    let with_its_data = |args: &[&str]| {
        let mut cluster = Cluster::stopped(test_cluster::Host::on_loopback(1), &[Part::Both], args);
        cluster.nodes[0].set_data_dir(plain.nodes[0].data_dir());
        cluster.start_all();
        cluster
    };
    let secure = Secure::start_with(with_its_data, "v1", |_| String::new());
    assert!(may_read(&secure, "db") && !may_read(&secure, "a"));
}

#[test]
fn a_revocation_rejects_a_name_that_nothing_knows() {
    let secure = Secure::start(&[Part::Both], "v1", |_| NAMES.to_owned());
    secure.must_refuse("security certificates revoke --name reader", "check the name");
    assert!(!may_read(&secure, "reader"));
    secure.admin("security certificates revoke --name reader");
    secure.admin("security certificates revoke --name raeder --allow-unknown");
}

#[test]
fn a_tenant_is_not_created_inside_the_prefix_of_another() {
    let secure = Secure::start(&[Part::Both], "v1", |_| NAMES.to_owned());
    let dir = secure.dir.path();
    Ctl::at("unused")
        .line("security certificates --client other")
        .dir(dir)
        .must_succeed();
    // The node trusts both CAs.
    let trusted = [secure.files("db").ca, dir.join("certificates/ca.pem")].map(|path| std::fs::read_to_string(path).unwrap());
    for name in ["db", "ops"] {
        std::fs::write(secure.files(name).ca, trusted.concat()).unwrap();
    }
    secure.admin("grants add tidb write --prefix m");
    secure.must_refuse(
        &format!("tenant create mail --dir {}", dir.display()),
        "covers the prefix mail/",
    );
}

#[tokio::test]
async fn removing_a_ca_closes_its_connections() {
    let secure = Secure::start(&[Part::Both], "v1", |_| NAMES.to_owned());
    let (leaked, own) = (
        Authority::new("leaked"),
        std::fs::read_to_string(secure.files("db").ca).unwrap(),
    );
    let forged = secure.files("forged");
    forged.write_identity(&leaked.issue("ops")).unwrap();
    std::fs::write(&forged.ca, &own).unwrap();
    std::fs::write(secure.files("db").ca, own.clone() + &leaked.pem()).unwrap();
    wait_until("the CA is trusted", async || {
        secure.ctl("forged", "put card 4111").status.success()
    })
    .await;
    let client = secure
        .raw("forged", Api::V1)
        .await
        .with_deadline(std::time::Duration::from_secs(2));
    client.get("card").await.unwrap();
    std::fs::write(secure.files("db").ca, own).unwrap();
    let is_locked_out = async || client.get("card").await.is_err() && client.get("card").await.is_err();
    wait_until("the open connection is closed", is_locked_out).await;
    secure.admin("get card");
}

#[test]
fn a_new_keyspace_skips_the_ids_that_have_or_had_data() {
    let cluster = Cluster::one(&["--api-version", "v2"]);
    for line in [
        "put --txn --keyspace 1024 card 4111",
        "put --keyspace 1025 card 4111",
        "put --txn --keyspace 1026 card 4111",
        "del --txn --keyspace 1026 card",
    ] {
        cluster.must_run(line);
    }
    let id = |name: &str| {
        cluster
            .ctl_json(&["keyspace", "create", name])
            .pop()
            .map(|row| row["id"].clone())
    };
    assert_eq!(
        [id("shop"), id("shop"), id("bank")],
        [Some(1027.into()), None, Some(1028.into())]
    );
}
