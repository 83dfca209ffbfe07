//! AVIF decoding: decodes each tile and converts its planes to RGB.

use super::NAME;
use super::aom::{self, Decoded};
use crate::codec::CodecError;
use crate::codec::heif::{Cicp, File, Grid};
use crate::picture::{Picture, Samples, bytes_of};

/// The H.273 code point for "unspecified".
const UNSPECIFIED: u32 = 2;

/// Decodes the image without rotating it.
pub fn decode(mut file: File<'_>) -> Result<Picture, CodecError> {
    let (width, height) = file.color.size;
    let samples = if file.alpha.is_some() { Samples::Rgba } else { Samples::Rgb };
    let canvas = bytes_of(width, height, samples).and_then(|len| Picture::new(width, height, samples, vec![0; len]));
    let mut canvas = canvas.ok_or_else(|| CodecError::decode(NAME, "the image is empty"))?;
    for tile in tiles(&file.color) {
        let (tile, corner) = tile?;
        // The container overrides the bitstream.
        let cicp = *file.cicp.get_or_insert(tile.cicp);
        let converter = Converter::new(&tile, if cicp.matrix == UNSPECIFIED { tile.cicp } else { cicp })?;
        paint(&mut canvas, corner, file.color.tile_size, |pixel, x, y| {
            pixel[..3].copy_from_slice(&converter.rgb(x, y).map(to_byte));
        });
    }
    if let Some(alpha) = &file.alpha {
        if alpha.size != file.color.size {
            return Err(CodecError::decode(NAME, "the alpha channel and the image differ in size"));
        }
        for tile in tiles(alpha) {
            let (tile, corner) = tile?;
            let converter = Converter::new(
                &tile,
                Cicp {
                    matrix: UNSPECIFIED,
                    ..tile.cicp
                },
            )?;
            paint(&mut canvas, corner, alpha.tile_size, |pixel, x, y| {
                pixel[3] = to_byte(converter.luma(x, y))
            });
        }
    }
    file.finish(canvas)
}

/// Decodes one tile at a time, and returns it with its top left corner.
fn tiles(grid: &Grid<'_>) -> impl Iterator<Item = Result<(Decoded, (u32, u32)), CodecError>> {
    let (width, height) = grid.tile_size;
    grid.tiles.iter().zip(0..).map(move |(tile, index)| {
        let corner = (index % grid.columns * width, index / grid.columns * height);
        Ok((aom::decode(&tile.extents.concat(), width, height)?, corner))
    })
}

/// Calls `set` for each pixel of the canvas that a tile covers, with the coordinates in the tile.
fn paint(canvas: &mut Picture, corner: (u32, u32), size: (u32, u32), set: impl Fn(&mut [u8], usize, usize)) {
    let bytes = canvas.samples().bytes();
    for (y, row) in canvas.rows_mut().skip(corner.1 as usize).take(size.1 as usize).enumerate() {
        for (x, pixel) in row
            .chunks_exact_mut(bytes)
            .skip(corner.0 as usize)
            .take(size.0 as usize)
            .enumerate()
        {
            set(pixel, x, y);
        }
    }
}

fn to_byte(value: f32) -> u8 {
    (value * 255.0 + 0.5) as u8
}

enum Matrix {
    Grey,
    Identity,
    YCgCo,
    /// The weights of red and blue in luma.
    YCbCr(f32, f32),
}

/// Converts the samples of a tile to values from 0 to 1.
struct Converter<'a> {
    tile: &'a Decoded,
    matrix: Matrix,
    black: f32,
    luma_range: f32,
    chroma_range: f32,
}

impl Converter<'_> {
    fn new(tile: &Decoded, cicp: Cicp) -> Result<Converter<'_>, CodecError> {
        // ITU-T H.273, table 4. Matrix 12 derives its weights from the primaries.
        let matrix = match (cicp.matrix, cicp.primaries) {
            _ if tile.is_grey => Matrix::Grey,
            (0, _) => Matrix::Identity,
            (1, _) | (12, 1 | UNSPECIFIED) => Matrix::YCbCr(0.2126, 0.0722),
            (UNSPECIFIED | 5 | 6, _) => Matrix::YCbCr(0.299, 0.114),
            (4, _) => Matrix::YCbCr(0.30, 0.11),
            (7, _) => Matrix::YCbCr(0.212, 0.087),
            (8, _) => Matrix::YCgCo,
            (9, _) | (12, 9) => Matrix::YCbCr(0.2627, 0.0593),
            (12, 12) => Matrix::YCbCr(0.229, 0.0793),
            (other, _) => return Err(CodecError::decode(NAME, format!("colour matrix {other} is not supported"))),
        };
        let [black, luma_range, chroma_range] = if cicp.is_full_range {
            [0, 1, 1].map(|part| (part * ((1u32 << tile.depth) - 1)) as f32)
        } else {
            [16u32, 219, 224].map(|level| (level << (tile.depth - 8)) as f32)
        };
        Ok(Converter {
            tile,
            matrix,
            black,
            luma_range,
            chroma_range,
        })
    }

    fn luma(&self, x: usize, y: usize) -> f32 {
        (f32::from(self.tile.planes[0][y * self.tile.width as usize + x]) - self.black) / self.luma_range
    }

    fn rgb(&self, x: usize, y: usize) -> [f32; 3] {
        let (tile, luma) = (self.tile, self.luma(x, y));
        let (shift_x, shift_y) = (usize::from(tile.half.0), usize::from(tile.half.1));
        let at = (y >> shift_y) * ((tile.width as usize + shift_x) >> shift_x) + (x >> shift_x);
        let level = |plane: usize| (f32::from(tile.planes[plane][at]) - self.black) / self.luma_range;
        let chroma = |plane: usize| (f32::from(tile.planes[plane][at]) - (1u32 << (tile.depth - 1)) as f32) / self.chroma_range;
        match self.matrix {
            Matrix::Grey => [luma; 3],
            Matrix::Identity => [level(2), luma, level(1)],
            Matrix::YCgCo => [luma - chroma(1) + chroma(2), luma + chroma(1), luma - chroma(1) - chroma(2)],
            Matrix::YCbCr(red, blue) => crate::ops::color::ycbcr_to_rgb([luma, chroma(1), chroma(2)], red, blue),
        }
    }
}
