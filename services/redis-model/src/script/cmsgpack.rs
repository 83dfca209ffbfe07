//! The `cmsgpack` library: MessagePack without its binary and extension types, as in Redis.

use std::rc::Rc;

use mlua::{Lua, LuaString, MultiValue, Result, Table, Value};

use super::guard::Buffer;
use super::library::{Call, Library, State, as_number, integer_keys};

/// Tables that are nested deeper are packed as nil, which also ends a cycle.
const PACK_DEPTH_MAX: usize = 16;
const UNPACK_DEPTH_MAX: usize = 1000;
const NIL: u8 = 0xc0;

pub fn install(lua: &Lua, state: &Rc<State>) -> Result<()> {
    let cmsgpack = Library::open(lua, state, "cmsgpack")?;
    cmsgpack.add("pack", pack)?;
    cmsgpack.add("unpack", |call| unpack(call, 0, 0))?;
    cmsgpack.add("unpack_one", |call| unpack(call, 1, call.optional_integer(2)?.unwrap_or(0)))?;
    cmsgpack.add("unpack_limit", |call| {
        unpack(call, call.integer(2)?, call.optional_integer(3)?.unwrap_or(0))
    })
}

fn pack(call: &Call<'_>) -> Result<LuaString> {
    if call.args.is_empty() {
        return Err(call.bad_argument(0, "MessagePack pack needs input."));
    }
    let mut packer = Packer {
        state: call.state,
        out: call.state.guard.buffer(),
    };
    call.args.iter().try_for_each(|value| packer.value(value, 0))?;
    call.lua.create_string(packer.out.bytes())
}

struct Packer<'a> {
    state: &'a State,
    out: Buffer<'a>,
}

impl Packer<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match (value, as_number(value)) {
            (_, Some(number)) => self.number(number),
            (Value::Boolean(value), _) => self.out.push([0xc2 + u8::from(*value)]),
            (Value::String(string), _) => {
                let bytes = string.as_bytes();
                match bytes.len() {
                    len @ ..32 => self.out.push([0xa0 | len as u8])?,
                    len @ ..0x100 => self.tagged(0xd9, len as u64, 1)?,
                    len => self.long_header(0xda, len)?,
                }
                self.out.push(&*bytes)
            }
            (Value::Table(table), _) if depth < PACK_DEPTH_MAX => self.table(table, depth + 1),
            _ => self.out.push([NIL]),
        }
    }

    /// Writes a tag and the low `width` bytes of `bits`.
    fn tagged(&mut self, tag: u8, bits: u64, width: usize) -> Result<()> {
        self.out.push([tag])?;
        self.out.push(&bits.to_be_bytes()[8 - width..])
    }

    /// Writes a 16-bit length after `tag`, or a 32-bit length after the next tag.
    fn long_header(&mut self, tag: u8, len: usize) -> Result<()> {
        match len {
            ..0x1_0000 => self.tagged(tag, len as u64, 2),
            _ => self.tagged(tag + 1, len as u64, 4),
        }
    }

    fn number(&mut self, number: f64) -> Result<()> {
        let integer = number as i64;
        if integer as f64 != number || integer == i64::MAX {
            let single = number as f32;
            return if f64::from(single) == number {
                self.tagged(0xca, single.to_bits().into(), 4)
            } else {
                self.tagged(0xcb, number.to_bits(), 8)
            };
        }
        let (tag, width) = match integer {
            -32..0x80 => return self.out.push([integer as u8]),
            0x80..0x100 => (0xcc, 1),
            0x100..0x1_0000 => (0xcd, 2),
            0x1_0000..0x1_0000_0000 => (0xce, 4),
            0x1_0000_0000.. => (0xcf, 8),
            -0x80..-32 => (0xd0, 1),
            -0x8000..-0x80 => (0xd1, 2),
            -0x8000_0000..-0x8000 => (0xd2, 4),
            _ => (0xd3, 8),
        };
        self.tagged(tag, integer as u64, width)
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        match integer_keys(table, &self.state.guard)? {
            Some((count, largest)) if count == largest => {
                self.header(0x90, 0xdc, count)?;
                (1..=count).try_for_each(|index| self.value(&table.raw_get(index)?, depth))
            }
            _ => {
                self.header(0x80, 0xde, table.pairs::<Value, Value>().count())?;
                table.for_each(|key: Value, value: Value| {
                    self.value(&key, depth)?;
                    self.value(&value, depth)
                })
            }
        }
    }

    fn header(&mut self, short_tag: u8, long_tag: u8, len: usize) -> Result<()> {
        match len {
            ..16 => self.out.push([short_tag | len as u8]),
            _ => self.long_header(long_tag, len),
        }
    }
}

/// Unpacks up to `limit` values from `offset`. If both are 0, it returns all values. Otherwise the values follow the offset of
/// the rest, which is -1 at the end.
fn unpack(call: &Call<'_>, limit: i64, offset: i64) -> Result<MultiValue> {
    let input = call.string(1)?.as_bytes();
    let len = input.len();
    if offset < 0 || limit < 0 {
        return Err(call.error(format_args!(
            "Invalid request to unpack with offset of {offset} and limit of {len}."
        )));
    }
    let rest = input.get(offset as usize..);
    let rest = rest.ok_or_else(|| call.error(format_args!("Start offset {offset} greater than input length {len}.")))?;
    let is_all = limit == 0 && offset == 0;
    let mut unpacker = Unpacker { call, rest };
    let mut values = MultiValue::new();
    while !unpacker.rest.is_empty() && (is_all || (values.len() as i64) < limit) {
        if values.len() == RESULTS_MAX {
            return Err(call.error("too many return values at once; use unpack_one or unpack_limit instead."));
        }
        values.push_back(unpacker.value(0)?);
    }
    if !is_all {
        let left = unpacker.rest.len();
        values.push_front(Value::Integer(if left == 0 { -1 } else { (len - left) as i64 }));
    }
    Ok(values)
}

/// The size of a C function's stack in Lua.
const RESULTS_MAX: usize = 8000;

struct Unpacker<'a> {
    call: &'a Call<'a>,
    rest: &'a [u8],
}

impl<'a> Unpacker<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8]> {
        let taken = self.rest.split_off(..len);
        taken.ok_or_else(|| self.call.error("Missing bytes in input."))
    }

    fn unsigned(&mut self, width: usize) -> Result<u64> {
        Ok(self.take(width)?.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte)))
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        self.call.state.guard.spend(64)?;
        let tag = self.unsigned(1)? as u8;
        Ok(match tag {
            0x00..0x80 | 0xe0.. => Value::Integer((tag as i8).into()),
            0x80..0x90 => self.table(true, (tag & 0xf).into(), depth)?,
            0x90..0xa0 => self.table(false, (tag & 0xf).into(), depth)?,
            0xa0..0xc0 => self.string((tag & 0x1f).into())?,
            NIL => Value::Nil,
            0xc2 | 0xc3 => Value::Boolean(tag == 0xc3),
            0xca => Value::Number(f32::from_bits(self.unsigned(4)? as u32).into()),
            0xcb => Value::Number(f64::from_bits(self.unsigned(8)?)),
            0xcc..=0xcf => Value::Number(self.unsigned(1 << (tag - 0xcc))? as i64 as f64),
            0xd0..=0xd3 => {
                let width = 1 << (tag - 0xd0);
                let unused = 64 - 8 * width;
                Value::Number(((self.unsigned(width)? << unused) as i64 >> unused) as f64)
            }
            0xd9..=0xdb => {
                let len = self.unsigned(1 << (tag - 0xd9))?;
                self.string(len)?
            }
            0xdc..=0xdf => {
                let len = self.unsigned(2 << (tag & 1))?;
                self.table(tag >= 0xde, len, depth)?
            }
            _ => return Err(self.call.error("Bad data format in input.")),
        })
    }

    fn string(&mut self, len: u64) -> Result<Value> {
        self.call.lua.create_string(self.take(len as usize)?).map(Value::String)
    }

    fn table(&mut self, is_map: bool, len: u64, depth: usize) -> Result<Value> {
        if depth == UNPACK_DEPTH_MAX {
            return Err(self.call.error("Too many nested tables in input."));
        }
        let table = self.call.lua.create_table()?;
        for index in 1..=len as i64 {
            let key = if is_map {
                self.value(depth + 1)?
            } else {
                Value::Integer(index)
            };
            table.raw_set(key, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }
}
