//! Files written by version 0.1.0 (commit c9b6826) must keep working. Never regenerate them.
//!
//! `fixtures/0.1.0/config.toml` sets every option of that version. `data.tar.gz` holds:
//!
//! - `stopped/`: a data directory after a clean shutdown;
//! - `killed/`: the same entries after `kill -9` during another upload;
//! - `upstream/`: the same entries in an object store;
//! - `entries.txt`: the SHA-256 and the URL path of each entry. `/dav/deleted` was uploaded and then deleted.

use std::fs;
use std::path::Path;
use std::process::Command;

use blob_store::Key;
use build_cache::config::Config;
use chassis::Configuration as _;

use crate::common::{binary, start_with};

const CONFIG: &str = "tests/fixtures/0.1.0/config.toml";
const DATA: &str = "tests/fixtures/0.1.0/data.tar.gz";

fn unpack() -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    assert!(
        Command::new("tar")
            .args(["xzf", DATA, "-C"])
            .arg(dir.path())
            .status()
            .expect("runs")
            .success()
    );
    dir
}

#[test]
fn released_turborepo_artifact_is_replaced_and_purged() {
    let dir = unpack();
    let server = start_with(&dir.path().join("stopped"), "access.anonymous = 'admin'");
    let path = "/v8/artifacts/0a?slug=team";
    assert_eq!(server.call("PUT", path, &[("x-artifact-tag", "new")], b"new").0, 202);
    let (_, fields, body) = server.call("GET", path, &[], b"");
    assert_eq!((&*fields["x-artifact-tag"], &body[..]), ("new", &b"new"[..]));
    assert_eq!(server.status("DELETE", &format!("/admin/key{path}"), b""), 200);
    assert_eq!(server.status("GET", path, b""), 404);
}

#[test]
fn released_data_is_served_intact() {
    let dir = unpack();
    let entries = fs::read_to_string(dir.path().join("entries.txt")).expect("reads");
    assert_eq!(entries.lines().count(), 14);
    let upstream = format!("upstream.url = 'file://{}/upstream'", dir.path().display());
    for (name, config) in [("stopped", ""), ("killed", ""), ("new", &upstream)] {
        let data = dir.path().join(name);
        let server = start_with(&data, config);
        for line in entries.lines() {
            let (hash, path) = line.split_once(' ').expect("two columns");
            let (status, _, body) = server.call("GET", path, &[], b"");
            assert_eq!((status, &*Key::sha256(&body).to_string()), (200, hash), "{name} {path}");
        }
        assert_eq!(
            server.call("GET", "/v8/artifacts/0a?slug=team", &[], b"").1["x-artifact-tag"],
            "signature"
        );
        assert_eq!(server.status("GET", "/dav/deleted", b""), 404);
        server.round_trip("/dav/new", 201, b"new");
        drop(server);
        let verified = binary().args(["verify", "--data-dir"]).arg(data).output().expect("runs");
        assert!(verified.status.success(), "{name}: {verified:?}");
    }
}

#[test]
fn released_configuration_keeps_every_value() {
    let config = Config::load(Path::new(CONFIG)).expect("loads");
    assert_eq!(config.validate(), [""; 0]);
    let released = toml::from_str(&fs::read_to_string(CONFIG).expect("reads")).expect("TOML");
    assert_contains(&toml::Value::try_from(config).expect("TOML"), &released);
}

fn assert_contains(current: &toml::Value, released: &toml::Value) {
    match released {
        toml::Value::Table(table) => table.iter().for_each(|(key, value)| assert_contains(&current[key], value)),
        toml::Value::Array(array) => array
            .iter()
            .enumerate()
            .for_each(|(at, value)| assert_contains(&current[at], value)),
        value => assert_eq!(current, value),
    }
}
