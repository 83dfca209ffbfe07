//! Advertised addresses that the process itself cannot reach.

use crate::process::Server;

#[test]
fn a_single_process_works_without_reaching_its_advertised_addresses() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let config = dir.path().join("config.toml");
    std::fs::write(&config, "[pd]\ngc-life-time = \"10s\"\n").expect("write a configuration");
    // Nothing listens on these.
    let [pd, store] = [(); 2].map(|()| format!("127.0.0.1:{}", testkit::free_port()));
    let config = config.to_str().expect("a path of text");
    let args = ["--config", config, "--advertise-pd-addr", &pd, "--advertise-addr", &store];
    let mut server = Server::start(&dir.path().join("data"), &args);
    assert_eq!(server.logged("store started", "address"), store);
    // The GC driver is a client of both PD and the store.
    server.logged("advanced the GC safe point", "locks");
}
