//! A secure deployment of a release still works: its bundle, its profiles, its backup schedule, and the grants in its backup.
//! From release 0.6.0 on, it has also revoked the certificate of `leaked.profile`.
//!
//! The fixture is an operator's directory, with the node's data in `data` and a backup in `backup`. Its keys protect nothing else.

use std::fs;
use std::path::Path;

use super::*;

const FIXTURE: &str = "deployment";
/// Certificates must not expire in a fixture.
const DAYS: &str = "--days 25000";

/// Runs `binary` in `dir`, and returns its standard output.
#[track_caller]
fn run(binary: &str, dir: &Path, line: &str) -> String {
    let output = Command::new(binary).current_dir(dir).args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "`{line}`: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn ctl_as(profile: &str, binary: &str, dir: &Path, cluster: &Cluster, line: &str) -> String {
    let address = &cluster.endpoints()[0];
    run(
        binary,
        dir,
        &format!("ctl {line} --timeout 60s --profile {profile}.profile --pd-addr {address}"),
    )
}

/// Starts a node with the certificates in `dir`, and with its data in the subdirectory `data`.
fn start(binary: &str, dir: &Path, data: &str) -> Cluster {
    let [config, ca, cert, key] = [
        "node.toml",
        "certificates/ca.pem",
        "certificates/node.pem",
        "certificates/node.key",
    ]
    .map(|name| dir.join(name).display().to_string());
    let small = fs::read_to_string(fixture("small.toml")).unwrap();
    let roles = "[security]\npeer-allowed-cn = ['node']\nadmin-allowed-cn = ['admin']";
    fs::write(&config, format!("{small}\n{roles}\n[backup]\nlocal-dir = {dir:?}")).unwrap();
    let tls = ["--ca-path", &ca, "--cert-path", &cert, "--key-path", &key];
    let args = [&["--api-version", "v2", "--config", &config][..], &tls].concat();
    let mut cluster = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &args);
    cluster.nodes[0].set_binary(binary);
    cluster.nodes[0].set_data_dir(&dir.join(data));
    cluster.start_all();
    cluster
}

#[test]
#[ignore = "rewrites the fixtures with the released binary"]
fn write_fixtures() {
    let (temp, binary) = (tempfile::tempdir().unwrap(), &released());
    let dir = temp.path();
    run(binary, dir, &format!("bundle create node {DAYS}"));
    let mut cluster = start(binary, dir, "data");
    let create = format!("tenant create shop {DAYS}");
    ctl_as("admin", binary, dir, &cluster, &create);
    fs::copy(dir.join("shop.profile"), dir.join("leaked.profile")).unwrap();
    for line in [
        &format!("tenant replace shop {DAYS}"),
        "grants add auditor read --keyspace shop",
        "put --txn greeting hello --keyspace shop",
        "backup schedule create nightly --to offsite --every 24h --continuous --keep 14d",
        &format!("backup create --to {}/backup", dir.display()),
    ] {
        ctl_as("admin", binary, dir, &cluster, line);
    }
    cluster.nodes[0].stop();
    fs::remove_file(dir.join("node.toml")).unwrap();
    tar("-czSf", &released_version(), FIXTURE, dir);
}

fn unpacked() -> impl Iterator<Item = (&'static str, tempfile::TempDir)> {
    RELEASES.into_iter().filter(|release| level_of(release) >= 5).map(|release| {
        let dir = tempfile::tempdir().unwrap();
        tar("-xzf", release, FIXTURE, dir.path());
        (release, dir)
    })
}

#[test]
fn a_released_bundle_is_installed_and_renewed() {
    for (_, dir) in unpacked() {
        let read = |path: &str| fs::read(dir.path().join(path)).unwrap();
        let install = || {
            run(ferrite(), dir.path(), "bundle install node.bundle --root machine");
            ["master.key", "node.pem"].map(|name| read(&format!("machine/etc/ferrite/{name}")))
        };
        let released = ["master.key", "certificates/node.pem"].map(read);
        assert_eq!(install(), released);
        run(ferrite(), dir.path(), "bundle create");
        let [key, certificate] = install();
        assert!(key == released[0] && certificate != released[1]);
    }
}

#[test]
fn released_profiles_schedules_grants_and_revocations_work() {
    for (release, dir) in unpacked() {
        let dir = dir.path();
        let (upgraded, restored) = (start(ferrite(), dir, "data"), start(ferrite(), dir, "empty"));
        let as_admin = |cluster: &Cluster, line: &str| ctl_as("admin", ferrite(), dir, cluster, line);
        let schedules = as_admin(&upgraded, "backup schedule");
        for word in ["nightly", "continuous-backup", "offsite", "1d", "14d"] {
            assert!(schedules.contains(word), "{schedules}");
        }
        as_admin(&restored, &format!("restore --from {}/backup", dir.display()));
        for cluster in [&upgraded, &restored] {
            assert_eq!(ctl_as("shop", ferrite(), dir, cluster, "get greeting"), "hello");
        }
        if level_of(release) >= 6 {
            for cluster in [&upgraded, &restored] {
                let leaked = test_cluster::Ctl::at(&cluster.endpoints()[0]).dir(dir).timeout("60s");
                let (code, _, error) = leaked.line("get --txn greeting --profile leaked.profile").texts();
                assert!(code == 2 && error.contains("was revoked"), "{error}");
            }
        }
        let grants = as_admin(&upgraded, "grants");
        assert!(grants.contains("auditor"), "{grants}");
        assert_eq!(as_admin(&restored, "grants"), grants);
    }
}
