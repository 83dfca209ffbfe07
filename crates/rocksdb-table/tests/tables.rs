//! Exchanges tables with RocksDB's own tools, and reads corrupt ones.

use std::fs;
use std::path::Path;
use std::process::Command;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use rocksdb_table::fuzz::{self, pairs};
use rocksdb_table::{Error, Writer, varint};

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// Values are empty, compressible, random, or larger than a block.
fn sample(count: usize) -> Pairs {
    let mut rng = SmallRng::seed_from_u64(1);
    let pair = |n: usize| {
        let value = match n % 500 {
            499 => vec![7; 70_000],
            0 => Vec::new(),
            300..400 => (0..400).map(|_| rng.random::<u8>()).collect(),
            _ => format!("value {n} ").repeat(n % 9).into_bytes(),
        };
        (format!("z\0key{:06}", 3 * n).into_bytes(), value)
    };
    (0..count).map(pair).collect()
}

fn write(pairs: &Pairs) -> Vec<u8> {
    let mut writer = Writer::default();
    for (key, value) in pairs {
        writer.push(key, value);
    }
    writer.finish(&[("test.property", b"\x01\x02")]).unwrap()
}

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
fn unsupported_features_are_named() {
    let mut newer = write(&sample(3));
    let version_at = newer.len() - 12;
    newer[version_at] = 6;
    assert!(matches!(pairs(&newer), Err(Error::Unsupported(what)) if what.contains("format version")));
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

#[test]
fn corruption_never_changes_the_pairs() {
    let expected = sample(40);
    let table = write(&expected);
    assert_eq!(pairs(&table).as_ref(), Ok(&expected));
    for at in 0..table.len() {
        let mut flipped = table.clone();
        flipped[at] ^= 1 << (at % 8);
        // The footer's padding is never read.
        assert!(pairs(&flipped).ok().is_none_or(|read| read == expected), "byte {at}");
        assert!(pairs(&table[..at]).is_err(), "{at} bytes");
    }
}

#[test]
fn a_block_cannot_claim_a_huge_size() {
    let mut table = write(&sample(40));
    let footer_at = table.len() - 53;
    table[footer_at] = 0;
    table[..5].copy_from_slice(&[0xff, 0xff, 0xff, 0xff, 0x0f]);
    assert_eq!(pairs(&table), Err(Error::Corrupt("a block is too large")));
}

#[test]
fn varints_use_at_most_64_bits() {
    for number in [0, 127, 128, u64::MAX] {
        let mut encoded = Vec::new();
        varint::put(&mut encoded, number);
        assert_eq!(varint::take(&mut encoded.as_slice()), Some(number));
        assert_eq!(varint::take(&mut &encoded[..encoded.len() - 1]), None);
    }
    assert_eq!(varint::take(&mut &b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02"[..]), None);
}

/// The seeds are tables that `ldb write_extern_sst` made, with each compression and both kinds of index values.
#[test]
fn mutated_tables_cause_no_panic() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/seeds/rocksdb_table");
    let mut seeds = Vec::from_iter(
        fs::read_dir(directory)
            .unwrap()
            .map(|entry| fs::read(entry.unwrap().path()).unwrap()),
    );
    seeds.sort();
    seeds.push(write(&sample(40)));
    let mut rng = SmallRng::seed_from_u64(2);
    for seed in seeds {
        assert_eq!(pairs(&seed).map(|read| read.len()), Ok(40));
        for _ in 0..2000 {
            let mut input = seed.clone();
            for _ in 0..rng.random_range(1..4) {
                let at = rng.random_range(0..input.len() - 12);
                match rng.random_range(0..8) {
                    0 => _ = input.remove(at),
                    1 => input[at..at + 9].fill(0xff),
                    2 => input[at] = 0,
                    3 => input[at] ^= 1,
                    _ => input[at] = rng.random(),
                }
            }
            fuzz::table(&input);
        }
    }
}
