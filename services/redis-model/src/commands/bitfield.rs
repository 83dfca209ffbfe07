//! `BITFIELD`: integers of any width at any bit offset of a string.

use bytes::Bytes;

use super::args::{SYNTAX, integer, is, parse_integer};
use super::bits::offset;
use crate::Reply;
use crate::context::{Context, Outcome};
use crate::value::{Kind, Value};

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Get,
    Set(i64),
    Increment(i64),
}

struct Operation {
    is_signed: bool,
    bits: u64,
    offset: u64,
    action: Action,
    overflow: Overflow,
}

pub fn bitfield(cx: &mut Context<'_>, args: &[Bytes], is_read_only: bool) -> Outcome {
    let operations = parse(&args[2..])?;
    let writes = operations.iter().filter(|operation| operation.action != Action::Get);
    let len_min = writes.map(|operation| operation.bytes().end).max();
    if is_read_only && len_min.is_some() {
        return Err("ERR BITFIELD_RO only supports the GET subcommand".into());
    }
    let mut value = cx.open_or_new(&args[1], Kind::String)?;
    // The string grows even for a write that fails with an overflow.
    let mut has_changed = false;
    if let Some(len) = len_min.filter(|len| *len > value.len) {
        value.write_at(cx, len - 1, &[0])?;
        has_changed = true;
    }
    let mut replies = Vec::new();
    for operation in operations {
        replies.push(operation.apply(cx, &mut value, &mut has_changed)?);
    }
    if has_changed {
        cx.save(&args[1], value)?;
    }
    Ok(Reply::Array(replies))
}

fn parse(mut args: &[Bytes]) -> Outcome<Vec<Operation>> {
    let (mut operations, mut overflow) = (Vec::new(), Overflow::Wrap);
    while let [word, rest @ ..] = args {
        let (kind, position, number);
        (kind, position, number, args) = match rest {
            [kind, position, rest @ ..] if is(word, "get") => (kind, position, None, rest),
            [kind, position, number, rest @ ..] if is(word, "set") || is(word, "incrby") => (kind, position, Some(number), rest),
            [mode, rest @ ..] if is(word, "overflow") => {
                let modes = [
                    ("wrap", Overflow::Wrap),
                    ("sat", Overflow::Saturate),
                    ("fail", Overflow::Fail),
                ];
                let mode = modes.into_iter().find(|(name, _)| is(mode, name));
                (overflow, args) = (mode.ok_or("ERR Invalid OVERFLOW type specified")?.1, rest);
                continue;
            }
            _ => return Err(SYNTAX.into()),
        };
        let (is_signed, bits) = match kind.split_first().map(|(sign, bits)| (sign, parse_integer(bits))) {
            Some((b'i', Some(bits @ 1..=64))) => (true, bits as u64),
            Some((b'u', Some(bits @ 1..=63))) => (false, bits as u64),
            _ => {
                return Err(
                    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.".into(),
                );
            }
        };
        let offset = position
            .strip_prefix(b"#")
            .map_or_else(|| offset(position, 1), |index| offset(index, bits))?;
        let action = match number {
            None => Action::Get,
            Some(number) if is(word, "set") => Action::Set(integer(number)?),
            Some(number) => Action::Increment(integer(number)?),
        };
        operations.push(Operation {
            is_signed,
            bits,
            offset,
            action,
            overflow,
        });
    }
    Ok(operations)
}

impl Operation {
    fn bytes(&self) -> std::ops::Range<u64> {
        self.offset / 8..(self.offset + self.bits).div_ceil(8)
    }

    fn apply(&self, cx: &mut Context<'_>, value: &mut Value, has_changed: &mut bool) -> Outcome {
        let bytes = self.bytes();
        let data = value.substring(cx, bytes.clone())?;
        let window = data.iter().fold(0, |window, byte| window << 8 | i128::from(*byte));
        let (shift, mask) = (bytes.end * 8 - self.offset - self.bits, (1i128 << self.bits) - 1);
        let min = if self.is_signed { -(1i128 << (self.bits - 1)) } else { 0 };
        let wrap = |number: i128| ((number - min) & mask) + min;
        let old = wrap(window >> shift);
        let exact = match self.action {
            Action::Get => return Ok(Reply::Integer(old as i64)),
            // Redis reads a negative number as a large one if the field is unsigned.
            Action::Set(number) if !self.is_signed => i128::from(number as u64),
            Action::Set(number) => i128::from(number),
            Action::Increment(number) => old + i128::from(number),
        };
        let new = match self.overflow {
            Overflow::Fail if wrap(exact) != exact => return Ok(Reply::Null),
            Overflow::Wrap | Overflow::Fail => wrap(exact),
            Overflow::Saturate => exact.clamp(min, min + mask),
        };
        if new != old {
            let window = (window & !(mask << shift)) | ((new & mask) << shift);
            value.write_at(cx, bytes.start, &window.to_be_bytes()[16 - data.len()..])?;
            *has_changed = true;
        }
        Ok(Reply::Integer(
            if matches!(self.action, Action::Set(_)) { old } else { new } as i64
        ))
    }
}
