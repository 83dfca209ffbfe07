//! The `DECIMAL` type: an integer coefficient and a scale, so that 1.50 is 150 with scale 2.
//!
//! A coefficient of up to 38 digits is computed as an `i128`, and a wider one as a `BigInt`. MySQL computes in nine words of
//! nine digits each. That shows in its range and in the scale of a quotient, and this module reproduces both.

mod codec;
mod text;

use std::cmp::Ordering;

use num_bigint::{BigInt, Sign};

pub(crate) use text::Loss;

const WORD_DIGITS: usize = 9;
/// Digits of an intermediate result.
const MAX_DIGITS: usize = 81;
/// Scale of a column or a displayed result.
const MAX_SCALE: u8 = 30;

static POWERS_OF_TEN: [i128; 39] = {
    let mut powers = [1; 39];
    let mut exponent = 1;
    while exponent < powers.len() {
        powers[exponent] = powers[exponent - 1] * 10;
        exponent += 1;
    }
    powers
};

/// A decimal number of up to 81 digits. Equality and order ignore the scale.
#[derive(Clone, Copy, Default)]
pub struct Decimal {
    /// The coefficient in little-endian two's complement. `high` is used only if `is_wide`.
    low: [u8; 16],
    high: [u8; 21],
    is_wide: bool,
    scale: u8,
    /// The scale that a client sees. A quotient keeps more digits than it displays.
    display_scale: u8,
}

impl Decimal {
    pub(crate) const WORD_DIGITS: usize = WORD_DIGITS;
    pub const ZERO: Decimal = Decimal::from_scaled(0, 0);

    /// Returns `coefficient / 10^scale`. Panics if the scale exceeds 81.
    #[inline]
    pub const fn from_scaled(coefficient: i128, scale: u8) -> Decimal {
        assert!(scale as usize <= MAX_DIGITS);
        Decimal {
            low: coefficient.to_le_bytes(),
            high: [0; 21],
            is_wide: false,
            scale,
            display_scale: scale,
        }
    }

    /// Drops the fractional digits that do not fit. Returns `None` if the integer part does not fit.
    fn from_big(coefficient: BigInt, scale: usize) -> Option<Decimal> {
        let integer_digits = digit_count(&coefficient).saturating_sub(scale);
        let kept = scale.min(MAX_DIGITS.checked_sub(integer_digits.next_multiple_of(WORD_DIGITS))?);
        let coefficient = coefficient / big_power(scale - kept);
        if let Ok(narrow) = i128::try_from(&coefficient) {
            return Some(Decimal::from_scaled(narrow, kept as u8));
        }
        let mut wide = Decimal {
            is_wide: true,
            ..Decimal::from_scaled(0, kept as u8)
        };
        let mut bytes = coefficient.to_signed_bytes_le();
        bytes.resize(
            wide.low.len() + wide.high.len(),
            if coefficient.sign() == Sign::Minus { 0xFF } else { 0 },
        );
        wide.low.copy_from_slice(&bytes[..16]);
        wide.high.copy_from_slice(&bytes[16..]);
        Some(wide)
    }

    /// Returns the largest or the smallest value of `DECIMAL(precision, scale)`.
    pub(crate) fn extreme(negative: bool, precision: usize, scale: usize) -> Decimal {
        let nines = big_power(precision.min(MAX_DIGITS)) - 1u8;
        Decimal::from_big(if negative { -nines } else { nines }, scale.min(MAX_DIGITS)).expect("81 digits fit")
    }

    /// Returns the coefficient if it fits an `i128`.
    #[inline]
    pub fn coefficient(&self) -> Option<i128> {
        (!self.is_wide).then_some(i128::from_le_bytes(self.low))
    }

    #[inline]
    pub fn scale(&self) -> u8 {
        self.scale
    }

    /// Returns the coefficient for a scale that is at least the current one.
    #[inline]
    fn narrow_at(&self, scale: usize) -> Option<i128> {
        match scale - usize::from(self.scale) {
            0 => self.coefficient(),
            shift => multiply(self.coefficient()?, *POWERS_OF_TEN.get(shift)?),
        }
    }

    fn big(&self) -> BigInt {
        self.coefficient().map_or_else(
            || BigInt::from_signed_bytes_le(&[&self.low[..], &self.high].concat()),
            BigInt::from,
        )
    }

    fn big_at(&self, scale: usize) -> BigInt {
        self.big() * big_power(scale - usize::from(self.scale))
    }

    #[inline]
    fn displayed_at(self, display_scale: u8) -> Decimal {
        Decimal { display_scale, ..self }
    }

    #[inline]
    pub fn is_zero(&self) -> bool {
        self.coefficient() == Some(0)
    }

    #[inline]
    pub fn is_negative(&self) -> bool {
        (if self.is_wide { self.high[20] } else { self.low[15] }) >= 0x80
    }

    /// Counts the digits before the point, without leading zeros.
    pub(crate) fn integer_digits(&self) -> usize {
        let digits = match self.coefficient() {
            Some(narrow) => POWERS_OF_TEN.partition_point(|&power| power as u128 <= narrow.unsigned_abs()),
            None => digit_count(&self.big()),
        };
        digits.saturating_sub(self.scale.into())
    }

    /// Applies an operation to both coefficients at their common scale. Returns `None` if anything exceeds an `i128`.
    #[inline(always)]
    pub(crate) fn combine_narrow(&self, other: &Decimal, operation: impl Fn(i128, i128) -> Option<i128>) -> Option<Decimal> {
        let scale = self.scale.max(other.scale);
        let result = operation(self.narrow_at(scale.into())?, other.narrow_at(scale.into())?)?;
        Some(Decimal::from_scaled(result, scale).displayed_at(self.display_scale.max(other.display_scale)))
    }

    #[inline]
    fn combine(
        &self,
        other: &Decimal,
        narrow: impl Fn(i128, i128) -> Option<i128>,
        wide: fn(BigInt, BigInt) -> BigInt,
    ) -> Option<Decimal> {
        let display_scale = self.display_scale.max(other.display_scale);
        self.combine_narrow(other, narrow)
            .or_else(|| Some(self.combine_wide(other, wide)?.displayed_at(display_scale)))
    }

    #[cold]
    fn combine_wide(&self, other: &Decimal, operation: fn(BigInt, BigInt) -> BigInt) -> Option<Decimal> {
        let scale = self.scale.max(other.scale).into();
        Decimal::from_big(operation(self.big_at(scale), other.big_at(scale)), scale)
    }

    #[inline]
    pub fn checked_add(&self, other: &Decimal) -> Option<Decimal> {
        self.combine(other, i128::checked_add, |a, b| a + b)
    }

    /// Adds in place, which avoids copying the number. Returns `None` on overflow.
    #[inline(always)]
    pub fn checked_add_assign(&mut self, other: &Decimal) -> Option<()> {
        if (self.scale, self.display_scale) == (other.scale, other.display_scale)
            && let Some(sum) = self
                .coefficient()
                .zip(other.coefficient())
                .and_then(|(a, b)| a.checked_add(b))
        {
            self.low = sum.to_le_bytes();
            return Some(());
        }
        self.add_rescaled(other)
    }

    #[inline(never)]
    fn add_rescaled(&mut self, other: &Decimal) -> Option<()> {
        self.checked_add(other).map(|sum| *self = sum)
    }

    #[inline]
    pub fn checked_sub(&self, other: &Decimal) -> Option<Decimal> {
        self.combine(other, i128::checked_sub, |a, b| a - b)
    }

    /// Returns `None` if `other` is zero.
    pub fn checked_rem(&self, other: &Decimal) -> Option<Decimal> {
        if other.is_zero() {
            None
        } else {
            self.combine(other, i128::checked_rem, |a, b| a % b)
        }
    }

    #[inline]
    pub fn checked_mul(&self, other: &Decimal) -> Option<Decimal> {
        let scale = self.scale + other.scale;
        let display_scale = (self.display_scale + other.display_scale).min(MAX_SCALE);
        // TiDB replaces a negative zero with one that has only the displayed digits.
        if (self.is_zero() || other.is_zero()) && self.is_negative() != other.is_negative() {
            return Some(Decimal::from_scaled(0, display_scale));
        }
        match self.coefficient().zip(other.coefficient()).and_then(|(a, b)| multiply(a, b)) {
            Some(product) if scale <= MAX_SCALE => Some(Decimal::from_scaled(product, scale).displayed_at(display_scale)),
            _ => Some(self.multiply_wide(other)?.displayed_at(display_scale)),
        }
    }

    /// Multiplies numbers of at most 19 digits, 9 of them fractional. Returns `None` for others, and for a negative zero.
    #[inline(always)]
    pub(crate) fn multiply_short(&self, other: &Decimal) -> Option<Decimal> {
        let short = |factor: &Decimal| {
            i64::try_from(factor.coefficient()?)
                .ok()
                .filter(|_| usize::from(factor.scale) <= WORD_DIGITS)
        };
        let (a, b) = (short(self)?, short(other)?);
        let product = i128::from(a) * i128::from(b);
        let display_scale = (self.display_scale + other.display_scale).min(MAX_SCALE);
        (product != 0 || a | b >= 0).then(|| Decimal::from_scaled(product, self.scale + other.scale).displayed_at(display_scale))
    }

    /// Multiplies as MySQL does, which reserves `integer_digits` for the product. If the fractions of both factors do not fit in
    /// the other words, it drops words from the factors, half from each.
    pub(crate) fn checked_mul_in_words(&self, other: &Decimal, integer_digits: usize) -> Option<Decimal> {
        let words = |digits: usize| digits.div_ceil(WORD_DIGITS);
        let available = words(MAX_DIGITS).checked_sub(words(integer_digits))?;
        let (left, right) = (words(self.scale.into()), words(other.scale.into()));
        let excess = (left + right).saturating_sub(available);
        if excess == 0 {
            return self.checked_mul(other);
        }
        let left_dropped = if left <= right { excess / 2 } else { excess.div_ceil(2) };
        let kept = |factor: &Decimal, words: usize, dropped: usize| {
            factor.big_at(words * WORD_DIGITS) / big_power(dropped * WORD_DIGITS)
        };
        let coefficient = kept(self, left, left_dropped) * kept(other, right, excess - left_dropped);
        let product = Decimal::from_big(coefficient, available * WORD_DIGITS)?;
        let display_scale = (self.display_scale + other.display_scale).min(MAX_SCALE);
        if product.is_zero() && self.is_negative() != other.is_negative() {
            return Some(Decimal::from_scaled(0, display_scale));
        }
        let scale = product.scale.min(self.scale + other.scale).min(MAX_SCALE + 1);
        Some(product.truncate(scale.into()).displayed_at(display_scale))
    }

    #[cold]
    fn multiply_wide(&self, other: &Decimal) -> Option<Decimal> {
        let product = Decimal::from_big(self.big() * other.big(), (self.scale + other.scale).into())?;
        // One digit beyond the displayed ones remains for rounding.
        Some(product.truncate(product.scale.min(MAX_SCALE + 1).into()))
    }

    /// Returns the scale of a quotient that has enough space for all its fractional digits.
    pub(crate) fn quotient_scale(&self, divisor: &Decimal, increment: u8) -> usize {
        let padded = |digits: usize| digits.next_multiple_of(WORD_DIGITS);
        let (a, b) = (usize::from(self.scale), usize::from(divisor.scale));
        (padded(a) + padded(b)).max(padded(a + b + usize::from(increment)))
    }

    /// Divides with MySQL's `div_precision_increment`. Returns `None` on overflow or if the divisor is zero.
    pub fn checked_div(&self, divisor: &Decimal, increment: u8) -> Option<Decimal> {
        let display_scale = self.display_scale.saturating_add(increment).min(MAX_SCALE);
        if divisor.is_zero() {
            return None;
        }
        if self.is_zero() {
            return Some(Decimal::from_scaled(0, display_scale));
        }
        let scale = self.quotient_scale(divisor, increment);
        let dividend_scale = scale + usize::from(divisor.scale);
        let quotient = match self
            .narrow_at(dividend_scale)
            .zip(divisor.coefficient())
            .and_then(|(a, b)| a.checked_div(b))
        {
            Some(quotient) if scale <= MAX_DIGITS => Decimal::from_scaled(quotient, scale as u8),
            _ => Decimal::from_big(self.big_at(dividend_scale) / divisor.big(), scale)?,
        };
        Some(quotient.displayed_at(display_scale))
    }

    pub(crate) fn negated(&self) -> Decimal {
        Decimal::ZERO.checked_sub(self).expect("the range is symmetric")
    }

    /// Rounds half away from zero, or pads with zeros, to `scale` fractional digits. A negative scale counts as 0.
    pub fn round(&self, scale: i32) -> Decimal {
        self.rescale(scale, 5)
    }

    pub(crate) fn truncate(&self, scale: i32) -> Decimal {
        self.rescale(scale, 0)
    }

    /// Adds `bias` to the first dropped digit, and then truncates.
    fn rescale(&self, scale: i32, bias: i128) -> Decimal {
        let scale = scale.clamp(0, MAX_DIGITS as i32) as usize;
        let bias = if self.is_negative() { -bias } else { bias };
        let dropped = usize::from(self.scale).saturating_sub(scale);
        let narrow = || match dropped {
            0 => self.narrow_at(scale),
            _ => Some((self.coefficient()? / POWERS_OF_TEN.get(dropped - 1)?).checked_add(bias)? / 10),
        };
        if let Some(coefficient) = narrow() {
            return Decimal::from_scaled(coefficient, scale as u8);
        }
        let coefficient = if dropped == 0 {
            self.big_at(scale)
        } else {
            (self.big() / big_power(dropped - 1) + bias) / 10
        };
        Decimal::from_big(coefficient, scale).expect("a number with a fraction has space for a carry")
    }

    /// Rounds to the digits that a client sees.
    pub fn displayed(&self) -> Decimal {
        self.round(self.display_scale.into())
    }

    /// Returns `self * 10^scale`, truncated and saturated.
    pub(crate) fn to_scaled(self, scale: u8) -> i128 {
        self.truncate(scale.into())
            .coefficient()
            .unwrap_or(if self.is_negative() { i128::MIN } else { i128::MAX })
    }

    /// Converts the displayed digits to the nearest `f64`.
    pub fn to_f64(&self) -> f64 {
        let displayed = self.displayed();
        match displayed.coefficient() {
            // Both operands are exact, so the quotient is correctly rounded.
            Some(narrow) if narrow.unsigned_abs() < 1 << 53 && displayed.scale <= 18 => {
                narrow as i64 as f64 / POWERS_OF_TEN[usize::from(displayed.scale)] as i64 as f64
            }
            _ => displayed.to_string().parse().expect("a decimal prints as a valid float"),
        }
    }

    pub(crate) fn write_group_key(&self, out: &mut Vec<u8>) {
        let mut shortest = *self;
        while shortest.scale > 0 {
            shortest = match shortest.coefficient() {
                Some(narrow) if narrow % 10 == 0 => Decimal::from_scaled(narrow / 10, shortest.scale - 1),
                None if shortest.big() % 10 == BigInt::ZERO => shortest.truncate(i32::from(shortest.scale) - 1),
                _ => break,
            };
        }
        out.extend_from_slice(&[shortest.scale, shortest.is_wide.into()]);
        out.extend_from_slice(&shortest.low);
        if shortest.is_wide {
            out.extend_from_slice(&shortest.high);
        }
    }

    #[cold]
    fn compare_wide(&self, other: &Decimal, scale: usize) -> Ordering {
        self.big_at(scale).cmp(&other.big_at(scale))
    }
}

/// Skips the slow overflow check when both factors fit 64 bits.
#[inline]
fn multiply(a: i128, b: i128) -> Option<i128> {
    match (i64::try_from(a), i64::try_from(b)) {
        (Ok(a), Ok(b)) => Some(i128::from(a) * i128::from(b)),
        _ => a.checked_mul(b),
    }
}

fn big_power(exponent: usize) -> BigInt {
    BigInt::from(10).pow(exponent as u32)
}

fn digit_count(number: &BigInt) -> usize {
    if number.sign() == Sign::NoSign {
        0
    } else {
        number.magnitude().to_radix_le(10).len()
    }
}

impl Ord for Decimal {
    #[inline]
    fn cmp(&self, other: &Decimal) -> Ordering {
        let scale = self.scale.max(other.scale).into();
        match (self.narrow_at(scale), other.narrow_at(scale)) {
            (Some(a), Some(b)) => a.cmp(&b),
            _ => self.compare_wide(other, scale),
        }
    }
}

impl PartialOrd for Decimal {
    #[inline]
    fn partial_cmp(&self, other: &Decimal) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Decimal {
    fn eq(&self, other: &Decimal) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Decimal {}

impl<T: Into<i128>> From<T> for Decimal {
    #[inline]
    fn from(integer: T) -> Decimal {
        Decimal::from_scaled(integer.into(), 0)
    }
}
