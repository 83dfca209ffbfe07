//! Writes tables, and reads intact and corrupt ones.

mod external;

use std::fs;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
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

#[test]
fn a_newer_format_version_is_named() {
    let mut newer = write(&sample(3));
    let version_at = newer.len() - 12;
    newer[version_at] = 6;
    assert!(matches!(pairs(&newer), Err(Error::Unsupported(what)) if what.contains("format version")));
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
