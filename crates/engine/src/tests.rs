//! Enforces the order of the modules.

/// A top-level module may use itself and the layers before its own.
const LAYERS: [&[&str]; 11] = [
    &["lz4"],
    &[
        "cf",
        "disk",
        "frame",
        "injected_bugs",
        "keys",
        "pressure",
        "resources",
        "stripe",
    ],
    &["config", "error", "limiter", "metrics"],
    &["batch", "bulk", "filter", "nowait"],
    &["span"],
    &["change_watch", "prefix"],
    &["dead_ranges", "summary"],
    &["traits"],
    &["lsm", "memory"],
    &["kv"],
    &["open", "staging"],
];

#[test]
fn modules_use_only_earlier_layers() {
    testkit::assert_layers(env!("CARGO_MANIFEST_DIR"), "crate", &LAYERS);
}
