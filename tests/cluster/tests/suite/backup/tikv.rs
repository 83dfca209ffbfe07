//! `ferrite ctl` reads and writes TiKV's format. RocksDB writes the tables that it reads, and ingests those that it writes.

use std::fs;

use client::Ttl;
use prost::Message;
use proto::backup::{BackupMeta, File, MetaFile, RawRange};
use proto::kvrpcpb::ApiVersion;

use super::oracle::{self, Forge, commit_record, versioned};
use super::*;

/// In the year 2100.
const EXPIRY: [u8; 8] = 4_102_444_800_u64.to_be_bytes();

fn with_range(file: File, start: &'static str, end: &'static str) -> File {
    File {
        start_key: start.into(),
        end_key: end.into(),
        ..file
    }
}

fn read_index(url: &str) -> BackupMeta {
    BackupMeta::decode(&fs::read(format!("{url}/backupmeta")).unwrap()[..]).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_encrypted_transactional_backup_of_br_is_restored() {
    if !oracle::is_installed() {
        return;
    }
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, url, long) = (Clients::of(&cluster).await, backups.at("br"), "long".repeat(100));
    // The source's clock is a day ahead.
    let ts = Ts::compose(clients.txn.timestamp().await.unwrap().physical_ms() + 24 * 3_600_000, 0).0;
    let forge = Forge {
        url: url.clone(),
        is_encrypted: true,
    };
    let records = vec![
        (versioned("a", ts + 9), commit_record(b'L', ts + 8, b"")),
        (versioned("a", ts + 7), commit_record(b'P', ts + 6, b"v\x03newRS\x01")),
        (versioned("a", ts + 5), commit_record(b'P', ts + 4, b"v\x03old")),
        (versioned("b", ts + 3), commit_record(b'P', ts + 2, b"")),
        (versioned("c", ts + 3), commit_record(b'D', ts + 2, b"")),
    ];
    let values = vec![(versioned("b", ts + 2), long.clone().into_bytes())];
    let last = vec![(versioned("x", ts + 1), commit_record(b'P', ts, b"v\x01x"))];
    let data_files = [
        with_range(forge.table("4/9_1_ab_17_write.sst", &last), "m", ""),
        with_range(forge.table("1/2_1_cd_17_default.sst", &values), "", "m"),
        with_range(forge.table("1/2_1_cd_17_write.sst", &records), "", "m"),
    ];
    let write_index = |data_files: &[File]| {
        let leaf = MetaFile {
            data_files: data_files.to_vec(),
            ..MetaFile::default()
        };
        forge.index(&BackupMeta {
            cluster_id: 7,
            version: 1,
            is_txn_kv: true,
            end_version: ts + 10,
            file_index: Some(MetaFile {
                meta_files: vec![forge.meta_file("backupmeta.datafile.000000001", &leaf)],
                ..MetaFile::default()
            }),
            ..BackupMeta::default()
        });
    };
    let (key, wrong_key) = (backups.at("key"), backups.at("wrong-key"));
    fs::write(&key, format!("{}\n", oracle::KEY)).unwrap();
    fs::write(&wrong_key, oracle::KEY.replace('7', "8")).unwrap();
    let restore = ["restore", "--from", &url, "--yes", "--encryption-key-file", &key];
    let [list, verify] = ["list", "verify"].map(|verb| ["backup", verb, url.as_str(), "--encryption-key-file", key.as_str()]);

    clients.put_both("live", "1").await;
    clients.split("b").await;
    write_index(&data_files[2..]);
    must_fail(&cluster, &restore, 2, "a long value is missing");
    write_index(&[with_range(data_files[0].clone(), "m", "n")]);
    must_fail(&cluster, &restore, 2, "outside its range");
    write_index(&data_files);
    must_fail(&cluster, &restore[..4], 2, "requires --encryption-key-file");
    must_fail(&cluster, &[&restore[..5], &[wrong_key.as_str()]].concat(), 2, "another key");
    let path = format!("{url}/{}", data_files[1].name);
    let good = fs::read(&path).unwrap();
    fs::write(&path, &good[1..]).unwrap();
    must_fail(&cluster, &restore, 2, "17_default.sst is corrupt");
    must_fail(&cluster, &verify, 1, "17_default.sst is corrupt");
    assert_eq!(must_succeed(&cluster, &list)["state"], "broken");
    clients.must_both_be(&[("live", "1")]).await;

    fs::write(&path, good).unwrap();
    let listed = must_succeed(&cluster, &list);
    assert!(listed["state"] == "complete" && listed["format"] == "tikv-txn", "{listed}");
    assert_eq!(must_succeed(&cluster, &verify)["valid"], true);
    assert_eq!(must_succeed(&cluster, &restore)["verified_pairs"], 3);
    assert_eq!(clients.txn_pairs().await, pairs(&[("a", "new"), ("b", &long), ("x", "x")]));
    assert_eq!(clients.raw_pairs().await, pairs(&[("live", "1")]));
    must_succeed(&cluster, &[&restore[..], &["--prefix", "b", "--into-prefix", "z"]].concat());
    assert_eq!(clients.txn_pairs().await[3..], pairs(&[("z", &long)]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn raw_backups_of_each_api_version_are_read_and_written() {
    if !oracle::is_installed() {
        return;
    }
    let expiring = [&b"2"[..], &EXPIRY[..]].concat();
    let unversioned = |a: &[u8], b: &[u8]| vec![(b"za".to_vec(), a.to_vec()), (b"zb".to_vec(), b.to_vec())];
    let v2 = |ts: u64| {
        let flagged = [&expiring[..], &b"\x01"[..]].concat();
        vec![
            (versioned("r\0\0\0a", ts), b"1\0".to_vec()),
            (versioned("r\0\0\0b", ts), flagged),
        ]
    };
    let (v1, v1_ttl) = (unversioned(b"1", b"2"), unversioned(b"1\0\0\0\0\0\0\0\0", &expiring));
    let deleted = vec![
        (versioned("r\0\0\0c", 9), b"\x02".to_vec()),
        (versioned("r\0\0\0c", 8), b"3\0".to_vec()),
    ];
    // Old versions of TiKV state v1 for data with TTLs.
    for (api, stated, (start, end), read, written) in [
        ("v1", ApiVersion::V1, ("", "m"), v1.clone(), v1),
        ("v1ttl", ApiVersion::V1, ("", "m"), v1_ttl.clone(), v1_ttl),
        (
            "v2",
            ApiVersion::V2,
            ("r\0\0\0", "r\0\0\0m"),
            [v2(9), deleted].concat(),
            v2(1),
        ),
    ] {
        let (cluster, backups) = (Cluster::one(&["--api-version", api]), Backups::new());
        let (from, to) = (backups.at("from"), backups.at("to"));
        let forge = Forge {
            url: from.clone(),
            is_encrypted: false,
        };
        forge.index(&BackupMeta {
            cluster_id: 7,
            is_raw_kv: true,
            api_version: stated.into(),
            files: vec![with_range(forge.table("1_2_default.sst", &read), start, end)],
            raw_ranges: vec![RawRange {
                start_key: start.into(),
                end_key: end.into(),
                cf: "default".into(),
            }],
            ..BackupMeta::default()
        });
        let clients = Clients::connect(&cluster, if api == "v2" { Api::V2(Keyspace::Id(0)) } else { Api::V1 }).await;
        clients.raw.put("outside", "3").await.unwrap();
        let mut restore = vec!["restore", "--from", &from];
        if api == "v1ttl" {
            must_fail(&cluster, &restore, 2, "requires --api-version v1");
            restore.extend(["--source-api-version", api]);
        }
        assert_eq!(must_succeed(&cluster, &restore)["time"], Value::Null);
        assert_eq!(clients.raw_pairs().await, pairs(&[("a", "1"), ("b", "2"), ("outside", "3")]));
        if api != "v1" {
            assert!(matches!(clients.raw.ttl("b").await.unwrap(), Some(Ttl::Left(_))));
        }

        clients.raw.delete("outside").await.unwrap();
        let summary = must_succeed(&cluster, &["backup", "create", "--to", &to, "--format", "tikv"]);
        assert_eq!(summary["format"], "tikv-raw");
        let index = read_index(&to);
        let [file] = &index.files[..] else { panic!("{index:?}") };
        oracle::must_ingest_as(&fs::read(format!("{to}/{}", file.name)).unwrap(), &written);
        let sums = clients.raw.checksum(..).await.unwrap();
        assert_eq!((file.crc64xor, file.total_kvs), (sums.crc64_xor, 2), "{api}");
        assert_eq!(
            must_succeed(&cluster, &["restore", "--from", &to, "--yes"])["verified_pairs"],
            2
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_transactional_backup_is_written_for_tikv() {
    if !oracle::is_installed() {
        return;
    }
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, url, long) = (Clients::of(&cluster).await, backups.at("txn"), "long".repeat(100));
    clients.put_both("a", "old").await;
    clients.put_both("b1", "short").await;
    clients.put_both("b2", &long).await;
    clients.split("b2").await;
    let create = ["backup", "create", "--to", &url, "--prefix", "b", "--format", "tikv", "--txn"];
    must_fail(&cluster, &create[..8], 2, "one backup with --raw and another with --txn");
    assert_eq!(must_succeed(&cluster, &create)["pairs"], 2);
    must_fail(&cluster, &create, 2, "already contains a backup");
    let increment = ["backup", "create", "--to", &backups.at("increment"), "--base", &url];
    must_fail(&cluster, &increment, 2, "cannot be the base");

    let index = read_index(&url);
    assert!(index.is_txn_kv && !index.is_raw_kv, "{index:?}");
    let ranges = index
        .files
        .iter()
        .map(|file| (file.cf.as_str(), &file.start_key[..], &file.end_key[..]));
    let expected: [(&str, &[u8], &[u8]); 3] = [("write", b"b", b"b2"), ("write", b"b2", b"c"), ("default", b"b2", b"c")];
    assert_eq!(Vec::from_iter(ranges), expected);
    assert_eq!(files(&url, "").len(), 4);
    for file in &index.files {
        assert_eq!(
            file.sha256,
            oracle::sha256(&fs::read(format!("{url}/{}", file.name)).unwrap())
        );
    }

    // The backup records its range, so the restore leaves other keys alone.
    clients.commit(&[("a", Some("new")), ("b1", None), ("b3", Some("new"))]).await;
    must_succeed(&cluster, &["restore", "--from", &url, "--yes"]);
    assert_eq!(
        clients.txn_pairs().await,
        pairs(&[("a", "new"), ("b1", "short"), ("b2", &long)])
    );
    let prune = ["backup", "prune", &backups.at(""), "--keep", "1ms", "--yes"];
    assert_eq!(column(&cluster, &prune, "reason"), ["tikv-format"]);
}
