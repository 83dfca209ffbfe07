//! Tests the translation of TiKV and PD command lines and files.

use base::{ByteSize, TimeSpan};
use clap::Parser;

use super::*;
use crate::config::{ApiVersion, Config};

#[derive(Parser)]
enum Command {
    Tikv(TikvArgs),
    Pd(PdArgs),
}

fn translate(line: &str, text: &str) -> Result<Config, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let args = ["ferrite"]
        .into_iter()
        .chain(line.split(' '))
        .chain(["--config", file.path().to_str().unwrap()]);
    let config = match Command::try_parse_from(args).unwrap() {
        Command::Tikv(args) => args.into_config(),
        Command::Pd(args) => args.into_config(),
    };
    config.map_err(|error| error.to_string())
}

#[test]
fn every_mapping_names_an_option() {
    let defaults = toml::Table::try_from(Config::default()).unwrap();
    for (_, option) in [RENAMED, tikv::RENAMED, tikv::SIZES, pd::RENAMED, pd::URLS].concat() {
        let (section, name) = option.split_once('.').unwrap();
        assert!(defaults[section].get(name).is_some(), "{option}");
    }
}

#[test]
fn tikv_settings_are_applied_or_listed_in_one_warning() {
    let text = r#"
        log-level = "warning"
        server = { addr = "127.0.0.1:1", status-addr = "", labels = { zone = "z1" } }
        storage = { enable-ttl = true, block-cache.capacity = "2GB", ttl-check-poll-interval = "1h30m" }
        raftstore = { raft-election-timeout-ticks = 10, raft-store-max-leader-lease = "9s" }
        coprocessor.region-split-size = "256MB"
        rocksdb = { max-open-files = 1000, titan.enabled = true }
        security = { ca-path = "", encryption.data-encryption-method = "plaintext" }
        ferrite.engine.memtable-size = "8MiB"
        ferrite.server.memory-limit = "8GiB"
    "#;
    let line = "tikv -A 127.0.0.1:2 --pd=http://a:1,b:2 --capacity 1TB";
    let config = translate(line, text).unwrap();
    let Config {
        server, raft, engine, ..
    } = &config;
    assert_eq!(
        [&server.addr, &server.status_addr, &config.log.level],
        ["127.0.0.1:2", "", "warn"]
    );
    assert_eq!(config.pd.join, ["http://a:1", "b:2"]);
    assert_eq!(server.labels, ["zone=z1"]);
    assert_eq!(server.api_version, ApiVersion::V1Ttl);
    assert_eq!(
        [raft.tick, raft.lease, server.expired_sweep],
        [1, 8, 5400].map(TimeSpan::secs)
    );
    assert_eq!(
        [server.capacity, engine.cache_size, raft.region_max_size, engine.memtable_size],
        [1 << 20, 2048, 384, 8].map(ByteSize::mib)
    );
    assert_eq!(
        config.warnings(),
        ["ignoring settings that have no equivalent: rocksdb.max-open-files, rocksdb.titan.enabled"]
    );
    assert_eq!(
        translate(line, &format!("\u{feff}{}", text.replace('\n', "\r\n"))),
        Ok(config)
    );
}

#[test]
fn pd_settings_are_applied() {
    let text = r#"
        initial-cluster = "a=http://a:2380, b=http://b:2380"
        schedule = { max-store-down-time = "10m0s", leader-schedule-limit = 8, low-space-ratio = 0.9, tolerant-size-ratio = 5 }
        replication = { max-replicas = 5, location-labels = ["zone"], isolation-level = "" }
    "#;
    let line = "pd --name a --peer-urls http://0.0.0.0:2380 --advertise-peer-urls http://a:2380 --allow-insecure";
    let config = translate(line, text).unwrap();
    assert_eq!(config.server.data_dir, Path::new("default.a"));
    assert_eq!((config.pd.replicas, config.pd.founders().len()), (5, 2));
    assert_eq!(
        config.pd.schedule,
        ["leader-schedule-limit=8", "max-store-down-time=10m0s", "low-space-ratio=0.9"]
    );
    assert_eq!(config.ignored, ["schedule.tolerant-size-ratio"]);
    let joining = translate(line, &format!("{text}initial-cluster-state = 'existing'")).unwrap();
    assert_eq!(joining.pd.join, ["a:2380", "b:2380"]);
}

#[test]
fn encryption_has_the_upstream_keys_and_default() {
    let file = "[security.encryption]\nmaster-key = { type = 'file', path = 'k' }\ndata-key-rotation-period = '48h'\n";
    for command in ["tikv", "pd"] {
        let on = format!("{file}data-encryption-method = 'aes128-ctr'");
        let encryption = translate(command, &on).unwrap().security.encryption;
        assert!(encryption.is_on());
        assert_eq!(encryption, Config::parse("own", &on, None).unwrap().security.encryption);
        let off = translate(command, file).unwrap();
        assert!(off.warnings().iter().any(|warning| warning.contains("not encrypted")));
        let kms = translate(command, &on.replace("'file'", "'kms'")).unwrap_err().to_string();
        assert!(kms.contains("fetches the key from your KMS"), "{kms}");
    }
}

#[test]
fn errors_do_not_quote_a_misplaced_master_key() {
    for value in ["'SECRET'", "{ type = 'command', command = 'echo SECRET' }"] {
        let file = format!("[security.encryption]\nmaster-key = {value}");
        let own = Config::parse("own", &file, None).unwrap_err().to_string();
        assert!(own.starts_with("own:2: expected { type = "), "{own}");
        for error in [own, translate("tikv", &file).unwrap_err()] {
            assert!(!error.contains("SECRET"), "{error}");
        }
    }
}

#[test]
fn unsafe_and_invalid_settings_are_rejected_by_name() {
    for (command, key, value) in [
        ("tikv", "security.encryption.data-encryption-method", "'sm4-ctr'"),
        ("tikv", "security.cert-allowed-san", "['db']"),
        ("tikv", "securty.ca_path", "'ca.pem'"),
        ("tikv", "pd.endpoints", "['https://a:1']"),
        ("tikv", "storage.api-version", "3"),
        ("tikv", "raftstore.capacity", "'large'"),
        ("tikv", "ferrite.server.unknown", "1"),
        ("pd", "security.encryption.data-encryption-methods", "'aes128-ctr'"),
        ("pd", "replication.isolation-level", "'zone'"),
        ("pd", "replication.max-replicas", "0"),
        ("pd", "replication-mode.replication-mode", "'dr-auto-sync'"),
        ("pd", "force-new-cluster", "true"),
        ("pd", "client-urls", "'https://127.0.0.1:1'"),
        ("pd", "peer-urls", "'http://0.0.0.0:1'"),
    ] {
        let error = translate(command, &format!("{key} = {value}")).expect_err(key);
        assert!(error.starts_with(&format!("{key}: ")), "{error}");
    }
}

#[test]
fn data_directories_of_tikv_are_rejected() {
    for (command, marker) in [("tikv", "db/CURRENT"), ("pd", "member/wal")] {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join(marker)).unwrap();
        let error = translate(&format!("{command} --data-dir {}", dir.path().display()), "").unwrap_err();
        assert!(error.contains("ferrite ctl data migrate"), "{error}");
    }
}
