//! The weight of every character in the case-insensitive collations.
//!
//! These collations are frozen at old Unicode versions or defined only by MySQL, so current collation libraries give other keys.
//! `tests/tidb/differential_weights.py` records the tables from `WEIGHT_STRING()`.
//!
//! A table is a sequence of runs that cover all code points in order. A run is a varint `2 * count + step`, the length of its
//! first weight in one byte, and that weight. Each further code point adds `step` to the weight, read as a big-endian number.

use std::sync::LazyLock;

macro_rules! table {
    ($name:literal) => {
        LazyLock::new(|| Table::load(include_bytes!(concat!("../../weights/", $name, ".bin"))))
    };
}

pub static GENERAL_CI: LazyLock<Table> = table!("utf8mb4_general_ci");
pub static UNICODE_CI: LazyLock<Table> = table!("utf8mb4_unicode_ci");
pub static UNICODE_0900_AI_CI: LazyLock<Table> = table!("utf8mb4_0900_ai_ci");
pub static GBK_CHINESE_CI: LazyLock<Table> = table!("gbk_chinese_ci");
pub static GB18030_CHINESE_CI: LazyLock<Table> = table!("gb18030_chinese_ci");

/// The 0 to 16 bytes that one character adds to a sort key.
#[derive(Clone, Copy, PartialEq)]
pub struct Weight {
    number: u128,
    len: u8,
}

impl Weight {
    pub fn new(bytes: &[u8]) -> Weight {
        Weight {
            number: bytes.iter().fold(0, |number, &byte| number << 8 | u128::from(byte)),
            len: bytes.len() as u8,
        }
    }

    pub fn bytes(self) -> impl Iterator<Item = u8> {
        (0..self.len).rev().map(move |index| (self.number >> (8 * index)) as u8)
    }
}

struct Run {
    first: u32,
    step: u32,
    weight: &'static [u8],
}

pub struct Table {
    runs: Vec<Run>,
    /// The run of each code point in the Basic Multilingual Plane. The others are found by binary search.
    index: Vec<u16>,
}

impl Table {
    fn load(mut file: &'static [u8]) -> Table {
        let (mut runs, mut index, mut first) = (Vec::new(), Vec::new(), 0);
        while !file.is_empty() {
            let header = prost::decode_length_delimiter(&mut file).expect("the built-in table is well-formed") as u32;
            let (weight, rest) = file[1..].split_at(file[0].into());
            let end = first + header / 2;
            index.resize(end.min(0x10000) as usize, runs.len() as u16);
            runs.push(Run {
                first,
                step: header % 2,
                weight,
            });
            (file, first) = (rest, end);
        }
        assert_eq!(first, u32::from(char::MAX) + 1, "a weight table covers all code points");
        Table { runs, index }
    }

    pub fn get(&self, c: char) -> Weight {
        let search = || self.runs.partition_point(|run| run.first <= c.into()) - 1;
        let run = &self.runs[self.index.get(c as usize).map_or_else(search, |&run| run.into())];
        let mut weight = Weight::new(run.weight);
        weight.number += u128::from((u32::from(c) - run.first) * run.step);
        weight
    }
}
