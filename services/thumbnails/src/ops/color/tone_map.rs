//! Tone mapping: converts HDR to sRGB, as Chromium displays it on an SDR screen.
//!
//! Samples become linear light in BT.2020 primaries, where 1 is the HDR reference white of 203 cd/m² (ITU-R BT.2408). Light up to
//! that white is scaled by a constant of 0.5 to 1, which leaves space for highlights. Brighter light follows a quadratic Bézier
//! curve that reaches 1 at the peak of the image. The curve is evaluated for the largest channel, and all three channels get the
//! same gain, which preserves hue. For example, with a peak of 1,000 cd/m², reference white becomes 0.5, or 188 in sRGB.

use moxcms::ColorProfile;

use super::{Transfer, linear_to_srgb};
use crate::picture::Picture;

const REFERENCE_WHITE_NITS: f32 = 203.0;
/// The peak of an image that declares none, and of the display that HLG is defined for.
const NOMINAL_PEAK_NITS: f32 = 1000.0;
const PQ_PEAK_NITS: f32 = 10_000.0;
/// How far the Bézier curve's control point is from reference white, as a fraction of the way to full brightness.
const CONTROL_POINT: f32 = 0.65;
const BT2020_LUMA: [f32; 3] = [0.2627, 0.678, 0.0593];
const TABLE_LEN: usize = 4096;

type Matrix = [[f32; 3]; 3];

/// Converts samples of any bit depth to 8-bit sRGB.
pub struct ToneMapper {
    to_linear: Table<f32>,
    to_bt2020: Matrix,
    /// HLG's gain from scene light to display light, by the square root of luminance.
    hlg_gain: Option<Table<f32>>,
    curve: Curve,
    to_srgb_primaries: Matrix,
    to_srgb: Table<u8>,
}

impl ToneMapper {
    pub(super) fn new(primaries: &ColorProfile, transfer: Transfer, peak_nits: Option<f32>) -> ToneMapper {
        let matrix =
            |from: &ColorProfile, to: &ColorProfile| from.transform_matrix(to).v.map(|row| row.map(|value| value as f32));
        let bt2020 = ColorProfile::new_bt2020();
        let peak_nits = match transfer {
            Transfer::Pq | Transfer::Hlg => peak_nits.filter(|nits| *nits > 0.0).unwrap_or(NOMINAL_PEAK_NITS),
            Transfer::Srgb | Transfer::Gamma(_) => REFERENCE_WHITE_NITS,
        };
        ToneMapper {
            to_linear: Table::new(|sample| to_linear(transfer, sample)),
            to_bt2020: matrix(primaries, &bt2020),
            // The system gamma of 1.2 multiplies light by its luminance to the power of 0.2.
            hlg_gain: (transfer == Transfer::Hlg)
                .then(|| Table::new(|root| root.powf(0.4) * NOMINAL_PEAK_NITS / REFERENCE_WHITE_NITS)),
            curve: Curve::new(peak_nits.clamp(REFERENCE_WHITE_NITS, PQ_PEAK_NITS) / REFERENCE_WHITE_NITS),
            to_srgb_primaries: matrix(&bt2020, &ColorProfile::new_srgb()),
            to_srgb: Table::new(linear_to_srgb),
        }
    }

    /// Converts one pixel, whose samples range from 0 to 1.
    #[inline]
    pub fn map(&self, rgb: [f32; 3]) -> [u8; 3] {
        let mut light = multiply(&self.to_bt2020, rgb.map(|sample| self.to_linear.get(sample)));
        if let Some(gains) = &self.hlg_gain {
            let gain = gains.get(dot(BT2020_LUMA, light).sqrt());
            light = light.map(|channel| channel * gain);
        }
        let gain = self.curve.gain(light[0].max(light[1]).max(light[2]));
        multiply(&self.to_srgb_primaries, light).map(|channel| self.to_srgb.get(channel * gain))
    }

    pub(super) fn map_picture(&self, picture: &mut Picture) {
        let step = picture.samples().bytes();
        for pixel in picture.pixels_mut().chunks_exact_mut(step) {
            let rgb = self.map([pixel[0], pixel[1], pixel[2]].map(|sample| f32::from(sample) / 255.0));
            pixel[..3].copy_from_slice(&rgb);
        }
    }
}

/// A function that is tabulated from 0 to 1.
struct Table<T>(Vec<T>);

impl<T: Copy> Table<T> {
    fn new(function: impl Fn(f32) -> T) -> Table<T> {
        Table(
            (0..TABLE_LEN)
                .map(|index| function(index as f32 / (TABLE_LEN - 1) as f32))
                .collect(),
        )
    }

    /// Returns the nearest entry. The input is clamped.
    #[inline]
    fn get(&self, input: f32) -> T {
        self.0[((input * (TABLE_LEN - 1) as f32 + 0.5) as u32 as usize).min(TABLE_LEN - 1)]
    }
}

/// Compresses light from 0 to `peak` into 0 to 1.
struct Curve {
    peak: f32,
    /// The output for reference white.
    white: f32,
    /// The input and output at the middle control point. It continues the linear part, so the curve has no kink.
    control: (f32, f32),
}

impl Curve {
    fn new(peak: f32) -> Curve {
        let headroom = peak.log2() / (NOMINAL_PEAK_NITS / REFERENCE_WHITE_NITS).log2();
        let white = 1.0 - 0.5 * headroom.min(1.0);
        let output = white + CONTROL_POINT * (1.0 - white);
        Curve {
            peak,
            white,
            control: (output / white, output),
        }
    }

    #[inline]
    fn gain(&self, light: f32) -> f32 {
        if light <= 1.0 {
            return self.white;
        }
        if light >= self.peak {
            return 1.0 / light;
        }
        // Solve light = 1 + b t + a t² for the curve's parameter t.
        let (a, b) = (1.0 - 2.0 * self.control.0 + self.peak, 2.0 * (self.control.0 - 1.0));
        let t = 2.0 * (light - 1.0) / (b + (b * b + 4.0 * a * (light - 1.0)).sqrt());
        ((1.0 - t) * (1.0 - t) * self.white + 2.0 * t * (1.0 - t) * self.control.1 + t * t) / light
    }
}

/// Returns linear light relative to reference white, or for HLG, scene light from 0 to 1 (ITU-R BT.2100, tables 4 and 5).
fn to_linear(transfer: Transfer, sample: f32) -> f32 {
    match transfer {
        Transfer::Srgb if sample <= 0.04045 => sample / 12.92,
        Transfer::Srgb => ((sample + 0.055) / 1.055).powf(2.4),
        Transfer::Gamma(gamma) => sample.powf(gamma),
        Transfer::Pq => {
            let power = sample.powf(32.0 / 2523.0);
            let ratio = (power - 107.0 / 128.0).max(0.0) / (2413.0 / 128.0 - 2392.0 / 128.0 * power);
            ratio.powf(8192.0 / 1305.0) * PQ_PEAK_NITS / REFERENCE_WHITE_NITS
        }
        Transfer::Hlg if sample <= 0.5 => sample * sample / 3.0,
        Transfer::Hlg => (((sample - 0.559_910_7) / 0.178_832_77).exp() + 0.284_668_92) / 12.0,
    }
}

#[inline]
fn dot(one: [f32; 3], other: [f32; 3]) -> f32 {
    one[0] * other[0] + one[1] * other[1] + one[2] * other[2]
}

#[inline]
fn multiply(matrix: &Matrix, vector: [f32; 3]) -> [f32; 3] {
    matrix.map(|row| dot(row, vector))
}
