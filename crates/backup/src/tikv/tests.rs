//! Tests of TiKV's format that need no cluster. `backup::tikv` in `tests/cluster` compares it with RocksDB and OpenSSL.

use base::{Ts, codec};
use prost::Message;
use proto::backup::{BackupMeta, CipherInfo, File, RawRange};
use txn::mvcc::Version;

use super::*;
use crate::directory::Directory;
use crate::{Error, Location};

fn directory(path: &std::path::Path) -> Directory {
    Directory::open(Location::parse(path.to_str().unwrap()).unwrap()).unwrap()
}

/// The expected bytes end the output of `openssl enc` for 1,040 zeros. The counter carries beyond 64 bits.
#[test]
fn encryption_matches_openssl() {
    let load = |text: &str| {
        let command = vec!["echo".into(), text.into()];
        EncryptionKey::load(&crypto::KeySource::Command { command })
    };
    let iv = hex::decode("00000000000000fffffffffffffffff0").unwrap();
    for (len, expected) in [
        (16, "71c928cbfe24d48f83415fdc6bdb83fbf9a42a27"),
        (24, "c748de6c781e7892466656e411b367f1bcfebaa2"),
        (32, "0d8968e08026b3d5d2b8a106e60e85398f01be52"),
    ] {
        let key = load(&hex::encode(Vec::from_iter(0..len as u8))).unwrap();
        let keystream = cipher::decrypt(Some(&key), &iv, vec![0; 1040].into()).unwrap();
        assert_eq!(hex::encode(&keystream[1020..]), expected);
        assert!(cipher::decrypt(Some(&key), &iv[1..], Bytes::new()).is_err());
        let mut wire = key.to_wire();
        assert!(EncryptionKey::from_wire(Some(&wire)).unwrap().is_some());
        wire.cipher_key.truncate(15);
        assert!(matches!(EncryptionKey::from_wire(Some(&wire)), Err(Error::Key(_))));
    }
    let sm4 = CipherInfo {
        cipher_type: 5,
        cipher_key: vec![0; 16].into(),
    };
    assert!(matches!(EncryptionKey::from_wire(Some(&sm4)), Err(Error::Unsupported(_))));
    assert!(load("not hexadecimal").is_err());
}

#[test]
fn commit_records_are_decoded_up_to_their_value() {
    let valid: [(&[u8], Option<Change>); 6] = [
        (b"P\x81\x01v\x02abRS\x01", Some(Change::Put(b"ab"))),
        (b"P\x81\x01v\x00", Some(Change::Put(b""))),
        (b"P\x81\x01RF\0\0\0\0\0\0\0\0", Some(Change::PutLong)),
        (b"D\x81\x01", Some(Change::Delete)),
        (b"L\x81\x01", None),
        (b"R\x81\x01v\x01p", None),
    ];
    for (bytes, change) in valid {
        assert_eq!(record::decode(bytes), Some((Ts(129), change)));
    }
    for bytes in [&b""[..], b"P", b"P\x81", b"P\x01v", b"P\x01v\x02a", b"X\x01"] {
        assert_eq!(record::decode(bytes), None, "{bytes:?}");
    }
}

#[test]
fn a_pair_counts_towards_the_table_that_holds_its_value() {
    let mut encoder = Encoder::new(ApiVersion::V1, Family::Txn, None);
    for (key, value) in [("a", Some(&[0; 255][..])), ("b", Some(&[0; 256][..])), ("c", None)] {
        encoder.push(Version {
            key: &codec::encode_bytes(key.as_bytes()),
            value,
            start_ts: Ts(1),
            commit_ts: Ts(2),
            expires_at: base::expiry::Expiry::NEVER,
        });
    }
    let (file, contents) = encoder.finish("stem").unwrap();
    let files = file.tikv.unwrap().files;
    assert_eq!(
        Vec::from_iter(
            files
                .iter()
                .map(|file| (file.name.as_str(), file.total_kvs, file.total_bytes))
        ),
        [("stem_write.sst", 2, 257), ("stem_default.sst", 1, 257)]
    );
    // The range index has the only key of the `default` table, its 18 + 256 bytes, and one key.
    let range_index =
        b"\0\0\0\0\0\0\0\x12zb\0\0\0\0\0\0\0\xf8\xff\xff\xff\xff\xff\xff\xff\xfe\0\0\0\0\0\0\x01\x12\0\0\0\0\0\0\0\x01";
    assert!(contents[1].windows(range_index.len()).any(|window| window == range_index));
}

#[tokio::test]
async fn an_index_that_would_lose_or_misplace_data_is_rejected() {
    let temp = tempfile::tempdir().unwrap();
    let file = |name: &str, start: &'static str, end: &'static str| File {
        name: name.to_owned(),
        start_key: start.into(),
        end_key: end.into(),
        ..File::default()
    };
    let txn = |files: Vec<File>| BackupMeta {
        cluster_id: 1,
        is_txn_kv: true,
        end_version: 9,
        files,
        ..BackupMeta::default()
    };
    let raw = |start: &'static str, end: &'static str, api_version: i32| BackupMeta {
        is_raw_kv: true,
        api_version,
        raw_ranges: vec![RawRange {
            start_key: start.into(),
            end_key: end.into(),
            cf: "default".into(),
        }],
        ..txn(vec![file("1_default.sst", "a", "c")])
    };
    let changed = |change: fn(&mut BackupMeta)| {
        let mut meta = txn(vec![file("1_write.sst", "", "")]);
        change(&mut meta);
        meta
    };
    for (meta, expected) in [
        (txn(vec![file("1_default.sst", "", "")]), "no `write` table"),
        (
            txn(vec![file("1_write.sst", "", "c"), file("2_write.sst", "b", "")]),
            "overlap",
        ),
        (txn(vec![file("1_write.sst", "", ""), file("1_write.sst", "", "")]), "twice"),
        (txn(vec![file("../1_write.sst", "", "")]), "invalid name"),
        (raw("b", "", 0), "exceed its key range"),
        (raw("r\0\0\x01", "r\0\0\x03", 2), "leaves its keyspace"),
        (raw("", "", 3), "API version"),
        (changed(|meta| meta.files[0].total_bytes = u64::MAX), "invalid name or size"),
        (changed(|meta| meta.is_raw_kv = true), "no key range"),
        (changed(|meta| meta.version = 2), "index version"),
        (changed(|meta| meta.start_version = 5), "incremental"),
        (changed(|meta| meta.is_txn_kv = false), "TiDB's RESTORE"),
    ] {
        std::fs::write(temp.path().join("backupmeta"), meta.encode_to_vec()).unwrap();
        let read = TikvBackup::read(directory(temp.path()), &ReadOptions::default()).await;
        let message = read.and_then(|backup| backup.check_self_contained()).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
}
