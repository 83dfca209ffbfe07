//! Exchanges tables with RocksDB's own tools. `cargo test` ignores these tests, and `cargo xtask test` runs them.

use std::fs;
use std::path::Path;
use std::process::Command;

use rocksdb_table::Error;
use rocksdb_table::fuzz::pairs;

use crate::{Pairs, sample, write};

/// The form in which `ldb` reads and dumps pairs.
fn as_text(pairs: &Pairs) -> String {
    let line = |(key, value): &(Vec<u8>, Vec<u8>)| format!("0x{} ==> 0x{}\n", hex::encode_upper(key), hex::encode_upper(value));
    pairs.iter().map(line).collect()
}

fn has_rocksdb() -> bool {
    let found = Command::new("ldb").arg("--version").output().is_ok();
    if !found {
        testkit::skip_missing("rocksdb-tools");
    }
    found
}

#[track_caller]
fn must_run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn ldb(directory: &Path) -> Command {
    let mut command = Command::new("ldb");
    command.current_dir(directory).arg("--db=db");
    command
}

/// Has RocksDB write a table. `ldb` takes most options only from the options file of a database.
fn written_by_rocksdb(pairs: &Pairs, options: &[(&str, &str)]) -> Vec<u8> {
    let temp = tempfile::tempdir().unwrap();
    let path = |name: &str| temp.path().join(name);
    must_run(ldb(temp.path()).args(["--create_if_missing", "put", "key", "value"]));
    for file in fs::read_dir(path("db")).unwrap().map(|entry| entry.unwrap()) {
        if !file.file_name().to_str().unwrap().starts_with("OPTIONS-") {
            continue;
        }
        let mut lines: Vec<String> = fs::read_to_string(file.path()).unwrap().lines().map(Into::into).collect();
        for (name, value) in options {
            let line = lines.iter_mut().find(|line| line.starts_with(&format!("  {name}=")));
            *line.unwrap() = format!("  {name}={value}");
        }
        fs::write(file.path(), lines.join("\n") + "\n").unwrap();
    }
    fs::write(path("pairs"), as_text(pairs)).unwrap();
    let args = ["--hex", "--try_load_options", "write_extern_sst", "table.sst"];
    must_run(ldb(temp.path()).args(args).stdin(fs::File::open(path("pairs")).unwrap()));
    fs::read(path("table.sst")).unwrap()
}

#[test]
#[ignore = "requires rocksdb-tools; `cargo xtask test` runs it"]
fn tables_that_rocksdb_writes_are_read() {
    if !has_rocksdb() {
        return;
    }
    let expected = sample(1200);
    for (version, (checksum, checksum_byte), compression, extra) in [
        (2, ("kCRC32c", 1), "kZSTD", ("block_size", "65536")),
        (
            2,
            ("kCRC32c", 1),
            "kLZ4Compression",
            ("filter_policy", "bloomfilter:10:false"),
        ),
        (2, ("kNoChecksum", 0), "kSnappyCompression", ("block_restart_interval", "1")),
        (3, ("kXXH3", 4), "kLZ4HCCompression", ("index_block_restart_interval", "4")),
        (4, ("kXXH3", 4), "kZSTD", ("index_block_restart_interval", "16")),
        (
            5,
            ("kCRC32c", 1),
            "kNoCompression",
            ("data_block_index_type", "kDataBlockBinaryAndHash"),
        ),
    ] {
        let version_text = version.to_string();
        let options = [
            ("format_version", version_text.as_str()),
            ("checksum", checksum),
            ("compression", compression),
            extra,
        ];
        let table = written_by_rocksdb(&expected, &options);
        let footer = &table[table.len() - 53..];
        assert_eq!(
            (footer[0], footer[41]),
            (checksum_byte, version),
            "RocksDB ignored {options:?}"
        );
        assert_eq!(pairs(&table).map(|read| read == expected), Ok(true), "{options:?}");
    }
}

#[test]
#[ignore = "requires rocksdb-tools; `cargo xtask test` runs it"]
fn unsupported_features_are_named() {
    if !has_rocksdb() {
        return;
    }
    for (option, expected) in [
        (("checksum", "kxxHash"), "checksum"),
        (("compression", "kZlibCompression"), "compression"),
        (("index_type", "kTwoLevelIndexSearch"), "partitioned index"),
    ] {
        let read = pairs(&written_by_rocksdb(&sample(200), &[option])).map(drop);
        assert!(
            matches!(read, Err(Error::Unsupported(what)) if what.contains(expected)),
            "{option:?}: {read:?}"
        );
    }
}

#[test]
#[ignore = "requires rocksdb-tools; `cargo xtask test` runs it"]
fn rocksdb_ingests_and_searches_our_tables() {
    if !has_rocksdb() {
        return;
    }
    let (temp, expected) = (tempfile::tempdir().unwrap(), sample(1200));
    fs::write(temp.path().join("table.sst"), write(&expected)).unwrap();
    let args = ["--file=table.sst", "--command=verify"];
    let report = must_run(Command::new("sst_dump").current_dir(temp.path()).args(args));
    assert!(report.contains("The file is ok"), "{report}");

    // The older pair forces RocksDB to assign a sequence number to the table.
    let key = |n: usize| format!("0x{}", hex::encode_upper(&expected[n].0));
    must_run(ldb(temp.path()).args(["--hex", "--create_if_missing", "put", &key(1), "0x00"]));
    must_run(ldb(temp.path()).args(["ingest_extern_sst", "table.sst"]));
    assert!(must_run(ldb(temp.path()).args(["--hex", "dump"])).starts_with(&as_text(&expected)));
    for n in [1, 350, 499, 501, 1199] {
        let value = must_run(ldb(temp.path()).args(["--hex", "get", &key(n)]));
        assert_eq!(value.trim(), format!("0x{}", hex::encode_upper(&expected[n].1)));
    }
}
