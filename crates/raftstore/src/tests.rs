//! Enforces the order of the layers that the crate documentation lists.

/// A top-level module may use itself and the layers before its own.
const LAYERS: [&[&str]; 10] = [
    &["config", "space", "disk_health", "metrics", "injected_bugs"],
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
