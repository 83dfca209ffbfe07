//! Restores and standbys carry grants, quotas and revoked certificates.

use ::recovery::{Connections, lease};
use testkit::Process;

use super::*;

fn start() -> Secure {
    Secure::start(&[Part::Both], "v2", |_| NAMES.to_owned())
}

/// Returns whether `a`, `b` and `reader` can read the key.
fn readers(secure: &Secure, keyspace: &str) -> [bool; 3] {
    ["a", "b", "reader"].map(|name| {
        secure
            .ctl(name, &format!("get --txn --stale --keyspace {keyspace} key"))
            .status
            .success()
    })
}

fn revoked(secure: &Secure) -> String {
    String::from_utf8(secure.ctl("ops", "security certificates revoked").stdout).unwrap()
}

fn background(secure: &Secure, line: &str) -> Process {
    let mut command = secure.new_ctl("ops").line(line).into_command();
    Process::start("follower", &mut command, secure.dir.path()).unwrap()
}

fn standby(target: &Secure, source: &Secure, keys: &str) -> Process {
    let (from, tls) = (
        &source.cluster.endpoints()[0],
        flags(&source.files("ops")).join(" ").replace("--", "--from-"),
    );
    background(target, format!("standby follow --from {from} {tls} {keys}").trim_end())
}

/// Waits until all jobs of `host` can recover the present of `source`.
async fn must_catch_up(host: &Secure, source: &Secure) {
    let api = || Api::V2(client::Keyspace::Id(0));
    let now = source.txn("ops", api()).await.timestamp().await.unwrap();
    let connections = Connections::new(host.txn("ops", api()).await.pd());
    wait_until("the followers catch up", async || {
        let running = lease::list(&connections).await.unwrap().running;
        !running.is_empty() && running.iter().all(|job| job.work.recoverable_ts() >= now)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn copies_get_the_grants_of_their_time_and_no_revoked_one() {
    let (old, new, backups) = (start(), start(), tempfile::tempdir().unwrap());
    let url = backups.path().display();
    old.admin("keyspace create shop");
    old.admin("put --txn --keyspace shop key value");
    old.admin("grants add a write --keyspace shop");
    old.admin("grants add reader read --keyspace shop");
    old.admin("keyspace quota shop --rate 4321");
    old.admin(&format!("backup create --to {url}/mon"));
    old.admin("grants remove reader");
    old.admin("grants add late read --keyspace shop");
    // The other cluster has its own CA, so its `b` keeps working.
    old.admin("security certificates revoke --name b --allow-unknown");
    old.admin(&format!("backup create --to {url}/tue"));

    let restore = format!("restore --from {url}/mon --yes");
    let manifest = format!("{url}/tue/MANIFEST");
    let intact = std::fs::read(&manifest).unwrap();
    std::fs::write(&manifest, "damaged").unwrap();
    for (flags, code) in [("--dry-run", 2), ("--yes", 2), ("--dry-run --allow stale-grants", 0)] {
        let output = new.ctl("ops", &format!("restore --from {url}/mon {flags}"));
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(stderr(&output).contains("cannot look for newer grants"), "{output:?}");
    }
    // The manifest proves the revocation without its data files.
    std::fs::remove_dir_all(format!("{url}/tue")).unwrap();
    std::fs::create_dir(format!("{url}/tue")).unwrap();
    std::fs::write(&manifest, intact).unwrap();
    new.admin(&restore);
    assert_eq!(readers(&new, "shop"), [true, false, false]);
    assert!(String::from_utf8_lossy(&new.ctl("ops", "keyspace usage").stdout).contains("4321"));
    assert!(revoked(&new).contains("\nb "));
    assert!(!String::from_utf8_lossy(&new.ctl("ops", "grants").stdout).contains("late"));
    new.admin("grants remove a");
    // A restore that installs no grant needs no newer record.
    std::fs::write(&manifest, "damaged").unwrap();
    new.admin(&restore);
    assert_eq!(readers(&new, "shop"), [false; 3]);

    let open = Cluster::one(&["--api-version", "v2"]).new_ctl().line(&restore).must_exit(2);
    assert!(stderr(&open).contains("TLS is off"), "{open:?}");

    // A standby adds its source's grants to the target's own.
    new.admin("grants add b read --keyspace DEFAULT");
    let _follower = standby(&new, &old, "--txn --from-keyspace shop --keyspace DEFAULT");
    wait_until("the grant arrives", async || readers(&new, "DEFAULT") == [true, true, false]).await;
    old.admin("security certificates revoke --name reader --allow-unknown");
    wait_until("the revocation arrives", async || revoked(&new).contains("\nreader ")).await;
    old.admin("grants remove a");
    wait_until("the grant is revoked", async || {
        readers(&new, "DEFAULT") == [false, true, false]
    })
    .await;

    // A revocation that would lock out a node holds back no other.
    let copied = ["c", "db", "e"].map(|name| proto::ferrite_tenant::Revocation::of_name(name, base::WallTime::now().0));
    let error = ::recovery::access::copy(&Connections::new(new.txn("ops", keyspace(0)).await.pd()), &copied).await;
    assert!(error.unwrap_err().to_string().contains("would lock out"));
    assert_eq!(
        ["\nc ", "\ndb ", "\ne "].map(|row| revoked(&new).contains(row)),
        [true, false, true]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn copies_keep_the_grants_that_a_rebuilt_pd_has_lost() {
    let (mut old, mirror, restored, backups) = (start(), start(), start(), tempfile::tempdir().unwrap());
    let url = backups.path().display();
    let follow = |old: &Secure| {
        [
            standby(&mirror, old, ""),
            background(old, &format!("backup follow --to {url} --interval 1s")),
        ]
    };
    old.admin("keyspace create shop --id 7");
    old.admin("put --txn --keyspace shop key value");
    old.admin("grants add reader read --keyspace shop");
    let followers = follow(&old);
    must_catch_up(&old, &old).await;
    old.admin("grants add a write --keyspace shop");
    old.admin("security certificates revoke --name reader");
    old.admin("grants remove reader");
    must_catch_up(&old, &old).await;
    must_catch_up(&mirror, &old).await;
    drop(followers);

    old.cluster.nodes[0].stop();
    let dir = old.cluster.nodes[0].data_dir().to_owned();
    std::fs::remove_dir_all(dir.join("pd")).unwrap();
    old.admin(&format!("offline found-pd {} --yes", dir.display()));
    old.cluster.nodes[0].start();
    wait_until("the restart", async || {
        old.ctl("ops", "get --txn --keyspace 7 key").status.success()
    })
    .await;
    let _followers = follow(&old);
    must_catch_up(&old, &old).await;
    must_catch_up(&mirror, &old).await;
    restored.admin(&format!("restore --from {url} --to-time latest"));
    assert_eq!(
        [&mirror, &restored].map(|copy| readers(copy, "shop")),
        [[true, false, false]; 2]
    );
    wait_until("the store returns the revocation", async || {
        revoked(&old).contains("\nreader ")
    })
    .await;
    assert_eq!([&mirror, &restored].map(revoked), [&old; 2].map(revoked));

    old.admin("keyspace create shop --id 7");
    old.admin("grants add b read --keyspace shop");
    wait_until("the new grants arrive", async || {
        readers(&mirror, "shop") == [false, true, false]
    })
    .await;

    // The primary still accepts a certificate that only its standby has revoked.
    let revoked = mirror
        .new_ctl("ops")
        .line("security certificates revoke --name b")
        .must_exit(1);
    assert!(stderr(&revoked).contains("make it there too"), "{revoked:?}");
}
