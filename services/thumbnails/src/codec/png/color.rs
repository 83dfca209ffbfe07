//! The colour chunks of a PNG, interpreted as Chromium does. In order of precedence they are `cICP`, `iCCP`, `sRGB`, and `gAMA`
//! with an optional `cHRM`.

use png::Info;

use crate::ops::color::{ColorSpace, Transfer};
use crate::picture::Picture;

/// Chunks store luminance in units of 0.0001 cd/m².
const UNITS_PER_NIT: f32 = 10_000.0;
/// Without `cHRM`, a gamma within this fraction of 2.2 means sRGB.
const GAMMA_TOLERANCE: f32 = 0.05;
/// The H.273 code point for "unspecified".
const UNSPECIFIED: u8 = 2;

/// Attaches the colour space of the file to its pixels.
pub fn apply(info: &Info<'_>, picture: &mut Picture) {
    match color_space(info) {
        Some(space) => space.apply(picture),
        None => picture.icc = info.icc_profile.as_deref().map(Into::into),
    }
}

/// Returns `None` if the ICC profile applies, or if the file declares nothing but sRGB.
pub fn color_space(info: &Info<'_>) -> Option<ColorSpace> {
    from_cicp(info).or_else(|| from_gamma(info))
}

fn from_cicp(info: &Info<'_>) -> Option<ColorSpace> {
    let cicp = info.coding_independent_code_points.as_ref()?;
    if !cicp.is_video_full_range_image || [cicp.color_primaries, cicp.transfer_function].contains(&UNSPECIFIED) {
        return None;
    }
    let transfer = match cicp.transfer_function {
        // Television curves are displayed with the gamma of ITU-R BT.1886.
        1 | 6 | 14 | 15 => Transfer::Gamma(2.4),
        code => Transfer::from_cicp(code.into()),
    };
    let content = info.content_light_level.as_ref().map(|level| level.max_content_light_level);
    let display = info
        .mastering_display_color_volume
        .as_ref()
        .map(|display| display.max_luminance);
    let mut space = ColorSpace::new(cicp.color_primaries.into(), transfer);
    space.peak_nits = content
        .filter(|peak| *peak > 0)
        .or(display)
        .map(|peak| peak as f32 / UNITS_PER_NIT);
    Some(space)
}

fn from_gamma(info: &Info<'_>) -> Option<ColorSpace> {
    if info.icc_profile.is_some() || info.srgb.is_some() {
        return None;
    }
    // The chunk stores the exponent for encoding.
    let gamma = 1.0 / info.gama_chunk?.into_value();
    if !(0.1..=10.0).contains(&gamma) {
        return None;
    }
    let with_chromaticities = info.chrm_chunk.and_then(|chunk| {
        let points = [chunk.white, chunk.red, chunk.green, chunk.blue].map(|(x, y)| (x.into_value(), y.into_value()));
        ColorSpace::from_chromaticities(points, Transfer::Gamma(gamma))
    });
    let is_srgb = (2.2 / gamma - 1.0).abs() < GAMMA_TOLERANCE;
    with_chromaticities.or_else(|| (!is_srgb).then(|| ColorSpace::new(UNSPECIFIED.into(), Transfer::Gamma(gamma))))
}
