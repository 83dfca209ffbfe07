//! Converts decoded samples of any colour model and alpha convention to a [`Picture`].

use std::sync::Arc;

use crate::ops::color;
use crate::picture::{Picture, Samples, unpremultiply};

/// The meaning of the colour channels.
#[derive(Clone, Debug, PartialEq)]
pub enum Model {
    Grey,
    /// 0 is white.
    InvertedGrey,
    Palette(Vec<[u8; 3]>),
    Rgb,
    /// 0 is no ink.
    Cmyk,
    /// 255 is no ink.
    InvertedCmyk,
    /// With the luma weights of red and blue, and the sample values of zero and full scale for each channel.
    YCbCr {
        weights: (f32, f32),
        ranges: [f32; 6],
    },
    /// CIELAB. The a and b channels are signed, or offset by 128.
    Lab {
        is_signed: bool,
    },
}

impl Model {
    pub fn channels(&self) -> usize {
        match self {
            Model::Grey | Model::InvertedGrey | Model::Palette(_) => 1,
            Model::Rgb | Model::YCbCr { .. } | Model::Lab { .. } => 3,
            Model::Cmyk | Model::InvertedCmyk => 4,
        }
    }
}

/// The channel after the colour channels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alpha {
    None,
    Straight,
    Premultiplied,
}

impl Alpha {
    pub fn channels(self) -> usize {
        usize::from(self != Alpha::None)
    }
}

/// Interleaved 8-bit samples.
pub struct Channels {
    pub size: (u32, u32),
    pub model: Model,
    pub alpha: Alpha,
    pub samples: Vec<u8>,
    pub icc: Option<Arc<[u8]>>,
}

impl Channels {
    /// Returns `None` if the number of samples does not match the size.
    pub fn into_picture(mut self) -> Option<Picture> {
        let step = self.step();
        let is_intensity = !matches!(self.model, Model::Palette(_) | Model::Lab { .. } | Model::YCbCr { .. });
        if self.alpha == Alpha::Premultiplied && is_intensity {
            self.samples.chunks_exact_mut(step).for_each(unpremultiply);
        }
        let (layout, pixels) = match &self.model {
            Model::Rgb if self.alpha == Alpha::None => (Samples::Rgb, std::mem::take(&mut self.samples)),
            Model::Rgb => (Samples::Rgba, std::mem::take(&mut self.samples)),
            Model::Grey => (Samples::Rgb, self.map(|pixel| [pixel[0]; 3])),
            Model::InvertedGrey => (Samples::Rgb, self.map(|pixel| [!pixel[0]; 3])),
            Model::Palette(colors) => {
                let look_up = |pixel: &[u8]| colors.get(usize::from(pixel[0])).copied().unwrap_or_default();
                (Samples::Rgb, self.map(look_up))
            }
            Model::Cmyk => (Samples::Cmyk, self.map(|pixel| [!pixel[0], !pixel[1], !pixel[2], !pixel[3]])),
            Model::InvertedCmyk => (Samples::Cmyk, self.map(|pixel| [pixel[0], pixel[1], pixel[2], pixel[3]])),
            Model::YCbCr { weights, ranges } => (Samples::Rgb, self.map(|pixel| ycbcr(pixel, *weights, ranges))),
            Model::Lab { is_signed } => (Samples::Rgb, self.map(|pixel| lab(pixel, *is_signed))),
        };
        let mut picture = Picture::new(self.size.0, self.size.1, layout, pixels)?;
        picture.icc = self.icc.filter(|_| !matches!(self.model, Model::Lab { .. }));
        if self.alpha != Alpha::None && layout != Samples::Rgba {
            // A `Picture` cannot hold CMYK with alpha, so the colours are converted before scaling.
            picture = color::to_srgb(picture).to_rgba();
            for (pixel, source) in picture
                .pixels_mut()
                .as_chunks_mut::<4>()
                .0
                .iter_mut()
                .zip(self.samples.chunks_exact(step))
            {
                pixel[3] = source[step - 1];
            }
        }
        Some(picture)
    }

    fn step(&self) -> usize {
        self.model.channels() + self.alpha.channels()
    }

    fn map<const N: usize>(&self, convert: impl Fn(&[u8]) -> [u8; N]) -> Vec<u8> {
        self.samples
            .chunks_exact(self.step())
            .map(convert)
            .collect::<Vec<_>>()
            .into_flattened()
    }
}

fn ycbcr(pixel: &[u8], weights: (f32, f32), ranges: &[f32; 6]) -> [u8; 3] {
    let level = |at: usize| (f32::from(pixel[at]) - ranges[2 * at]) / (ranges[2 * at + 1] - ranges[2 * at]);
    let rgb = color::ycbcr_to_rgb([level(0) * 255.0, level(1) * 127.0, level(2) * 127.0], weights.0, weights.1);
    rgb.map(|value| (value + 0.5) as u8)
}

fn lab(pixel: &[u8], is_signed: bool) -> [u8; 3] {
    let axis = |sample: u8| {
        if is_signed {
            f32::from(sample as i8)
        } else {
            f32::from(sample) - 128.0
        }
    };
    color::lab_to_srgb(f32::from(pixel[0]) / 2.55, axis(pixel[1]), axis(pixel[2]))
}
