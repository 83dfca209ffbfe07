//! Colour spaces that a file describes without an ICC profile: by ITU-T H.273 code points (CICP), or by gamma and chromaticities.

use moxcms::{
    Chromaticity, CicpColorPrimaries, CicpProfile, ColorPrimaries, ColorProfile, MatrixCoefficients, ToneReprCurve,
    TransferCharacteristics,
};

use super::ToneMapper;
use crate::picture::Picture;

/// The function that maps samples to light.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Transfer {
    Srgb,
    /// Light is the sample raised to this power.
    Gamma(f32),
    /// HDR with the perceptual quantizer (SMPTE ST 2084).
    Pq,
    /// HDR with hybrid log-gamma (ITU-R BT.2100).
    Hlg,
}

impl Transfer {
    /// Interprets an H.273 code point. Television curves and unknown ones are treated as sRGB.
    pub fn from_cicp(code: u32) -> Transfer {
        match code {
            4 => Transfer::Gamma(2.2),
            5 => Transfer::Gamma(2.8),
            8 => Transfer::Gamma(1.0),
            16 => Transfer::Pq,
            17 => Transfer::Gamma(2.6),
            18 => Transfer::Hlg,
            _ => Transfer::Srgb,
        }
    }

    fn is_hdr(self) -> bool {
        matches!(self, Transfer::Pq | Transfer::Hlg)
    }
}

/// An RGB colour space.
#[derive(Clone, Debug)]
pub struct ColorSpace {
    /// A profile with the primaries and the sRGB curve. `None` means the primaries of sRGB.
    primaries: Option<ColorProfile>,
    transfer: Transfer,
    /// The luminance of the brightest pixel of an HDR image in cd/m², if the file declares it.
    pub peak_nits: Option<f32>,
}

impl ColorSpace {
    /// Creates a colour space from the H.273 code point of its primaries. Unknown primaries are treated as those of sRGB.
    pub fn new(primaries: u32, transfer: Transfer) -> ColorSpace {
        use CicpColorPrimaries::{Bt709, Reserved, Unspecified};
        let primaries = u8::try_from(primaries)
            .ok()
            .and_then(|code| CicpColorPrimaries::try_from(code).ok());
        ColorSpace {
            primaries: primaries
                .filter(|primaries| !matches!(primaries, Bt709 | Reserved | Unspecified))
                .map(profile_of),
            transfer,
            peak_nits: None,
        }
    }

    /// Creates a colour space from the CIE x and y of white, red, green and blue. Returns `None` if they span no colour space.
    pub fn from_chromaticities(points: [(f32, f32); 4], transfer: Transfer) -> Option<ColorSpace> {
        let [white, red, green, blue] = points.map(|(x, y)| Chromaticity::new(x, y));
        let area = (green.x - red.x) * (blue.y - red.y) - (blue.x - red.x) * (green.y - red.y);
        if area.abs() < 1e-3 || points.iter().any(|(x, y)| *y <= 0.0 || x + y > 1.001) {
            return None;
        }
        let mut profile = profile_of(CicpColorPrimaries::Bt709);
        profile.update_rgb_colorimetry(white.to_xyyb(), ColorPrimaries { red, green, blue });
        Some(ColorSpace {
            primaries: Some(profile),
            transfer,
            peak_nits: None,
        })
    }

    /// Returns the colour space of an ICC profile whose `cicp` tag declares HDR.
    pub fn from_hdr_profile(profile: &ColorProfile) -> Option<ColorSpace> {
        let cicp = profile.cicp?;
        let transfer = Transfer::from_cicp(cicp.transfer_characteristics as u32);
        transfer
            .is_hdr()
            .then(|| ColorSpace::new(cicp.color_primaries as u32, transfer))
    }

    /// Returns a converter to sRGB if 8-bit samples would show banding in this colour space, as they do for HDR and for linear
    /// light. A decoder that has more bits passes its samples through it, and does not call [`ColorSpace::apply`].
    pub fn tone_mapper(&self) -> Option<ToneMapper> {
        let is_nearly_linear = matches!(self.transfer, Transfer::Gamma(gamma) if gamma < 1.5);
        (self.transfer.is_hdr() || is_nearly_linear).then(|| ToneMapper::new(&self.profile(), self.transfer, self.peak_nits))
    }

    /// Declares that the RGB or RGBA samples of `picture` are in this colour space. HDR is tone-mapped to sRGB immediately. Other
    /// colour spaces become a profile, so that they are converted after scaling, or kept.
    pub fn apply(&self, picture: &mut Picture) {
        picture.icc = None;
        if self.transfer.is_hdr() {
            ToneMapper::new(&self.profile(), self.transfer, self.peak_nits).map_picture(picture);
        } else if self.primaries.is_some() || self.transfer != Transfer::Srgb {
            picture.icc = self.profile().encode().ok().map(Into::into);
        }
    }

    fn profile(&self) -> ColorProfile {
        let mut profile = self
            .primaries
            .clone()
            .unwrap_or_else(|| profile_of(CicpColorPrimaries::Bt709));
        if let Transfer::Gamma(gamma) = self.transfer {
            let curve = Some(ToneReprCurve::Parametric(vec![gamma]));
            (profile.red_trc, profile.green_trc, profile.blue_trc) = (curve.clone(), curve.clone(), curve);
            // The tag would override the curves.
            profile.cicp = None;
        }
        profile
    }
}

fn profile_of(color_primaries: CicpColorPrimaries) -> ColorProfile {
    ColorProfile::new_from_cicp(CicpProfile {
        color_primaries,
        transfer_characteristics: TransferCharacteristics::Srgb,
        matrix_coefficients: MatrixCoefficients::Identity,
        full_range: true,
    })
}
