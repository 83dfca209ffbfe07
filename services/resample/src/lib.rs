//! Lanczos3 resampling for the thumbnail service.
//!
//! The generic SIMD code of `fast_image_resize` is slow to compile. Behind this crate's interface, which must not be generic, it is
//! compiled once, and not again for the service's unit tests or after a change to the service.

use fast_image_resize::images::{TypedImage, TypedImageRef};
use fast_image_resize::pixels::{U8x3, U8x4};
use fast_image_resize::{FilterType, PixelTrait, ResizeAlg, ResizeOptions, Resizer};

/// The samples of a pixel, each of one byte.
#[derive(Clone, Copy, PartialEq)]
pub enum Layout {
    Rgb,
    Rgba,
    Cmyk,
}

/// Rows of pixels without padding.
pub struct Source<'a> {
    pub layout: Layout,
    pub width: u32,
    pub height: u32,
    pub pixels: &'a [u8],
}

/// Scales a part of `source`, given as left, top, width and height, and returns pixels of the same layout.
///
/// # Panics
/// If `source` has too few pixels, or does not contain the part.
pub fn lanczos3(source: &Source, part: [f64; 4], width: u32, height: u32) -> Vec<u8> {
    match source.layout {
        Layout::Rgb => convolve::<U8x3>(source, part, width, height),
        Layout::Rgba | Layout::Cmyk => convolve::<U8x4>(source, part, width, height),
    }
}

/// Scales one pixel type. The library's dynamic dispatch would compile the code for all of its pixel types, which takes minutes.
fn convolve<P: PixelTrait>(source: &Source, part: [f64; 4], width: u32, height: u32) -> Vec<u8> {
    let from =
        TypedImageRef::<P>::from_buffer(source.width, source.height, source.pixels).expect("a picture has all of its pixels");
    let mut pixels = vec![0; width as usize * height as usize * P::size()];
    let mut to = TypedImage::<P>::from_buffer(width, height, &mut pixels).expect("the buffer was made for this size");
    let [left, top, part_width, part_height] = part;
    let options = ResizeOptions::new()
        .resize_alg(ResizeAlg::Convolution(FilterType::Lanczos3))
        .use_alpha(source.layout == Layout::Rgba)
        .crop(left, top, part_width, part_height);
    Resizer::new()
        .resize_typed(&from, &mut to, &options)
        .expect("the part is inside the image");
    pixels
}
