//! Converts between replies and Lua values, by the rules of Redis.
//!
//! Tables are read without their metamethods, so no code of the script runs during a conversion.

use bytes::Bytes;
use mlua::{IntoLua, Lua, LuaString, Result, Table, Value};

use super::guard::Reservation;
use super::library::{State, as_number};
use crate::{Protocol, Reply, format_double};

/// The deepest nesting of a script's reply. Encoding and dropping a reply are recursive.
const DEPTH_MAX: usize = 256;

/// Returns a table with one string field.
pub fn single_field(lua: &Lua, field: &str, text: &[u8]) -> Result<Value> {
    wrap(lua, field, lua.create_string(text)?)
}

fn wrap(lua: &Lua, field: &str, value: impl IntoLua) -> Result<Value> {
    let table = lua.create_table()?;
    table.raw_set(field, value)?;
    Ok(Value::Table(table))
}

/// Converts the reply of a command for a script that uses `protocol`.
pub fn to_lua(lua: &Lua, reply: &Reply, protocol: Protocol) -> Result<Value> {
    let string = |bytes: &[u8]| lua.create_string(bytes).map(Value::String);
    match (reply, protocol) {
        (Reply::Status(text), _) => single_field(lua, "ok", text),
        (Reply::Error(text), _) => single_field(lua, "err", text),
        (Reply::Integer(integer), _) => Ok(Value::Number(*integer as f64)),
        (Reply::Bulk(text), _) | (Reply::BigNumber(text) | Reply::Verbatim { text, .. }, Protocol::Resp2) => string(text),
        (Reply::Array(items), _) | (Reply::Set(items), Protocol::Resp2) => sequence(lua, items.len(), items.iter(), protocol),
        (Reply::Null | Reply::NullArray, Protocol::Resp2) => Ok(Value::Boolean(false)),
        (Reply::Double(number), Protocol::Resp2) => string(format_double(*number).as_bytes()),
        (Reply::Boolean(value), Protocol::Resp2) => Ok(Value::Integer((*value).into())),
        (Reply::Map(pairs), Protocol::Resp2) => {
            let items = pairs.iter().flat_map(|(key, value)| [key, value]);
            sequence(lua, 2 * pairs.len(), items, protocol)
        }
        (Reply::Null | Reply::NullArray, Protocol::Resp3) => Ok(Value::Nil),
        (Reply::Double(number), Protocol::Resp3) => wrap(lua, "double", *number),
        (Reply::Boolean(value), Protocol::Resp3) => Ok(Value::Boolean(*value)),
        (Reply::BigNumber(digits), Protocol::Resp3) => single_field(lua, "big_number", digits),
        (Reply::Verbatim { format, text }, Protocol::Resp3) => {
            let fields = [("string", string(text)?), ("format", string(format)?)];
            wrap(lua, "verbatim_string", lua.create_table_from(fields)?)
        }
        (Reply::Set(items), Protocol::Resp3) => {
            let set = lua.create_table()?;
            for item in items {
                set.raw_set(to_lua(lua, item, protocol)?, true)?;
            }
            wrap(lua, "set", set)
        }
        (Reply::Map(pairs), Protocol::Resp3) => {
            let map = lua.create_table()?;
            for (key, value) in pairs {
                map.raw_set(to_lua(lua, key, protocol)?, to_lua(lua, value, protocol)?)?;
            }
            wrap(lua, "map", map)
        }
    }
}

fn sequence<'a>(lua: &Lua, len: usize, items: impl Iterator<Item = &'a Reply>, protocol: Protocol) -> Result<Value> {
    let table = lua.create_table_with_capacity(len, 0)?;
    for (index, item) in items.enumerate() {
        table.raw_seti(index + 1, to_lua(lua, item, protocol)?)?;
    }
    Ok(Value::Table(table))
}

/// Converts the value that a script returned.
pub fn to_reply(state: &State, value: &Value) -> Result<Reply> {
    let mut converter = Converter {
        protocol: state.settings.get().protocol,
        reservation: state.guard.reservation(),
    };
    converter.reply(value, DEPTH_MAX)
}

struct Converter<'a> {
    protocol: Protocol,
    /// A small table that refers to another many times can expand to a reply of any size.
    reservation: Reservation<'a>,
}

impl Converter<'_> {
    fn reply(&mut self, value: &Value, depth: usize) -> Result<Reply> {
        self.reservation.grow(size_of::<Reply>())?;
        Ok(match (value, as_number(value)) {
            // Like C on x86-64, this gives the smallest integer for a number that is out of range.
            (_, Some(number)) if number.abs() < 2f64.powi(63) => Reply::Integer(number as i64),
            (_, Some(_)) => Reply::Integer(i64::MIN),
            (Value::String(string), _) => Reply::Bulk(self.bytes(string)?),
            (Value::Boolean(value), _) if self.protocol == Protocol::Resp3 => Reply::Boolean(*value),
            (Value::Boolean(true), _) => Reply::Integer(1),
            (Value::Table(_), _) if depth == 0 => Reply::error("ERR reached lua stack limit"),
            (Value::Table(table), _) => match self.special(table, depth - 1)? {
                Some(reply) => reply,
                None => {
                    let items = table.sequence_values::<Value>().map(|item| self.reply(&item?, depth - 1));
                    Reply::Array(items.collect::<Result<_>>()?)
                }
            },
            _ => Reply::Null,
        })
    }

    /// Converts a table with one of the fields that select a type of reply.
    fn special(&mut self, table: &Table, depth: usize) -> Result<Option<Reply>> {
        if let Value::String(text) = table.raw_get("err")? {
            return Ok(Some(Reply::Error(self.bytes(&text)?)));
        }
        if let Value::String(text) = table.raw_get("ok")? {
            return Ok(Some(Reply::Status(self.bytes(&text)?)));
        }
        if let Some(number) = as_number(&table.raw_get("double")?) {
            return Ok(Some(Reply::Double(number)));
        }
        if let Value::String(digits) = table.raw_get("big_number")? {
            return Ok(Some(Reply::BigNumber(self.bytes(&digits)?)));
        }
        if let Value::Table(fields) = table.raw_get("verbatim_string")?
            && let (Value::String(name), Value::String(text)) = (fields.raw_get("format")?, fields.raw_get("string")?)
        {
            let format = std::array::from_fn(|at| name.as_bytes().get(at).copied().unwrap_or(b' '));
            let text = self.bytes(&text)?;
            return Ok(Some(Reply::Verbatim { format, text }));
        }
        if let Value::Table(map) = table.raw_get("map")? {
            let pairs = map.pairs::<Value, Value>().map(|pair| {
                let (key, value) = pair?;
                Ok((self.reply(&key, depth)?, self.reply(&value, depth)?))
            });
            return Ok(Some(Reply::Map(pairs.collect::<Result<_>>()?)));
        }
        if let Value::Table(set) = table.raw_get("set")? {
            let members = set.pairs::<Value, Value>().map(|pair| self.reply(&pair?.0, depth));
            return Ok(Some(Reply::Set(members.collect::<Result<_>>()?)));
        }
        Ok(None)
    }

    fn bytes(&mut self, string: &LuaString) -> Result<Bytes> {
        let bytes = string.as_bytes();
        self.reservation.grow(bytes.len())?;
        Ok(Bytes::copy_from_slice(&bytes))
    }
}
