//! Enforces the order of the modules.

/// A top-level module may use itself and the layers before its own.
const LAYERS: [&[&str]; 11] = [
    &["entry"],
    &[
        "error",
        "injected_bugs",
        "options",
        "request",
        "retry",
        "scratch",
        "simulator",
        "testing",
    ],
    &["batch", "cache", "keys", "metrics", "net", "profile", "progress"],
    &["call", "relay", "routing", "tuple"],
    &["pd"],
    &["store"],
    &["route"],
    &["scan"],
    &["watch"],
    &["raw", "txn"],
    &["database"],
];

#[test]
fn modules_use_only_earlier_layers() {
    testkit::assert_layers(env!("CARGO_MANIFEST_DIR"), "crate", &LAYERS);
}
