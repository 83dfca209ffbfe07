//! The behaviour of real cards, which `card.c` adds to a virtual device.

use std::path::Path;

use testkit::Capability;

use super::connect;
use super::rig::{self, REDIS_POOL, Rig, run};
use crate::harness::eventually;

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cache_proxy/dpdk/card.c");

/// Compiles the stub into `dir`, and returns the variables that load it.
fn build_stub(dir: &Path) -> [String; 2] {
    let library = format!("{}/card.so", dir.display());
    let flags = String::from_utf8(run(&["pkg-config", "--cflags", "libdpdk"], b"")).expect("is text");
    let mut words = vec!["cc", "-shared", "-fPIC", "-o", library.as_str(), SOURCE];
    words.extend(flags.split_whitespace().chain(["-lrte_timer", "-lrte_eal", "-ldl"]));
    run(&words, b"");
    [format!("LD_PRELOAD={library}"), format!("CARD_DIR={}", dir.display())]
}

#[test]
fn af_packet_with_a_late_link_slow_counters_and_a_reset() {
    if !(rig::enter_private_network() && testkit::has_or_skip(Capability::PacketSockets)) {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let create = |name: &str| std::fs::write(dir.path().join(name), "").expect("writes");
    let remove = |name: &str| std::fs::remove_file(dir.path().join(name)).expect("exists");
    let wait_for = |name: &str| eventually(&format!("the card is {name}"), || dir.path().join(name).exists());

    create("down");
    let mut rig = Rig::spawn("net_af_packet0,iface=dpdk0,framecnt=4096", &build_stub(dir.path()));
    for _ in 0..3 {
        wait_for("queried");
        remove("queried");
    }
    assert!(!rig.is_ready());
    remove("down");
    rig.wait_until_ready();
    assert_eq!(rig.metric("dpdk_link_up"), 1);

    create("stall");
    wait_for("stalled");
    assert_eq!(connect(REDIS_POOL).ask("SET key value"), "OK");
    remove("stall");

    create("down");
    eventually("the link is reported down", || rig.metric("dpdk_link_up") == 0);

    create("reset");
    eventually("the proxy exits", || rig.proxy.0.try_wait().expect("has a status").is_some());
    assert_eq!(rig.proxy.0.wait().expect("has a status").code(), Some(2));
    assert!(rig.log().contains("the device was reset"));
}
