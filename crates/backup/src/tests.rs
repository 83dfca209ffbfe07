//! Enforces the order of the modules.

/// A top-level module may use itself and the layers before its own.
const LAYERS: [&[&str]; 12] = [
    &[
        "blocking",
        "checksum",
        "config",
        "injected_bugs",
        "local",
        "span",
        "Progress",
        "Report",
        "random_id",
    ],
    &["coverage", "policy", "rewrite"],
    &["error", "summary"],
    &["envelope", "location", "retry", "selection"],
    &["data_file", "directory"],
    &["migrate"],
    &["handover", "ownership", "pruning", "sections", "tikv"],
    &["stored"],
    &["increments", "log"],
    &["catalog", "invariants", "sort"],
    &["hold"],
    &["copy", "prune", "remote", "store"],
];

#[test]
fn modules_use_only_earlier_layers() {
    testkit::assert_layers(env!("CARGO_MANIFEST_DIR"), "crate", &LAYERS);
}
