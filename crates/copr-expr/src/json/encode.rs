//! Writes the binary form of JSON values.

use std::collections::BTreeMap;

use super::*;

impl Json<'_> {
    pub fn encode(self) -> Vec<u8> {
        let mut out = vec![0];
        out[0] = self.write_body(&mut out);
        out
    }

    /// Appends the body, and returns the type byte.
    pub(super) fn write_body(self, out: &mut Vec<u8>) -> u8 {
        if let Json::Opaque(sql_type, _) = self {
            out.push(sql_type);
        }
        if let Json::String(bytes) | Json::Opaque(_, bytes) = self {
            prost::encode_length_delimiter(bytes.len(), out).expect("a vector grows as required");
        }
        let mut write = |tag, bytes: &[u8]| {
            out.extend_from_slice(bytes);
            tag
        };
        match self {
            Json::Null => write(LITERAL, &[0]),
            Json::Bool(value) => write(LITERAL, &[if value { 1 } else { 2 }]),
            Json::Int(value) => write(INT, &value.to_le_bytes()),
            Json::Uint(value) => write(UINT, &value.to_le_bytes()),
            Json::Double(value) => write(DOUBLE, &value.to_le_bytes()),
            Json::String(bytes) => write(STRING, bytes),
            Json::Opaque(_, bytes) => write(OPAQUE, bytes),
            Json::Array(array) => write(ARRAY, array.body),
            Json::Object(object) => write(OBJECT, object.body),
            // The second field is the precision, which is always 6 in JSON.
            Json::Duration(value) => write(DURATION, &[&value.nanos().to_le_bytes()[..], &6u32.to_le_bytes()].concat()),
            Json::Time(time) => {
                let tag = match time.kind() {
                    TimeKind::Date => DATE,
                    TimeKind::DateTime => DATETIME,
                    TimeKind::Timestamp => TIMESTAMP,
                };
                write(tag, &time.field_bits().to_le_bytes())
            }
        }
    }
}

pub fn array(elements: &[Json]) -> Result<Vec<u8>> {
    container(ARRAY, &[], elements)
}

pub fn object(members: BTreeMap<&[u8], Json>) -> Result<Vec<u8>> {
    let (keys, values): (Vec<_>, Vec<_>) = members.into_iter().unzip();
    container(OBJECT, &keys, &values)
}

pub(super) fn container(tag: u8, keys: &[&[u8]], values: &[Json]) -> Result<Vec<u8>> {
    let mut out = vec![tag];
    write_container(&mut out, keys, values.len(), &mut |index, out| {
        Ok(values[index].write_body(out))
    })?;
    Ok(out)
}

/// Appends the body of the value with the given index, and returns its type byte.
type WriteValue<'a> = dyn FnMut(usize, &mut Vec<u8>) -> Result<u8> + 'a;

/// Appends the body of an object with sorted `keys`, or of an array if there are none.
pub(super) fn write_container(out: &mut Vec<u8>, keys: &[&[u8]], count: usize, write_value: &mut WriteValue) -> Result<()> {
    let start = out.len();
    let value_entries = start + HEADER_BYTES + keys.len() * KEY_ENTRY_BYTES;
    let size = |out: &Vec<u8>| match out.len() {
        0..=limits::VALUE_BYTES => Ok(out.len() - start),
        _ => Err(Error::limit("a JSON document", limits::VALUE_BYTES, "bytes")),
    };
    out.resize(value_entries + count * VALUE_ENTRY_BYTES, 0);
    for (index, key) in keys.iter().enumerate() {
        let too_long = |_| Error::new(code::JSON_KEY_TOO_LONG, "a JSON key must be shorter than 65536 bytes");
        let entry = start + HEADER_BYTES + index * KEY_ENTRY_BYTES;
        let offset = size(out)?;
        put(out, entry, offset);
        out[entry + 4..entry + 6].copy_from_slice(&u16::try_from(key.len()).map_err(too_long)?.to_le_bytes());
        out.extend_from_slice(key);
    }
    for index in 0..count {
        let entry = value_entries + index * VALUE_ENTRY_BYTES;
        let offset = size(out)?;
        let tag = write_value(index, out)?;
        let inlined = out.pop_if(|_| tag == LITERAL);
        out[entry] = tag;
        put(out, entry + 1, inlined.map_or(offset, usize::from));
    }
    let size = size(out)?;
    put(out, start, count);
    put(out, start + 4, size);
    Ok(())
}

fn put(out: &mut [u8], at: usize, number: usize) {
    out[at..at + 4].copy_from_slice(&(number as u32).to_le_bytes());
}
