//! PNG: decodes all colour types, bit depths and interlacing, and encodes true colour or a palette.

mod animation;
mod color;

use std::borrow::Cow;
use std::io::Cursor;

use color_quant::NeuQuant;
use png::text_metadata::ITXtChunk;
use png::{BitDepth, ColorType, Compression, Decoder, Encoder, Limits, Reader, Transformations};

pub use self::animation::{decode_frames, encode_frames};
use super::{CodecError, Meta};
use crate::ops::color::ToneMapper;
use crate::ops::shrink::Shrinker;
use crate::picture::{Picture, Samples};
use crate::xmp;

const NAME: &str = "PNG";
/// The decoder's memory allowance for row buffers, text and the profile, in addition to the pixels.
const EXTRA_BYTES: usize = 16 << 20;

fn to_error(error: png::DecodingError) -> CodecError {
    CodecError::decode(NAME, error)
}

fn rows_missing() -> CodecError {
    CodecError::decode(NAME, "rows are missing")
}

/// Opens a file to read 8-bit samples.
fn open(bytes: &[u8]) -> Result<Reader<Cursor<&[u8]>>, CodecError> {
    open_with(bytes, Transformations::EXPAND | Transformations::STRIP_16)
}

fn open_with(bytes: &[u8], transformations: Transformations) -> Result<Reader<Cursor<&[u8]>>, CodecError> {
    let mut decoder = Decoder::new_with_limits(Cursor::new(bytes), Limits { bytes: EXTRA_BYTES });
    decoder.set_transformations(transformations);
    decoder.read_info().map_err(to_error)
}

/// Adds a missing `IEND` after the last complete chunk. The decoder still rejects a file that lacks pixels.
fn with_end_chunk(bytes: &[u8]) -> Cow<'_, [u8]> {
    const END: &[u8] = b"\0\0\0\0IEND\xae\x42\x60\x82";
    if bytes.ends_with(END) {
        return bytes.into();
    }
    let mut end = bytes.len().min(8);
    while let Some(len) = bytes[end..].first_chunk().map(|len| u32::from_be_bytes(*len) as usize + 12)
        && end + len <= bytes.len()
    {
        end += len;
    }
    [&bytes[..end], END].concat().into()
}

/// Decodes the first image to 8-bit RGB or RGBA. Each square of `shrink` (at most 8) by `shrink` pixels is averaged while
/// decoding, so the full image is never in memory. Interlaced images, images with alpha and 16-bit HDR are not shrunk.
pub fn decode(bytes: &[u8], shrink: u32) -> Result<Picture, CodecError> {
    let bytes = with_end_chunk(bytes);
    let mut reader = open(&bytes)?;
    let info = reader.info();
    if info.bit_depth == BitDepth::Sixteen
        && !info.interlaced
        && let Some(mapper) = color::color_space(info).and_then(|space| space.tone_mapper())
    {
        return tone_mapped(&bytes, &mapper);
    }
    let (width, height, samples, pixels) = match reader.output_color_type().0 {
        ColorType::Rgb | ColorType::Grayscale if shrink > 1 && !info.interlaced => shrunk(&mut reader, shrink)?,
        _ => read_frame(&mut reader)?,
    };
    let mut picture = Picture::new(width, height, samples, pixels).ok_or_else(rows_missing)?;
    color::apply(reader.info(), &mut picture);
    Ok(picture)
}

/// Converts a 16-bit image to sRGB one row at a time.
fn tone_mapped(bytes: &[u8], mapper: &ToneMapper) -> Result<Picture, CodecError> {
    let mut reader = open_with(bytes, Transformations::EXPAND)?;
    let ((width, height), channels) = (reader.info().size(), reader.output_color_type().0.samples());
    let samples = if channels.is_multiple_of(2) {
        Samples::Rgba
    } else {
        Samples::Rgb
    };
    let rgb_channels = if channels < 3 { [0; 3] } else { [0, 1, 2] };
    let mut pixels = Vec::with_capacity(width as usize * height as usize * samples.bytes());
    for _ in 0..height {
        let row = reader.next_row().map_err(to_error)?.ok_or_else(rows_missing)?;
        for pixel in row.data().as_chunks::<2>().0.chunks_exact(channels) {
            pixels.extend(mapper.map(rgb_channels.map(|channel| f32::from(u16::from_be_bytes(pixel[channel])) / 65_535.0)));
            if samples == Samples::Rgba {
                pixels.push(pixel[channels - 1][0]);
            }
        }
    }
    Picture::new(width, height, samples, pixels).ok_or_else(rows_missing)
}

/// Width, height, sample layout and pixels.
type Pixels = (u32, u32, Samples, Vec<u8>);

fn read_frame(reader: &mut Reader<Cursor<&[u8]>>) -> Result<Pixels, CodecError> {
    let len = reader
        .output_buffer_size()
        .ok_or_else(|| CodecError::decode(NAME, "the image is too large"))?;
    let mut pixels = vec![0; len];
    let frame = reader.next_frame(&mut pixels).map_err(to_error)?;
    pixels.truncate(frame.buffer_size());
    let (samples, pixels) = match frame.color_type {
        ColorType::Rgb => (Samples::Rgb, pixels),
        ColorType::Rgba => (Samples::Rgba, pixels),
        ColorType::Grayscale => (Samples::Rgb, pixels.iter().flat_map(|grey| [*grey; 3]).collect()),
        ColorType::GrayscaleAlpha => (
            Samples::Rgba,
            pixels
                .as_chunks::<2>()
                .0
                .iter()
                .flat_map(|pixel| [pixel[0], pixel[0], pixel[0], pixel[1]])
                .collect(),
        ),
        ColorType::Indexed => return Err(CodecError::decode(NAME, "the palette was not expanded")),
    };
    Ok((frame.width, frame.height, samples, pixels))
}

/// Reads an RGB or greyscale image at a fraction of its size.
fn shrunk(reader: &mut Reader<Cursor<&[u8]>>, shrink: u32) -> Result<Pixels, CodecError> {
    let ((width, height), channels) = (reader.info().size(), reader.output_color_type().0.samples());
    let mut shrinker = Shrinker::new((width, height), channels, shrink);
    for _ in 0..height {
        shrinker.push(reader.next_row().map_err(to_error)?.ok_or_else(rows_missing)?.data());
    }
    let mut pixels = shrinker.finish();
    if channels == 1 {
        pixels = pixels.iter().flat_map(|grey| [*grey; 3]).collect();
    }
    Ok((width.div_ceil(shrink), height.div_ceil(shrink), Samples::Rgb, pixels))
}

/// PNG encoder settings.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The palette size, or 0 for true colour.
    pub colors: usize,
}

/// Encodes an image as PNG.
pub fn encode(picture: &Picture, settings: Settings, meta: Meta<'_>) -> Result<Vec<u8>, CodecError> {
    let to_error = |error: png::EncodingError| CodecError::encode(NAME, error);
    let mut info = png::Info::with_size(picture.width(), picture.height());
    info.icc_profile = meta.icc.map(|icc| icc.to_vec().into());
    info.exif_metadata = meta.exif.map(|exif| exif.to_vec().into());
    if let Some(packet) = meta.xmp.and_then(|packet| str::from_utf8(packet).ok()) {
        info.utf8_text.push(ITXtChunk::new(xmp::KEYWORD, packet));
    }
    info.bit_depth = BitDepth::Eight;
    let rows;
    let data = if settings.colors > 0 {
        let palette = Palette::new(picture, settings.colors);
        info.color_type = ColorType::Indexed;
        info.palette = Some(palette.colors.into());
        info.trns = palette.alphas.map(Into::into);
        rows = palette.indices;
        &rows[..]
    } else {
        info.color_type = match picture.samples() {
            Samples::Rgb => ColorType::Rgb,
            Samples::Rgba => ColorType::Rgba,
            Samples::Cmyk => return Err(CodecError::encode(NAME, "expected RGB pixels")),
        };
        picture.pixels()
    };
    let mut out = Vec::new();
    let mut encoder = Encoder::with_info(&mut out, info).map_err(to_error)?;
    encoder.set_compression(Compression::Fast);
    let mut writer = encoder.write_header().map_err(to_error)?;
    writer.write_image_data(data).map_err(to_error)?;
    writer.finish().map_err(to_error)?;
    Ok(out)
}

/// An image quantized to a palette.
struct Palette {
    indices: Vec<u8>,
    /// Three bytes per colour.
    colors: Vec<u8>,
    alphas: Option<Vec<u8>>,
}

impl Palette {
    /// Quantizes with NeuQuant, sampling every tenth pixel (A. Dekker, Kohonen neural networks for optimal colour quantization,
    /// 1994).
    fn new(picture: &Picture, colors: usize) -> Palette {
        let picture = picture.clone().to_rgba();
        let quant = NeuQuant::new(10, colors.clamp(64, 256), picture.pixels());
        let map = quant.color_map_rgba();
        let indices = picture
            .pixels()
            .as_chunks::<4>()
            .0
            .iter()
            .map(|pixel| quant.index_of(pixel) as u8)
            .collect();
        let has_alpha = map.as_chunks::<4>().0.iter().any(|color| color[3] != 255);
        Palette {
            indices,
            colors: map
                .as_chunks::<4>()
                .0
                .iter()
                .flat_map(|color| [color[0], color[1], color[2]])
                .collect(),
            alphas: has_alpha.then(|| map.as_chunks::<4>().0.iter().map(|color| color[3]).collect()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(color: ColorType, depth: BitDepth, data: &[u8], set: impl FnOnce(&mut png::Info<'_>)) -> Vec<u8> {
        let mut info = png::Info::with_size(2, 1);
        (info.color_type, info.bit_depth) = (color, depth);
        set(&mut info);
        let mut out = Vec::new();
        let encoder = Encoder::with_info(&mut out, info).expect("valid");
        let mut writer = encoder.write_header().expect("writes");
        writer.write_image_data(data).expect("writes");
        writer.finish().expect("writes");
        out
    }

    #[test]
    fn every_colour_type_decodes_to_8_bit_rgb() {
        let none = |_: &mut png::Info<'_>| ();
        for (file, samples, pixels) in [
            (
                write(ColorType::Rgb, BitDepth::Eight, &[1, 2, 3, 4, 5, 6], none),
                Samples::Rgb,
                vec![1, 2, 3, 4, 5, 6],
            ),
            (
                write(ColorType::Rgb, BitDepth::Sixteen, &[1, 0, 2, 0, 3, 0, 4, 0, 5, 0, 6, 0], none),
                Samples::Rgb,
                vec![1, 2, 3, 4, 5, 6],
            ),
            (
                write(ColorType::Grayscale, BitDepth::One, &[0b0100_0000], none),
                Samples::Rgb,
                vec![0, 0, 0, 255, 255, 255],
            ),
            (
                write(ColorType::GrayscaleAlpha, BitDepth::Eight, &[7, 8, 9, 10], none),
                Samples::Rgba,
                vec![7, 7, 7, 8, 9, 9, 9, 10],
            ),
            (
                write(ColorType::Indexed, BitDepth::Four, &[0x10], |info| {
                    info.palette = Some(vec![1, 2, 3, 4, 5, 6].into());
                    info.trns = Some(vec![9].into());
                }),
                Samples::Rgba,
                vec![4, 5, 6, 255, 1, 2, 3, 9],
            ),
        ] {
            let picture = decode(&file, 1).expect("decodes");
            assert_eq!((picture.samples(), picture.pixels()), (samples, &pixels[..]));
            for cut in [file.len() / 2, 40, 20] {
                assert!(decode(&file[..cut], 1).is_err());
            }
        }
    }

    #[test]
    fn shrinking_averages_pixel_squares() {
        let sample = |x: u32, y: u32, channel: u32| (x * 7 + y * 11 + channel * 50) as u8;
        for (width, height) in [(1, 1), (8, 8), (19, 13), (16, 1), (3, 40)] {
            for (samples, channels) in [(ColorType::Rgb, 3), (ColorType::Grayscale, 1)] {
                let places = (0..height).flat_map(|y| (0..width).map(move |x| (x, y)));
                let pixels: Vec<u8> = places
                    .flat_map(|(x, y)| (0..channels).map(move |channel| sample(x, y, channel)))
                    .collect();
                let file = write(samples, BitDepth::Eight, &pixels, |info| {
                    (info.width, info.height) = (width, height)
                });
                for shrink in [2, 4, 8] {
                    let picture = decode(&file, shrink).expect("decodes");
                    assert_eq!(
                        (picture.width(), picture.height()),
                        (width.div_ceil(shrink), height.div_ceil(shrink))
                    );
                    let (x, y) = (picture.width() - 1, picture.height() - 1);
                    let square = |side: u32, at: u32| at * shrink..side.min((at + 1) * shrink);
                    for channel in 0..3 {
                        let all: Vec<u32> = square(height, y)
                            .flat_map(|y| square(width, x).map(move |x| sample(x, y, channel % channels).into()))
                            .collect();
                        let mean = (all.iter().sum::<u32>() + all.len() as u32 / 2) / all.len() as u32;
                        assert_eq!(
                            u32::from(picture.pixel(x, y)[channel as usize]),
                            mean,
                            "{width}x{height} by {shrink}"
                        );
                    }
                    assert!(decode(&file[..file.len() / 2], shrink).is_err());
                }
            }
        }
    }

    #[test]
    fn encoded_image_round_trips() {
        let pixels = (0..64 * 64)
            .flat_map(|i: u32| [i as u8, (i >> 6) as u8 * 4, 0, if i.is_multiple_of(3) { 0 } else { 255 }])
            .collect();
        let picture = Picture::new(64, 64, Samples::Rgba, pixels).expect("fits");
        let meta = Meta {
            icc: Some(b"profile"),
            ..Meta::default()
        };
        let file = encode(&picture, Settings { colors: 0 }, meta).expect("encodes");
        let read = decode(&file, 1).expect("decodes");
        assert_eq!(read.pixels(), picture.pixels());
        assert_eq!(read.icc.as_deref(), Some(&b"profile"[..]));
        let few = encode(&picture, Settings { colors: 64 }, Meta::default()).expect("encodes");
        assert!(few.len() < file.len(), "{} of {}", few.len(), file.len());
        assert!(decode(&few, 1).expect("decodes").is_translucent());
    }
}
