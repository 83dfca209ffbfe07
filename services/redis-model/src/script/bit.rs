//! The `bit` library (Lua BitOp): operations on signed 32-bit integers.

use std::rc::Rc;

use mlua::{Lua, Result};

use super::library::{Call, Library, State};

type Operator = fn(i32, i32) -> i32;

/// These take any number of arguments.
const FOLDS: [(&str, Operator); 3] = [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
/// These use only the low five bits of the count.
const SHIFTS: [(&str, Operator); 5] = [
    ("lshift", |value, count| value.wrapping_shl(count as u32)),
    ("rshift", |value, count| (value as u32).wrapping_shr(count as u32) as i32),
    ("arshift", |value, count| value.wrapping_shr(count as u32)),
    ("rol", |value, count| value.rotate_left(count as u32)),
    ("ror", |value, count| value.rotate_right(count as u32)),
];

pub fn install(lua: &Lua, state: &Rc<State>) -> Result<()> {
    let bit = Library::open(lua, state, "bit")?;
    bit.add("tobit", |call| bits(call, 1))?;
    bit.add("bnot", |call| bits(call, 1).map(|value| !value))?;
    bit.add("bswap", |call| bits(call, 1).map(i32::swap_bytes))?;
    bit.add("tohex", to_hex)?;
    for (name, operator) in FOLDS {
        bit.add(name, move |call| {
            (2..=call.args.len()).try_fold(bits(call, 1)?, |result, at| Ok(operator(result, bits(call, at)?)))
        })?;
    }
    for (name, operator) in SHIFTS {
        bit.add(name, move |call| Ok(operator(bits(call, 1)?, bits(call, 2)?)))?;
    }
    Ok(())
}

/// Returns an argument, rounded, modulo 2^32. Adding 2^52 + 2^51 moves these bits to the end of the mantissa.
fn bits(call: &Call<'_>, at: usize) -> Result<i32> {
    Ok((call.number(at)? + 6_755_399_441_055_744.0).to_bits() as i32)
}

/// A negative number of digits selects upper case.
fn to_hex(call: &Call<'_>) -> Result<String> {
    let value = bits(call, 1)?;
    let digits = if call.args.len() < 2 { 8 } else { bits(call, 2)? };
    let mut text = if digits < 0 {
        format!("{value:08X}")
    } else {
        format!("{value:08x}")
    };
    Ok(text.split_off(8 - digits.unsigned_abs().min(8) as usize))
}
