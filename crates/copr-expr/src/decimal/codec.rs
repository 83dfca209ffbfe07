//! The binary forms of a decimal.
//!
//! Rows and keys hold a precision byte, a scale byte and the digits. Digits are grouped by nine, outwards from the point, and
//! each group is a big-endian number of the fewest bytes. A negative number has all bits inverted. The first bit is then
//! flipped, so that values of one type sort as bytes.

use num_bigint::BigInt;

use super::{Decimal, MAX_DIGITS, MAX_SCALE, POWERS_OF_TEN, WORD_DIGITS};
use crate::{Error, Result};

/// The size of a group with the given number of digits.
const GROUP_BYTES: [usize; 10] = [0, 1, 1, 2, 2, 3, 3, 4, 4, 4];

/// The size of all groups on one side of the point, by their number of digits.
static DIGITS_BYTES: [u8; MAX_DIGITS + 1] = {
    let (mut sizes, mut digits) = ([0; MAX_DIGITS + 1], 0);
    while digits <= MAX_DIGITS {
        sizes[digits] = (digits / WORD_DIGITS * 4 + GROUP_BYTES[digits % WORD_DIGITS]) as u8;
        digits += 1;
    }
    sizes
};

/// The number of digits before and after the point.
#[derive(Clone, Copy)]
struct Layout {
    integer: usize,
    fraction: usize,
}

impl Layout {
    #[inline]
    fn new(precision: u8, scale: u8) -> Result<Layout> {
        if precision == 0 || scale > precision || usize::from(precision) > MAX_DIGITS {
            return Err(Error::malformed(format_args!(
                "decimal: precision {precision} with scale {scale}"
            )));
        }
        Ok(Layout {
            integer: (precision - scale).into(),
            fraction: scale.into(),
        })
    }

    /// Reads the header, and returns it with the bytes of the digits.
    #[inline(always)]
    fn read(input: &[u8]) -> Result<(Layout, &[u8])> {
        let truncated = || Error::malformed("decimal: the value is truncated");
        let (&[precision, scale], rest) = input.split_first_chunk().ok_or_else(truncated)?;
        let layout = Layout::new(precision, scale)?;
        let size = |digits: usize| usize::from(DIGITS_BYTES[digits]);
        Ok((
            layout,
            rest.get(..size(layout.integer) + size(layout.fraction))
                .ok_or_else(truncated)?,
        ))
    }

    /// Yields the number of digits in each group, from the most significant.
    #[inline]
    fn groups(self) -> impl Iterator<Item = usize> {
        let mut remaining = self.integer + self.fraction;
        let mut next = (self.integer + WORD_DIGITS - 1) % WORD_DIGITS + 1;
        std::iter::from_fn(move || {
            let digits = std::mem::replace(&mut next, WORD_DIGITS).min(remaining);
            remaining -= digits;
            (digits > 0).then_some(digits)
        })
    }

    /// Calls `append(base, value)` for each group of the magnitude.
    #[inline]
    fn read_groups(self, mut bytes: &[u8], mut append: impl FnMut(u32, u32)) -> Result<()> {
        let invert = if bytes[0] < 0x80 { 0xFF } else { 0 };
        let mut mask = invert ^ 0x80;
        for digits in self.groups() {
            let (group, rest) = bytes.split_at(GROUP_BYTES[digits]);
            let value = group.iter().fold(0, |value, byte| {
                value << 8 | u32::from(byte ^ std::mem::replace(&mut mask, invert))
            });
            let base = POWERS_OF_TEN[digits] as u32;
            if value >= base {
                return Err(Error::malformed("decimal: a group has too many digits"));
            }
            append(base, value);
            bytes = rest;
        }
        Ok(())
    }
}

impl Decimal {
    /// Returns the size of the encoded decimal at the start of `input`.
    #[inline]
    pub fn encoded_len(input: &[u8]) -> Result<usize> {
        Ok(2 + Layout::read(input)?.1.len())
    }

    /// Takes an encoded decimal off the start of `input`.
    pub fn decode(input: &mut &[u8]) -> Result<Decimal> {
        let (layout, bytes) = Layout::read(input)?;
        *input = &input[2 + bytes.len()..];
        Decimal::decode_groups(layout, bytes)
    }

    /// Decodes all of `encoded` if its digits fit one word, as those of most columns do. Otherwise use [`Decimal::decode`].
    #[inline(always)]
    pub fn decode_short(encoded: &[u8]) -> Option<Decimal> {
        let &[precision, scale, first, ..] = encoded else {
            return None;
        };
        let (integer, fraction) = (usize::from(precision.checked_sub(scale)?), usize::from(scale));
        let fraction_bits = 8 * GROUP_BYTES.get(fraction)?;
        let bits = 8 * usize::from(*DIGITS_BYTES.get(integer)?) + fraction_bits;
        if bits > 64 || bits != 8 * (encoded.len() - 2) {
            return None;
        }
        let word = match encoded.last_chunk() {
            Some(last) => u64::from_be_bytes(*last),
            None => encoded.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)),
        };
        let is_negative = first < 0x80;
        let word = (if is_negative { !word } else { word } ^ 1 << (bits - 1)) & u64::MAX >> (64 - bits);
        let split = |word: u64, bits: usize| (word >> bits, word & ((1 << bits) - 1));
        let power = |digits: usize| POWERS_OF_TEN[digits] as u64;
        let (groups, fractional) = split(word, fraction_bits);
        let (high, low) = split(groups, 32);
        let whole = high * power(WORD_DIGITS) + low;
        if low >= power(WORD_DIGITS) || whole >= power(integer) || fractional >= power(fraction) {
            return None;
        }
        let magnitude = (whole * power(fraction) + fractional) as i64;
        Some(Decimal::from_scaled(
            (if is_negative { -magnitude } else { magnitude }).into(),
            scale,
        ))
    }

    fn decode_groups(layout: Layout, bytes: &[u8]) -> Result<Decimal> {
        if layout.integer + layout.fraction >= POWERS_OF_TEN.len() {
            return Decimal::decode_wide(layout, bytes);
        }
        let mut magnitude = 0;
        layout.read_groups(bytes, |base, value| {
            magnitude = magnitude * i128::from(base) + i128::from(value)
        })?;
        Ok(Decimal::from_scaled(
            if bytes[0] < 0x80 { -magnitude } else { magnitude },
            layout.fraction as u8,
        ))
    }

    fn decode_wide(layout: Layout, bytes: &[u8]) -> Result<Decimal> {
        let mut magnitude = BigInt::ZERO;
        layout.read_groups(bytes, |base, value| magnitude = std::mem::take(&mut magnitude) * base + value)?;
        let coefficient = if bytes[0] < 0x80 { -magnitude } else { magnitude };
        Ok(Decimal::from_big(coefficient, layout.fraction).expect("81 digits fit"))
    }

    /// Appends the value with the smallest precision that holds it. TiDB accepts at most 30 fractional digits.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let value = self.round(self.scale.min(MAX_SCALE).into());
        let precision = (value.integer_digits() as u8 + value.scale).max(1);
        value
            .encode_as(precision, value.scale, out)
            .expect("a value fits its own precision");
    }

    /// Appends the value as a `DECIMAL(precision, scale)`, rounding the fraction.
    pub fn encode_as(&self, precision: u8, scale: u8, out: &mut Vec<u8>) -> Result<()> {
        let layout = Layout::new(precision, scale)?;
        let value = self.round(scale.into());
        if value.integer_digits() > layout.integer || value.scale != scale {
            return Err(Error::overflow("DECIMAL", format!("({precision}, {scale})")));
        }
        out.extend_from_slice(&[precision, scale]);
        let start = out.len();
        for (digits, group) in layout.groups().zip(value.split_groups(layout)) {
            let bits = if value.is_negative() { !group } else { group };
            out.extend_from_slice(&bits.to_be_bytes()[4 - GROUP_BYTES[digits]..]);
        }
        out[start] ^= 0x80;
        Ok(())
    }

    /// Returns TiDB's in-memory form: integer digits, scale, display scale and sign, then nine little-endian words.
    pub fn to_chunk(&self) -> [u8; 40] {
        let integer = self
            .integer_digits()
            .max((usize::from(self.scale) + WORD_DIGITS <= MAX_DIGITS).into());
        let layout = Layout {
            integer: integer.next_multiple_of(WORD_DIGITS),
            fraction: self.scale.into(),
        };
        let mut chunk = [0; 40];
        let (slots, _) = chunk.as_chunks_mut();
        slots[0] = [integer as u8, self.scale, self.display_scale, self.is_negative().into()];
        for ((digits, group), slot) in layout.groups().zip(self.split_groups(layout)).zip(&mut slots[1..]) {
            *slot = (group * POWERS_OF_TEN[WORD_DIGITS - digits] as u32).to_le_bytes();
        }
        chunk
    }

    /// Splits the magnitude into the groups of a layout with the same scale.
    fn split_groups(&self, layout: Layout) -> [u32; 10] {
        let mut groups = [0; 10];
        groups
            .iter_mut()
            .zip(layout.groups())
            .for_each(|(base, digits)| *base = POWERS_OF_TEN[digits] as u32);
        let bases = groups.iter_mut().rev().filter(|base| **base > 0);
        if let Some(mut rest) = self.coefficient().map(i128::unsigned_abs) {
            bases.for_each(|base| (*base, rest) = ((rest % u128::from(*base)) as u32, rest / u128::from(*base)));
        } else {
            let mut rest = self.big().into_parts().1;
            bases.for_each(|base| (*base, rest) = ((&rest % *base).iter_u32_digits().next().unwrap_or(0), &rest / *base));
        }
        groups
    }
}
