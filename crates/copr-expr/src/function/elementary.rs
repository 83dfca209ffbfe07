//! Logarithms, powers and trigonometric functions, rounded exactly as TiDB rounds them on x86-64.
//!
//! The C library is more accurate, but a filter such as `FLOOR(LOG10(x)) = 3` must select the same rows wherever it runs. These
//! are therefore the published algorithms that Go's runtime uses, with the same order of operations: FDLIBM's logarithm,
//! Shibata's exponential (2010), the polynomials of Cephes, and Payne and Hanek's argument reduction (1983).

use std::f64::consts::{FRAC_1_SQRT_2, FRAC_2_PI, FRAC_PI_2, FRAC_PI_4, LOG2_E, LOG10_E, PI};

const FRACTION_BITS: u32 = 52;
const FRACTION_MASK: u64 = (1 << FRACTION_BITS) - 1;
const EXPONENT_BIAS: i64 = 1023;

/// The binary digits of 4/π. The first word is the integer part.
const FOUR_OVER_PI: [u64; 20] = [
    0x0000_0000_0000_0001,
    0x45f3_06dc_9c88_2a53,
    0xf84e_afa3_ea69_bb81,
    0xb6c5_2b32_7887_2083,
    0xfca2_c757_bd77_8ac3,
    0x6e48_dc74_849b_a5c0,
    0x0c92_5dd4_13a3_2439,
    0xfc3b_d639_6253_4e7d,
    0xd104_6bea_5d76_8909,
    0xd338_e04d_68be_fc82,
    0x7323_ac73_06a6_73e9,
    0x3908_bf17_7bf2_5076,
    0x3ff1_2fff_bc0b_301f,
    0xde5e_2316_b414_da3e,
    0xda6c_fd9e_4f96_136e,
    0x9e8c_7ecd_3cbf_d45a,
    0xea4f_758f_d7cb_e2f6,
    0x7a0e_73ef_14a5_25d4,
    0xd7f6_bf62_3f1a_ba10,
    0xac06_608d_f8f6_d757,
];

// Coefficients start with the highest power.
const LOG_ODD: [f64; 4] = [
    0.14798198605116586,
    0.1818357216161805,
    0.2857142874366239,
    0.6666666666666735,
];
const LOG_EVEN: [f64; 3] = [0.15313837699209373, 0.22222198432149784, 0.3999999999940942];
const SINE: [f64; 6] = [
    1.5896230157654656e-10,
    -2.5050747762857807e-8,
    2.7557313621385722e-6,
    -0.0001984126982958954,
    0.008333333333322118,
    -0.1666666666666663,
];
const COSINE: [f64; 6] = [
    -1.1358536521387682e-11,
    2.087570084197473e-9,
    -2.755731417929674e-7,
    2.4801587288851704e-5,
    -0.0013888888888873056,
    0.041666666666666595,
];
const TANGENT_NUMERATOR: [f64; 3] = [-13093.693918138379, 1153516.6483858742, -17956525.197648488];
const TANGENT_DENOMINATOR: [f64; 5] = [
    1.0,
    13681.296347069296,
    -1320892.3444021097,
    25008380.18233579,
    -53869575.592945464,
];
const ARCTANGENT_NUMERATOR: [f64; 5] = [
    -0.8750608600031904,
    -16.157537187333652,
    -75.00855792314705,
    -122.88666844901361,
    -64.85021904942025,
];
const ARCTANGENT_DENOMINATOR: [f64; 6] = [
    1.0,
    24.858464901423062,
    165.02700983169885,
    432.88106049129027,
    485.3903996359137,
    194.5506571482614,
];

// Constants as sums of parts. A product with the first part is exact.
const LN_2_FOR_LOG: [f64; 2] = [0.6931471803691238, 1.9082149292705877e-10];
const LN_2_FOR_EXP: [f64; 2] = [0.693147180559663, 2.8235290563031577e-13];
const QUARTER_PI: [f64; 3] = [0.7853981256484985, 3.774894707930798e-8, 2.6951514290790595e-15];
/// What `FRAC_PI_2` lacks of π/2.
const HALF_PI_REST: f64 = 6.123233995736766e-17;

/// Reads a subnormal number as if it had a leading one, as TiDB does.
pub fn ln(x: f64) -> f64 {
    if x <= 0.0 || !x.is_finite() {
        return x.ln();
    }
    let (fraction, exponent) = split_bits(x);
    let (f, k) = if fraction <= FRAC_1_SQRT_2 {
        (2.0 * fraction - 1.0, (exponent - 1) as f64)
    } else {
        (fraction - 1.0, exponent as f64)
    };
    let s = f / (2.0 + f);
    let s4 = (s * s) * (s * s);
    let series = s * s * polynomial(&LOG_ODD, s4) + s4 * polynomial(&LOG_EVEN, s4);
    let (half_square, [high, low]) = (0.5 * f * f, LN_2_FOR_LOG);
    k * high - ((half_square - (s * (half_square + series) + k * low)) - f)
}

pub fn log10(x: f64) -> f64 {
    ln(x) * LOG10_E
}

pub fn log2(x: f64) -> f64 {
    if x <= 0.0 || !x.is_finite() {
        return x.log2();
    }
    match split(x) {
        (0.5, exponent) => (exponent - 1) as f64,
        (fraction, exponent) => ln(fraction) * LOG2_E + exponent as f64,
    }
}

pub fn exp(x: f64) -> f64 {
    let k = (x * LOG2_E).round_ties_even();
    if k >= 1024.0 {
        return f64::INFINITY;
    }
    if k < -1075.0 {
        return 0.0;
    }
    // The Taylor series gives e^r - 1 for a sixteenth of the remainder, which is then squared four times.
    let r = LN_2_FOR_EXP.iter().fold(x, |rest, part| (-k).mul_add(*part, rest)) / 16.0;
    let factorials = [5040.0, 720.0, 120.0, 24.0, 6.0, 2.0, 1.0_f64].into_iter();
    let series = factorials.fold(1.0 / 40_320.0_f64, |sum, factorial| sum.mul_add(r, factorial.recip()));
    let square_root = (0..3).fold(r * series, |y, _| y * (y + 2.0));
    scale(square_root.mul_add(square_root + 2.0, 1.0), k as i64)
}

pub fn pow(x: f64, y: f64) -> f64 {
    let (mut whole, mut part) = (y.abs().trunc(), y.abs().fract());
    // These results are exact or not finite.
    if x == 0.0 || x == 1.0 || y == 1.0 || !x.is_finite() || !y.is_finite() || whole >= 2f64.powi(63) || (x < 0.0 && part != 0.0)
    {
        return x.powf(y);
    }
    if y.abs() == 0.5 {
        return if y > 0.0 { x.sqrt() } else { x.sqrt().recip() };
    }
    if part > 0.5 {
        (whole, part) = (whole + 1.0, part - 1.0);
    }
    // Repeated squaring, with the powers of two kept apart so that nothing overflows early.
    let (mut product, mut exponent) = (if part == 0.0 { 1.0 } else { exp(part * ln(x)) }, 0);
    let (mut square, mut square_exponent) = split(x);
    let mut bits = whole as u64;
    while bits != 0 {
        if square_exponent.abs() > 1 << 12 {
            exponent += square_exponent;
            break;
        }
        if bits & 1 == 1 {
            (product, exponent) = (product * square, exponent + square_exponent);
        }
        let (fraction, carry) = split(square * square);
        (square, square_exponent) = (fraction, 2 * square_exponent + carry);
        bits >>= 1;
    }
    if y < 0.0 {
        scale(product.recip(), -exponent)
    } else {
        scale(product, exponent)
    }
}

pub fn sin(x: f64) -> f64 {
    let (quadrant, z) = reduce(x.abs());
    x.signum() * sine_in(quadrant, z)
}

pub fn cos(x: f64) -> f64 {
    let (quadrant, z) = reduce(x.abs());
    sine_in(quadrant + 1, z)
}

pub fn tan(x: f64) -> f64 {
    let (quadrant, z) = reduce(x.abs());
    let zz = z * z;
    let tangent = if zz > 1e-14 {
        z + z * (zz * polynomial(&TANGENT_NUMERATOR, zz) / polynomial(&TANGENT_DENOMINATOR, zz))
    } else {
        z
    };
    x.signum() * if quadrant % 2 == 1 { -tangent.recip() } else { tangent }
}

pub fn atan(x: f64) -> f64 {
    const TAN_3_PI_8: f64 = 2.414213562373095;
    let near_zero = |z: f64| {
        let zz = z * z;
        z * (zz * polynomial(&ARCTANGENT_NUMERATOR, zz) / polynomial(&ARCTANGENT_DENOMINATOR, zz)) + z
    };
    let magnitude = match x.abs() {
        z if z <= 0.66 => near_zero(z),
        z if z > TAN_3_PI_8 => FRAC_PI_2 - near_zero(z.recip()) + HALF_PI_REST,
        z => FRAC_PI_4 + near_zero((z - 1.0) / (z + 1.0)) + 0.5 * HALF_PI_REST,
    };
    magnitude.copysign(x)
}

pub fn atan2(y: f64, x: f64) -> f64 {
    if x == 0.0 || y == 0.0 {
        return y.atan2(x);
    }
    match atan(y / x) {
        angle if x > 0.0 => angle,
        angle if angle <= 0.0 => angle + PI,
        angle => angle - PI,
    }
}

pub fn asin(x: f64) -> f64 {
    let (sine, cosine) = (x.abs(), (1.0 - x * x).sqrt());
    let magnitude = if sine > 0.7 {
        FRAC_PI_2 - atan(cosine / sine)
    } else {
        atan(sine / cosine)
    };
    magnitude.copysign(x)
}

pub fn acos(x: f64) -> f64 {
    FRAC_PI_2 - asin(x)
}

fn polynomial(coefficients: &[f64], x: f64) -> f64 {
    coefficients.iter().fold(0.0, |sum, coefficient| sum * x + coefficient)
}

/// Returns the sine of `quadrant * π/2 + z`.
fn sine_in(quadrant: u64, z: f64) -> f64 {
    let zz = z * z;
    let value = if quadrant % 2 == 1 {
        1.0 - 0.5 * zz + zz * zz * polynomial(&COSINE, zz)
    } else {
        z + z * zz * polynomial(&SINE, zz)
    };
    if quadrant % 4 < 2 { value } else { -value }
}

/// Splits `x`, which is not negative, into `quadrant * π/2 + z` with `z` within π/4 of zero. Full turns can be dropped.
fn reduce(x: f64) -> (u64, f64) {
    if !x.is_finite() {
        return (0, f64::NAN);
    }
    if x < f64::from(1 << 29) {
        let octants = ((x * (2.0 * FRAC_2_PI)) as u64).next_multiple_of(2);
        return (
            octants / 2,
            QUARTER_PI.iter().fold(x, |rest, part| rest - octants as f64 * part),
        );
    }
    // Only 192 digits of 4/π matter. Earlier ones add full turns, and later ones are too small.
    let (mantissa, exponent) = (u128::from(x.to_bits() & FRACTION_MASK | 1 << FRACTION_BITS), split_bits(x).1);
    let first = exponent as usize + 8;
    let [high, middle, low] = [0, 1, 2].map(|word| {
        let at = first / 64 + word;
        (u128::from(FOUR_OVER_PI[at]) << 64 | u128::from(FOUR_OVER_PI[at + 1])) << (first % 64) >> 64
    });
    // The octant is in the top three bits, and the fraction of an octant in the others.
    let product = (high << 64 | middle)
        .wrapping_mul(mantissa)
        .wrapping_add((low * mantissa) >> 64);
    // Go shifts only the upper half, which repeats three bits of the fraction.
    let (octant, fraction) = ((product >> 125) as u64, product >> 61 << 64 | u128::from(product as u64));
    let dropped = 75u32.saturating_sub(fraction.leading_zeros());
    let fraction = (fraction >> dropped << dropped) as f64 / 2f64.powi(128);
    (octant.div_ceil(2), (fraction - (octant % 2) as f64) * FRAC_PI_4)
}

/// Splits a finite number other than zero into a fraction with a magnitude in `[0.5, 1)`, and a power of two.
fn split(x: f64) -> (f64, i64) {
    let shift = if x.is_subnormal() { FRACTION_BITS.into() } else { 0 };
    let (fraction, exponent) = split_bits(x * power_of_two(shift));
    (fraction.copysign(x), exponent - shift)
}

/// Like [`split`], but ignores the sign and assumes a normal number.
fn split_bits(x: f64) -> (f64, i64) {
    let bits = x.abs().to_bits();
    let fraction = f64::from_bits(bits & FRACTION_MASK | 0.5f64.to_bits());
    (fraction, (bits >> FRACTION_BITS) as i64 - (EXPONENT_BIAS - 1))
}

/// Returns `x * 2^exponent`, rounded once.
fn scale(x: f64, exponent: i64) -> f64 {
    if x == 0.0 || !x.is_finite() {
        return x;
    }
    let (fraction, own) = split(x);
    let exponent = (exponent + own).clamp(-2000, 2000);
    fraction * power_of_two(exponent / 2) * power_of_two(exponent - exponent / 2)
}

fn power_of_two(exponent: i64) -> f64 {
    f64::from_bits(((exponent + EXPONENT_BIAS) as u64) << FRACTION_BITS)
}
