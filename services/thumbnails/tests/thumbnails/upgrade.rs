//! Files written by release 0.1.0 keep working. `tests/fixtures/0.1.0/README.md` describes them.

use std::path::Path;
use std::process::Command;

use blob_store::Key;
use chassis::Configuration as _;
use tempfile::TempDir;
use thumbnails::config::Config;

use crate::common::{Server, call, wait_until};

const FIXTURES: &str = "tests/fixtures/0.1.0";

fn read(name: &str) -> String {
    std::fs::read_to_string(Path::new(FIXTURES).join(name)).expect("reads")
}

/// Unpacks `cache/` and `sources/`, and serves them.
fn start(fresh: &str) -> (TempDir, Server) {
    let dir = tempfile::tempdir().expect("a directory");
    let status = Command::new("tar")
        .args(["-xzf", &format!("{FIXTURES}/data.tar.gz"), "-C"])
        .arg(dir.path())
        .status();
    assert!(status.expect("starts").success());
    let config = format!("[cache]\ndir = {:?}\nfresh = {fresh:?}\n", dir.path().join("cache"));
    let server = Server::start(&dir.path().join("sources"), &config);
    (dir, server)
}

#[test]
fn every_setting_of_a_released_configuration_keeps_its_value() {
    let config = Config::load(&Path::new(FIXTURES).join("config.toml")).expect("loads");
    assert_eq!(config.validate(), [""; 0]);
    let [old, new] = [read("config.toml"), config.to_toml()].map(|text| text.parse::<toml::Table>().expect("TOML"));
    for (section, values) in &old {
        for (key, value) in values.as_table().expect("a section") {
            assert_eq!(&new[section][key], value, "{section}.{key}");
        }
    }
}

#[test]
fn a_released_cache_serves_every_result_and_remembers_purges() {
    let (_dir, server) = start("1000000h");
    let results = read("results.txt");
    assert_eq!(results.lines().count(), 6);
    for (hash, path) in results.lines().map(|line| line.split_once(' ').expect("two columns")) {
        let response = server.call("GET", path, &[("accept", "image/webp")]);
        assert_eq!(
            response.header("cache-status"),
            "ferrite-thumbnails; hit; detail=disk",
            "{path}"
        );
        assert_eq!(Key::sha256(&response.body).to_string(), hash, "{path}");
    }
    assert_eq!(server.get("/_/plain/local:///purged.png").status, 404);
}

#[test]
fn a_wrong_result_of_the_release_is_corrected_when_it_expires() {
    let (_dir, server) = start("0s");
    let response = server.get("/_/plain/local:///cmyk.tif@png");
    assert_eq!(response.header("cache-status"), "ferrite-thumbnails; fwd=stale");
    assert!(
        crate::golden::decode(&response.body).pixel(0, 0)[1] < 200,
        "0.1.0 gave a green of 255"
    );
}

#[test]
fn a_purge_erases_the_results_of_a_released_cache() {
    let (dir, server) = start("1000000h");
    let mode = |name: &str| std::os::unix::fs::MetadataExt::mode(&dir.path().join(name).metadata().expect("exists")) & 0o777;
    assert_eq!([mode("cache/purges"), mode("cache/results/segments")], [0o600, 0o700]);
    assert_eq!(call(&server.status_addr, "DELETE", "/purge/local:///a.png", &[]).status, 200);
    wait_until("the released segment is erased", || {
        let segment = std::fs::read(dir.path().join("cache/results/segments/0"));
        segment.unwrap_or_default().iter().all(|byte| *byte == 0)
    });
}
