//! TiKV's commit records: a kind, `start_ts` as a varint, and tagged fields.

use base::Ts;
use rocksdb_table::varint;

const PUT: u8 = b'P';
const DELETE: u8 = b'D';
const LOCK: u8 = b'L';
const ROLLBACK: u8 = b'R';
/// If present, this is the first field. The others describe older versions, which a backup does not contain.
const SHORT_VALUE: u8 = b'v';

/// What a committed transaction did to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    Put(&'a [u8]),
    /// The value is in the `default` table, at the transaction's `start_ts`.
    PutLong,
    Delete,
}

/// Appends the record of a put, or with `None` that of a delete. Returns false if the value is too long to be in the record.
pub fn encode(value: Option<&[u8]>, start_ts: Ts, out: &mut Vec<u8>) -> bool {
    out.push(if value.is_some() { PUT } else { DELETE });
    varint::put(out, start_ts.0);
    let Some(value) = value else { return true };
    let Ok(len) = u8::try_from(value.len()) else { return false };
    out.extend_from_slice(&[SHORT_VALUE, len]);
    out.extend_from_slice(value);
    true
}

/// Returns the `start_ts` and the change, which locks and rollbacks lack. Returns `None` for an invalid record.
pub fn decode(record: &[u8]) -> Option<(Ts, Option<Change<'_>>)> {
    let (kind, mut fields) = record.split_first()?;
    let start_ts = Ts(varint::take(&mut fields)?);
    let change = match (*kind, fields) {
        (PUT, [SHORT_VALUE, field @ ..]) => {
            let (len, rest) = field.split_first()?;
            Some(Change::Put(rest.get(..usize::from(*len))?))
        }
        (PUT, _) => Some(Change::PutLong),
        (DELETE, _) => Some(Change::Delete),
        (LOCK | ROLLBACK, _) => None,
        _ => return None,
    };
    Some((start_ts, change))
}
