//! Restores and standbys carry grants and quotas.

use std::process::Command;

use testkit::Process;

use super::*;

fn start() -> Secure {
    Secure::start(&[Part::Both], "v2", |_| NAMES.to_owned())
}

/// Returns whether `a`, `b` and `reader` can read the key.
fn readers(secure: &Secure, keyspace: &str) -> [bool; 3] {
    ["a", "b", "reader"].map(|name| {
        secure
            .ctl(name, &format!("get --txn --keyspace {keyspace} key"))
            .status
            .success()
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn copies_get_the_newest_grants_and_no_revoked_one() {
    let (old, new, backups) = (start(), start(), tempfile::tempdir().unwrap());
    let url = backups.path().display();
    old.admin("keyspace create shop");
    old.admin("put --txn --keyspace shop key value");
    old.admin("grant a write --keyspace shop");
    old.admin("grant reader read --keyspace shop");
    old.admin("keyspace quota shop --rate 4321");
    old.admin(&format!("backup create --to {url}/mon"));
    old.admin("revoke reader");
    old.admin(&format!("backup create --to {url}/tue"));

    let restore = format!("restore --from {url}/mon --yes");
    new.admin(&restore);
    assert_eq!(readers(&new, "shop"), [true, false, false]);
    assert!(String::from_utf8_lossy(&new.ctl("ops", "keyspace usage").stdout).contains("4321"));
    new.admin("revoke a");
    std::fs::write(format!("{url}/tue/MANIFEST"), "damaged").unwrap();
    let again = new.ctl("ops", &restore);
    assert!(
        again.status.success() && stderr(&again).contains("cannot look for newer grants"),
        "{again:?}"
    );
    assert_eq!(readers(&new, "shop"), [false; 3]);

    let open = Cluster::one(&["--api-version", "v2"]).ctl(&Vec::from_iter(restore.split(' ')));
    assert!(
        open.status.success() && stderr(&open).contains("because TLS is off"),
        "{open:?}"
    );

    // A standby adds its source's grants to the target's own.
    new.admin("grant b read --keyspace DEFAULT");
    let mut command = Command::new(test_cluster::ferrite());
    command.args("ctl migrate --txn --follow --timeout 30s --from-keyspace shop --keyspace DEFAULT".split(' '));
    command.args([
        "--from",
        &old.cluster.endpoints()[0],
        "--pd-addr",
        &new.cluster.endpoints()[0],
    ]);
    command
        .args(flags(&new.files("ops")))
        .args(flags(&old.files("ops")).iter().map(|flag| flag.replace("--", "--from-")));
    let _follower = Process::start("standby", &mut command, new.dir.path()).unwrap();
    wait_until("the grant arrives", async || readers(&new, "DEFAULT") == [true, true, false]).await;
    old.admin("revoke a");
    wait_until("the grant is revoked", async || {
        readers(&new, "DEFAULT") == [false, true, false]
    })
    .await;
}
