//! BMP and ICO, through the `image` crate.

use std::io::Cursor;

use image::{ColorType, DynamicImage, ImageDecoder, ImageEncoder, Limits};

use super::CodecError;
use crate::format::Format;
use crate::header::{self, Info};
use crate::picture::{Picture, Samples};

/// The decoder's memory allowance for strips and tables, in addition to the pixels.
const EXTRA_BYTES: u64 = 64 << 20;

/// Decodes a BMP, or the largest image of an ICO.
pub fn decode(bytes: &[u8], info: &Info) -> Result<Picture, CodecError> {
    let to_error = |error: image::ImageError| CodecError::decode(info.format.name(), error);
    let input = Cursor::new(bytes);
    match info.format {
        Format::Bmp => {
            let picture = finish(image::codecs::bmp::BmpDecoder::new(input).map_err(to_error)?, info)?;
            Ok(with_undeclared_alpha(picture, bytes))
        }
        Format::Ico => {
            let icon = header::largest_icon(bytes).map(|(icon, _)| with_single_icon(bytes, icon));
            let icon = icon.ok_or_else(|| CodecError::decode(info.format.name(), "no icon"))?;
            // The ICO decoder accepts only RGBA in an embedded PNG.
            let offset = icon[18..]
                .first_chunk()
                .map_or(0, |offset| u32::from_le_bytes(*offset) as usize);
            if let Some(png) = icon.get(offset..).filter(|image| image.starts_with(b"\x89PNG")) {
                return super::png::decode(png, 1);
            }
            finish(
                image::codecs::ico::IcoDecoder::new(Cursor::new(icon)).map_err(to_error)?,
                info,
            )
        }
        _ => Err(CodecError::decode(info.format.name(), "unsupported format")),
    }
}

/// A 32-bit BMP with the 40-byte header cannot declare alpha, but programs store it in the fourth byte. Others leave that zero.
fn with_undeclared_alpha(picture: Picture, bytes: &[u8]) -> Picture {
    let field = |at: usize| Some(i32::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
    let is_plain_32_bit = field(14) == Some(40) && bytes.get(28) == Some(&32) && field(30) == Some(0);
    let stride = picture.width() as usize * 4;
    let stored = field(10).and_then(|offset| bytes.get(offset as usize..)?.get(..stride * picture.height() as usize));
    let Some(stored) = stored.filter(|stored| is_plain_32_bit && stored.as_chunks::<4>().0.iter().any(|pixel| pixel[3] != 0))
    else {
        return picture;
    };
    let mut rows: Vec<&[u8]> = stored.chunks_exact(stride).collect();
    // A positive height means that the bottom row comes first.
    if field(22) > Some(0) {
        rows.reverse();
    }
    let mut picture = picture.to_rgba();
    let samples = picture.pixels_mut().iter_mut().zip(rows.into_iter().flatten());
    samples.skip(3).step_by(4).for_each(|(alpha, stored)| *alpha = *stored);
    picture
}

/// Encodes an sRGB image as BMP.
pub fn encode_bmp(picture: &Picture) -> Result<Vec<u8>, CodecError> {
    let mut file = Vec::new();
    write_with(image::codecs::bmp::BmpEncoder::new(&mut file), picture, "BMP")?;
    Ok(file)
}

/// Encodes an sRGB image of at most 256x256 pixels as ICO.
pub fn encode_ico(picture: &Picture) -> Result<Vec<u8>, CodecError> {
    let mut file = Vec::new();
    // Readers expect the PNG in an icon to have alpha.
    write_with(
        image::codecs::ico::IcoEncoder::new(&mut file),
        &picture.clone().to_rgba(),
        "ICO",
    )?;
    Ok(file)
}

fn write_with(encoder: impl ImageEncoder, picture: &Picture, name: &'static str) -> Result<(), CodecError> {
    let color = if picture.samples() == Samples::Rgb {
        ColorType::Rgb8
    } else {
        ColorType::Rgba8
    };
    let written = encoder.write_image(picture.pixels(), picture.width(), picture.height(), color.into());
    written.map_err(|error| CodecError::encode(name, error))
}

/// Returns a copy of the file whose directory lists only the entry `icon`. The decoder would otherwise prefer colour depth to
/// size.
fn with_single_icon(bytes: &[u8], icon: usize) -> Vec<u8> {
    const HEAD: usize = 6;
    const ENTRY: usize = 16;
    let mut file = bytes.to_vec();
    file[4..HEAD].copy_from_slice(&1u16.to_le_bytes());
    file.copy_within(HEAD + icon * ENTRY..HEAD + (icon + 1) * ENTRY, HEAD);
    file
}

fn finish(mut decoder: impl ImageDecoder, info: &Info) -> Result<Picture, CodecError> {
    let name = info.format.name();
    let to_error = |error: image::ImageError| CodecError::decode(name, error);
    // The limits were checked against the size from our own header parser, so no other size may be decoded. An icon may hold a
    // PNG of any size.
    let (width, height) = decoder.dimensions();
    let is_expected = match info.format {
        Format::Ico => width <= 4096 && height <= 4096,
        _ => (width, height) == (info.width, info.height),
    };
    if !is_expected {
        return Err(CodecError::decode(name, "the header and the image differ in size"));
    }
    let mut limits = Limits::no_limits();
    limits.max_alloc = Some(u64::from(width) * u64::from(height) * 16 + EXTRA_BYTES);
    decoder.set_limits(limits).map_err(to_error)?;
    let icc = decoder.icc_profile().ok().flatten();
    let image = DynamicImage::from_decoder(decoder).map_err(to_error)?;
    let (samples, pixels) = if image.color().has_alpha() {
        (Samples::Rgba, image.into_rgba8().into_raw())
    } else {
        (Samples::Rgb, image.into_rgb8().into_raw())
    };
    let mut picture =
        Picture::new(width, height, samples, pixels).ok_or_else(|| CodecError::decode(name, "the image is empty"))?;
    picture.icc = icc.map(Into::into);
    Ok(picture)
}

#[cfg(test)]
mod tests {
    use image::{ImageFormat, RgbImage, RgbaImage};

    use super::*;

    fn write(image: &DynamicImage, format: ImageFormat) -> Vec<u8> {
        let mut out = Cursor::new(Vec::new());
        image.write_to(&mut out, format).expect("writes");
        out.into_inner()
    }

    #[test]
    fn largest_icon_wins_regardless_of_colour_depth() {
        let icon = |side, red| {
            write(
                &DynamicImage::from(RgbaImage::from_pixel(side, side, [red, 0, 0, 255].into())),
                ImageFormat::Ico,
            )
        };
        let (small, mut large) = (icon(16, 1), icon(48, 2));
        // The directory entry claims 8 bits per pixel, although the image has more.
        large[12] = 8;
        let mut file = [&[0, 0, 1, 0, 2, 0], &small[6..22], &large[6..22], &small[22..], &large[22..]].concat();
        for (entry, place) in [(6, 38), (22, 38 + small.len() as u32 - 22)] {
            file[entry + 12..entry + 16].copy_from_slice(&place.to_le_bytes());
        }
        let info = header::read(&file, 1).expect("valid");
        let picture = decode(&file, &info).expect("decodes");
        assert_eq!((info.width, picture.width(), picture.pixel(0, 0)[0]), (48, 48, 2));
    }

    #[test]
    fn the_fourth_byte_of_a_bmp_is_alpha_unless_it_is_always_zero() {
        for (bottom, expected) in [(90, [0, 90]), (0, [255, 255])] {
            let fields = [62u32, 0, 54, 40, 1, 2, 32 << 16 | 1, 0, 0, 0, 0, 0, 0].map(u32::to_le_bytes);
            let file = [b"BM", fields.as_flattened(), &[1, 2, 3, bottom, 1, 2, 3, 0]].concat();
            let picture = decode(&file, &header::read(&file, 1).expect("valid"))
                .expect("decodes")
                .to_rgba();
            assert_eq!([0, 1].map(|y| picture.pixel(0, y)[3]), expected);
        }
    }

    #[test]
    fn decodes_bmp_and_ico() {
        let rgb = DynamicImage::from(RgbImage::from_fn(20, 10, |x, y| [x as u8 * 10, y as u8 * 20, 7].into()));
        let rgba = DynamicImage::from(RgbaImage::from_fn(20, 10, |x, y| [x as u8 * 10, y as u8 * 20, 7, 99].into()));
        for (image, format, expected) in [(&rgb, ImageFormat::Bmp, Format::Bmp), (&rgba, ImageFormat::Ico, Format::Ico)] {
            let file = write(image, format);
            let info = header::read(&file, 1).expect("valid");
            assert_eq!((info.format, info.width, info.height), (expected, 20, 10));
            let picture = decode(&file, &info).expect("decodes");
            assert_eq!(&picture.pixel(5, 4)[..3], [50, 80, 7]);
            for cut in 1..file.len() {
                let _any = header::read(&file[..cut], 1).map(|info| decode(&file[..cut], &info));
            }
        }
    }
}
