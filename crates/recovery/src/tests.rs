//! Enforces the order of the modules.

/// A top-level module may use itself and the layers before its own.
const LAYERS: [&[&str]; 9] = [
    &[
        "cluster",
        "follower",
        "gc_hold",
        "injected_bugs",
        "migrate",
        "point_in_time",
        "tenants",
        "text",
        "unsafe_recovery",
        "Outcome",
    ],
    &["access", "export", "holdup", "kind", "layout", "lease", "metadata", "site"],
    &["crew", "failures", "forget", "owner", "rules"],
    &["create", "flashback", "restore"],
    &["follow", "rehearsal", "scheduled"],
    &["schedules"],
    &["transfer"],
    &["standby"],
    &["agent"],
];

#[test]
fn modules_use_only_earlier_layers() {
    testkit::assert_layers(env!("CARGO_MANIFEST_DIR"), "crate", &LAYERS);
}
