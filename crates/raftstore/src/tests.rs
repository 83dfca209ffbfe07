//! Enforces the order of the layers that the crate documentation lists, and the ownership of Raft's timers.

use std::path::PathBuf;

/// A top-level module may use itself and the layers before its own.
const LAYERS: [&[&str]; 13] = [
    &["config", "space", "disk_health", "metrics", "injected_bugs"],
    &["log_file"],
    &["migrate"],
    &["timers"],
    &["log", "sync_times", "session"],
    &["error", "region"],
    &["data", "registry"],
    &["command"],
    &["snapshot"],
    &["apply", "message"],
    &["peer", "offline"],
    &["store"],
    &["shell", "unsafe_recovery"],
];

#[test]
fn modules_use_only_earlier_layers() {
    testkit::assert_layers(env!("CARGO_MANIFEST_DIR"), "crate", &LAYERS);
}

#[test]
fn only_one_module_sets_the_timers_of_raft() {
    let source = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src");
    let (mut paths, mut owners) = (vec![source.clone()], Vec::new());
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path != source.join("tests.rs") {
            let text = String::from_utf8_lossy(&std::fs::read(&path).unwrap()).into_owned();
            let uses = [".election_elapsed", ".recent_active =", "node.campaign(", "node.step("];
            owners.extend(uses.iter().any(|it| text.contains(it)).then_some(path));
        }
    }
    assert_eq!(owners, [source.join("timers.rs")]);
}
