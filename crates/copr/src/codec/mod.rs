//! TiDB's storage and response formats, and the decoding of pairs into columns.

pub mod chunk;
pub mod datum;
mod index;
mod row;
mod table;

use copr_expr::{Column, Decimal, Duration, EvalType, FieldType, SqlType, Time, TimeKind, TimeZone};

use crate::job::check_memory;
use crate::scan::Pairs;
use crate::{Error, Result, tipb};
use datum::Datum;

/// Columns of one scan. TiDB allows 4,096 in a table.
const COLUMNS_MAX: usize = 8192;

/// Column IDs that stand for metadata of the row.
const HANDLE_ID: i64 = -1;
const PHYSICAL_TABLE_ID: i64 = -3;
const COMMIT_TS_ID: i64 = -5;

/// The key of a row or an index entry: `t`, the table ID, `_r` or `_i`, and the rest.
pub struct TableKey<'a> {
    table_id: i64,
    /// The handle of a row, or the datums of an index entry.
    pub rest: &'a [u8],
}

impl<'a> TableKey<'a> {
    #[inline]
    pub fn of_row(key: &'a [u8]) -> Result<TableKey<'a>> {
        TableKey::parse(key, b'r', 0).ok_or_else(|| Error::malformed("row key"))
    }

    #[inline]
    pub fn of_index(key: &'a [u8]) -> Result<TableKey<'a>> {
        TableKey::parse(key, b'i', size_of::<i64>()).ok_or_else(|| Error::malformed("index key"))
    }

    #[inline]
    fn parse(key: &'a [u8], tag: u8, skipped: usize) -> Option<TableKey<'a>> {
        // API V2 puts a mode byte and a keyspace ID first.
        let ([b'x', _, _, _, b't', rest @ ..] | [b't', rest @ ..]) = key else {
            return None;
        };
        let (table_id, rest) = rest.split_first_chunk()?;
        Some(TableKey {
            table_id: datum::ordered_int(*table_id),
            rest: rest.strip_prefix(&[b'_', tag])?.get(skipped..)?,
        })
    }
}

enum Layout {
    Table(table::Table),
    Index(index::Index),
}

/// Decodes selected columns of rows or index entries.
pub struct Decoder {
    schema: Vec<FieldType>,
    layout: Layout,
    converter: Converter,
}

impl Decoder {
    pub fn table(columns: &[tipb::ColumnInfo], primary_ids: &[i64], zone: TimeZone, memory_max: usize) -> Result<Decoder> {
        let schema = schema_of(columns)?;
        let layout = Layout::Table(table::Table::new(columns, primary_ids)?);
        Ok(Decoder::new(schema, layout, zone, memory_max))
    }

    pub fn index(columns: &[tipb::ColumnInfo], zone: TimeZone, memory_max: usize) -> Result<Decoder> {
        let schema = schema_of(columns)?;
        Ok(Decoder::new(
            schema,
            Layout::Index(index::Index::new(columns)),
            zone,
            memory_max,
        ))
    }

    fn new(schema: Vec<FieldType>, layout: Layout, zone: TimeZone, memory_max: usize) -> Decoder {
        let converter = Converter {
            zone,
            scratch: Vec::new(),
            bytes: 0,
            memory_max,
        };
        Decoder {
            schema,
            layout,
            converter,
        }
    }

    pub fn schema(&self) -> &[FieldType] {
        &self.schema
    }

    /// Returns true if decoding `column` reads the value of a pair.
    pub fn reads_value(&self, column: usize) -> bool {
        match &self.layout {
            Layout::Table(table) => table.reads_value(column),
            Layout::Index(_) => true,
        }
    }

    pub fn reads_commit_ts(&self, column: usize) -> bool {
        match &self.layout {
            Layout::Table(table) => table.reads_commit_ts(column),
            Layout::Index(index) => index.reads_commit_ts(column),
        }
    }

    /// Returns one empty column for each column of the schema.
    pub fn empty_columns(&self) -> Vec<Column> {
        self.schema.iter().map(|field| Column::new(field.eval_type())).collect()
    }

    /// Replaces the `selected` columns with the values of the given `rows` of `pairs`. `selected` is ascending.
    pub fn decode(&mut self, pairs: &Pairs, rows: &[u32], selected: &[usize], columns: &mut [Column]) -> Result<()> {
        if selected.is_empty() {
            return Ok(());
        }
        for &column in selected {
            columns[column] = Column::with_capacity(self.schema[column].eval_type(), rows.len());
        }
        self.converter.bytes = 0;
        let mut target = Target {
            schema: &self.schema,
            converter: &mut self.converter,
            columns,
        };
        let pairs = rows.iter().map(|&row| pairs.get(row as usize));
        match &self.layout {
            Layout::Table(table) => table.decode(pairs, selected, &mut target),
            Layout::Index(index) => index.decode(pairs, selected, &mut target),
        }
    }
}

fn schema_of(columns: &[tipb::ColumnInfo]) -> Result<Vec<FieldType>> {
    if columns.len() > COLUMNS_MAX {
        return Err(Error::limit("a scan", COLUMNS_MAX, "columns"));
    }
    let field_type = |info: &tipb::ColumnInfo| {
        FieldType::from_pb(&copr_expr::tipb::FieldType {
            tp: info.tp,
            flag: info.flag as u32,
            flen: info.column_len,
            decimal: info.decimal,
            collate: info.collation,
            elems: info.elems.clone(),
            ..Default::default()
        })
    };
    columns.iter().map(field_type).collect()
}

/// The state that converting datums to values requires.
struct Converter {
    zone: TimeZone,
    scratch: Vec<u8>,
    /// Size of the strings of the current batch. Defaults and padding make it larger than the pairs.
    bytes: usize,
    memory_max: usize,
}

/// The columns that a batch is decoded into.
struct Target<'a> {
    schema: &'a [FieldType],
    converter: &'a mut Converter,
    columns: &'a mut [Column],
}

impl Target<'_> {
    // Inlined together with `Row::datum`, the datum stays in registers and its type is matched only once.
    #[inline(always)]
    fn push(&mut self, index: usize, datum: Datum) -> Result<()> {
        let (field, column) = (&self.schema[index], &mut self.columns[index]);
        match (datum, field.eval_type()) {
            (Datum::Null, _) => column.push_null(),
            (Datum::Int(value), EvalType::Int) => column.push_int(value),
            (Datum::Int(value), EvalType::Duration) => column.push_duration(Duration::from_nanos(value)),
            (Datum::Int(packed), EvalType::Time) => {
                let time = Time::from_packed(packed as u64, field.time_kind(), field.fsp())?;
                column.push_time(match time.kind() {
                    TimeKind::Timestamp => time.utc_to_local(&self.converter.zone)?,
                    _ => time,
                });
            }
            (Datum::Real(value), EvalType::Real) if field.tp == SqlType::Float => column.push_real((value as f32).into()),
            (Datum::Real(value), EvalType::Real) => column.push_real(value),
            (Datum::Decimal(bytes), EvalType::Decimal) => match Decimal::decode_short(bytes) {
                Some(value) if !has_excess_digits(&value, field) => column.push_decimal(value),
                _ => push_long_decimal(bytes, field, column)?,
            },
            (Datum::Bytes(bytes), EvalType::Bytes)
            | (Datum::Json(bytes), EvalType::Json)
            | (Datum::Vector(bytes), EvalType::Vector) => {
                self.converter.count(bytes.len())?;
                column.push_bytes(bytes);
            }
            (Datum::OrderedBytes(_), _) => return self.push_padded(index, datum, 0),
            _ => return Err(mismatch(index, field)),
        }
        Ok(())
    }

    /// Appends a string from a key, followed by the trailing spaces that its sort key omits.
    fn push_padded(&mut self, index: usize, datum: Datum, spaces: usize) -> Result<()> {
        let (Datum::OrderedBytes(groups), EvalType::Bytes) = (datum, self.schema[index].eval_type()) else {
            return Err(mismatch(index, &self.schema[index]));
        };
        self.converter.count(groups.len().saturating_add(spaces))?;
        let text = &mut self.converter.scratch;
        text.clear();
        datum::ungroup(groups, text);
        text.resize(text.len() + spaces, b' ');
        self.columns[index].push_bytes(text);
        Ok(())
    }
}

impl Converter {
    #[inline]
    fn count(&mut self, bytes: usize) -> Result<()> {
        self.bytes = self.bytes.saturating_add(bytes);
        check_memory(self.bytes, self.memory_max)
    }
}

#[inline(always)]
fn has_excess_digits(value: &Decimal, field: &FieldType) -> bool {
    (0..i32::from(value.scale())).contains(&field.decimal)
}

#[inline(never)]
fn push_long_decimal(mut bytes: &[u8], field: &FieldType, column: &mut Column) -> Result<()> {
    let value = Decimal::decode(&mut bytes)?;
    column.push_decimal(if has_excess_digits(&value, field) {
        value.round(field.decimal)
    } else {
        value
    });
    Ok(())
}

#[cold]
fn mismatch(index: usize, field: &FieldType) -> Error {
    Error::malformed(format_args!("row: the value of column {index} is not of type {:?}", field.tp))
}
