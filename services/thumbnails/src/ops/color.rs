//! Colour conversion to sRGB from ICC profiles, CMYK and other colour spaces.

mod space;
mod tone_map;

use moxcms::{ColorProfile, DataColorSpace, Layout, TransformOptions};

pub use self::space::{ColorSpace, Transfer};
pub use self::tone_map::ToneMapper;
use crate::picture::{Picture, Samples};

/// Larger profiles are ignored. Printer profiles have a few megabytes.
const PROFILE_MAX: usize = 4 << 20;

/// Returns true if the profile, if any, describes the current samples. This is false for CMYK, and for a greyscale profile
/// because the samples were expanded to RGB.
pub fn profile_matches_samples(picture: &Picture) -> bool {
    let is_own = |icc: &[u8]| icc.get(16..20) == Some(b"RGB ");
    picture.samples() != Samples::Cmyk && picture.icc.as_deref().is_none_or(is_own)
}

/// Returns `None` for a profile that is corrupt or too large.
pub fn parse_profile(icc: &[u8]) -> Option<ColorProfile> {
    if icc.len() <= PROFILE_MAX {
        ColorProfile::new_from_slice(icc).ok()
    } else {
        None
    }
}

/// Converts an image to sRGB and removes its profile. A profile that is corrupt or does not match the pixels is ignored.
pub fn to_srgb(mut picture: Picture) -> Picture {
    let profile = picture.icc.as_deref().and_then(parse_profile);
    if picture.samples() != Samples::Cmyk
        && let Some(hdr) = profile.as_ref().and_then(ColorSpace::from_hdr_profile)
    {
        hdr.apply(&mut picture);
        return picture;
    }
    let done = match picture.samples() {
        Samples::Cmyk => Some(
            profile
                .and_then(|profile| convert_cmyk(&picture, &profile))
                .unwrap_or_else(|| convert_cmyk_without_profile(&picture)),
        ),
        _ => profile.and_then(|profile| match profile.color_space {
            DataColorSpace::Rgb => convert_rgb(&picture, &profile),
            DataColorSpace::Gray => convert_grey(&picture, &profile),
            _ => None,
        }),
    };
    let mut picture = done.unwrap_or(picture);
    picture.icc = None;
    picture
}

fn convert_rgb(picture: &Picture, profile: &ColorProfile) -> Option<Picture> {
    let layout = match picture.samples() {
        Samples::Rgba => Layout::Rgba,
        _ => Layout::Rgb,
    };
    let transform = profile
        .create_transform_8bit(layout, &ColorProfile::new_srgb(), layout, TransformOptions::default())
        .ok()?;
    let mut pixels = vec![0; picture.pixels().len()];
    transform.transform(picture.pixels(), &mut pixels).ok()?;
    Picture::new(picture.width(), picture.height(), picture.samples(), pixels)
}

/// Applies a greyscale profile to pixels that were expanded to three equal samples.
fn convert_grey(picture: &Picture, profile: &ColorProfile) -> Option<Picture> {
    let samples = picture.samples().bytes();
    let mut pixels = picture.pixels().to_vec();
    if pixels
        .chunks_exact(samples)
        .any(|pixel| pixel[0] != pixel[1] || pixel[1] != pixel[2])
    {
        return None;
    }
    let transform = profile
        .create_transform_8bit(
            Layout::Gray,
            &ColorProfile::new_srgb(),
            Layout::Rgb,
            TransformOptions::default(),
        )
        .ok()?;
    let (all, mut rgb) = (Vec::from_iter(0..=255), [0; 256 * 3]);
    transform.transform(&all, &mut rgb).ok()?;
    for pixel in pixels.chunks_exact_mut(samples) {
        let at = usize::from(pixel[0]) * 3;
        pixel[..3].copy_from_slice(&rgb[at..at + 3]);
    }
    Picture::new(picture.width(), picture.height(), picture.samples(), pixels)
}

fn convert_cmyk(picture: &Picture, profile: &ColorProfile) -> Option<Picture> {
    if profile.color_space != DataColorSpace::Cmyk {
        return None;
    }
    let transform = profile
        .create_transform_8bit(
            Layout::Rgba,
            &ColorProfile::new_srgb(),
            Layout::Rgb,
            TransformOptions::default(),
        )
        .ok()?;
    let mut pixels = vec![0; picture.pixels().len() / 4 * 3];
    let mut inks = vec![0; picture.stride()];
    for (row, rgb) in picture.rows().zip(pixels.chunks_exact_mut(inks.len() / 4 * 3)) {
        // In profiles 255 means full ink, but in our samples it means no ink.
        inks.iter_mut().zip(row).for_each(|(ink, stored)| *ink = 255 - stored);
        transform.transform(&inks, rgb).ok()?;
    }
    Picture::new(picture.width(), picture.height(), Samples::Rgb, pixels)
}

/// The red, green and blue of the 16 combinations of solid inks. Bit 0 of the index is cyan, then magenta, yellow and black.
/// Values outside 0 to 255 are colours outside sRGB.
const OVERPRINTS: [[i16; 16]; 3] = [
    [255, -172, 233, 27, 266, -50, 233, 39, 39, 29, 44, 24, 43, 25, 44, 28],
    [255, 157, 38, 50, 233, 146, 41, 47, 32, 39, 34, 26, 38, 35, 30, 32],
    [255, 227, 131, 127, 9, 63, 51, 54, 38, 45, 45, 41, 46, 36, 37, 40],
];
/// The dot gain of each ink, as seen in red, green and blue.
const DOT_GAINS: [[f32; 4]; 3] = [
    [-0.32, 0.64, 0.71, 0.03],
    [0.37, -0.01, 0.66, -0.03],
    [0.84, 0.26, -0.15, 0.01],
];

/// Converts CMYK without a profile as offset printing shows it, with a Neugebauer model. The constants are a least-squares fit
/// to the output of `vips thumbnail` for 4,000 random colours, with a mean error of 3 in 255.
fn convert_cmyk_without_profile(picture: &Picture) -> Picture {
    let convert = |inks: &[u8], channel: usize| {
        let mut values = OVERPRINTS[channel].map(f32::from);
        for ink in (0..4).rev() {
            let amount = f32::from(!inks[ink]) / 255.0;
            let coverage = amount + DOT_GAINS[channel][ink] * amount * (1.0 - amount);
            for at in 0..1 << ink {
                values[at] += (values[at + (1 << ink)] - values[at]) * coverage;
            }
        }
        (values[0] + 0.5) as u8
    };
    let rgb = picture
        .pixels()
        .as_chunks::<4>()
        .0
        .iter()
        .flat_map(|inks| [0, 1, 2].map(|channel| convert(inks, channel)));
    Picture::new(picture.width(), picture.height(), Samples::Rgb, rgb.collect()).expect("three samples for each four")
}

/// Converts luma and zero-centred chroma, given the weights of red and blue in luma.
#[inline]
pub fn ycbcr_to_rgb([luma, cb, cr]: [f32; 3], red_weight: f32, blue_weight: f32) -> [f32; 3] {
    let red = luma + 2.0 * (1.0 - red_weight) * cr;
    let blue = luma + 2.0 * (1.0 - blue_weight) * cb;
    [
        red,
        (luma - red_weight * red - blue_weight * blue) / (1.0 - red_weight - blue_weight),
        blue,
    ]
}

/// Converts CIELAB with a D65 white point, which is what libvips assumes.
pub fn lab_to_srgb(lightness: f32, a: f32, b: f32) -> [u8; 3] {
    const XYZ_TO_RGB: [[f32; 3]; 3] = [
        [3.2406, -1.5372, -0.4986],
        [-0.9689, 1.8758, 0.0415],
        [0.0557, -0.2040, 1.0570],
    ];
    let expand = |value: f32| {
        if value > 6.0 / 29.0 {
            value.powi(3)
        } else {
            (value - 4.0 / 29.0) / 7.787
        }
    };
    let level = (lightness + 16.0) / 116.0;
    let (x, y, z) = (
        0.95047 * expand(level + a / 500.0),
        expand(level),
        1.08883 * expand(level - b / 200.0),
    );
    XYZ_TO_RGB.map(|row| linear_to_srgb(row[0] * x + row[1] * y + row[2] * z))
}

/// Applies the sRGB transfer function to linear light from 0 to 1.
pub fn linear_to_srgb(linear: f32) -> u8 {
    let encoded = if linear <= 0.003_130_8 {
        12.92 * linear
    } else {
        1.055 * linear.powf(1.0 / 2.4) - 0.055
    };
    (encoded * 255.0 + 0.5) as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_gamut_is_converted_to_srgb() {
        let mut picture = Picture::filled(2, 2, &[200, 100, 100]);
        picture.icc = Some(ColorProfile::new_display_p3().encode().expect("encodes").into());
        let srgb = to_srgb(picture.clone());
        let [red, green, _] = srgb.pixel(0, 0) else {
            panic!("three samples")
        };
        // The same colour has more red and less green in the smaller space.
        assert!(*red > 205 && *green < 98, "{:?}", srgb.pixel(0, 0));
        assert_eq!(srgb.icc, None);
        picture.icc = Some(ColorProfile::new_srgb().encode().expect("encodes").into());
        let same = to_srgb(picture.clone());
        assert!(same.pixel(0, 0)[0].abs_diff(200) <= 1);
        picture.icc = Some(b"no profile at all".as_slice().into());
        assert_eq!(to_srgb(picture).pixel(0, 0), [200, 100, 100]);
    }

    #[test]
    fn greyscale_profile_is_applied_and_removed() {
        let linear = ColorProfile::new_gray_with_gamma(1.0).encode().expect("encodes");
        for pixel in [&[128, 128, 128][..], &[128, 128, 128, 9], &[128, 128, 129]] {
            let mut picture = Picture::filled(2, 2, pixel);
            picture.icc = Some(linear.as_slice().into());
            assert!(!profile_matches_samples(&picture));
            let srgb = to_srgb(picture);
            let expected = if pixel[2] == 128 { 188 } else { 128 };
            assert!(srgb.pixel(1, 1)[1].abs_diff(expected) <= 1, "{:?}", srgb.pixel(1, 1));
            assert_eq!(
                (srgb.pixel(1, 1).get(3), profile_matches_samples(&srgb)),
                (pixel.get(3), true)
            );
        }
    }

    #[test]
    fn cmyk_without_a_profile_is_converted_to_rgb() {
        let pixels = vec![255, 255, 255, 255, 0, 255, 255, 255, 255, 255, 255, 0];
        let picture = Picture::new(3, 1, Samples::Cmyk, pixels).expect("fits");
        assert_eq!(to_srgb(picture).pixels(), [255, 255, 255, 0, 157, 227, 39, 32, 38]);
    }
}
