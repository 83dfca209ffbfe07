//! Certificates and master keys.

use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use dashboard::Condition::{self, *};
use rustix::process::Signal;
use serde_json::Value;
use test_cluster::Agent;
use tls::authority::{Authority, Files};

use super::{Outcome, Site};

cases! {
    long certificate_expiring: CertificateExpiring;
    long certificate_expired: CertificateExpired;
    long files_invalid: FilesInvalid;
    quick files_of_another_cluster: FilesInvalid;
    long files_of_another_cluster_on_a_stalled_node: FilesInvalid;
    long ca_expiring: CaExpiring;
    long ca_expired: CaExpired;
    long node_unencrypted_and_master_key_lost: NodeUnencrypted, ScheduleUnencrypted, EncryptionOptional, MasterKeyLost;
    long cluster_open: ClusterOpen;
}

const DAY: Duration = Duration::from_secs(24 * 3600);
/// A node does not load files that have expired, so it needs this long to notice them.
const BRIEFLY: Duration = Duration::from_secs(15);
/// An operator who sees no effect of new files for longer takes them for wrong.
const REPORTED_WITHIN: Duration = Duration::from_secs(45);

/// Starts nodes with TLS. Returns the files of the third node, and those that the others share with `ferrite ctl`.
fn secure_site(authority: &Authority) -> (Site, [Files; 2]) {
    secure_site_with_ca(authority, "shared")
}

/// The third node uses the CA file of the files named `third_ca`.
fn secure_site_with_ca(authority: &Authority, third_ca: &str) -> (Site, [Files; 2]) {
    let mut site = Site::stopped("", |launch, dir| launch.args.extend(flags(&Files::new(dir, "shared"))));
    let all = ["third", "shared"].map(|name| Files::new(site.dir(), name));
    for files in &all {
        files.write(&[authority], &authority.issue("node")).expect("write the files");
    }
    let ca = Files::new(site.dir(), third_ca).ca;
    site.cluster.nodes[2].set_flag("--ca-path", &ca);
    site.cluster.nodes[2].set_flag("--cert-path", &all[0].cert);
    site.cluster.nodes[2].set_flag("--key-path", &all[0].key);
    site.boot();
    site.timeout = REPORTED_WITHIN;
    (site, all)
}

fn flags(files: &Files) -> [String; 6] {
    let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|file| file.to_str().expect("UTF-8"));
    ["--ca-path", ca, "--cert-path", cert, "--key-path", key].map(String::from)
}

fn cluster_open() -> Outcome {
    let (mut site, _) = secure_site(&Authority::new("cluster"));
    site.ctl(&["grants", "off", "--yes"]);
    let reason = site.must_report(ClusterOpen, "grants on");
    site.follow(&reason, "grants on", &[]);
    site.finish()
}

fn certificate_expiring() -> Outcome {
    renew_certificate(DAY, CertificateExpiring)
}

fn certificate_expired() -> Outcome {
    renew_certificate(BRIEFLY, CertificateExpired)
}

fn renew_certificate(valid: Duration, condition: Condition) -> Outcome {
    let authority = Authority::new("ca");
    let (mut site, [third, _]) = secure_site(&authority);
    site.must_be_healthy();
    third
        .write_identity(&authority.issue_for("node", &[], valid).expect("a certificate"))
        .expect("write the files");
    site.must_report(condition, "Replace the files");
    third.write_identity(&authority.issue("node")).expect("write the files");
    site.finish()
}

fn files_invalid() -> Outcome {
    let authority = Authority::new("ca");
    let (mut site, [third, _]) = secure_site(&authority);
    let address = site.cluster.nodes[2].pd_addr.to_string();
    let safe_to_stop = ["safe-to-stop", &address];
    site.retry(&safe_to_stop);
    third
        .write_identity(&Authority::new("other").issue("node"))
        .expect("write the files");
    assert_eq!(site.cluster.ctl(&safe_to_stop).status.code(), Some(1));
    let reason = site.must_report(FilesInvalid, "Correct the file");
    assert!(reason.message.contains("third.pem"), "{reason:?}");
    // The only quorum now needs new connections to and from the third node.
    site.cluster.nodes[0].stop();
    site.restart(1, &[]);
    site.write();
    site.cluster.nodes[0].start();

    third.write_identity(&authority.issue("node")).expect("write the files");
    site.retry(&safe_to_stop);
    site.restart(2, &[]);
    site.finish()
}

fn files_of_another_cluster() -> Outcome {
    swap_files(|_| {})
}

/// The collectors' requests time out, and the node rejects their new connections.
fn files_of_another_cluster_on_a_stalled_node() -> Outcome {
    swap_files(|site| {
        site.cluster.nodes[2].pause();
        site.must_report(PdMemberDown, "");
        site.cluster.nodes[2].resume();
    })
}

fn swap_files(after_swap: impl Fn(&mut Site)) -> Outcome {
    let (ours, other) = (Authority::new("ca"), Authority::new("other"));
    let (mut site, [third, shared]) = secure_site_with_ca(&ours, "third");
    let address = site.cluster.nodes[2].pd_addr.to_string();
    let safe_to_stop = ["safe-to-stop", &address];
    wait_for_collectors(&mut site, &shared);
    // The node rejects the others in the first case, and only they reject it in the second.
    for (trusted, cause) in [(&[&other][..], "the given CA"), (&[&other, &ours], "the server's CA")] {
        // `safe-to-stop` needs a connection to PD's leader.
        site.retry(&["member", "transfer-leader", "pd-1"]);
        site.retry(&safe_to_stop);
        site.must_be_healthy();
        third.write(trusted, &other.issue("node")).expect("write the files");
        after_swap(&mut site);
        // The files are replaced one at a time, so the node may first report that they do not fit each other.
        let reason = site.until("the status reports the rejected connections", |site| {
            let reason = site.reason(FilesInvalid, "put the previous one back")?;
            (reason.message.contains("do not fit the other nodes") && reason.message.contains(cause)).then_some(reason)
        });
        assert!(reason.message.contains("third.pem"), "{reason:?}");
        assert_eq!(reason.nodes.len(), 1, "{reason:?}");
        let output = site.cluster.ctl(&safe_to_stop);
        assert!(!output.status.success(), "{output:?}");
        third.write(&[&ours], &ours.issue("node")).expect("write the files");
    }
    site.finish()
}

/// Waits until the first two collectors have polled every node. A node that rejects new connections can report that only on an
/// open one, and a healthy status does not imply one, because it tolerates a failed poll.
fn wait_for_collectors(site: &mut Site, files: &Files) {
    let has_polled_all = |collector| {
        let (_, body) = test_cluster::get(collector, "/dashboard/api/overview", &flags(files))?;
        let overview: Value = serde_json::from_str(&body).ok()?;
        let nodes = overview["stores"].as_array()?.iter().chain(overview["members"].as_array()?);
        (nodes.filter(|node| node["process"].is_object()).count() == 6).then_some(())
    };
    site.until("the collectors have polled every node", |site| {
        site.cluster.nodes[..2]
            .iter()
            .try_for_each(|node| has_polled_all(node.pd_addr))
    });
}

fn ca_expiring() -> Outcome {
    replace_ca(DAY, CaExpiring)
}

fn ca_expired() -> Outcome {
    replace_ca(BRIEFLY, CaExpired)
}

fn replace_ca(valid: Duration, condition: Condition) -> Outcome {
    let first = Authority::new("first");
    let (mut site, [third, shared]) = secure_site(&first);
    let (old, new) = (Authority::expiring("old", valid), Authority::new("new"));
    shared.write(&[&first, &old], &first.issue("node")).expect("write the files");
    third.write_identity(&old.issue("node")).expect("write the files");
    site.must_report(
        condition,
        "Add a new CA to the CA file of every node and client, and then issue new certificates",
    );
    shared
        .write(&[&first, &old, &new], &first.issue("node"))
        .expect("write the files");
    third.write_identity(&new.issue("node")).expect("write the files");
    site.finish()
}

fn write_key(path: &Path, digit: &str) {
    std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .expect("create the key");
    std::fs::write(path, digit.repeat(64)).expect("write the key");
}

fn node_unencrypted_and_master_key_lost() -> Outcome {
    let mut site = Site::start("");
    let destination = format!("[[destinations]]\nname = 'far'\nurl = {:?}", site.dir().join("far"));
    let _agent = Agent::start("agent", site.dir(), &site.cluster.endpoints(), &destination).expect("start the agent");
    site.ctl(&["backup", "schedule", "create", "nightly", "--to", "far", "--every", "1d"]);
    site.ctl(&["backup", "schedule", "run", "nightly", "--wait"]);
    let key = site.dir().join("master.key");
    write_key(&key, "1");
    let config = format!("[security.encryption]\nmaster-key = {{ type = \"file\", path = {key:?} }}");
    std::fs::write(site.config(), config).expect("write the configuration");
    site.restart(0, &[]);
    site.must_report(
        NodeUnencrypted,
        "Give it a master key in `[security.encryption]`, and restart it",
    );
    (1..3).for_each(|node| site.restart(node, &[]));
    // The schedule continues while the operator decides.
    let reason = site.must_report(ScheduleUnencrypted, "--allow-unencrypted");
    site.retry(&["backup", "schedule", "run", "nightly", "--wait"]);
    site.follow(&reason, "backup schedule set", &["nightly", "--allow-unencrypted"]);
    site.ctl(&["security", "encryption", "off", "--yes"]);
    let reason = site.must_report(EncryptionOptional, "security encryption on");
    site.follow(&reason, "security encryption on", &[]);
    site.must_be_healthy();
    site.write();

    std::fs::remove_file(&key).expect("remove the key");
    site.must_report(MasterKeyLost, "configure a new one and send SIGHUP");
    write_key(&key, "2");
    for node in &site.cluster.nodes {
        rustix::process::kill_process(node.pid(), Signal::HUP).expect("a child takes signals");
    }
    site.must_be_healthy();
    (0..3).for_each(|node| site.restart(node, &[]));
    site.finish()
}
