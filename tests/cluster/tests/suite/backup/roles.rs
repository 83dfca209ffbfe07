//! A command that lacks the admin role fails before it changes anything.

use tls::authority::{Authority, Files};

use super::follower::must_stop;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_client_runs_a_standby_but_cannot_promote_flash_back_or_back_up() {
    let (dir, authority) = (Backups::new(), Authority::new("roles"));
    let [db, app] = ["db", "app"].map(|name| {
        let files = Files::new(dir.0.path(), name);
        files.write(&[&authority], &authority.issue(name)).unwrap();
        [files.ca, files.cert, files.key].map(|path| path.display().to_string())
    });
    let [db, app] = [&db, &app].map(|[ca, cert, key]| ["--ca-path", ca, "--cert-path", cert, "--key-path", key]);
    let config = dir.at("ferrite.toml");
    let settings = "[security]\nopen-access = true\npeer-allowed-cn = ['db']\nadmin-allowed-cn = ['db']\n";
    std::fs::write(&config, settings).unwrap();
    let (source, target) = (Cluster::one(&[]), Cluster::one(&[&db[..], &["--config", &config]].concat()));
    let must_be_denied = |args: &[&str]| must_fail(&target, &[args, &app].concat(), 2, "admin-allowed-cn");
    let jobs = || target.ctl_json(&["job"]);

    let now = target.ctl_json(&["debug", "tso"])[0]["ts"].to_string();
    must_be_denied(&["flashback", "--to-time", &now, "--yes"]);
    must_be_denied(&["backup", "follow", "--to", &dir.at("log")]);
    // Only the report of the failed backup remains, which holds nothing.
    assert!(jobs().iter().all(|job| job["state"] == "failed"), "{:?}", jobs());
    assert!(target.ctl_json(&["gc"]).iter().all(|row| row["name"].is_null()));

    let from = source.endpoints().join(",");
    let follow = [
        "standby",
        "follow",
        "--from",
        &from,
        "--txn",
        "--allow-empty",
        "--allow-unprotected",
    ];
    let follower = Background::ctl(&target, &[&follow[..], &app].concat());
    wait_until("the standby", async || jobs().iter().any(|job| job["phase"] == "follow")).await;
    must_stop(follower);
    must_be_denied(&["standby", "promote", "--yes"]);
    assert_eq!(jobs()[0]["kind"], "standby");
    must_succeed(&target, &[&["standby", "promote", "--force", "--yes"][..], &db].concat());
}
