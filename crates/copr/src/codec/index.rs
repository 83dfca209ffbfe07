//! Finds the columns of an index entry.
//!
//! A scan lists the indexed columns, then those of the handle, then metadata. The key holds the indexed columns. The handle
//! follows them, unless the entry is unique and has it in the value. Keys hold the sort keys of strings, so the value also
//! carries *restored data*: a row of format 2 from which the original strings are recovered.

use copr_expr::{EvalType, FieldType, SqlType};

use super::datum::{self, Datum};
use super::row::{self, Row};
use super::{COMMIT_TS_ID, PHYSICAL_TABLE_ID, TableKey, Target};
use crate::scan::Pair;
use crate::{Error, Result, tipb};

/// Flags of the optional parts of a value. The partition can also precede the handle in a key.
const VERSION: u8 = 125;
const PARTITION: u8 = 126;
const COMMON_HANDLE: u8 = 127;
/// Values up to this size have no optional parts.
const PLAIN_BYTES_MAX: usize = 9;

pub struct Index {
    ids: Vec<i64>,
}

/// The parts of an entry's value.
#[derive(Default)]
struct Parts<'a> {
    int_handle: Option<i64>,
    common_handle: &'a [u8],
    partition: Option<i64>,
    restored: Option<Row<'a>>,
    /// In version 1, restored data holds only the number of trailing spaces for a `_bin` collation.
    is_version_1: bool,
}

impl Index {
    pub fn new(columns: &[tipb::ColumnInfo]) -> Index {
        Index {
            ids: columns.iter().map(|info| info.column_id).collect(),
        }
    }

    pub fn reads_commit_ts(&self, column: usize) -> bool {
        self.ids[column] == COMMIT_TS_ID
    }

    pub(super) fn decode<'a>(
        &self,
        pairs: impl Iterator<Item = Pair<'a>>,
        selected: &[usize],
        target: &mut Target,
    ) -> Result<()> {
        let count_type = FieldType {
            flag: FieldType::UNSIGNED,
            ..FieldType::new(SqlType::LongLong)
        };
        for pair in pairs {
            let mut key = TableKey::of_index(pair.key)?;
            let mut parts = Parts::parse(pair.value).ok_or_else(|| Error::malformed("index value"))?;
            let mut position = 0;
            for &column in selected {
                let mut datum = Datum::Null;
                for &id in &self.ids[position..=column] {
                    datum = match id {
                        PHYSICAL_TABLE_ID => Datum::Int(parts.partition.unwrap_or(key.table_id)),
                        COMMIT_TS_ID => Datum::Int(pair.commit_ts as i64),
                        _ => parts.next_datum(&mut key.rest)?,
                    };
                }
                position = column + 1;
                let (id, field) = (self.ids[column], &target.schema[column]);
                match parts.restored.as_ref().filter(|_| field.eval_type() == EvalType::Bytes) {
                    Some(restored) if parts.is_version_1 && field.collation.is_padded_binary() => {
                        match (restored.get(id, &count_type)?, datum) {
                            (Some(Datum::Int(spaces)), Datum::OrderedBytes(_)) => {
                                target.push_padded(column, datum, spaces as usize)?
                            }
                            _ => target.push(column, datum)?,
                        }
                    }
                    Some(restored) => target.push(column, restored.get(id, field)?.unwrap_or(datum))?,
                    None => target.push(column, datum)?,
                }
            }
        }
        Ok(())
    }
}

impl<'a> Parts<'a> {
    fn parse(value: &'a [u8]) -> Option<Parts<'a>> {
        let int_handle = |bytes: &[u8]| bytes.first_chunk().map(|word| i64::from_be_bytes(*word));
        let mut parts = Parts::default();
        if value.len() <= PLAIN_BYTES_MAX {
            parts.int_handle = int_handle(value);
            return Some(parts);
        }
        let (&tail_len, rest) = value.split_first()?;
        let (mut options, tail) = rest.split_at(rest.len().checked_sub(tail_len.into())?);
        parts.int_handle = int_handle(tail);
        if let [VERSION, version, rest @ ..] = options {
            if *version != 1 {
                return None;
            }
            (parts.is_version_1, options) = (true, rest);
        }
        if let [COMMON_HANDLE, high, low, rest @ ..] = options {
            (parts.common_handle, options) = rest.split_at_checked(u16::from_be_bytes([*high, *low]).into())?;
        }
        if let [PARTITION, rest @ ..] = options {
            let (id, rest) = rest.split_first_chunk()?;
            (parts.partition, options) = (Some(datum::ordered_int(*id)), rest);
        }
        match options.first() {
            Some(&row::FORMAT_2) => parts.restored = Some(Row::parse(options).ok()?),
            Some(_) => return None,
            None => {}
        }
        Some(parts)
    }

    /// Takes the next column off `key`, or from the handle in the value once the key has ended.
    #[inline]
    fn next_datum(&mut self, key: &mut &'a [u8]) -> Result<Datum<'a>> {
        if let [PARTITION, rest @ ..] = *key {
            *key = rest;
            self.partition.get_or_insert(datum::ordered_int(datum::split_word(key)?));
        }
        if !key.is_empty() {
            datum::split(key)
        } else if !self.common_handle.is_empty() {
            datum::split(&mut self.common_handle)
        } else {
            let handle = self.int_handle.take().map(Datum::Int);
            handle.ok_or_else(|| Error::malformed("index entry: it has fewer columns than the scan"))
        }
    }
}
