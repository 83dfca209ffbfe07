//! Fuzz targets for the parsers of untrusted bytes. `fuzz/` runs them for hours, and the unit tests for a second.
//!
//! Each target panics if it finds a bug. [`run`] feeds a target with inputs derived from a corpus and a seed, so that a plain
//! `cargo test` exercises the same targets.

use crate::frames::{Table, frame_len, frames_of};
use crate::index::{Entry, Place};
use crate::journal::{HEADER, Record, replay};
use crate::key::Key;
use crate::{Form, store};

/// Boundary values for lengths and counts.
const EDGES: [u64; 10] = [
    0,
    1,
    0x7F,
    0x80,
    0xFF,
    0xFFFF,
    1 << 16,
    u32::MAX as u64,
    i64::MAX as u64,
    u64::MAX,
];
/// Tokens to insert into text.
const WORDS: [&[u8]; 14] = [
    b"/", b"..", b"%2f", b"%", b"//", b"blobs", b"uploads", b"-", b"=", b"bytes=", b"zstd", b",", b";q=0", b"cas/",
];

/// Fuzzes the seek table. The input is the content length and the file length (8 bytes each, little-endian), then the table. A
/// table that parses must match the blob and encode to the same bytes.
pub fn chunk_table(data: &[u8]) {
    let Some((head, table)) = data.split_at_checked(16) else {
        return;
    };
    let number = |at: usize| u64::from_le_bytes(head[at..at + 8].try_into().expect("eight bytes"));
    // Limit the length to a realistic blob size.
    let (len, stored) = (number(0) % (1 << 32), number(8));
    let Ok(read) = Table::decode(table, len, stored) else { return };
    assert_eq!(read.encode(len), table, "the table does not round-trip");
    assert_eq!(read.end() + table.len() as u64, stored);
    let mut at = 0;
    for frame in 0..frames_of(len) {
        let (start, end) = read.frame(frame);
        assert!(start == at && end >= start && frame_len(len, frame) > 0, "frame {frame}");
        at = end;
    }
    assert_eq!(at, read.end());
}

/// Fuzzes journal replay. The first byte selects whether the record checksums are repaired first. Without that, almost no record
/// would parse.
pub fn journal_replay(data: &[u8]) {
    let Some((mode, rest)) = data.split_first() else { return };
    let mut bytes = rest.to_vec();
    if mode % 2 == 0 {
        repair_checksums(&mut bytes);
    }
    let mut records = Vec::new();
    let read = replay(&bytes, |record| records.push(record));
    assert!(read <= bytes.len());
    // The parsed records survive a round trip.
    let mut written = Vec::new();
    records.iter().for_each(|record| record.encode(&mut written));
    let mut again = Vec::new();
    assert_eq!(replay(&written, |record| again.push(record)), written.len());
    assert_eq!(again, records);
    // A torn last record does not affect earlier ones.
    let mut torn = 0;
    replay(&bytes[..read.saturating_sub(1)], |_| torn += 1);
    assert_eq!(torn, records.len().saturating_sub(1));
    // The index reflects the last record for each key.
    let index = store::index_of(&bytes);
    let mut expected = std::collections::BTreeMap::new();
    for record in records {
        match record {
            Record::Put(entry) => drop(expected.insert(entry.key, entry.place())),
            Record::Remove(key, place) if expected.get(&key) == Some(&place) => drop(expected.remove(&key)),
            _ => {}
        }
    }
    assert_eq!(index.len(), expected.len());
    for (key, place) in expected {
        assert_eq!(index.get(&key).map(Entry::place), Some(place));
    }
}

fn repair_checksums(bytes: &mut [u8]) {
    let mut at = 0;
    while let Some(header) = bytes.get(at..at + HEADER) {
        let end = at + HEADER + usize::from(u16::from_le_bytes([header[5], header[6]]));
        let Some(body) = bytes.get(at + 4..end) else { return };
        let crc = crc32fast::hash(body);
        bytes[at..at + 4].copy_from_slice(&crc.to_le_bytes());
        at = end;
    }
}

/// Returns valid inputs for [`chunk_table`].
pub fn chunk_tables() -> Vec<Vec<u8>> {
    let of = |sizes: &[u32], len: u64| {
        let table = Table::from_sizes(sizes);
        let bytes = table.encode(len);
        let stored = table.end() + bytes.len() as u64;
        [&len.to_le_bytes()[..], &stored.to_le_bytes(), &bytes].concat()
    };
    vec![
        of(&[900], 70_000),
        of(&[70_000, 131_072, 5], 300_000),
        of(&[1; 9], 9 * 131_072),
    ]
}

/// Returns valid inputs for [`journal_replay`].
pub fn journals() -> Vec<Vec<u8>> {
    let key = |n: u8| Key([n; 32]);
    let entry = |n: u8, place| {
        let mut entry = Entry::new(key(n), place, Form::Zstd);
        (entry.len, entry.stored, entry.space) = (100, 60, 1);
        entry
    };
    let records = [
        Record::Space(1, "ci/main".into()),
        Record::Put(entry(1, Place::Segment(3, 4096))),
        Record::Put(entry(2, Place::File(77))),
        Record::Remove(key(1), Place::Segment(3, 4096)),
        Record::Put(entry(1, Place::File(78))),
        Record::Remove(key(2), Place::File(1)),
        Record::Used(key(1), 77),
        Record::End(7),
    ];
    let of = |mode, records: &[Record]| {
        let mut bytes = vec![mode];
        records.iter().for_each(|record| record.encode(&mut bytes));
        bytes
    };
    vec![of(0, &records), of(1, &records), of(0, &records[1..3])]
}

/// Runs `target` on the corpus and on `count` mutations of it, chosen by `seed`. Prints an input that causes a panic in
/// hexadecimal. `FERRITE_FUZZ` multiplies the count and changes the seed.
pub fn run(seed: u64, count: usize, corpus: &[Vec<u8>], target: fn(&[u8])) {
    let times = std::env::var("FERRITE_FUZZ").map_or(1, |text| text.parse().expect("FERRITE_FUZZ is a number"));
    let (seed, count) = (seed + 1_000 * (times as u64 - 1), count * times);
    let mut random = Random(seed);
    corpus.iter().for_each(|input| run_input(input, target));
    for _ in 0..count {
        let mut input = corpus[random.below(corpus.len())].clone();
        for _ in 0..=random.below(4) {
            mutate(&mut input, corpus, &mut random);
        }
        input.truncate(4096);
        run_input(&input, target);
    }
}

fn run_input(input: &[u8], target: fn(&[u8])) {
    struct PrintOnPanic<'a>(&'a [u8]);
    impl Drop for PrintOnPanic<'_> {
        fn drop(&mut self) {
            if std::thread::panicking() {
                let hex = hex::encode(self.0);
                eprintln!("input: {hex}\nas text: {:?}", String::from_utf8_lossy(self.0));
            }
        }
    }
    let _guard = PrintOnPanic(input);
    target(input);
}

fn mutate(input: &mut Vec<u8>, corpus: &[Vec<u8>], random: &mut Random) {
    let at = random.below(input.len() + 1);
    let end = (at + random.below(9)).min(input.len());
    match random.below(9) {
        0 if at < input.len() => input[at] ^= 1 << random.below(8),
        1 if at < input.len() => input[at] = random.next() as u8,
        2 => input.truncate(at),
        3 => drop(input.drain(at..end)),
        4 => drop(input.splice(at..at, [random.next() as u8])),
        5 => drop(input.splice(at..end, WORDS[random.below(WORDS.len())].iter().copied())),
        // Overwrite with a boundary value of 1, 2, 4 or 8 bytes.
        6 => {
            let number = EDGES[random.below(EDGES.len())].to_le_bytes();
            let width = (1 << random.below(4)).min(input.len() - at);
            input[at..at + width].copy_from_slice(&number[..width]);
        }
        // Append a part of the same input, or of another one.
        7 => {
            let piece = input[at..].to_vec();
            input.extend(piece);
        }
        _ => {
            let other = &corpus[random.below(corpus.len())];
            let from = random.below(other.len() + 1);
            input.truncate(at);
            input.extend(&other[from..]);
        }
    }
}

/// SplitMix64 (Steele, Lea, Flood: Fast Splittable Pseudorandom Number Generators, 2014).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzzed_tables_are_rejected_or_valid() {
        for input in chunk_tables() {
            let len = u64::from_le_bytes(input[..8].try_into().expect("eight bytes"));
            let stored = u64::from_le_bytes(input[8..16].try_into().expect("eight bytes"));
            assert!(Table::decode(&input[16..], len, stored).is_ok(), "the corpus is valid");
        }
        run(1, 40_000, &chunk_tables(), chunk_table);
    }

    #[test]
    fn fuzzed_journals_round_trip() {
        for input in journals() {
            assert_eq!(replay(&input[1..], drop), input.len() - 1, "the corpus is valid");
        }
        run(2, 40_000, &journals(), journal_replay);
    }
}
