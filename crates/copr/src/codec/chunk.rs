//! The chunk encoding of responses, which is TiDB's in-memory layout of a column on a little-endian machine.
//!
//! A column consists of its length, its number of NULLs, a bitmap of the non-NULL rows if there are NULLs, the offsets of the
//! values if their size varies, and the values.

use copr_expr::{Column, Data, FieldType, SqlType};

/// Appends the given rows of a column.
pub fn encode(column: &Column, rows: &[u32], field: &FieldType, out: &mut Vec<u8>) {
    let null_count = rows.iter().filter(|&&row| column.is_null(row as usize)).count();
    out.extend_from_slice(&(rows.len() as u32).to_le_bytes());
    out.extend_from_slice(&(null_count as u32).to_le_bytes());
    if null_count > 0 {
        let bit = |byte: u8, &row: &u32| byte << 1 | u8::from(!column.is_null(row as usize));
        out.extend(rows.chunks(8).map(|rows| rows.iter().rev().fold(0, bit)));
    }
    match column.data() {
        Data::Int(values) if matches!(field.tp, SqlType::Enum | SqlType::Set) => variable(column, rows, out, |row, out| {
            let start = out.len();
            out.extend_from_slice(&values[row].to_le_bytes());
            // TiDB reads a number without a member as the empty value.
            if field.write_member_names(values[row] as u64, out).is_err() {
                out.truncate(start);
            }
        }),
        Data::Int(values) if field.tp == SqlType::Bit => {
            let bytes = if field.flen > 0 {
                (field.flen as usize).div_ceil(8).min(8)
            } else {
                8
            };
            variable(column, rows, out, |row, out| {
                out.extend_from_slice(&values[row].to_be_bytes()[8 - bytes..])
            });
        }
        Data::Int(values) => fixed(rows, out, |row| values[row].to_le_bytes()),
        Data::Real(values) if field.tp == SqlType::Float => fixed(rows, out, |row| (values[row] as f32).to_le_bytes()),
        Data::Real(values) => fixed(rows, out, |row| values[row].to_le_bytes()),
        Data::Decimal(values) => fixed(rows, out, |row| values[row].to_chunk()),
        Data::Time(values) => fixed(rows, out, |row| values[row].to_chunk().to_le_bytes()),
        Data::Duration(values) => fixed(rows, out, |row| values[row].nanos().to_le_bytes()),
        Data::Bytes(values) | Data::Json(values) | Data::Vector(values) => {
            variable(column, rows, out, |row, out| out.extend_from_slice(values.get(row)))
        }
    }
}

fn fixed<const N: usize>(rows: &[u32], out: &mut Vec<u8>, bytes: impl Fn(usize) -> [u8; N]) {
    out.reserve(N * rows.len());
    rows.iter().for_each(|&row| out.extend_from_slice(&bytes(row as usize)));
}

fn variable(column: &Column, rows: &[u32], out: &mut Vec<u8>, write: impl Fn(usize, &mut Vec<u8>)) {
    let offsets = out.len();
    let data = offsets + 8 * (rows.len() + 1);
    out.resize(data, 0);
    for (position, &row) in rows.iter().enumerate() {
        if !column.is_null(row as usize) {
            write(row as usize, out);
        }
        let end = (out.len() - data) as u64;
        out[offsets + 8 * (position + 1)..][..8].copy_from_slice(&end.to_le_bytes());
    }
}
