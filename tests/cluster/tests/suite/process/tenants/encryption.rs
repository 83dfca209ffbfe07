//! The data of a cluster that encrypts, or that enforces grants, is not copied to where it would lose that protection.

use std::path::Path;

use proto::backup::backup_client::BackupClient;
use test_cluster::{Agent, Host};

use super::closing::at_previous_level;
use super::*;

fn with_key(dir: &Path) -> String {
    let key = dir.join("master.key");
    std::fs::write(&key, "7".repeat(64)).unwrap();
    format!("{NAMES}encryption.master-key = {{ type = 'file', path = {key:?} }}\n")
}

fn start(settings: fn(&Path) -> String) -> Secure {
    Secure::start_with(Cluster::one_short, "v1", settings)
}

fn path(secure: &Secure, name: &str) -> String {
    secure.dir.path().join(name).display().to_string()
}

/// The flags with which a command reads `source`.
fn from(source: &Secure, name: &str) -> String {
    let tls = flags(&source.files(name)).join(" ").replace("--", "--from-");
    format!("--from {} {tls}", source.cluster.endpoints()[0])
}

/// Its destination `far` has no key.
fn start_agent(secure: &Secure, name: &str) -> Agent {
    let (Files { ca, cert, key }, url) = (secure.files(name), path(secure, "far"));
    let config =
        format!("ca-path = {ca:?}\ncert-path = {cert:?}\nkey-path = {key:?}\n[[destinations]]\nname = 'far'\nurl = {url:?}");
    Agent::start("agent", secure.dir.path(), &secure.cluster.endpoints(), &config).unwrap()
}

#[test]
fn backups_restores_and_standbys_need_encryption_or_consent() {
    let (source, plain, encrypted) = (start(with_key), start(|_| NAMES.to_owned()), start(with_key));
    source.admin("put --txn card 4111");
    // The restore of a grant looks for a newer record in the other backups.
    source.admin("grants add a read --prefix card");
    let (to, key) = (
        path(&source, "backups"),
        format!("--encryption-key-file {}", path(&source, "master.key")),
    );
    for command in ["create", "create --format tikv", "follow"] {
        source.must_refuse(&format!("backup {command} --to {to}/refused"), "--allow-unencrypted");
    }
    assert!(!Path::new(&to).join("refused/MANIFEST").exists());
    source.admin(&format!("backup create --to {to}/plain --allow-unencrypted"));
    source.admin(&format!("backup create --to {to}/sealed {key}"));

    let restore = format!("restore --from {to}/sealed {key}");
    for line in [
        &restore,
        &format!("{restore} --skip grants"),
        &format!("restore --from {to}/plain"),
    ] {
        plain.must_refuse(line, "--allow unencrypted");
    }
    plain.must_refuse(&format!("standby follow {}", from(&source, "ops")), "--allow-unencrypted");
    let migrate = format!("data migrate --txn --checkpoint {to}/checkpoint {}", from(&source, "ops"));
    plain.must_refuse(&migrate, "--allow-unencrypted");
    plain.new_ctl("ops").line("get --txn card").must_exit(1);
    plain.admin(&format!("{restore} --allow unencrypted"));
    encrypted.admin(&restore);

    source.admin("security encryption off --yes");
    source.admin(&format!("backup create --to {to}/allowed"));
    plain.must_refuse("security encryption on", "first give a master key");
}

#[test]
fn a_restore_and_a_standby_fail_where_grants_would_be_lost() {
    let source = start(|_| NAMES.to_owned());
    let open = start(|_| format!("{NAMES}open-access = true"));
    source.admin("grants add a write --prefix a/");
    source.admin("put --txn a/card 4111");
    source.admin(&format!("backup create --to {} --prefix a/", path(&source, "backup")));
    open.admin("put --txn greeting hello");
    let restore = format!("restore --from {}", path(&source, "backup"));
    open.must_refuse(&restore, "--skip grants");
    let follow = |name| format!("standby follow --txn --prefix a/ {}", from(&source, name));
    open.must_refuse(&follow("ops"), "--skip-grants");
    open.must_refuse(&follow("a"), "--allow-unprotected");
    open.must_refuse(&follow("ops").replace("standby follow", "data migrate"), "--skip-grants");
    open.new_ctl("b").line("get --txn a/card").must_exit(1);

    // The way out that the error names.
    open.admin("grants on");
    open.admin(&restore);
    assert!(stderr(&open.ctl("b", "get --txn a/card")).contains("permission denied"));
}

#[test]
fn a_node_without_a_key_does_not_join() {
    let secure = start(with_key);
    let join = secure.cluster.endpoints().remove(0);
    for role in ["store", "pd"] {
        for (settings, joins) in [("", false), ("encryption.data-encryption-method = 'plaintext'", true)] {
            std::fs::write(path(&secure, "new.toml"), format!("{NAMES}{settings}")).unwrap();
            let mut args = flags(&secure.files("db"));
            args.extend(["--join", &join, "--config", &path(&secure, "new.toml")].map(str::to_owned));
            args.extend((role == "store").then(|| "--role=store".to_owned()));
            let part = if role == "store" { Part::Both } else { Part::Pd };
            let mut new = Cluster::stopped(
                Host::on_loopback(1),
                &[part],
                &Vec::from_iter(args.iter().map(String::as_str)),
            );
            let node = &mut new.nodes[0];
            node.start();
            if joins {
                node.must_be_ready();
            } else {
                assert!(
                    !node.must_exit().success() && node.log().contains("has no master key"),
                    "{}",
                    node.log()
                );
            }
        }
    }
}

#[test]
fn a_new_schedule_needs_a_key() {
    let secure = start(with_key);
    secure.admin("backup schedule create early --to far --every 1d");
    let _agent = start_agent(&secure, "ops");
    let run = secure.ctl("ops", "backup schedule run early --wait");
    assert!(String::from_utf8_lossy(&run.stdout).contains("plain text"), "{run:?}");
    assert!(!Path::new(&path(&secure, "far/early")).exists());
    secure.must_refuse("backup schedule create late --to far --every 1d", "--allow-unencrypted");
    secure.admin("backup schedule set early --allow-unencrypted");
    secure.admin("backup schedule run early --wait");
}

#[test]
fn an_upgrade_asks_about_a_plain_schedule_and_never_stops_it() {
    let secure = Secure::start_with(at_previous_level(&[Part::Both]), "v1", with_key);
    let _agent = start_agent(&secure, "ops");
    secure.admin("backup schedule create nightly --to far --every 1d");
    secure.admin("backup schedule run nightly --wait");
    secure.must_refuse("upgrade finish --yes", "plain text: nightly");
    secure.admin("upgrade finish --yes --allow-unencrypted");
    secure.must_refuse(
        &format!("backup create --to {}", path(&secure, "manual")),
        "--allow-unencrypted",
    );
    secure.admin("backup schedule run nightly --wait");
    secure.admin("upgrade finish --yes");
}

#[test]
fn an_upgrade_asks_about_a_plain_log_and_gives_no_agent_a_mere_grant() {
    let without_lists = |dir: &Path| with_key(dir).replace(NAMES, "[security]\n");
    let secure = Secure::start_with(at_previous_level(&[Part::Both]), "v1", without_lists);
    let _agent = start_agent(&secure, "a");
    secure.admin("backup schedule create nightly --to far --every 1d");
    secure.admin("backup schedule run nightly --wait");
    secure.must_refuse("upgrade finish --yes --grant a --allow-unencrypted", "run backup agents");

    let log = path(&secure, "log");
    let mut follow = secure
        .new_ctl("ops")
        .line(&format!("backup follow --to {log}"))
        .into_command();
    let _follower = testkit::Process::start("follower", &mut follow, secure.dir.path()).unwrap();
    let is_listed = || stderr(&secure.ctl("ops", "upgrade finish --yes")).contains(&format!("plain text: {log:?}"));
    secure.cluster.wait_until("the log is listed", is_listed).unwrap();
    secure.admin("upgrade finish --yes --deny a --allow-unencrypted");
}

#[tokio::test]
async fn a_store_rejects_a_backup_of_br_without_a_key() {
    let secure = start(with_key);
    let request = proto::backup::BackupRequest {
        cluster_id: secure.raw("ops", Api::V1).await.pd().cluster_id(),
        ..Default::default()
    };
    let channel = secure.channel("ops", &secure.cluster.nodes[0].addr.to_string());
    let is_rejected = async || {
        let responses = BackupClient::new(channel.clone()).backup(request.clone()).await.unwrap();
        let response = responses.into_inner().message().await.unwrap().unwrap();
        response.error.unwrap().msg.contains("ENCRYPTION_METHOD")
    };
    wait_until("the store has the record", is_rejected).await;
    secure.admin("security encryption off --yes");
    assert!(!is_rejected().await);
}
