//! `ferrite ctl debug support-bundle` collects what it can reach, and leaves out user data.

use std::path::Path;
use std::process::Command;

use test_cluster::{Cluster, Part};

use crate::process::{must, stderr};

const MARKER: &str = "zebra4711";

/// Runs `tar` with an option on the bundle.
fn tar(option: &str, bundle: &Path) -> String {
    let output = Command::new("tar").arg(option).arg(bundle).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{}", stderr(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn bundle_has_no_user_data_and_tolerates_nodes_that_are_down() {
    let dir = tempfile::tempdir().unwrap();
    let (config, log) = (dir.path().join("ferrite.toml"), dir.path().join("ferrite.log"));
    let settings = format!("pd.split-keys = ['{MARKER}']\n[log]\nfile = {log:?}\nredact-keys = false\nslow-threshold = '1us'");
    std::fs::write(&config, settings).unwrap();
    let parts = [Part::Both, Part::Store, Part::Store];
    let mut cluster = Cluster::start(&parts, &["--config", config.to_str().unwrap()]);
    cluster.must_be_replicated();
    for line in ["put @ @", "get @", "placement rule set a/b --count 5 --start @"] {
        let output = cluster.ctl(&line.replace('@', MARKER).split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{output:?}");
    }
    must("the log has the key", || {
        std::fs::read_to_string(&log).ok()?.contains(MARKER).then_some(())
    });
    must("the health report lists all stores", || {
        (cluster.ctl_json(&["status"]).first()?["stores"] == 3).then_some(())
    });
    let collect = |cluster: &Cluster, name: &str, flags: &[&str]| {
        let bundle = dir.path().join(name);
        let output = cluster.ctl(&[&["debug", "support-bundle", "--to", bundle.to_str().unwrap()], flags].concat());
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        let (files, content) = (tar("-tzf", &bundle), tar("-xzOf", &bundle));
        for marker in [MARKER.to_owned(), hex::encode(&MARKER[..8])] {
            let leak = content.lines().find(|line| line.to_lowercase().contains(&marker));
            assert_eq!(leak, None);
        }
        assert!(content.contains("key=<hidden>") && content.contains("does not respond"));
        (files, content)
    };

    cluster.nodes[2].kill();
    let (files, content) = collect(&cluster, "one-down.tar.gz", &["--profile-seconds", "1"]);
    for (name, count) in [
        ("health.json", 1),
        ("rules.json", 1),
        ("metrics.txt", 2),
        ("recent.log", 2),
        ("file.log", 2),
    ] {
        assert_eq!(files.matches(name).count(), count, "{name} in {files}");
    }
    assert!(!content.contains(".folded: "), "a profile is missing");

    cluster.nodes[0].kill();
    let status = cluster.nodes[1].status.to_string();
    let flags = [
        "--profile-seconds",
        "0",
        "--node",
        &status,
        "--include-log",
        log.to_str().unwrap(),
    ];
    let (files, _) = collect(&cluster, "no-pd.tar.gz", &flags);
    assert!(
        files.contains("metrics.txt") && files.contains("logs/1-ferrite.log"),
        "{files}"
    );

    for name in ["no-pd.tar.gz", "nothing.tar.gz"] {
        let before = dir.path().read_dir().unwrap().count();
        let output = cluster.ctl(&["debug", "support-bundle", "--to", dir.path().join(name).to_str().unwrap()]);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert_eq!(dir.path().read_dir().unwrap().count(), before);
    }
}
