//! Finds the columns of a table's row: in its value, in its key, or in the column's default.

use super::datum::{self, Datum};
use super::row::{self, Row};
use super::{COMMIT_TS_ID, HANDLE_ID, PHYSICAL_TABLE_ID, TableKey, Target};
use crate::scan::Pair;
use crate::{Error, Result, tipb};

enum Origin {
    IntHandle,
    TableId,
    CommitTs,
    Value { id: i64, fallback: Fallback },
}

/// Where a column is found if the row's value does not mention it.
enum Fallback {
    /// The position in a clustered primary key.
    Handle(usize),
    /// An encoded datum.
    Default(Vec<u8>),
    None,
}

pub struct Table {
    origins: Vec<Origin>,
}

impl Table {
    pub fn new(columns: &[tipb::ColumnInfo], primary_ids: &[i64]) -> Result<Table> {
        if primary_ids.len() > super::COLUMNS_MAX {
            return Err(Error::limit("a primary key", super::COLUMNS_MAX, "columns"));
        }
        let origin = |info: &tipb::ColumnInfo| match info.column_id {
            PHYSICAL_TABLE_ID => Origin::TableId,
            COMMIT_TS_ID => Origin::CommitTs,
            id if id == HANDLE_ID || info.pk_handle => Origin::IntHandle,
            id => {
                let fallback = match primary_ids.iter().position(|&primary| primary == id) {
                    Some(position) => Fallback::Handle(position),
                    None if info.default_val.is_empty() => Fallback::None,
                    None => Fallback::Default(info.default_val.clone()),
                };
                Origin::Value { id, fallback }
            }
        };
        Ok(Table {
            origins: columns.iter().map(origin).collect(),
        })
    }

    pub fn reads_value(&self, column: usize) -> bool {
        matches!(self.origins[column], Origin::Value { .. })
    }

    pub fn reads_commit_ts(&self, column: usize) -> bool {
        matches!(self.origins[column], Origin::CommitTs)
    }

    pub(super) fn decode<'a>(
        &self,
        pairs: impl Iterator<Item = Pair<'a>>,
        selected: &[usize],
        target: &mut Target,
    ) -> Result<()> {
        let mut format_1 = Vec::new();
        // Each column with its ID if it is stored in the value, and its index in the previous row.
        let id_of = |column: usize| match self.origins[column] {
            Origin::Value { id, .. } => Some(id),
            _ => None,
        };
        let mut wanted: Vec<_> = selected.iter().map(|&column| (column, id_of(column), 0)).collect();
        for pair in pairs {
            if pair.value.first() != Some(&row::FORMAT_2) {
                row::parse_format_1(pair.value, &mut format_1)?;
                for &(column, id, _) in &wanted {
                    let stored = format_1.iter().find(|(stored, _)| Some(*stored) == id);
                    self.push(column, stored.map(|(_, datum)| *datum), pair, target)?;
                }
                continue;
            }
            let row = Row::parse(pair.value)?;
            for (column, id, hint) in &mut wanted {
                let field = &target.schema[*column];
                if let Some(index) = id.and_then(|id| row.index_of(id, *hint)) {
                    *hint = index;
                    target.push(*column, row.datum(index, field)?)?;
                } else {
                    let null = id.filter(|id| row.is_null(*id)).map(|_| Datum::Null);
                    self.push(*column, null, pair, target)?;
                }
            }
        }
        Ok(())
    }

    /// Appends the `stored` value of a column, or else finds it outside the row's value.
    #[inline(never)]
    fn push(&self, column: usize, stored: Option<Datum>, pair: Pair, target: &mut Target) -> Result<()> {
        let datum = match &self.origins[column] {
            Origin::IntHandle => {
                let handle = TableKey::of_row(pair.key)?.rest.try_into();
                Datum::Int(datum::ordered_int(handle.map_err(|_| Error::malformed("integer handle"))?))
            }
            Origin::TableId => Datum::Int(TableKey::of_row(pair.key)?.table_id),
            Origin::CommitTs => Datum::Int(pair.commit_ts as i64),
            Origin::Value { id, fallback } => match (stored, fallback) {
                (Some(datum), _) => datum,
                (None, Fallback::Handle(position)) => handle_column(pair.key, *position)?,
                (None, Fallback::Default(bytes)) => datum::split(&mut bytes.as_slice())?,
                (None, Fallback::None) if target.schema[column].is_not_null() && *id >= 0 => {
                    return Err(Error::malformed(format_args!("row: NOT NULL column {id} is missing")));
                }
                (None, Fallback::None) => Datum::Null,
            },
        };
        target.push(column, datum)
    }
}

fn handle_column(key: &[u8], position: usize) -> Result<Datum<'_>> {
    let mut handle = TableKey::of_row(key)?.rest;
    for _ in 0..position {
        datum::split(&mut handle)?;
    }
    datum::split(&mut handle)
}
