//! The `struct` library, which packs values as C structures. Its native types are those of a 64-bit little-endian machine.

use std::rc::Rc;

use mlua::{Lua, LuaString, MultiValue, Result, Value};

use super::library::{Call, Library, State};

const INTEGER_BYTES_MAX: usize = 32;
const NATIVE_ALIGNMENT: usize = 8;
/// The size of a C function's stack in Lua.
const RESULTS_MAX: usize = 8000;

pub fn install(lua: &Lua, state: &Rc<State>) -> Result<()> {
    let library = Library::open(lua, state, "struct")?;
    library.add("pack", pack)?;
    library.add("unpack", unpack)?;
    library.add("size", size)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// `c`: a string of a fixed size. With size 0, it has any length.
    Chars,
    /// `s`: a string that ends with a zero byte.
    Terminated,
}

/// Reads the fields of a format.
struct Format<'a> {
    call: &'a Call<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(call: &'a Call<'a>, format: &'a [u8]) -> Format<'a> {
        Format {
            call,
            rest: format,
            is_big_endian: false,
            alignment: 1,
        }
    }

    /// Returns the kind and size of the next field, and the padding that aligns it after `offset` bytes.
    fn field(&mut self, offset: usize) -> Result<Option<(Kind, usize, usize)>> {
        while let Some(&option) = self.rest.split_off_first() {
            self.call.state.guard.spend(16)?;
            let integer = if option.is_ascii_lowercase() {
                Kind::Signed
            } else {
                Kind::Unsigned
            };
            let (kind, size) = match option {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => match self.number(4)? {
                    size @ ..=INTEGER_BYTES_MAX => (integer, size),
                    size => {
                        let message = format!("integral size {size} is larger than limit of {INTEGER_BYTES_MAX}");
                        return Err(self.call.error(message));
                    }
                },
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Float, 8),
                b'x' => (Kind::Padding, 1),
                b'c' => (Kind::Chars, self.number(1)?),
                b's' => (Kind::Terminated, 0),
                _ => {
                    self.control(option)?;
                    continue;
                }
            };
            let alignment = if kind == Kind::Chars {
                1
            } else {
                size.clamp(1, self.alignment)
            };
            let mask = alignment - 1;
            return Ok(Some((kind, size, (alignment - (offset & mask)) & mask)));
        }
        Ok(None)
    }

    fn control(&mut self, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = option == b'>',
            b'!' => match self.number(NATIVE_ALIGNMENT)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                alignment => return Err(self.call.error(format_args!("alignment {alignment} is not a power of 2"))),
            },
            _ => {
                let problem = format!("invalid format option '{}'", char::from(option));
                return Err(self.call.bad_argument(1, &problem));
            }
        }
        Ok(())
    }

    fn number(&mut self, default: usize) -> Result<usize> {
        let (digits, rest) = self
            .rest
            .split_at(self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        self.rest = rest;
        if digits.is_empty() {
            return Ok(default);
        }
        let number = String::from_utf8_lossy(digits).parse::<i32>();
        number
            .map(|number| number as usize)
            .map_err(|_overflow| self.call.error("integral size overflow"))
    }

    /// Converts between little-endian bytes and the current byte order.
    fn reorder(&self, bytes: &mut [u8]) {
        if self.is_big_endian {
            bytes.reverse();
        }
    }
}

fn pack(call: &Call<'_>) -> Result<LuaString> {
    let text = call.string(1)?.as_bytes();
    let mut format = Format::new(call, &text);
    let mut out = call.state.guard.buffer();
    let mut at = 1;
    while let Some((kind, size, padding)) = format.field(out.bytes().len())? {
        out.push(&[0; INTEGER_BYTES_MAX][..padding])?;
        at += usize::from(kind != Kind::Padding);
        let bits = match kind {
            Kind::Padding => 0,
            Kind::Float if size == 4 => (call.number(at)? as f32).to_bits().into(),
            Kind::Float => call.number(at)?.to_bits(),
            Kind::Signed | Kind::Unsigned => call.number(at)? as i128 as u64,
            Kind::Chars | Kind::Terminated => {
                let string = call.string(at)?.as_bytes();
                let part = string.get(..if size == 0 { string.len() } else { size });
                out.push(part.ok_or_else(|| call.bad_argument(at + 1, "string too short"))?)?;
                out.push(if kind == Kind::Terminated { "\0" } else { "" })?;
                continue;
            }
        };
        let mut bytes = [0; INTEGER_BYTES_MAX];
        bytes[..8].copy_from_slice(&bits.to_le_bytes());
        format.reorder(&mut bytes[..size]);
        out.push(&bytes[..size])?;
    }
    call.lua.create_string(out.bytes())
}

/// Returns the values, and then the position after them.
fn unpack(call: &Call<'_>) -> Result<MultiValue> {
    let (text, data) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let mut format = Format::new(call, &text);
    let mut offset = match call.optional_integer(3)?.unwrap_or(1) {
        position @ 1.. => position as usize - 1,
        _ => return Err(call.bad_argument(3, "offset must be 1 or greater")),
    };
    let mut values = MultiValue::new();
    while let Some((kind, mut size, padding)) = format.field(offset)? {
        if values.len() == RESULTS_MAX {
            return Err(call.error("stack overflow (too many results)"));
        }
        offset += padding;
        let too_short = || call.bad_argument(2, "data string too short");
        let rest = data.get(offset..).ok_or_else(too_short)?;
        if kind == Kind::Terminated {
            size = memchr::memchr(0, rest).ok_or_else(|| call.error("unfinished string in data"))?;
            offset += 1;
        } else if kind == Kind::Chars && size == 0 {
            let previous = call.lua.coerce_number(values.pop_back().unwrap_or(Value::Nil))?;
            size = previous.ok_or_else(|| call.error("format 'c0' needs a previous size"))? as i64 as usize;
        }
        let field = rest.get(..size).ok_or_else(too_short)?;
        offset += size;
        match kind {
            Kind::Padding => {}
            Kind::Chars | Kind::Terminated => values.push_back(Value::String(call.lua.create_string(field)?)),
            Kind::Signed | Kind::Unsigned | Kind::Float => values.push_back(Value::Number(to_number(&format, kind, field))),
        }
    }
    values.push_back(Value::Number(offset as f64 + 1.0));
    Ok(values)
}

fn to_number(format: &Format<'_>, kind: Kind, field: &[u8]) -> f64 {
    let mut bytes = [0; INTEGER_BYTES_MAX];
    bytes[..field.len()].copy_from_slice(field);
    format.reorder(&mut bytes[..field.len()]);
    let bits = u64::from_le_bytes(std::array::from_fn(|at| bytes[at]));
    let unused = 64 - 8 * field.len().clamp(1, 8);
    match kind {
        Kind::Float if field.len() == 4 => f32::from_bits(bits as u32).into(),
        Kind::Float => f64::from_bits(bits),
        Kind::Signed => ((bits << unused) as i64 >> unused) as f64,
        _ => bits as f64,
    }
}

fn size(call: &Call<'_>) -> Result<usize> {
    let text = call.string(1)?.as_bytes();
    let mut format = Format::new(call, &text);
    let mut total = 0;
    while let Some((kind, size, padding)) = format.field(total)? {
        match (kind, size) {
            (Kind::Terminated, _) => return Err(call.bad_argument(1, "option 's' has no fixed size")),
            (Kind::Chars, 0) => return Err(call.bad_argument(1, "option 'c0' has no fixed size")),
            _ => total += padding + size,
        }
    }
    Ok(total)
}
