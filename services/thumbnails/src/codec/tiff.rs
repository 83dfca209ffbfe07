//! TIFF and BigTIFF: decodes the first page, one strip or tile at a time.
//!
//! The `tiff` crate reads the tags, and decompresses whatever `chunk` has no decoder for. It rejects palette and Lab images, so
//! except for plain RGB it gets a copy of the file that is labelled as greyscale. It returns the raw samples, and this module
//! interprets them.

mod chunk;
mod lzw;

use std::borrow::Cow;
use std::io::Cursor;

use anyhow::{Context as _, bail, ensure};
use tiff::decoder::ifd::Value;
use tiff::encoder::{Compression, TiffEncoder, colortype};
use tiff::tags::Tag;

use self::chunk::Chunk;
use super::CodecError;
use super::channels::{Alpha, Channels, Model};
use crate::exif;
use crate::header::{Info, META_MAX};
use crate::ops::color;
use crate::ops::shrink::Shrinker;
use crate::picture::{Picture, Samples};

const NAME: &str = "TIFF";
const SAMPLES_MAX: u32 = 15;
/// Identical strips or tiles may share their data, so together they can be this much larger than the file.
const SHARED_BYTES_MAX: u64 = 16 << 20;
const COMPRESSION_NONE: u32 = 1;
const COMPRESSION_LZW: u32 = 5;
const COMPRESSION_JPEG: u32 = 7;
const COMPRESSION_DEFLATE: u32 = 8;
const COMPRESSION_OLD_DEFLATE: u32 = 32_946;
const PREDICTOR_NONE: u32 = 1;
/// Each sample is stored as the difference from the pixel to its left.
const PREDICTOR_HORIZONTAL: u32 = 2;
const PHOTOMETRIC_GREY: u16 = 1;
const PHOTOMETRIC_RGB: u32 = 2;
const PHOTOMETRIC_YCBCR: u32 = 6;
// Sample formats.
const UNSIGNED: u32 = 1;
const SIGNED: u32 = 2;
const FLOAT: u32 = 3;
// Tags that the `tiff` crate does not name.
const T4_OPTIONS: u16 = 292;
const YCBCR_COEFFICIENTS: u16 = 529;
const REFERENCE_BLACK_WHITE: u16 = 532;

type Decoder<'a> = tiff::decoder::Decoder<Cursor<Cow<'a, [u8]>>>;

/// How the pixels of the first page are stored.
struct Layout {
    size: (u32, u32),
    /// The size of a strip or tile.
    chunk: (u32, u32),
    is_tiled: bool,
    is_planar: bool,
    /// Each byte starts with its least significant bit.
    is_bit_reversed: bool,
    is_fax_2d: bool,
    is_big_endian: bool,
    predictor: u32,
    bits: usize,
    samples: usize,
    sample_format: u32,
    compression: u32,
    photometric: u32,
}

impl Layout {
    fn read(bytes: &[u8]) -> Option<Layout> {
        let number = |tag: Tag, default| exif::tiff_number(bytes, tag.to_u16(), default);
        let size = (number(Tag::ImageWidth, 0)?, number(Tag::ImageLength, 0)?);
        let tile = (number(Tag::TileWidth, 0)?, number(Tag::TileLength, 0)?);
        let is_tiled = tile.0 > 0;
        let chunk = if is_tiled {
            tile
        } else {
            (size.0, number(Tag::RowsPerStrip, size.1)?.min(size.1))
        };
        (chunk.0 > 0 && chunk.1 > 0).then_some(Layout {
            size,
            chunk,
            is_tiled,
            is_planar: number(Tag::PlanarConfiguration, 1)? == 2,
            is_bit_reversed: number(Tag::FillOrder, 1)? == 2,
            is_fax_2d: exif::tiff_number(bytes, T4_OPTIONS, 0)? & 1 == 1,
            is_big_endian: bytes.starts_with(b"MM"),
            predictor: number(Tag::Predictor, PREDICTOR_NONE)?,
            bits: number(Tag::BitsPerSample, 1).filter(|bits| (1..=64).contains(bits))? as usize,
            samples: number(Tag::SamplesPerPixel, 1).filter(|samples| (1..=SAMPLES_MAX).contains(samples))? as usize,
            sample_format: number(Tag::SampleFormat, 1)?,
            compression: number(Tag::Compression, 1)?,
            photometric: number(Tag::PhotometricInterpretation, 0)?,
        })
    }

    /// Samples per pixel in one strip or tile.
    fn chunk_samples(&self) -> usize {
        if self.is_planar { 1 } else { self.samples }
    }

    /// The number of strips or tiles across and down.
    fn grid(&self) -> (u32, u32) {
        (self.size.0.div_ceil(self.chunk.0), self.size.1.div_ceil(self.chunk.1))
    }

    /// Returns true if the decoder accepts the file as it is, which saves a copy.
    fn is_plain_rgb(&self) -> bool {
        self.photometric == PHOTOMETRIC_RGB && self.samples == 3 && self.bits >= 8 && !self.is_planar
    }

    /// Returns true if the strips or tiles can each be shrunk on their own.
    fn is_divisible_by(&self, shrink: u32) -> bool {
        let (across, down) = self.grid();
        (across == 1 || self.chunk.0.is_multiple_of(shrink)) && (down == 1 || self.chunk.1.is_multiple_of(shrink))
    }

    /// Returns true if the rows of `chunk` are `channels` interleaved unsigned samples of `bits` bits.
    fn is_interleaved(&self, chunk: &Chunk, channels: usize, bits: usize) -> bool {
        (self.sample_format, self.bits, chunk.samples) == (UNSIGNED, bits, channels) && !self.is_planar
    }
}

/// Fills in the header.
pub fn describe(bytes: &[u8], info: &mut Info) -> Option<()> {
    let layout = Layout::read(bytes)?;
    (info.width, info.height) = layout.size;
    if layout.is_tiled {
        let padded = |side: u32, tile: u32| u64::from(side).next_multiple_of(tile.into());
        let coded = padded(info.width, layout.chunk.0).saturating_mul(padded(info.height, layout.chunk.1));
        info.hidden_pixels = coded - info.pixels();
    }
    // The stored samples and their 8-bit copies, or the buffers of the colour conversion.
    let conversion = if layout.samples == 1 { 6 } else { 12 };
    info.pixel_bytes = (layout.bits * layout.samples / 4).max(conversion) as u8;
    info.orientation = exif::orientation(bytes);
    info.exif = exif::of_tiff(bytes);
    info.xmp = metadata(bytes, exif::XMP).map(<[u8]>::to_vec);
    info.iptc = metadata(bytes, exif::IPTC).map(<[u8]>::to_vec);
    info.cmyk = layout.photometric == 5;
    info.alpha = true;
    Some(())
}

fn metadata(bytes: &[u8], tag: u16) -> Option<&[u8]> {
    exif::tiff_value(bytes, tag).filter(|value| value.len() <= META_MAX)
}

/// Decodes the first page. It is shrunk by `shrink` (1, 2, 4 or 8) while decoding, unless it has alpha, a palette, Lab colours or
/// separate planes.
pub fn decode(bytes: &[u8], shrink: u32) -> Result<Picture, CodecError> {
    let picture = read(bytes, shrink).and_then(|channels| channels.into_picture().context("the image is empty"));
    picture.map_err(|error| CodecError::decode(NAME, error))
}

fn read(bytes: &[u8], shrink: u32) -> anyhow::Result<Channels> {
    let layout = Layout::read(bytes).context("the header is corrupt")?;
    ensure!(!exif::has_long_number_list(bytes), "a tag has too many values");
    let file = if layout.is_plain_rgb() {
        Cow::Borrowed(bytes)
    } else {
        exif::with_number(bytes, Tag::PhotometricInterpretation.to_u16(), PHOTOMETRIC_GREY).into()
    };
    let mut decoder = Decoder::new(Cursor::new(file))?;
    let model = model(&layout, &mut decoder)?;
    ensure!(
        layout.samples >= model.channels(),
        "the colour model requires more than {} samples per pixel",
        layout.samples
    );
    // As in libvips, the first extra sample is alpha even if its meaning is unspecified.
    let alpha = match exif::tiff_number(bytes, Tag::ExtraSamples.to_u16(), 0) {
        _ if layout.samples == model.channels() => Alpha::None,
        Some(1) => Alpha::Premultiplied,
        _ => Alpha::Straight,
    };
    let can_average = alpha == Alpha::None && !layout.is_planar && !matches!(model, Model::Palette(_) | Model::Lab { .. });
    let shrink = if can_average { shrink } else { 1 };
    // JPEG is shrunk by its decoder. Otherwise `image` holds one row of strips or tiles at a time, which goes to the shrinker.
    let jpeg_shrink = if layout.compression == COMPRESSION_JPEG && layout.is_divisible_by(shrink) {
        shrink
    } else {
        1
    };
    let channels = model.channels() + alpha.channels();
    let mut shrinker = (shrink > jpeg_shrink).then(|| Shrinker::new(layout.size, channels, shrink));
    let divided = |(width, height): (u32, u32), by: u32| (width.div_ceil(by), height.div_ceil(by));
    let ((width, height), chunk_size) = (divided(layout.size, jpeg_shrink), divided(layout.chunk, jpeg_shrink));
    let rows = if shrinker.is_some() {
        chunk_size.1.min(height)
    } else {
        height
    };
    let mut image = Channels {
        size: (width, rows),
        samples: vec![0; width as usize * rows as usize * channels],
        icc: metadata(bytes, Tag::IccProfile.to_u16()).map(Into::into),
        model,
        alpha,
    };
    let (offsets, lens) = if layout.is_tiled {
        (Tag::TileOffsets, Tag::TileByteCounts)
    } else {
        (Tag::StripOffsets, Tag::StripByteCounts)
    };
    let ranges = decoder
        .get_tag_u64_vec(offsets)?
        .into_iter()
        .zip(decoder.get_tag_u64_vec(lens)?);
    let tables = exif::tiff_value(bytes, Tag::JPEGTables.to_u16());
    let (across, down) = layout.grid();
    let mut bytes_left = bytes.len() as u64 + SHARED_BYTES_MAX;
    for ((offset, len), index) in ranges.zip(0u32..) {
        let range = offset as usize..(offset.saturating_add(len) as usize).min(bytes.len());
        let stored = bytes.get(range.clone()).context("the file is truncated")?;
        let cost = stored.len() + tables.map_or(0, <[u8]>::len);
        bytes_left = bytes_left
            .checked_sub(cost as u64)
            .context("too many strips or tiles overlap")?;
        let mut data = stored;
        if layout.is_bit_reversed && layout.compression != COMPRESSION_JPEG {
            let reversed = &mut decoder.inner().get_mut().to_mut()[range];
            reversed
                .iter_mut()
                .zip(stored)
                .for_each(|(to, from)| *to = from.reverse_bits());
            data = reversed;
        }
        let corner = (index % across * chunk_size.0, index / across % down * chunk_size.1);
        let size = (chunk_size.0.min(width - corner.0), chunk_size.1.min(height - corner.1));
        let chunk = match layout.compression {
            // Some programs write wrong byte counts for such strips, so their size comes from the layout.
            COMPRESSION_NONE if (layout.bits, layout.predictor) == (8, PREDICTOR_NONE) && !layout.is_bit_reversed => {
                Chunk::plain(&bytes[offset as usize..], &layout, size.1)?
            }
            2..=4 => Chunk::fax(data, &layout, size.1)?,
            COMPRESSION_JPEG => Chunk::jpeg(data, tables, &layout, jpeg_shrink)?,
            COMPRESSION_LZW | COMPRESSION_DEFLATE | COMPRESSION_OLD_DEFLATE
                if matches!(
                    (layout.bits, layout.predictor),
                    (8 | 16, PREDICTOR_NONE | PREDICTOR_HORIZONTAL)
                ) =>
            {
                Chunk::lzw_or_deflate(data, &layout, size.1)?
            }
            _ => Chunk::generic(&mut decoder, index, &layout)?,
        };
        ensure!(
            chunk.size.0 >= size.0 && chunk.size.1 >= size.1,
            "strip or tile {index} is incomplete"
        );
        // Measurement data has an arbitrary range, and would come out white.
        if (layout.sample_format, layout.bits) == (FLOAT, 32) && image.model != Model::Rgb {
            let mut samples = chunk.rows().flat_map(|row| row.as_chunks().0);
            ensure!(
                !samples.any(|sample| f32::from_ne_bytes(*sample) > 2.0),
                "floating-point samples must range from 0 to 1"
            );
        }
        match &mut shrinker {
            None => copy(&chunk, (index / across / down) as usize, corner, size, &layout, &mut image)?,
            Some(shrinker) if across == 1 && layout.is_interleaved(&chunk, channels, 8) => {
                chunk.rows().take(size.1 as usize).for_each(|row| shrinker.push(row));
            }
            Some(shrinker) => {
                copy(&chunk, 0, (corner.0, 0), size, &layout, &mut image)?;
                if index % across == across - 1 {
                    let rows = image.samples.chunks_exact(width as usize * channels);
                    rows.take(size.1 as usize).for_each(|row| shrinker.push(row));
                }
            }
        }
    }
    if let Some(shrinker) = shrinker {
        (image.size, image.samples) = (divided(layout.size, shrink), shrinker.finish());
    }
    Ok(image)
}

fn model(layout: &Layout, decoder: &mut Decoder<'_>) -> anyhow::Result<Model> {
    ensure!(layout.compression != 6, "old-style JPEG compression is not supported");
    Ok(match layout.photometric {
        0 => Model::InvertedGrey,
        1 => Model::Grey,
        PHOTOMETRIC_RGB => Model::Rgb,
        3 if layout.bits <= 8 => {
            let (map, count) = (decoder.get_tag_u16_vec(Tag::ColorMap)?, 1 << layout.bits);
            ensure!(map.len() >= 3 * count, "the palette is incomplete");
            // Some programs write 8-bit values instead of 16-bit ones.
            let shift = if map.iter().all(|value| *value < 256) { 0 } else { 8 };
            let entry = |index: usize| [0, 1, 2].map(|channel| (map[channel * (map.len() / 3) + index] >> shift) as u8);
            // Indices are scaled to 8 bits like all other samples.
            Model::Palette((0..256).map(|sample| entry(sample >> (8 - layout.bits))).collect())
        }
        5 => Model::Cmyk,
        PHOTOMETRIC_YCBCR if layout.compression == COMPRESSION_JPEG && !layout.is_planar => Model::Rgb,
        PHOTOMETRIC_YCBCR => {
            let subsampling = decoder.find_tag_unsigned_vec::<u16>(Tag::ChromaSubsampling)?;
            ensure!(
                subsampling == Some(vec![1, 1]),
                "subsampled YCbCr is supported only with JPEG compression"
            );
            let [red, _, blue] = rationals(decoder, YCBCR_COEFFICIENTS).unwrap_or([0.299, 0.587, 0.114]);
            let ranges = rationals(decoder, REFERENCE_BLACK_WHITE).unwrap_or([0.0, 255.0, 128.0, 255.0, 128.0, 255.0]);
            Model::YCbCr {
                weights: (red, blue),
                ranges,
            }
        }
        8 | 9 => Model::Lab {
            is_signed: layout.photometric == 8,
        },
        other => bail!(
            "photometric interpretation {other} with {} bits per sample is not supported",
            layout.bits
        ),
    })
}

fn rationals<const N: usize>(decoder: &mut Decoder<'_>, tag: u16) -> Option<[f32; N]> {
    let Value::List(values) = decoder.get_tag(Tag::from_u16_exhaustive(tag)).ok()? else {
        return None;
    };
    let numbers = values.into_iter().filter_map(|value| match value {
        Value::Rational(numerator, denominator) => Some(numerator as f32 / denominator as f32),
        _ => None,
    });
    numbers.collect::<Vec<_>>().try_into().ok()
}

/// Copies `size` pixels of a strip or tile to `corner` of the image. Its first sample goes to channel `plane`.
fn copy(
    chunk: &Chunk,
    plane: usize,
    corner: (u32, u32),
    size: (u32, u32),
    layout: &Layout,
    image: &mut Channels,
) -> anyhow::Result<()> {
    let step = image.model.channels() + image.alpha.channels();
    let is_wide = layout.is_interleaved(chunk, step, 16);
    if is_wide || layout.is_interleaved(chunk, step, 8) {
        let rows = image
            .samples
            .chunks_exact_mut(image.size.0 as usize * step)
            .skip(corner.1 as usize);
        for (to, from) in rows.zip(chunk.rows()).take(size.1 as usize) {
            let to = &mut to[corner.0 as usize * step..][..size.0 as usize * step];
            if is_wide {
                to.iter_mut()
                    .zip(from.as_chunks().0)
                    .for_each(|(to, from)| *to = (u16::from_ne_bytes(*from) >> 8) as u8);
            } else {
                to.copy_from_slice(&from[..to.len()]);
            }
        }
        return Ok(());
    }
    for channel in plane..step.min(plane + layout.chunk_samples()) {
        let read = sample_reader(layout, image, channel)?;
        let rows = image
            .samples
            .chunks_exact_mut(image.size.0 as usize * step)
            .skip(corner.1 as usize);
        for (to, from) in rows.zip(chunk.rows()).take(size.1 as usize) {
            for (x, pixel) in to
                .chunks_exact_mut(step)
                .skip(corner.0 as usize)
                .take(size.0 as usize)
                .enumerate()
            {
                pixel[channel] = read(from, x * chunk.samples + channel - plane);
            }
        }
    }
    Ok(())
}

/// Reads the sample with the given index from a row in native byte order, and scales it to 8 bits.
type SampleReader = fn(&[u8], usize) -> u8;

fn sample_reader(layout: &Layout, image: &Channels, channel: usize) -> anyhow::Result<SampleReader> {
    fn packed<const BITS: usize>(row: &[u8], index: usize) -> u8 {
        let max = (1 << BITS) - 1;
        (row[index * BITS / 8] >> (8 - BITS - index * BITS % 8) & max) * (255 / max)
    }
    fn wide<const BYTES: usize>(row: &[u8], index: usize) -> [u8; BYTES] {
        row.as_chunks().0[index]
    }
    let is_lab = matches!(image.model, Model::Lab { .. });
    // Floating-point RGB without a profile is linear light.
    let is_linear = image.model == Model::Rgb && image.icc.is_none() && channel < 3;
    let format = if is_lab && layout.sample_format == SIGNED {
        UNSIGNED
    } else {
        layout.sample_format
    };
    Ok(match (format, layout.bits) {
        (UNSIGNED, 1) => packed::<1>,
        (UNSIGNED, 2) => packed::<2>,
        (UNSIGNED, 4) => packed::<4>,
        (UNSIGNED, 8) => |row, index| row[index],
        (UNSIGNED, 16) => |row, index| (u16::from_ne_bytes(wide(row, index)) >> 8) as u8,
        (UNSIGNED, 32) => |row, index| (u32::from_ne_bytes(wide(row, index)) >> 24) as u8,
        (FLOAT, 32) if is_linear => |row, index| color::linear_to_srgb(f32::from_ne_bytes(wide(row, index))),
        (FLOAT, 32) if !is_lab => |row, index| (f32::from_ne_bytes(wide(row, index)) * 255.0 + 0.5) as u8,
        (format, bits) => bail!("sample format {format} with {bits} bits is not supported for this colour model"),
    })
}

/// Encodes an sRGB image with LZW compression.
pub fn encode(picture: &Picture) -> Result<Vec<u8>, CodecError> {
    const UNASSOCIATED_ALPHA: u16 = 2;
    let (width, height) = picture.size();
    let mut file = Cursor::new(Vec::new());
    let written = TiffEncoder::new(&mut file).and_then(|encoder| {
        let mut encoder = encoder.with_compression(Compression::Lzw);
        if picture.samples() == Samples::Rgb {
            return encoder.write_image::<colortype::RGB8>(width, height, picture.pixels());
        }
        let mut image = encoder.new_image::<colortype::RGBA8>(width, height)?;
        image.encoder().write_tag(Tag::ExtraSamples, UNASSOCIATED_ALPHA)?;
        image.write_data(picture.pixels())
    });
    written.map_err(|error| CodecError::encode(NAME, error))?;
    Ok(file.into_inner())
}
