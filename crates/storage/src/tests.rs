//! Enforces the order of the layers that the crate documentation lists.

/// A top-level module may use itself and the layers before its own.
const LAYERS: [&[&str]; 6] = [
    &["trace", "api_version", "injected_bugs"],
    &["call", "budget", "panic", "read_pool", "disk_reads", "inbox"],
    &["offload", "throttle", "stamps", "led"],
    &["raw", "txn"],
    &["feed", "import"],
    &["error"],
];

#[test]
fn modules_use_only_earlier_layers() {
    testkit::assert_layers(env!("CARGO_MANIFEST_DIR"), "crate", &LAYERS);
}
