//! The arithmetic of `INCRBYFLOAT`. Redis uses x86's 80-bit floats and prints 17 decimals, so 0.1 + 0.2 gives 0.3.

use num_bigint::{BigInt, BigUint, Sign};

const MANTISSA_BITS: u64 = 64;
const DECIMALS: u32 = 17;
/// A finite number is below 2 to this power.
const EXPONENT_MAX: i64 = 16384;
/// Redis's limit on the text of a number.
const TEXT_BYTES_MAX: usize = 5119;

#[derive(Clone, Debug)]
pub enum LongDouble {
    /// The mantissa times 2 to the exponent.
    Finite(BigInt, i64),
    Infinite,
}

impl LongDouble {
    pub fn zero() -> LongDouble {
        LongDouble::Finite(BigInt::ZERO, 0)
    }

    pub fn parse(text: &[u8]) -> Option<LongDouble> {
        let text = std::str::from_utf8(text).ok().filter(|text| text.len() <= TEXT_BYTES_MAX)?;
        // A double has the same syntax.
        if text.parse::<f64>().ok()?.is_nan() {
            return None;
        }
        if text.ends_with(['f', 'F', 'y', 'Y']) {
            return Some(LongDouble::Infinite);
        }
        let (number, power) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits: BigInt = [whole, fraction].concat().parse().ok()?;
        if digits.sign() == Sign::NoSign {
            return Some(LongDouble::zero());
        }
        let power = i64::from(power.parse::<i16>().ok()?) - fraction.len() as i64;
        let scale = BigUint::from(10u8).pow(power.unsigned_abs() as u32);
        let parsed = if power >= 0 {
            LongDouble::round(digits * BigInt::from(scale), 0)
        } else {
            // Divide with more bits than the mantissa has, and append one that is set if there is a remainder.
            let shift = scale.bits() + MANTISSA_BITS + 2;
            let scaled = digits.magnitude() << shift;
            let quotient = ((&scaled / &scale) << 1u8) + u8::from(&scaled % &scale != BigUint::ZERO);
            LongDouble::round(BigInt::from_biguint(digits.sign(), quotient), -(shift as i64) - 1)
        };
        matches!(&parsed, LongDouble::Finite(_, exponent) if *exponent > -EXPONENT_MAX - 128).then_some(parsed)
    }

    /// Returns the text of the sum, or `None` if that is not finite.
    pub fn add(&self, other: &LongDouble) -> Option<String> {
        let (LongDouble::Finite(a, a_exponent), LongDouble::Finite(b, b_exponent)) = (self, other) else {
            return None;
        };
        let exponent = *a_exponent.min(b_exponent);
        let sum = (a << (a_exponent - exponent)) + (b << (b_exponent - exponent));
        let LongDouble::Finite(mantissa, exponent) = LongDouble::round(sum, exponent) else {
            return None;
        };
        let scaled = mantissa.magnitude() * BigUint::from(10u8).pow(DECIMALS);
        let scaled = if exponent >= 0 {
            scaled << exponent
        } else {
            shift_rounding(&scaled, exponent.unsigned_abs())
        };
        let digits = format!("{scaled:0width$}", width = DECIMALS as usize + 1);
        let (whole, fraction) = digits.split_at(digits.len() - DECIMALS as usize);
        let sign = if mantissa.sign() == Sign::Minus && scaled != BigUint::ZERO {
            "-"
        } else {
            ""
        };
        Some(crate::reply::trim_fraction(&format!("{sign}{whole}.{fraction}")).to_owned())
    }

    fn round(mantissa: BigInt, exponent: i64) -> LongDouble {
        let excess = mantissa.bits().saturating_sub(MANTISSA_BITS);
        let (rounded, exponent) = (shift_rounding(mantissa.magnitude(), excess), exponent + excess as i64);
        if rounded.bits() as i64 + exponent > EXPONENT_MAX {
            return LongDouble::Infinite;
        }
        LongDouble::Finite(BigInt::from_biguint(mantissa.sign(), rounded), exponent)
    }
}

/// Divides by 2 to the power `bits`, and rounds to the nearest integer, or to the even one in a tie.
fn shift_rounding(number: &BigUint, bits: u64) -> BigUint {
    let rounds_up = bits > 0 && number.bit(bits - 1) && (number.trailing_zeros() != Some(bits - 1) || number.bit(bits));
    (number >> bits) + u8::from(rounds_up)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_are_those_of_redis() {
        let parse = |text: &str| LongDouble::parse(text.as_bytes()).expect("is a number");
        for (a, b, sum) in [
            ("0.1", "0.2", "0.3"),
            ("10.50", ".1", "10.6"),
            ("5.0e3", "2e2", "5200"),
            ("1", "-1", "0"),
        ] {
            assert_eq!(parse(a).add(&parse(b)).as_deref(), Some(sum));
        }
        assert_eq!(parse("1e4932").add(&parse("1e4932")), None);
        assert!(
            ["", " 1", "nan", "1e5000", "1e-6000", "1_0"]
                .iter()
                .all(|text| LongDouble::parse(text.as_bytes()).is_none())
        );
    }
}
