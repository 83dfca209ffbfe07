//! Pools that have raw records, and `ferrite-cache-proxy migrate`.

use std::io::{BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use bytes::Bytes;
use client::{ClientOptions, KeyRange, RawClient, ScanOptions};
use futures::TryStreamExt as _;
use test_cluster::Cluster;

use super::layouts::{cluster, ready_client};
use super::rig::{self, pipeline};
use crate::harness::*;

/// Records as releases 0.1.0 and 0.2.0 wrote them: a string that expires in 2096, an expired one, and an item with the flags 7.
const EXPIRING: &[u8] = b"\x01\0\0\0\0\0\0\x03\xa3\x52\x94\x40\0alice";
const EXPIRED: &[u8] = b"\x01\0\0\0\0\0\0\0\0\0\0\0\x01x";
const FLAGGED: &[u8] = b"\x01\0\0\0\x07\0\0\0\0\0\0\0\x0041";
const ADVICE: &str = "run `ferrite-cache-proxy migrate --config FILE --pool redis`";

/// A cluster with API V1, and a place for a configuration file.
struct Site {
    raw: RawClient,
    runtime: tokio::runtime::Runtime,
    cluster: Cluster,
    pd: String,
    dir: tempfile::TempDir,
}

impl Site {
    fn with(records: &[(&str, &[u8])]) -> Site {
        let (cluster, pd) = cluster("v1");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("creates a runtime");
        let options = ClientOptions {
            deadline: std::time::Duration::from_secs(60),
            ..ClientOptions::default()
        };
        let site = Site {
            raw: runtime
                .block_on(RawClient::connect(&cluster.endpoints(), options))
                .expect("connects"),
            runtime,
            cluster,
            pd,
            dir: tempfile::tempdir().expect("a directory"),
        };
        site.put(records);
        site
    }

    fn put(&self, records: &[(&str, &[u8])]) {
        let pairs = records
            .iter()
            .map(|(key, value)| (Bytes::copy_from_slice(key.as_bytes()), Bytes::copy_from_slice(value)));
        self.runtime.block_on(self.raw.batch_put(pairs)).expect("writes");
    }

    fn raw_keys(&self) -> Vec<Bytes> {
        let keys = self
            .raw
            .scan(KeyRange::prefix(""), ScanOptions::default())
            .map_ok(|(key, _)| key);
        self.runtime.block_on(keys.try_collect()).expect("reads")
    }

    /// Returns a configuration with a Redis pool for each name, prefix and options.
    fn pools(&self, pools: &[(&str, &str, &str)]) -> String {
        let table = |(name, prefix, options): &(&str, &str, &str)| {
            format!(
                "[[pools]]\nname = \"{name}\"\nlisten = \"127.0.0.1:0\"\nbackend = \"ferrite\"\nservers = [\"{}\"]\n\
                 ferrite-prefix = \"{prefix}\"\ntimeout-request = \"15s\"\n{options}\n",
                self.pd
            )
        };
        pools.iter().map(table).collect()
    }

    fn file(&self, config: &str) -> PathBuf {
        let path = self.dir.path().join("proxy.toml");
        std::fs::write(&path, config).expect("writes");
        path
    }
}

fn command(verb: &str, file: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ferrite-cache-proxy"));
    command.args([verb, "--config"]).arg(file);
    command
}

/// Returns the exit code, and standard output followed by standard error.
pub(super) fn migrate(file: &Path, pool: &str, flags: &[&str]) -> (i32, String) {
    let output = command("migrate", file).args(["--pool", pool]).args(flags).output();
    let output = output.expect("runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().expect("exits"), text)
}

/// Starts a proxy that must exit before it listens, and returns its message.
pub(super) fn refusal(file: &Path) -> String {
    let child = command("serve", file).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut proxy = Process(child.expect("starts"));
    let first_line = BufReader::new(proxy.0.stdout.take().expect("is piped")).lines().next();
    assert!(first_line.is_none(), "the proxy has started");
    let mut text = String::new();
    proxy
        .0
        .stderr
        .take()
        .expect("is piped")
        .read_to_string(&mut text)
        .expect("reads");
    assert_eq!(proxy.0.wait().expect("exits").code(), Some(2), "{text}");
    text
}

#[test]
fn a_pool_with_raw_records_starts_only_after_its_conversion() {
    let site = Site::with(&[
        ("p:session", EXPIRING),
        ("p:stale", EXPIRED),
        ("p:item", FLAGGED),
        ("p:foreign", b"not written by the proxy"),
        ("q:other", EXPIRED),
    ]);
    let file = site.file(&rig::pool(&site.pd, ""));
    let text = refusal(&file);
    assert!(text.contains(ADVICE), "{text}");
    let report = "converted 2 keys\ndeleted 1 expired records\n";
    assert_eq!(migrate(&file, "redis", &[]), (0, report.into()));
    assert_eq!(migrate(&file, "redis", &[]), (0, "converted 0 keys\n".into()));
    assert_eq!(site.raw_keys(), ["p:foreign", "q:other"]);

    let proxy = rig::proxy(&site.pd, "timeout-request = \"15s\"");
    let replies = pipeline(&mut proxy.client(), &["KEYS *", "GET session", "PEXPIRETIME session"]);
    assert_eq!(replies, ["[item session]", "alice", "4000000000000"]);
    let mut memcached = Client::connect(&proxy.addrs[1]);
    memcached.send(b"get item\r\n");
    assert_eq!([memcached.line(), memcached.line()], ["VALUE item 7 2", "41"]);
}

#[test]
fn a_reload_cannot_switch_to_or_add_a_pool_with_raw_records() {
    let site = Site::with(&[("q:session", EXPIRING)]);
    let raw = ("redis", "p:", rig::RAW);
    let proxy = Proxy::start(&site.pools(&[raw]));
    let mut client = proxy.client();
    assert_eq!(client.ask("SET a 1 PXAT 4000000000000"), "OK");
    let (code, text) = migrate(&proxy.file, "redis", &[]);
    assert!(code == 2 && text.contains("remove that line"), "{text}");

    for (pools, pool) in [(&[raw, ("added", "q:", "")][..], "added"), (&[("redis", "p:", "")], "redis")] {
        proxy.reload(&site.pools(pools));
        let is_rejection = |line: &str| line.contains("configuration rejected") && line.contains(&format!("--pool {pool}`"));
        eventually("the reload is rejected", || proxy.log().lines().any(is_rejection));
        assert_eq!(client.ask("GET a"), "1");
    }
    assert_eq!(migrate(&proxy.file, "redis", &[]), (0, "converted 1 keys\n".into()));
    proxy.process.signal(rustix::process::Signal::HUP);
    eventually("the pool has lists", || client.ask("LLEN l") == "0");
    assert_eq!(pipeline(&mut client, &["GET a", "PEXPIRETIME a"]), ["1", "4000000000000"]);
}

#[test]
fn a_proxy_that_starts_during_an_outage_does_not_serve_a_pool_with_raw_records() {
    let mut site = Site::with(&[("p:session", EXPIRING)]);
    site.cluster.nodes[0].kill();
    let proxy = rig::proxy(&site.pd, "timeout-request = \"3s\"");
    site.cluster.start_all();
    let mut client = proxy.client();
    eventually("a write gets the advice", || {
        let reply = client.ask("SET session bob");
        assert!(reply.starts_with("!ERR"), "{reply}");
        reply.contains(ADVICE)
    });
    let admin = proxy.addrs.last().expect("has an address");
    eventually("the proxy is not ready, and logs why", || {
        let page = http(admin, "/readyz");
        page.starts_with("503") && page.contains(ADVICE) && proxy.log().contains(ADVICE)
    });
    let file = site.file(&rig::pool(&site.pd, ""));
    assert_eq!(migrate(&file, "redis", &[]), (0, "converted 1 keys\n".into()));
    eventually("the pool serves", || client.ask("GET session") == "alice");
}

#[test]
fn a_conversion_that_is_killed_is_completed_by_its_repetition() {
    let keys = Vec::from_iter((0..3000).map(|number| format!("p:{number:04}")));
    let site = Site::with(&Vec::from_iter(keys.iter().map(|key| (key.as_str(), EXPIRING))));
    let file = site.file(&rig::pool(&site.pd, ""));
    let mut first = Process(command("migrate", &file).args(["--pool", "redis"]).spawn().expect("starts"));
    eventually("the first record is converted", || {
        site.runtime.block_on(site.raw.get("p:0000")).expect("reads").is_none()
    });
    first.kill();
    let (code, text) = migrate(&file, "redis", &[]);
    assert_eq!((code, site.raw_keys().len()), (0, 0), "{text}");
    let proxy = Proxy::start(&rig::pool(&site.pd, ""));
    let replies = pipeline(&mut proxy.client(), &["DBSIZE", "MGET 0000 1024 2999", "PEXPIRETIME 1023"]);
    assert_eq!(replies, ["3000", "[alice alice alice]", "4000000000000"]);
}

#[test]
fn a_raw_record_does_not_replace_a_converted_value_without_a_choice() {
    let site = Site::with(&[("p:session", EXPIRING)]);
    let config = rig::pool(&site.pd, "");
    let file = site.file(&config);
    assert_eq!(migrate(&file, "redis", &[]).0, 0);
    assert_eq!(ready_client(&Proxy::start(&config)).ask("SET session bob"), "OK");
    for (choice, value) in [("converted", "bob"), ("raw", "alice")] {
        site.put(&[("p:session", EXPIRING)]);
        let (code, text) = migrate(&file, "redis", &[]);
        assert!(
            code == 1 && text.contains("left 1 records, such as \"p:session\", whose keys"),
            "{text}"
        );
        assert_eq!(migrate(&file, "redis", &["--prefer", choice]).0, 0);
        assert_eq!(ready_client(&Proxy::start(&config)).ask("GET session"), value);
    }
}

#[test]
fn records_under_two_prefixes_go_to_the_pool_that_takes_them() {
    let site = Site::with(&[("appx", EXPIRING), ("app2x", FLAGGED)]);
    let config = site.pools(&[("short", "app", ""), ("long", "app2", "")]);
    let file = site.file(&config);
    for pool in ["short", "long"] {
        let (code, text) = migrate(&file, pool, &[]);
        assert!(code == 1 && text.contains("\"app2x\", that another pool may own"), "{text}");
    }
    assert_eq!(
        migrate(&file, "long", &["--take-ambiguous"]),
        (0, "converted 1 keys\n".into())
    );
    let proxy = Proxy::start(&config);
    let contents = |at: usize| pipeline(&mut Client::connect(&proxy.addrs[at]), &["KEYS *", "GET x"]);
    assert_eq!([contents(0), contents(1)], [["[x]", "alice"], ["[x]", "41"]]);
}

#[test]
fn the_records_of_a_raw_pool_and_of_another_application_stay() {
    let site = Site::with(&[("session", EXPIRING), ("raw:item", FLAGGED), ("sensor/1", EXPIRED)]);
    let with = |options| site.pools(&[("redis", "", options), ("raw", "raw:", rig::RAW)]);
    let (code, text) = migrate(&site.file(&with("")), "redis", &[]);
    assert!(
        code == 1 && text.contains("left 2 records") && text.contains("no ferrite-prefix"),
        "{text}"
    );

    let config = with("ferrite-foreign-prefixes = [\"sensor/\"]");
    let (code, text) = migrate(&site.file(&config), "redis", &["--take-ambiguous"]);
    assert!(code == 0 && text.starts_with("converted 1 keys\nnote: skipping"), "{text}");
    assert_eq!(site.raw_keys(), ["raw:item", "sensor/1"]);
    let proxy = Proxy::start(&config);
    assert_eq!(proxy.client().ask("KEYS *"), "[session]");
    assert_eq!(Client::connect(&proxy.addrs[1]).ask("GET item"), "41");
    assert!(refusal(&site.file(&with(""))).contains("ferrite-foreign-prefixes"));
}

#[test]
fn a_foreign_prefix_must_be_inside_the_pools_own() {
    let dir = tempfile::tempdir().expect("a directory");
    let (file, pd) = (dir.path().join("proxy.toml"), format!("127.0.0.1:{}", free_port()));
    std::fs::write(&file, rig::pool(&pd, "ferrite-foreign-prefixes = [\"sensor/\"]")).expect("writes");
    let text = refusal(&file);
    assert!(
        text.contains("\"sensor/\" must start with the pool's ferrite-prefix, \"p:\""),
        "{text}"
    );
}
