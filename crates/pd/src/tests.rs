//! Enforces the order of the module groups that the crate documentation lists.

/// A top-level module may use itself and the layers before its own. `MemberId` is defined in the crate root.
const LAYERS: [&[&str]; 10] = [
    &[
        "etcd",
        "timeline",
        "tokens",
        "upgrade",
        "metrics",
        "injected_bugs",
        "MemberId",
    ],
    &["error"],
    &["agreed_time", "cluster", "jobs", "tso"],
    &["gc", "schedule", "backups", "role"],
    &["request", "wire"],
    &["state"],
    &["machine"],
    &["oracle", "raft"],
    &["migrate"],
    &["shell"],
];

#[test]
fn modules_use_only_earlier_layers() {
    testkit::assert_layers(env!("CARGO_MANIFEST_DIR"), "crate", &LAYERS);
}
