//! Raster images that an SVG embeds as `data:` URLs.
//!
//! The renderer's own decoders have no limits and ignore colour profiles, and it scales down without filtering. So the first
//! parse substitutes placeholders, which reveal the scale at which each image is drawn. The pipeline then decodes each image at
//! that scale, and a second parse substitutes the results. An unreadable image is left out, as in a browser.

use std::collections::HashMap;
use std::sync::Arc;

use resvg::usvg::{ImageKind, Options, Resolvers, Tree};

use super::decode_error;
use crate::codec::{CodecError, Meta, png};
use crate::header::{self, Info};
use crate::picture::Picture;

/// A placeholder is this start of a PNG, then width and height, then the index of the image.
const PLACEHOLDER: &[u8; 16] = b"\x89PNG\r\n\x1a\n\0\0\0\x0dIHDR";
/// Total pixels of the images after scaling.
const SCALED_PIXELS_MAX: u64 = 24 << 20;

/// Decodes an image file to an upright sRGB image of the given size. Returns `None` if the file is unreadable, and an error
/// if it exceeds a limit.
pub type Decode<'a> = &'a dyn Fn(&[u8], (u32, u32)) -> Result<Option<Picture>, CodecError>;

/// The distinct images of a document, by content. An unreadable one is `None`.
#[derive(Clone, Default)]
pub struct Images(HashMap<Arc<Vec<u8>>, Option<Image>>);

#[derive(Clone)]
struct Image {
    index: u32,
    size: (u32, u32),
    substitute: ImageKind,
}

/// Returns the index of the image if `kind` is a placeholder.
pub fn placeholder_index(kind: &ImageKind) -> Option<u32> {
    let ImageKind::PNG(data) = kind else { return None };
    Some(u32::from_be_bytes(data.get(PLACEHOLDER.len() + 8..)?.try_into().ok()?))
}

impl Images {
    /// What the renderer gets instead of `data`, or `None` if the image is unreadable.
    pub fn substitute(&mut self, data: Arc<Vec<u8>>) -> Option<ImageKind> {
        let index = self.0.len() as u32;
        let image = self.0.entry(data).or_insert_with_key(|data| {
            let Info {
                width,
                height,
                orientation,
                ..
            } = header::read(data, 1).ok()?;
            let size = if orientation >= 5 { (height, width) } else { (width, height) };
            let numbers = [size.0, size.1, index].map(u32::to_be_bytes);
            let substitute = ImageKind::PNG(Arc::new([PLACEHOLDER, numbers.as_flattened()].concat()));
            Some(Image { index, size, substitute })
        });
        image.as_ref().map(|image| image.substitute.clone())
    }

    /// Replaces the placeholders of the images that have an entry in `scales`.
    pub fn decoded(mut self, scales: &HashMap<u32, f32>, decode: Decode<'_>) -> Result<Images, CodecError> {
        let mut pixels_left = SCALED_PIXELS_MAX;
        for (data, entry) in &mut self.0 {
            let Some(image) = entry else { continue };
            let Some(&scale) = scales.get(&image.index) else { continue };
            let side = |side: u32| ((side as f32 * scale).ceil() as u32).clamp(1, side);
            let size = (side(image.size.0), side(image.size.1));
            let left = pixels_left.checked_sub(u64::from(size.0) * u64::from(size.1));
            pixels_left = left.ok_or_else(|| decode_error("the embedded images are too large; request a smaller result"))?;
            let Some(picture) = decode(data, size)? else {
                *entry = None;
                continue;
            };
            let file = png::encode(&picture, png::Settings { colors: 0 }, Meta::default())?;
            let raster = ImageKind::PNG(Arc::new(file));
            image.substitute = if size == image.size {
                raster
            } else {
                stretched(raster, image.size)?
            };
        }
        Ok(self)
    }
}

/// Gives a scaled image its original size again, because the layout of the document depends on it.
fn stretched(raster: ImageKind, (width, height): (u32, u32)) -> Result<ImageKind, CodecError> {
    let size = format!("width='{width}' height='{height}'");
    let text =
        format!("<svg xmlns='http://www.w3.org/2000/svg' {size}><image {size} preserveAspectRatio='none' href='a'/></svg>");
    let mut resolvers = Resolvers::default();
    resolvers.image_href.resolve_string = Box::new(move |_, _, _| Some(raster.clone()));
    Tree::from_str(&text, &Options::default(), &resolvers)
        .map(ImageKind::SVG)
        .map_err(decode_error)
}
