//! Decompresses one strip or tile of a TIFF.

use std::borrow::Cow;

use anyhow::{Context as _, ensure};
use hayro_ccitt::{DecodeSettings, EncodingMode};

use super::{COMPRESSION_LZW, Decoder, Layout, PHOTOMETRIC_YCBCR, PREDICTOR_HORIZONTAL, lzw};
use crate::codec::jpeg;
use crate::header;
use crate::ops::resize::resized;

/// Decompressed rows, each padded to whole bytes.
pub struct Chunk<'a> {
    pub size: (u32, u32),
    /// Samples per pixel.
    pub samples: usize,
    stride: usize,
    data: Cow<'a, [u8]>,
}

impl<'a> Chunk<'a> {
    fn zeroed(size: (u32, u32), layout: &Layout) -> Self {
        let samples = layout.chunk_samples();
        let stride = (size.0 as usize * samples * layout.bits).div_ceil(8);
        Chunk {
            size,
            samples,
            stride,
            data: vec![0; stride * size.1 as usize].into(),
        }
    }

    pub fn rows(&self) -> impl Iterator<Item = &[u8]> {
        self.data.chunks_exact(self.stride)
    }

    /// Samples of 8 bits without compression or a predictor. A single strip can hold the whole image, so it is not copied.
    pub fn plain(data: &'a [u8], layout: &Layout, rows: u32) -> anyhow::Result<Self> {
        let samples = layout.chunk_samples();
        let stride = layout.chunk.0 as usize * samples;
        Ok(Chunk {
            size: (layout.chunk.0, rows),
            samples,
            stride,
            data: data.get(..stride * rows as usize).context("the file is truncated")?.into(),
        })
    }

    /// Any compression that the `tiff` crate handles.
    pub fn generic(decoder: &mut Decoder<'_>, index: u32, layout: &Layout) -> anyhow::Result<Self> {
        let size = decoder.chunk_data_dimensions(index);
        ensure!(
            size.0 <= layout.chunk.0 && size.1 <= layout.chunk.1,
            "the size of strips or tiles is ambiguous"
        );
        let mut chunk = Chunk::zeroed(size, layout);
        decoder.read_chunk_bytes(index, chunk.data.to_mut())?;
        Ok(chunk)
    }

    /// LZW or Deflate with 8 or 16 bits per sample, which most large files use. It takes half the time of [`Chunk::generic`].
    pub fn lzw_or_deflate(data: &[u8], layout: &Layout, rows: u32) -> anyhow::Result<Self> {
        let samples = layout.chunk_samples();
        let stride = layout.chunk.0 as usize * samples * layout.bits / 8;
        let decompress = if layout.compression == COMPRESSION_LZW {
            lzw::decompress
        } else {
            inflate
        };
        let mut data = decompress(data, stride * rows as usize).context("a strip or tile is corrupt or truncated")?;
        if layout.bits == 16 && layout.is_big_endian != cfg!(target_endian = "big") {
            data.as_chunks_mut::<2>().0.iter_mut().for_each(|sample| sample.reverse());
        }
        if layout.predictor == PREDICTOR_HORIZONTAL {
            data.chunks_exact_mut(stride)
                .for_each(|row| undo_predictor(row, layout.bits, samples));
        }
        Ok(Chunk {
            size: (layout.chunk.0, rows),
            samples,
            stride,
            data: data.into(),
        })
    }

    /// CCITT modified Huffman, Group 3 or Group 4.
    pub fn fax(data: &[u8], layout: &Layout, rows: u32) -> anyhow::Result<Self> {
        ensure!(
            layout.bits * layout.chunk_samples() == 1,
            "fax compression requires one bit per pixel"
        );
        let settings = DecodeSettings {
            columns: layout.chunk.0,
            rows,
            end_of_block: true,
            end_of_line: false,
            rows_are_byte_aligned: layout.compression == 2,
            encoding: match layout.compression {
                4 => EncodingMode::Group4,
                3 if layout.is_fax_2d => EncodingMode::Group3_2D,
                _ => EncodingMode::Group3_1D,
            },
            strict: false,
            cancel: None,
        };
        let mut chunk = Chunk::zeroed((layout.chunk.0, 0), layout);
        hayro_ccitt::decode(data, &mut chunk, &settings)?;
        Ok(chunk)
    }

    /// A JPEG whose tables may be stored once for the whole file. YCbCr is converted to RGB, and the size is divided by `shrink`.
    pub fn jpeg(data: &[u8], tables: Option<&[u8]>, layout: &Layout, shrink: u32) -> anyhow::Result<Self> {
        // The TIFF tags define the colour space. An Adobe segment passes it on to libjpeg, which would otherwise guess.
        let start = b"\xff\xd8\xff\xee\0\x0eAdobe\0\x64\0\0\0\0";
        let transform = [u8::from(layout.photometric == PHOTOMETRIC_YCBCR)];
        let tables = tables.and_then(|tables| tables.get(2..tables.len() - 2)).unwrap_or_default();
        let file = [
            &start[..],
            &transform,
            tables,
            data.get(2..).context("a JPEG strip or tile is empty")?,
        ]
        .concat();
        let info = header::read(&file, 1)?;
        let fits = |side: u32, chunk: u32| u64::from(side) <= u64::from(chunk).next_multiple_of(16);
        ensure!(
            fits(info.width, layout.chunk.0) && fits(info.height, layout.chunk.1),
            "a JPEG is larger than its strip or tile"
        );
        let picture = jpeg::decode(&file, &info, if info.lossless { 8 } else { 8 / shrink })?;
        let picture = resized(picture, info.width.div_ceil(shrink), info.height.div_ceil(shrink));
        let samples = picture.samples().bytes();
        ensure!(
            layout.bits == 8 && samples >= layout.chunk_samples(),
            "a JPEG does not have the samples that the tags declare"
        );
        Ok(Chunk {
            size: picture.size(),
            samples,
            stride: picture.stride(),
            data: picture.pixels().to_vec().into(),
        })
    }
}

/// Decompresses exactly `len` bytes of a zlib stream.
fn inflate(data: &[u8], len: usize) -> Option<Vec<u8>> {
    let mut output = vec![0; len];
    let (_, written) = fdeflate::Decompressor::new().read(data, &mut output, 0, true).ok()?;
    (written == len).then_some(output)
}

/// Adds to each sample of a row the same sample of the pixel to its left.
fn undo_predictor(row: &mut [u8], bits: usize, samples: usize) {
    /// A constant pixel size keeps the running sums in registers.
    fn accumulate<const SAMPLES: usize>(row: &mut [u8]) {
        let mut sums = [0u8; SAMPLES];
        for pixel in row.as_chunks_mut::<SAMPLES>().0 {
            sums = std::array::from_fn(|sample| sums[sample].wrapping_add(pixel[sample]));
            *pixel = sums;
        }
    }
    match (bits, samples) {
        (8, 1) => accumulate::<1>(row),
        (8, 3) => accumulate::<3>(row),
        (8, 4) => accumulate::<4>(row),
        (8, _) => (samples..row.len()).for_each(|at| row[at] = row[at].wrapping_add(row[at - samples])),
        _ => {
            let row = row.as_chunks_mut::<2>().0;
            for at in samples..row.len() {
                row[at] = u16::from_ne_bytes(row[at])
                    .wrapping_add(u16::from_ne_bytes(row[at - samples]))
                    .to_ne_bytes();
            }
        }
    }
}

impl hayro_ccitt::Decoder for Chunk<'_> {
    fn push_row(&mut self, changes: &[u32]) {
        let (start, width, data) = (self.data.len(), self.size.0, self.data.to_mut());
        data.resize(start + self.stride, 0);
        self.size.1 += 1;
        for run in changes.chunks(2) {
            for x in run[0]..run.get(1).map_or(width, |end| width.min(*end)) {
                data[start + x as usize / 8] |= 0x80 >> (x % 8);
            }
        }
    }
}
