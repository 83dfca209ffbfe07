//! Enforces the order of the layers that the crate documentation lists.

/// A top-level module may use itself and the layers before its own.
const LAYERS: [&[&str]; 6] = [
    &["disk", "stats"],
    &["pd_client"],
    &["store_client", "transport"],
    &["tasks"],
    &["adapters"],
    &["service"],
];

#[test]
fn modules_use_only_earlier_layers() {
    testkit::assert_layers(env!("CARGO_MANIFEST_DIR"), "crate", &LAYERS);
}
